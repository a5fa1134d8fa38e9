//! Tests of `ring/src/token.rs`.

use atoll_ring::{Partitions, Token};

/// Every power of two up to 65,536 is accepted, and each token maps to the partition that contains
/// it.
#[test]
fn partitions_cut_the_ring_into_equal_parts() {
    for bits in 0..=16 {
        let partitions = Partitions::new(1 << bits).unwrap();
        assert_eq!(partitions.all().count(), partitions.count() as usize);
        for partition in partitions.all() {
            let start = partitions.start(partition);
            assert_eq!(partitions.for_token(start), partition);
            let before = Token(start.0.wrapping_sub(1));
            let last = partitions.count() - 1;
            let expected = if start.0 == 0 { last } else { u32::from(partition.0) - 1 };
            assert_eq!(u32::from(partitions.for_token(before).0), expected);
        }
    }
}

#[test]
fn invalid_partition_counts_are_rejected() {
    for count in [0, 3, 1000, 65_537, 1 << 17, u32::MAX] {
        let error = Partitions::new(count).unwrap_err();
        assert!(error.to_string().contains("power of two"), "{error}");
        assert!(serde_json::from_str::<Partitions>(&count.to_string()).is_err());
    }
    assert_eq!(serde_json::from_str::<Partitions>("1024").unwrap(), Partitions::DEFAULT);
    assert_eq!(serde_json::to_string(&Partitions::DEFAULT).unwrap(), "1024");
}

//! Tests of `node/wire/src/bucket/properties.rs`.

use atoll_antientropy::Kind;
use atoll_ring::{ConsistencyLevel, Quorum, QuorumError, QuorumRequest};
use atoll_wire::{
    bucket::{BucketProperty, DefinitionError, Properties, PropertyUpdate},
    limits::TTL_MS_MAX,
};

const ONE: Option<ConsistencyLevel> = Some(ConsistencyLevel::Count(1));
const TWO: Option<ConsistencyLevel> = Some(ConsistencyLevel::Count(2));

/// Unset fields come from the bucket, and a bucket default is lowered if it would contradict the
/// request.
#[test]
fn request_settings_override_bucket_defaults() {
    let bucket = Properties {
        r: TWO,
        w: Some(ConsistencyLevel::All),
        pr: TWO,
        dw: TWO,
        sloppy: Some(false),
        ..Properties::default()
    };
    let filled = |request: QuorumRequest| {
        let filled = bucket.fill(&request, 3);
        Quorum::new(&filled, 3).map(|q| (q.n(), q.r(), q.w(), q.pr(), q.dw(), q.sloppy()))
    };
    let defaults = QuorumRequest::default();
    assert_eq!(filled(defaults), Ok((3, 2, 3, 2, 2, false)));
    assert_eq!(filled(QuorumRequest { r: ONE, ..defaults }), Ok((3, 1, 3, 1, 2, false)));
    assert_eq!(filled(QuorumRequest { w: ONE, ..defaults }), Ok((3, 2, 1, 2, 1, false)));
    assert_eq!(filled(QuorumRequest { n: Some(1), ..defaults }), Ok((1, 1, 1, 1, 1, false)));
    let sloppy = QuorumRequest { r: ONE, sloppy: Some(true), ..defaults };
    assert_eq!(filled(sloppy), Ok((3, 1, 3, 1, 2, true)));
    // A contradiction within the request is still an error.
    let wrong = QuorumRequest { r: ONE, pr: TWO, ..defaults };
    assert_eq!(filled(wrong), Err(QuorumError::PrAboveR { pr: 2, r: 1 }));
}

#[test]
fn named_level_counts_owners_unless_it_is_made_sloppy() {
    let (quorum, all) = (Some(ConsistencyLevel::Quorum), Some(ConsistencyLevel::All));
    let (plain, omitted) = (Properties::default(), QuorumRequest::default());
    let named = Properties { r: quorum, w: all, ..plain };
    let sloppy = Properties { sloppy: Some(true), ..named };
    let three = Properties { w: Some(ConsistencyLevel::Count(3)), ..plain };
    for (bucket, request, expected) in [
        (plain, omitted, (0, 0, true)),
        (plain, QuorumRequest { r: TWO, w: TWO, ..omitted }, (0, 0, true)),
        (plain, QuorumRequest { r: quorum, ..omitted }, (2, 0, true)),
        (plain, QuorumRequest { w: all, pw: ONE, ..omitted }, (0, 3, true)),
        (plain, QuorumRequest { r: quorum, w: all, ..omitted }, (2, 3, false)),
        (plain, QuorumRequest { w: all, sloppy: Some(true), ..omitted }, (0, 0, true)),
        (plain, QuorumRequest { dw: quorum, ..omitted }, (0, 2, true)),
        (plain, QuorumRequest { dw: quorum, sloppy: Some(true), ..omitted }, (0, 0, true)),
        (Properties { dw: quorum, ..plain }, omitted, (0, 2, true)),
        (Properties { dw: quorum, ..plain }, QuorumRequest { w: TWO, ..omitted }, (0, 2, true)),
        (named, omitted, (2, 3, false)),
        (named, QuorumRequest { r: ONE, ..omitted }, (0, 3, true)),
        (named, QuorumRequest { sloppy: Some(true), ..omitted }, (0, 0, true)),
        (sloppy, omitted, (0, 0, true)),
        (sloppy, QuorumRequest { w: quorum, ..omitted }, (0, 2, true)),
        // A number that is lowered to all owners remains a number.
        (three, QuorumRequest { n: Some(2), ..omitted }, (0, 0, true)),
    ] {
        let filled = bucket.fill(&request, 3);
        // A node fills in the request once more.
        for filled in [filled, bucket.fill(&filled, 3), plain.fill(&filled, 3)] {
            let resolved = Quorum::new(&filled, 3).unwrap();
            let counted = (resolved.pr(), resolved.pw(), resolved.sloppy());
            assert_eq!(counted, expected, "{request:?} in {bucket:?}");
        }
    }
}

#[test]
fn update_sets_and_unsets_only_named_properties() {
    let before = Properties { r: ONE, w: ONE, ttl_ms: Some(5), ..Properties::default() };
    let set = Properties { r: TWO, ttl_ms: Some(6), ..Properties::default() };
    let after = before.with_update(&PropertyUpdate {
        set,
        unset: vec![BucketProperty::Ttl],
        ..PropertyUpdate::default()
    });
    assert_eq!(after, Properties { r: TWO, w: ONE, ..Properties::default() });
    assert_eq!(before.with_update(&PropertyUpdate::default()), before);
    let all =
        PropertyUpdate { set, unset: BucketProperty::ALL.to_vec(), ..PropertyUpdate::default() };
    assert_eq!(before.with_update(&all), Properties::default());
}

#[test]
fn invalid_properties_are_rejected_with_specific_errors() {
    let check = |properties: Properties, kind| properties.check(kind);
    let none = Properties::default();
    for kind in Kind::ALL {
        assert_eq!(check(none, kind), Ok(()));
    }
    let ttl = |ms| Properties { ttl_ms: Some(ms), ..none };
    assert_eq!(check(ttl(0), Kind::Register), Err(DefinitionError::TtlZero));
    assert_eq!(check(ttl(TTL_MS_MAX), Kind::Lww), Ok(()));
    assert_eq!(check(ttl(TTL_MS_MAX + 1), Kind::Lww), Err(DefinitionError::TtlTooLong));
    let kind = Kind::Counter;
    assert_eq!(check(ttl(1), kind), Ok(()));
    let timeout = |ms| Properties { timeout_ms: Some(ms), ..none };
    assert_eq!(check(timeout(0), kind), Err(DefinitionError::Timeout { ms: 0 }));
    assert_eq!(check(timeout(60_001), kind), Err(DefinitionError::Timeout { ms: 60_001 }));
    assert_eq!(check(timeout(60_000), kind), Ok(()));
    let value = |bytes| Properties { value_bytes_max: Some(bytes), ..none };
    assert_eq!(check(value(0), kind), Err(DefinitionError::ValueBytes { bytes: 0 }));
    assert_eq!(check(value(1 << 20), kind), Ok(()));
    let bytes = (1 << 20) + 1;
    assert_eq!(check(value(bytes), kind), Err(DefinitionError::ValueBytes { bytes }));
    let elements = |elements| Properties { elements_max: Some(elements), ..none };
    assert_eq!(check(elements(1000), Kind::Set), Ok(()));
    assert_eq!(check(elements(1001), Kind::Map), Err(DefinitionError::Elements { elements: 1001 }));
    assert_eq!(check(elements(9), kind), Err(DefinitionError::ElementsUnsupported { kind }));
    let quorum = Properties { r: Some(ConsistencyLevel::Count(17)), ..none };
    assert_eq!(
        check(quorum, kind),
        Err(DefinitionError::Quorum(QuorumError::RAboveN { r: 17, n: 16 }))
    );
}

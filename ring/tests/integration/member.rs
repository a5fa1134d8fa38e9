//! Tests of `ring/src/member.rs`.

use atoll_ring::{ClusterId, NodeId};

/// A node ID parses with or without the `n` prefix, and malformed IDs are rejected.
#[test]
fn node_id_round_trips_and_rejects_malformed_input() {
    for number in [0, 1, 7, u32::MAX] {
        let id = NodeId(number);
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!(number.to_string().parse(), Ok(id));
        assert_eq!(serde_json::to_string(&id).unwrap(), number.to_string());
    }
    for text in ["", "n", "nn1", "+1", "n+1", "-1", "n 1", "4294967296", "N1", "n1x"] {
        assert!(text.parse::<NodeId>().is_err(), "{text:?}");
    }
}

/// A cluster ID is hex in JSON and 16 raw bytes in postcard.
#[test]
fn cluster_id_round_trips_and_rejects_malformed_input() {
    let id = ClusterId(*b"\x00\x01coral\xff12345678");
    let text = "0001636f72616cff3132333435363738";
    assert_eq!(id.to_string(), text);
    assert_eq!(text.to_uppercase().parse(), Ok(id));
    assert_eq!(serde_json::to_string(&id).unwrap(), format!("{text:?}"));
    assert_eq!(serde_json::from_str::<ClusterId>(&format!("{text:?}")).unwrap(), id);
    assert_eq!(postcard::to_vec(&id).unwrap(), id.0);
    assert_eq!(postcard::from_bytes::<ClusterId>(&id.0).unwrap(), id);
    let signed = format!("+{}", &text[1..]);
    for bad in [
        "",
        "00",
        &text[1..],
        signed.as_str(),
        &format!("{text}0"),
        "ä0a00000000000000000000000000000",
    ] {
        assert!(bad.parse::<ClusterId>().is_err(), "{bad:?}");
    }
}

//! Tests of `ring/src/member.rs`.

use atoll_ring::{ClusterId, NodeId};

/// A node's name reads back as itself, with and without the letter, and nothing else is taken
/// for one.
#[test]
fn node_names() {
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

/// A cluster id reads back as itself: hex in JSON, 16 plain bytes in postcard.
#[test]
fn cluster_ids() {
    let id = ClusterId(*b"\x00\x01coral\xff12345678");
    let text = "0001636f72616cff3132333435363738";
    assert_eq!(id.to_string(), text);
    assert_eq!(text.to_uppercase().parse(), Ok(id));
    assert_eq!(serde_json::to_string(&id).unwrap(), format!("{text:?}"));
    assert_eq!(serde_json::from_str::<ClusterId>(&format!("{text:?}")).unwrap(), id);
    assert_eq!(postcard::to_stdvec(&id).unwrap(), id.0);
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

//! Tests of `node/wire/src/failure.rs`.

use atoll_wire::ErrorCode;

/// Numbers are distinct, round-trip and never change. The list has the released codes.
#[test]
fn error_code_numbers_are_stable() {
    let mut numbers = std::collections::BTreeSet::new();
    for code in ErrorCode::ALL {
        assert!(numbers.insert(code.number()), "{code:?} has a duplicate number");
        assert_eq!(ErrorCode::from(code.number()), *code);
    }
    let all: Vec<(u16, &str)> =
        ErrorCode::ALL.iter().map(|code| (code.number(), code.as_str())).collect();
    let frozen = [
        (1, "bad quorum"),
        (2, "key length"),
        (3, "value too large"),
        (4, "context malformed"),
        (5, "context of another key"),
        (6, "context of another cluster"),
        (8, "unknown bucket"),
        (9, "not permitted"),
        (10, "malformed"),
        (11, "other cluster"),
        (12, "too many siblings"),
        (13, "ring change refused"),
        (14, "removed from the ring"),
        (15, "wrong kind"),
        (18, "bad operation"),
        (19, "too many elements"),
        (20, "too many sessions"),
        (21, "counter overflow"),
        (22, "counter session ended"),
        (23, "nothing to delete"),
        (24, "bad page"),
        (25, "faults not allowed"),
        (26, "bad faults"),
        (27, "bad grant"),
        (30, "bad bucket"),
        (31, "bucket exists"),
        (32, "bucket dropped"),
        (33, "too many buckets"),
        (34, "condition not met"),
        (36, "token too old"),
        (37, "transaction aborted"),
        (38, "not a number"),
        (39, "operation id reused"),
        (40, "position lost"),
        (41, "position trimmed"),
        (42, "bad datacenter"),
        (43, "bad staleness bound"),
        (44, "bad range"),
        (45, "unknown index"),
        (46, "upgrade required"),
        (47, "quota exceeded"),
        (100, "write quorum not met"),
        (101, "read quorum not met"),
        (102, "no owner reachable"),
        (103, "deadline passed"),
        (104, "overloaded"),
        (105, "stale view"),
        (106, "hint store full"),
        (107, "starting"),
        (108, "ring frozen"),
        (109, "session not satisfied"),
        (110, "outcome forgotten"),
        (111, "staleness bound not met"),
        (112, "index building"),
        (113, "stale definition"),
        (114, "change incomplete"),
        (115, "buckets frozen"),
        (116, "rate limited"),
        (200, "corrupt"),
        (201, "read-only"),
        (202, "stopping"),
        (204, "clock skew"),
        (205, "draining"),
        (206, "isolated"),
        (203, "internal error"),
    ];
    for code in frozen {
        assert!(all.contains(&code), "{code:?} was changed or removed");
    }
}

/// A code from a later version is never mistaken for a different known error.
#[test]
fn an_unknown_number_is_internal() {
    assert_eq!(ErrorCode::from(9999), ErrorCode::Internal);
}

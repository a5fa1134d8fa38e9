//! Tests of `node/wire/src/bucket/properties.rs`.

use atoll_antientropy::Kind;
use atoll_ring::{Level, Quorum, QuorumError, QuorumRequest};
use atoll_wire::{
    bucket::{Alteration, BadDefinition, Properties, Property},
    limits::TTL_MS_MAX,
};

const ONE: Option<Level> = Some(Level::Count(1));
const TWO: Option<Level> = Some(Level::Count(2));

/// What the request says stands, what it leaves out is the bucket's, and a part of the bucket's never contradicts a
/// whole of the request's.
#[test]
fn a_request_comes_first() {
    let bucket = Properties {
        r: TWO,
        w: Some(Level::All),
        pr: TWO,
        dw: TWO,
        sloppy: Some(false),
        ..Properties::default()
    };
    let filled = |request: QuorumRequest| {
        let filled = bucket.fill(&request, 3);
        Quorum::new(&filled, 3).map(|q| (q.n(), q.r(), q.w(), q.pr(), q.dw(), q.sloppy()))
    };
    let nothing = QuorumRequest::default();
    assert_eq!(filled(nothing), Ok((3, 2, 3, 2, 2, false)));
    assert_eq!(filled(QuorumRequest { r: ONE, ..nothing }), Ok((3, 1, 3, 1, 2, false)));
    assert_eq!(filled(QuorumRequest { w: ONE, ..nothing }), Ok((3, 2, 1, 2, 1, false)));
    assert_eq!(filled(QuorumRequest { n: Some(1), ..nothing }), Ok((1, 1, 1, 1, 1, false)));
    let sloppy = QuorumRequest { r: ONE, sloppy: Some(true), ..nothing };
    assert_eq!(filled(sloppy), Ok((3, 1, 3, 1, 2, true)));
    // what the request itself contradicts stays a contradiction
    let wrong = QuorumRequest { r: ONE, pr: TWO, ..nothing };
    assert_eq!(filled(wrong), Err(QuorumError::PrAboveR { pr: 2, r: 1 }));
}

/// Set, kept, and said no longer.
#[test]
fn an_alteration_names_what_changes() {
    let before = Properties { r: ONE, w: ONE, ttl_ms: Some(5), ..Properties::default() };
    let set = Properties { r: TWO, ttl_ms: Some(6), ..Properties::default() };
    let after = before.altered(&Alteration { set, unset: vec![Property::Ttl] });
    assert_eq!(after, Properties { r: TWO, w: ONE, ..Properties::default() });
    assert_eq!(before.altered(&Alteration::default()), before);
    let all = Alteration { set, unset: Property::ALL.to_vec() };
    assert_eq!(before.altered(&all), Properties::default());
}

/// Each rule by its case.
#[test]
fn rules() {
    let check = |properties: Properties, kind| properties.check(kind, 3);
    let none = Properties::default();
    for kind in Kind::ALL {
        assert_eq!(check(none, kind), Ok(()));
    }
    let ttl = |ms| Properties { ttl_ms: Some(ms), ..none };
    assert_eq!(check(ttl(0), Kind::Register), Err(BadDefinition::TtlZero));
    assert_eq!(check(ttl(TTL_MS_MAX), Kind::Lww), Ok(()));
    assert_eq!(check(ttl(TTL_MS_MAX + 1), Kind::Lww), Err(BadDefinition::TtlTooLong));
    let kind = Kind::Counter;
    assert_eq!(check(ttl(1), kind), Err(BadDefinition::TtlOfKind { kind }));
    let timeout = |ms| Properties { timeout_ms: Some(ms), ..none };
    assert_eq!(check(timeout(0), kind), Err(BadDefinition::Timeout { ms: 0 }));
    assert_eq!(check(timeout(60_001), kind), Err(BadDefinition::Timeout { ms: 60_001 }));
    assert_eq!(check(timeout(60_000), kind), Ok(()));
    let value = |bytes| Properties { value_bytes_max: Some(bytes), ..none };
    assert_eq!(check(value(0), kind), Err(BadDefinition::ValueBytes { bytes: 0 }));
    assert_eq!(check(value(1 << 20), kind), Ok(()));
    let bytes = (1 << 20) + 1;
    assert_eq!(check(value(bytes), kind), Err(BadDefinition::ValueBytes { bytes }));
    let elements = |elements| Properties { elements_max: Some(elements), ..none };
    assert_eq!(check(elements(1000), Kind::Set), Ok(()));
    assert_eq!(check(elements(1001), Kind::Map), Err(BadDefinition::Elements { elements: 1001 }));
    assert_eq!(check(elements(9), kind), Err(BadDefinition::ElementsOfKind { kind }));
    let quorum = Properties { r: Some(Level::Count(4)), ..none };
    assert_eq!(
        check(quorum, kind),
        Err(BadDefinition::Quorum(QuorumError::RAboveN { r: 4, n: 3 }))
    );
}

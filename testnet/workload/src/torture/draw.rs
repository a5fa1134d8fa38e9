//! Generates random quorum levels from the seed.

use std::time::Duration;

use atoll_client::{ConsistencyLevel, QuorumRequest};
use rand::{Rng as _, rngs::SmallRng};

/// Returns a random element.
pub(super) fn choose<T: Clone>(rng: &mut SmallRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())].clone()
}

/// Returns a random read quorum.
pub(super) fn read_quorum(rng: &mut SmallRng, copies: u8, in_session: bool) -> QuorumRequest {
    let (request, required, owners) = base_quorum(rng, copies, in_session, 0);
    QuorumRequest { r: level(required), pr: owners, ..request }
}

/// Returns a random write quorum that requires at least `durable_min` fsyncs.
pub(super) fn write_quorum(
    rng: &mut SmallRng,
    copies: u8,
    in_session: bool,
    durable_min: u8,
) -> QuorumRequest {
    let (request, required, owners) = base_quorum(rng, copies, in_session, durable_min);
    let durable = choose(rng, &[required, required, 1]).max(durable_min).min(required);
    QuorumRequest { w: level(required), pw: owners, dw: level(durable), ..request }
}

/// Returns a request for a bucket in several datacenters, with one random level for r and w.
pub(super) fn datacenter_quorum(rng: &mut SmallRng, in_session: bool) -> QuorumRequest {
    use ConsistencyLevel::{All, Count, EachQuorum, LocalOne, LocalQuorum, Quorum};
    let level = match in_session {
        true => choose(rng, &[LocalOne, LocalOne, Count(1), LocalQuorum]),
        false => choose(
            rng,
            &[LocalOne, LocalQuorum, LocalQuorum, LocalQuorum, EachQuorum, EachQuorum, Quorum, All],
        ),
    };
    let sloppy = Some(rng.random_bool(0.5));
    QuorumRequest { r: Some(level), w: Some(level), sloppy, ..QuorumRequest::default() }
}

/// Gives some reads a staleness bound, and makes their request strict.
pub(super) fn staleness_bound(rng: &mut SmallRng, request: &mut QuorumRequest) -> Option<Duration> {
    rng.random_bool(0.25).then(|| {
        *request = QuorumRequest { pr: None, pw: None, sloppy: Some(false), ..*request };
        Duration::from_millis(choose(rng, &[20, 200, 200, 1000]))
    })
}

/// Returns a request with random n and sloppiness, the required responses (at least `need_min`),
/// and how many of those must come from owners.
fn base_quorum(
    rng: &mut SmallRng,
    copies: u8,
    in_session: bool,
    need_min: u8,
) -> (QuorumRequest, u8, Option<ConsistencyLevel>) {
    let required: u8 = match in_session {
        true => choose(rng, &[1, 1, 1, 1, 1, 2]),
        false => choose(rng, &[1, 2, 2, 2, 3]),
    };
    let n = choose(rng, &[3, 3, 3, 3, 2]).min(copies);
    let required = required.max(need_min).min(n);
    let sloppy = rng.random_bool(0.5);
    let owners = choose(rng, &[0, 0, 1, 2]).min(required);
    let request = QuorumRequest { n: Some(n), sloppy: Some(sloppy), ..QuorumRequest::default() };
    (request, required, level(owners).filter(|_| sloppy))
}

fn level(count: u8) -> Option<ConsistencyLevel> {
    Some(ConsistencyLevel::Count(count))
}

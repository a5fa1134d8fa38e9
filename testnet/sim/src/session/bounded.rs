//! The requests of clients that read with a staleness bound.

use atoll_check::RegisterOperation;
use atoll_ring::{ConsistencyLevel, NodeId, QuorumRequest};
use atoll_transport::rng::SeededRng;
use atoll_wire::ReadRepairMode;

use super::RegisterRequest;
use crate::{profile, world::SimWorld};

/// The bounds that readers use, in milliseconds. Clock drift matters only for the longest.
const BOUNDS_MS: [u32; 7] = [20, 50, 200, 200, 200, 1000, 10_000];

/// A reader that keeps its coordinator and its bound for about a hundred requests, so that the
/// coordinator polls its peers and then answers alone while faults separate it from them.
#[derive(Default)]
pub(super) struct BoundedReader {
    current: Option<(NodeId, u32)>,
}

impl BoundedReader {
    pub(super) fn next_request(
        &mut self,
        rng: &mut SeededRng,
        world: &SimWorld,
        client: u32,
    ) -> RegisterRequest {
        use ConsistencyLevel::{All, EachQuorum, LocalQuorum, Quorum};
        let cluster = &world.cluster;
        let (via, bound_ms) = match self.current.filter(|_| !rng.happens(10)) {
            Some(current) => current,
            None => (rng.choose(&cluster.nodes()), rng.choose(&BOUNDS_MS)),
        };
        self.current = Some((via, bound_ms));
        let moving = world.moving_keys();
        let keys = if moving.is_empty() || rng.happens(500) { &world.keys } else { &moving };
        let key = rng.choose(keys);
        let level = rng.choose(&[EachQuorum, EachQuorum, EachQuorum, Quorum, LocalQuorum, All]);
        let datacenter = cluster.layout.has_datacenters();
        let quorum = QuorumRequest {
            r: Some(level),
            sloppy: Some(false),
            datacenter: datacenter.then(|| profile::client_datacenter(cluster, client)),
            ..QuorumRequest::default()
        };
        RegisterRequest {
            key,
            op_kind: RegisterOperation::Get,
            via: Some(via),
            context_source: None,
            quorum,
            // Without read repair, a stale copy stays stale for longer.
            repair: rng.choose(&[ReadRepairMode::Async, ReadRepairMode::None]),
            timeout_ms: 2 * cluster.layout.wan_delay.subsec_millis() + 50,
            max_staleness_ms: Some(bound_ms),
        }
    }
}

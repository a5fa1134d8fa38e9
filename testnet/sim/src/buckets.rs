//! Creates the buckets of a run. Clients create them before any fault is injected.

use std::{cell::RefCell, time::Duration};

use atoll_check::HistoryEvent;
use atoll_ring::{Epoch, NodeId};
use atoll_wire::{
    BucketChange, BucketId, Channel, Envelope, RegistryChange, Reply, Request, Role,
    bucket::{BucketSpec, Kind, Properties},
};
use bytes::Bytes;

use crate::{
    cluster::{
        KINDS, NARROW_BUCKET, NARROW_KEYS, NARROW_REPLICAS, REGISTER_BUCKET, REPLICATION_FACTOR,
        SimCluster, WIDE_BUCKET, WIDE_KEYS, WIDE_REPLICAS,
    },
    world::SimWorld,
};

/// Time to wait for a node before trying the next one.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);

/// Creates the register bucket with a lower replication factor.
pub async fn create_narrow(world: &RefCell<SimWorld>, client_id: NodeId) {
    let created = create(world, client_id, NARROW_BUCKET, Kind::Register, NARROW_REPLICAS).await;
    assert_eq!(created, world.borrow().cluster.bucket(NARROW_KEYS[0]));
}

/// Creates the register bucket with a higher replication factor.
pub async fn create_wide(world: &RefCell<SimWorld>, client_id: NodeId) {
    let created = create(world, client_id, WIDE_BUCKET, Kind::Register, WIDE_REPLICAS).await;
    assert_eq!(created, world.borrow().cluster.bucket(WIDE_KEYS[0]));
}

/// Creates one bucket for each of [`KINDS`], named after the kind.
pub async fn create_typed(world: &RefCell<SimWorld>, client_id: NodeId) {
    for kind in KINDS {
        let created = create(world, client_id, kind.as_str(), kind, REPLICATION_FACTOR).await;
        assert_eq!(
            created,
            world.borrow().cluster.bucket(&format!("{kind}/")),
            "bucket ID for kind {kind}"
        );
    }
    world.borrow_mut().recorder.event(HistoryEvent::Format(atoll_check::history::FORMAT));
}

/// Creates the register bucket that replaces the default one in a run with rows, feeds or TTLs.
pub async fn create_registers(world: &RefCell<SimWorld>, client_id: NodeId) {
    create(world, client_id, REGISTER_BUCKET, Kind::Register, REPLICATION_FACTOR).await;
}

/// Creates the strong bucket.
pub async fn create_strong(world: &RefCell<SimWorld>, client_id: NodeId) {
    let kind = Kind::Strong;
    let created = create(world, client_id, kind.as_str(), kind, REPLICATION_FACTOR).await;
    assert_eq!(created, world.borrow().cluster.bucket(&format!("{kind}/")));
    world.borrow_mut().recorder.event(HistoryEvent::Format(atoll_check::history::FORMAT));
}

/// Creates a bucket, trying the nodes in turn until one succeeds.
async fn create(
    world: &RefCell<SimWorld>,
    client_id: NodeId,
    name: &str,
    kind: Kind,
    n: u8,
) -> BucketId {
    let SimCluster { feed_retention_ms, ttl_ms, .. } = world.borrow().cluster;
    let properties = Properties { feed_retention_ms, ttl_ms, ..Properties::default() };
    let pinned = world.borrow().cluster.narrow_bucket().datacenters.0.into_iter();
    let datacenters = pinned.filter(|_| name == NARROW_BUCKET).map(|(_, name)| name).collect();
    let change = RegistryChange::Create(BucketSpec {
        name: name.into(),
        kind,
        n: Some(n),
        datacenters,
        layout: world.borrow().cluster.bucket_layout(name),
        properties,
    });
    let request =
        Request::BucketChange(BucketChange { change, requested_ms: 0, registry: Bytes::new() });
    let nodes = world.borrow().cluster.nodes();
    for via in nodes.into_iter().cycle() {
        let call = {
            let world = &mut world.borrow_mut();
            let envelope = Envelope {
                epoch: Epoch(0),
                remaining_ms: 1000,
                operation: world.next_op().into(),
                bucket: BucketId([0; 16]),
                trace: false,
                role: Role::Client,
                may_release: false,
            };
            let port = world.cluster.network.port(client_id);
            port.call(via, Channel::Control, envelope, request.clone())
        };
        if let Ok(Ok((_, Reply::BucketChanged(created)))) =
            tokio::time::timeout(REQUEST_TIMEOUT, call).await
        {
            let recorder = &mut world.borrow_mut().recorder;
            recorder
                .log(format_args!("created bucket {name}, known to {:?}", created.acknowledged));
            return created.bucket;
        }
        tokio::time::sleep(Duration::from_millis(100)).await; // the node is not serving yet
    }
    unreachable!("a cluster has at least one node")
}

//! Views and buckets for unit tests.

use atoll_client::{
    Kind,
    bucket::{BucketName, Definition, Properties},
};
use atoll_ring::{ClusterId, Member, MemberState, NodeId, Partitions, Replication, View};

use crate::load::bucket::BenchBucket;

/// Returns a view with one node per entry, and three replicas in each datacenter.
pub(crate) fn view(datacenters: &[&str]) -> View {
    let members = (1..).zip(datacenters).map(|(id, datacenter)| Member {
        id: NodeId(id),
        incarnation: 0,
        address: ([127, 0, 0, 1], 1).into(),
        client_address: None,
        datacenter: datacenter.parse().expect("a valid name"),
        zone: "z1".into(),
        weight: 1,
        state: MemberState::Active,
    });
    let partitions = Partitions::new(64).expect("a power of two");
    View::create(ClusterId([7; 16]), partitions, 3, members.collect()).expect("a view").0
}

/// Returns the default bucket of such a view.
pub(crate) fn default_bucket() -> BenchBucket {
    BenchBucket { replication: Replication::everywhere(3), is_strong: false }
}

/// Returns the definition of a register bucket with three replicas.
pub(crate) fn definition(properties: Properties) -> Definition {
    Definition {
        name: BucketName::try_from("b".to_owned()).expect("a valid name"),
        kind: Kind::Register,
        initial_n: 3,
        initial_pin: Default::default(),
        layout: Default::default(),
        generation: 0,
        properties,
    }
}

//! Strong keys in a corrupt key range.

use atoll_paxos::ChangeCondition;
use atoll_wire::ErrorCode;
use tokio::time::sleep;

use crate::{
    cluster::TestCluster,
    damaged_ranges::{NODES, REPAIR_TIME, lose_keys},
    strong::{self, StrongBucket},
};

/// A corrupt range is repaired and never reads as absent.
#[tokio::test(start_paused = true)]
async fn lost_strong_key_is_not_absent_for_reads_or_conditions() {
    for damaged in [&NODES[..1], &NODES[..2], &NODES] {
        let cluster = TestCluster::start(3).await;
        let bucket = StrongBucket::create(&cluster).await;
        let (revision, _) = bucket.apply(NODES[0], "k", strong::put("v")).await;
        cluster.settle().await;
        damaged.iter().for_each(|node| lose_keys(cluster.store(*node), b"", None, None));
        for is_repaired in [false, true] {
            for via in NODES {
                let create = strong::put("again").only_if(ChangeCondition::Revision(0));
                bucket.change(via, "k", create).await.expect_err("the key exists");
                let read = bucket.get(via, "k").await.map_err(|failure| failure.code);
                match damaged.len() == 1 || (damaged.len() == 2 && is_repaired) {
                    true => assert_eq!(read, Ok((revision, Some("v".into())))),
                    false => assert_eq!(read, Err(ErrorCode::Corrupt)),
                }
            }
            sleep(REPAIR_TIME).await;
        }
    }
}

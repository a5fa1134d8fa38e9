//! Expiry and complete deletion of counters, sets, flags, maxima and maps.

use std::time::Duration;

use atoll_antientropy::{Increment, Kind, Operation, RETRY_WINDOW_MS};
use atoll_node::GC_PERIOD;
use atoll_wire::{ErrorCode, WriteRequest, bucket::Properties};
use tokio::time::sleep;

use crate::{
    bucket::{TestBucket, VisibleValue, WriteParams, add, once, put, update},
    cluster::{TestCluster, r, w},
};

const KEY: &str = "k";

/// Long enough for an expiry, two GC rounds and their sweeps.
pub(crate) const GC_TIME: Duration = Duration::from_secs(45);

pub(crate) async fn start_with_gc() -> TestCluster {
    let mut cluster = TestCluster::start(3).await;
    cluster.gc_period = Some(GC_PERIOD);
    let all = cluster.up();
    cluster.crash_all(&all);
    cluster.boot_all(&all).await;
    cluster.settle().await;
    cluster
}

fn is_stored(cluster: &TestCluster, bucket: &TestBucket, key: &str) -> bool {
    bucket.owners(key).into_iter().any(|owner| bucket.state(cluster, owner, key).is_some())
}

#[tokio::test(start_paused = true)]
async fn expired_and_deleted_keys_of_every_kind_leave_no_record() {
    let cluster = start_with_gc().await;
    let fields = [
        ("count", Kind::Counter, once(1)),
        ("best", Kind::Max, Operation::Raise(1)),
        ("name", Kind::Lww, put("v")),
    ];
    let mut buckets = Vec::new();
    for (kind, operation) in [
        (Kind::Counter, once(1)),
        (Kind::Set, add(&["a"])),
        (Kind::Flag, Operation::Enable),
        (Kind::Max, Operation::Raise(1)),
        (Kind::Map, update(&fields)),
    ] {
        let properties = Properties { ttl_ms: Some(2000), ..Properties::default() };
        let bucket = TestBucket::create_with(&cluster, kind, properties).await;
        let (via, forever) = (cluster.up()[0], WriteParams::ttl_ms(WriteRequest::NO_EXPIRY));
        for key in ["deleted", "kept"] {
            bucket.change(via, key, &operation, &forever, &w(3)).await.expect("all are up");
        }
        bucket.apply(via, "deleted", &Operation::Clear).await;
        for (key, expires) in [("expired", true), ("kept", false)] {
            bucket.apply(via, key, &operation).await;
            let read = bucket.get(via, key, None, &r(3)).await.expect("all are up");
            assert_eq!(read.expires_ms.is_some(), expires, "{kind} {key}");
        }
        buckets.push(bucket);
    }
    sleep(GC_TIME).await;
    for bucket in &buckets {
        let stored = ["expired", "deleted", "kept"].map(|key| is_stored(&cluster, bucket, key));
        assert_eq!(stored, [false, false, true], "{}", bucket.kind);
    }
}

#[tokio::test(start_paused = true)]
async fn extension_that_only_an_unreachable_owner_has_prevents_the_delete() {
    let mut cluster = start_with_gc().await;
    let bucket = TestBucket::create(&cluster, Kind::Set).await.tolerating_timeouts();
    let owners = bucket.owners(KEY);
    let brief = WriteParams::ttl_ms(20_000);
    bucket.change(owners[0], KEY, &add(&["a"]), &brief, &w(3)).await.expect("all are up");
    cluster.crash_all(&owners[..2]);
    let forever = WriteParams::ttl_ms(WriteRequest::NO_EXPIRY);
    bucket.change(owners[2], KEY, &Operation::Touch, &forever, &w(1)).await.expect("it is up");
    cluster.crash_all(&owners[2..]);
    cluster.boot_all(&owners[..2]).await;
    sleep(2 * GC_TIME).await;
    bucket.apply(owners[0], KEY, &add(&["b"])).await;
    cluster.boot_all(&owners[2..]).await;
    cluster.settle().await;
    let expected = VisibleValue::Elements(vec!["a".into(), "b".into()]);
    assert_eq!(bucket.read_value(owners[0], KEY).await, expected);
}

#[tokio::test(start_paused = true)]
async fn deleted_increments_of_a_session_never_count_again() {
    let cluster = start_with_gc().await;
    let bucket = TestBucket::create(&cluster, Kind::Counter).await;
    let owners = bucket.owners(KEY);
    let first = Operation::Increment(Increment::Session { session: 7, sequence: 1, total: 5 });
    bucket.apply(owners[0], KEY, &first).await;
    bucket.apply(owners[0], KEY, &Operation::Clear).await;
    sleep(GC_TIME).await;
    bucket.apply(owners[1], KEY, &first).await;
    assert_eq!(bucket.read_value(owners[0], KEY).await, VisibleValue::Number(0));

    sleep(Duration::from_millis(RETRY_WINDOW_MS) + GC_TIME).await;
    assert!(!is_stored(&cluster, &bucket, KEY));
    let next = Operation::Increment(Increment::Resumed { session: 7, sequence: 2, total: 6 });
    let refused = bucket.change(owners[2], KEY, &next, &WriteParams::none(), &w(2)).await;
    assert_eq!(refused.expect_err("the session has ended").code, ErrorCode::CounterSessionEnded);
}

/// Regression test for seed 9985625420033627210: the step ended the retry window, and the next
/// increment of the session brought back its deleted total.
#[tokio::test(start_paused = true)]
async fn step_of_all_clocks_does_not_shorten_the_retry_window() {
    let window = Duration::from_millis(RETRY_WINDOW_MS);
    let total =
        |sequence, total| Operation::Increment(Increment::Session { session: 7, sequence, total });
    for restarts in [false, true] {
        let mut cluster = start_with_gc().await;
        let bucket = TestBucket::create(&cluster, Kind::Counter).await;
        let owners = bucket.owners(KEY);
        sleep(window).await;
        bucket.apply(owners[0], KEY, &total(1, 5)).await;
        bucket.apply(owners[0], KEY, &Operation::Clear).await;
        owners.iter().for_each(|owner| cluster.clock(*owner).jump(86_400_000));
        if restarts {
            cluster.crash_all(&owners);
            cluster.boot_all(&owners).await;
        }
        sleep(3 * GC_TIME).await;
        bucket.apply(owners[1], KEY, &total(2, 6)).await;
        assert_eq!(bucket.read_value(owners[0], KEY).await, VisibleValue::Number(1), "{restarts}");

        bucket.apply(owners[0], KEY, &Operation::Clear).await;
        sleep(window + GC_TIME).await;
        assert!(!is_stored(&cluster, &bucket, KEY));
    }
}

//! Tests of `node/src/testing/faulty_store.rs`.

use std::{num::NonZeroU64, sync::Arc, time::Duration};

use atoll_node::{
    StoreFaults,
    storage::{Keyspace, RowWrite, Store, StoreError, memory::MemoryStore},
    testing::faulty_store::{FaultyStore, StoreOperation},
};
use bytes::Bytes;

fn row(name: &'static str) -> [RowWrite; 1] {
    [RowWrite {
        space: Keyspace::Data,
        row: Bytes::from_static(name.as_bytes()),
        value: Some(Bytes::from_static(b"v")),
    }]
}

fn number(number: u64) -> NonZeroU64 {
    NonZeroU64::new(number).expect("n is at least 1")
}

/// Operations before the n-th succeed, and all later ones fail with the same error. A failed write
/// has no effect, and reads continue.
#[test]
fn nth_operation_and_all_later_ones_fail() {
    for n in 1..=5 {
        for operation in [StoreOperation::Write, StoreOperation::Sync] {
            let faults = StoreFaults::new();
            let store = FaultyStore::new(Arc::new(MemoryStore::new()), faults.clone());
            faults.fail(operation, number(n));
            for _ in 1..n {
                store.apply(&row("before")).and_then(|()| store.sync()).expect("not yet");
            }
            assert_eq!(faults.broken(), None);
            let result = store.apply(&row("n-th")).and_then(|()| store.sync());
            let error = result.expect_err("the fault was injected");
            assert_eq!(error, StoreError(format!("{operation} {n} failed (injected fault)")));
            assert_eq!(store.apply(&row("later")), Err(error.clone()));
            assert_eq!(store.sync(), Err(error));
            let holds = |name: &str| {
                store.read(Keyspace::Data, name.as_bytes()).expect("reads still work").is_some()
            };
            assert_eq!((holds("before"), holds("later")), (n > 1, false));
            assert_eq!(holds("n-th"), operation == StoreOperation::Sync, "{operation} {n}");
        }
    }
}

/// A slow disk delays only the thread that syncs.
#[test]
fn removing_the_sync_delay_ends_a_delay_in_progress() {
    let faults = StoreFaults::new();
    let store = FaultyStore::new(Arc::new(MemoryStore::new()), faults.clone());
    faults.set_sync_delay(Duration::from_millis(1));
    store.apply(&row("a")).and_then(|()| store.sync()).expect("the store is intact");
    faults.set_sync_delay(Duration::from_secs(86_400));
    std::thread::scope(|scope| {
        let syncing = scope.spawn(|| store.apply(&row("b")).and_then(|()| store.sync()));
        while store.read(Keyspace::Data, b"b").expect("the store is intact").is_none() {
            std::thread::yield_now();
        }
        assert_eq!(faults.count(StoreOperation::Sync), 1, "the second sync is delayed");
        faults.set_sync_delay(Duration::ZERO); // This may happen before or after the delay starts.
        assert_eq!(syncing.join().expect("no panic"), Ok(()));
    });
    assert_eq!(faults.count(StoreOperation::Sync), 2);
}

/// Faults can be injected while the store is in use.
#[test]
fn fail_next_fails_the_next_operation() {
    let faults = StoreFaults::new();
    let store = FaultyStore::new(Arc::new(MemoryStore::new()), faults.clone());
    store.apply(&row("a")).and_then(|()| store.sync()).expect("the store is intact");
    faults.fail_next(StoreOperation::Sync);
    store.apply(&row("b")).expect("the store is intact");
    assert_eq!(store.sync(), Err(StoreError("fsync 2 failed (injected fault)".into())));
}

//! Tests of `node/src/testing/faulty_store.rs`.

use std::{num::NonZeroU64, sync::Arc, time::Duration};

use atoll_node::{
    Faults,
    storage::{Space, Store, StoreError, Write, memory::MemoryStore},
    testing::faulty_store::{Deed, FaultyStore},
};
use bytes::Bytes;

fn row(name: &'static str) -> [Write; 1] {
    [Write {
        space: Space::Data,
        row: Bytes::from_static(name.as_bytes()),
        value: Some(Bytes::from_static(b"v")),
    }]
}

fn number(number: u64) -> NonZeroU64 {
    NonZeroU64::new(number).expect("from 1")
}

/// For each n: all before the n-th work, the n-th and all after it fail, with the same words; a write that failed has
/// left nothing, and reads go on.
#[test]
fn the_nth_fails_and_the_disk_stays_broken() {
    for n in 1..=5 {
        for deed in [Deed::Write, Deed::Sync] {
            let faults = Faults::new();
            let store = FaultyStore::new(Arc::new(MemoryStore::new()), faults.clone());
            faults.fail(deed, number(n));
            for _ in 1..n {
                store.apply(&row("before")).and_then(|()| store.sync()).expect("not yet");
            }
            assert_eq!(faults.broken(), None);
            let tried = store.apply(&row("n-th")).and_then(|()| store.sync());
            let error = tried.expect_err("commanded");
            assert_eq!(error, StoreError(format!("{deed} {n} failed, on command")));
            assert_eq!(store.apply(&row("later")), Err(error.clone()));
            assert_eq!(store.sync(), Err(error));
            let holds = |name: &str| {
                store.get(Space::Data, name.as_bytes()).expect("reads go on").is_some()
            };
            assert_eq!((holds("before"), holds("later")), (n > 1, false));
            assert_eq!(holds("n-th"), deed == Deed::Sync, "{deed} {n}");
        }
    }
}

/// A slow disk holds up who syncs and nobody else, and no longer than it is slow.
#[test]
fn a_slow_disk_is_fast_again_at_once() {
    let faults = Faults::new();
    let store = FaultyStore::new(Arc::new(MemoryStore::new()), faults.clone());
    faults.slow(Duration::from_millis(1));
    store.apply(&row("a")).and_then(|()| store.sync()).expect("whole");
    faults.slow(Duration::from_secs(86_400));
    std::thread::scope(|scope| {
        let syncing = scope.spawn(|| store.apply(&row("b")).and_then(|()| store.sync()));
        while store.get(Space::Data, b"b").expect("whole").is_none() {
            std::thread::yield_now();
        }
        assert_eq!(faults.count(Deed::Sync), 1, "the second one lingers");
        faults.slow(Duration::ZERO); // before or after it began to linger
        assert_eq!(syncing.join().expect("no panic"), Ok(()));
    });
    assert_eq!(faults.count(Deed::Sync), 2);
}

/// Faults may be commanded while the store is in use.
#[test]
fn the_next_one_fails() {
    let faults = Faults::new();
    let store = FaultyStore::new(Arc::new(MemoryStore::new()), faults.clone());
    store.apply(&row("a")).and_then(|()| store.sync()).expect("whole");
    faults.fail_next(Deed::Sync);
    store.apply(&row("b")).expect("whole");
    assert_eq!(store.sync(), Err(StoreError("fsync 2 failed, on command".into())));
}

//! CRDTs and sessions on real processes, with paused nodes and requests that time out and are
//! retried.

use std::{
    cell::Cell,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use atoll_client::{
    Client, ConsistencyLevel, Kind, NodeId, Operation, Options, QuorumRequest, ReadValue,
    RequestError, Session,
};
use futures_util::future::join_all;

use crate::testnet::{ProcessTestnet, TIMEOUT};

fn in_bucket(name: &str) -> Options {
    let timeout = Duration::from_secs(10);
    Options { bucket: Some(name.into()), timeout: Some(timeout), ..Options::default() }
}

/// Eight clients send at least 1,000 increments while the nodes are paused one at a time. A tenth
/// of the requests have a timeout that a pause exceeds, and the clients continue until one of them
/// has had an unknown outcome. The session's next increment resolves each of those, and a final
/// increment of zero resolves the last ones.
#[tokio::test]
async fn increments_count_exactly_once_despite_timeouts_and_pauses() {
    let testnet = ProcessTestnet::up(3, 25_100);
    testnet.create_bucket("visits", "counter");
    let (clients, least_per_client, most_per_client) = (8, 125, 10_000);
    let (increments, unknown_outcomes) = (Cell::new(0), Cell::new(0));
    let done = AtomicBool::new(false);
    let counting = join_all((0..clients).map(|_| async {
        let client = testnet.client().await;
        let mut session = client.session();
        for number in 0..most_per_client {
            if number >= least_per_client && unknown_outcomes.get() > 0 {
                break;
            }
            increments.update(|count| count + 1);
            let timeout_ms = if number % 10 == 9 { 1 } else { 10_000 };
            let options =
                Options { timeout: Some(Duration::from_millis(timeout_ms)), ..in_bucket("visits") };
            match session.increment(b"index", 1, &options).await {
                Ok(_) => {}
                // an increment that was definitely not applied must be repeated
                Err(error) if error.effect() == atoll_client::WriteEffect::NotApplied => {
                    increment_until_certain(&mut session, 1).await;
                }
                Err(_) => unknown_outcomes.update(|count| count + 1),
            }
        }
        increment_until_certain(&mut session, 0).await;
        client.close().await;
    }));
    let pausing = async {
        for node in ["n1", "n2", "n3"].into_iter().cycle() {
            if done.load(Ordering::Relaxed) {
                break;
            }
            testnet.ok(&["testnet", "pause", node]);
            tokio::time::sleep(Duration::from_millis(200)).await; // the duration of the pause
            testnet.ok(&["testnet", "resume", node]);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let counted = async {
        counting.await;
        done.store(true, Ordering::Relaxed);
    };
    tokio::join!(counted, pausing);
    assert!(
        unknown_outcomes.get() > 0,
        "no request had an unknown outcome, so the test proves nothing"
    );

    let client = testnet.client().await;
    let all = QuorumRequest { r: Some(ConsistencyLevel::All), ..QuorumRequest::default() };
    let read = client.read(b"index", &Options { quorum: all, ..in_bucket("visits") }).await;
    assert_eq!(read.expect("all are up").value, ReadValue::Counter(increments.get()));
    client.close().await;
}

/// Increments until the outcome is certain.
async fn increment_until_certain(session: &mut Session<'_>, by: i64) {
    while let Err(error) = session.increment(b"index", by, &in_bucket("visits")).await {
        assert!(!matches!(error, RequestError::Session(_)), "{error}");
        assert!(by == 0 || error.effect() == atoll_client::WriteEffect::NotApplied, "{error}");
    }
}

/// Uses R = 1 and W = 1 while the owners are paused one at a time.
#[tokio::test]
async fn session_provides_read_your_writes_and_monotonic_reads() {
    let testnet = ProcessTestnet::up(3, 25_200);
    testnet.create_bucket("tags", "set");
    let client = testnet.client().await;
    let level_one = Some(ConsistencyLevel::Count(1));
    let quorum_one = QuorumRequest { r: level_one, w: level_one, ..QuorumRequest::default() };
    let options = Options { quorum: quorum_one, ..in_bucket("tags") };
    let mut session = client.session();
    let mut previous_len = 0;
    for round in 0..12u32 {
        let node = ["n1", "n2", "n3"][round as usize % 3];
        testnet.ok(&["testnet", "pause", node]);
        let element = format!("{round:02}");
        let add = Operation::Add(vec![element.clone().into()]);
        let via = Some(NodeId((round + 1) % 3 + 1)); // one that is not paused
        let via_options = Options { via, ..options.clone() };
        session.change(b"photo", &add, None, &via_options).await.expect("two nodes are up");
        testnet.ok(&["testnet", "resume", node]);
        for _ in 0..5 {
            let read = session.read(b"photo", &options).await.expect("all are up");
            let ReadValue::Set(elements) = read.value else { panic!("a set") };
            assert!(
                elements.contains(&element.clone().into()),
                "the session must read its own write in round {round}"
            );
            assert!(elements.len() >= previous_len, "{} after {previous_len}", elements.len());
            previous_len = elements.len();
        }
    }
    assert_eq!(previous_len, 12);
    client.close().await;
}

#[tokio::test]
async fn operation_on_the_wrong_kind_is_rejected() {
    let testnet = ProcessTestnet::shared(1);
    testnet.ok(&["bucket", "create", "tags", "--kind", "set", "--n", "1", "--timeout", TIMEOUT]);
    let refused = testnet.run(&["counter", "incr", "k", "--bucket", "tags"]);
    assert_eq!(refused.code, 2, "{refused:?}");
    assert!(refused.stderr.contains("`set`"), "{refused:?}");
    testnet.ok(&["set", "add", "k", "x", "--bucket", "tags"]);
    let refused = testnet.run(&["counter", "get", "k", "--bucket", "tags"]);
    assert_eq!(refused.code, 2, "a set cannot be read as a counter: {refused:?}");
    assert_eq!(testnet.run(&["set", "has", "k", "y", "--bucket", "tags"]).code, 3);
    let client: Client = testnet.client().await;
    let read = client.read(b"k", &in_bucket("tags")).await.expect("the node is up");
    assert_eq!((read.value.kind(), read.value), (Kind::Set, ReadValue::Set(vec!["x".into()])));
    client.close().await;
}

/// Counters do not depend on client files.
///
/// Regression test: increments were lost after the client's state directory, which held its running
/// totals, was restored from a backup or cloned. Increments now need no local state, so the
/// directory may be rolled back, shared, missing or read-only.
#[tokio::test]
async fn increments_do_not_depend_on_client_state() {
    let testnet = ProcessTestnet::shared(3);
    testnet.create_bucket("visits", "counter");
    let profile = testnet.dir().join("profile.toml");
    let profile = profile.to_str().expect("a name in UTF-8");
    let state_dirs = tempfile::tempdir().expect("a directory");
    let state_dir = |name: &str| state_dirs.path().join(name);
    let session = |state_dir: &Path| state_dir.join("mine").display().to_string();
    let count = |state_dir: &Path, more: &[&str]| {
        let incr = ["counter", "incr", "index", "--bucket", "visits", "--cluster", profile];
        let mut command = testnet.command(&[&incr, more].concat());
        let output = command.env("ATOLL_HOME", state_dir).output().expect("the program runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let read = || {
        let get = ["counter", "get", "index", "--bucket", "visits", "-r", "all", "-o", "plain"];
        testnet.ok(&get).trim().parse::<u32>().expect("a number")
    };
    let copy = |from: &Path, to: &Path| {
        std::fs::create_dir_all(to).expect("writable");
        for file in std::fs::read_dir(from).expect("a directory") {
            let file = file.expect("readable");
            std::fs::copy(file.path(), to.join(file.file_name())).expect("writable");
        }
    };

    // roll the directory back, with and without a session file in it
    let (old, backup) = (state_dir("old"), state_dir("backup"));
    std::fs::create_dir(&old).expect("writable");
    let both = |state_dir: &Path| {
        count(state_dir, &[]);
        count(state_dir, &["--session", &session(state_dir)]);
    };
    (0..3).for_each(|_| both(&old));
    copy(&old, &backup);
    (0..2).for_each(|_| both(&old));
    copy(&backup, &old);
    both(&old);
    assert_eq!(read(), 12);

    // use a clone concurrently
    std::thread::scope(|scope| {
        for state_dir in [&old, &backup] {
            scope.spawn(|| (0..3).for_each(|_| both(state_dir)));
        }
    });
    assert_eq!(read(), 24);

    // concurrent commands that share a session file run one at a time
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| count(&old, &["--session", &session(&old), "--timeout", "20s"]));
        }
    });
    assert_eq!(read(), 28);

    // an unwritable directory causes no warning, because nothing is stored
    assert_eq!(count(Path::new("/dev/null/nowhere"), &["-o", "json"]), "");
    assert_eq!(read(), 29);

    // a retry with the same operation ID counts once, and a different increment with that ID is
    // rejected
    let numbered = ["--operation", "7e57"];
    (0..3).for_each(|_| drop(count(&old, &numbered)));
    assert_eq!(read(), 30);
    let other = ["counter", "incr", "index", "5", "--bucket", "visits", "--operation", "7e57"];
    let refused = testnet.run(&other);
    assert_eq!(refused.code, 2, "{refused:?}");
    assert!(refused.stderr.contains("already used for a different change"), "{refused:?}");
    assert_eq!(read(), 30);
}

#[test]
fn siblings_are_resolved_by_keeping_or_replacing() {
    let testnet = ProcessTestnet::up(1, 31_700);
    let put_blind = |value| testnet.ok(&["put", "cart", value, "--blind"]);
    put_blind("apples");
    put_blind("pears");
    let listed = testnet.ok(&["siblings", "cart"]);
    assert!(listed.contains("apples") && listed.contains("pears"), "{listed}");
    assert_eq!(testnet.run(&["siblings", "cart", "--keep", "3"]).code, 2);
    testnet.ok(&["siblings", "cart", "--keep", "2"]);
    assert_eq!(testnet.ok(&["get", "cart", "--raw"]), "pears");
    put_blind("plums");
    testnet.ok(&["siblings", "cart", "--replace", "both"]);
    assert_eq!(testnet.ok(&["get", "cart", "--raw"]), "both");
}

/// Regression test: a node counted the timeout of a request from the moment when it read it.
#[tokio::test]
async fn write_that_timed_out_in_a_paused_node_is_not_applied_when_it_resumes() {
    let testnet = ProcessTestnet::up(3, 25_160);
    let client = testnet.client().await;
    let via = |node, timeout_ms| Options {
        via: Some(NodeId(node)),
        timeout: Some(Duration::from_millis(timeout_ms)),
        ..Options::default()
    };
    client.put("other", "v", None, &via(1, 20_000)).await.expect("all are up");
    testnet.ok(&["testnet", "pause", "n1"]);
    client.put("late", "v", None, &via(1, 300)).await.expect_err("n1 is paused");
    // A node underestimates the delay by that of the fastest request, which a busy machine makes
    // long.
    tokio::time::sleep(Duration::from_secs(1)).await;
    testnet.ok(&["testnet", "resume", "n1"]);
    // This read follows the late put on the same connection. It needs no other node, which n1 may
    // take for down after its pause.
    let quorum = QuorumRequest { r: Some(ConsistencyLevel::Count(1)), ..QuorumRequest::default() };
    client.get("other", &Options { quorum, ..via(1, 20_000) }).await.expect("n1 is up");
    testnet.until_ok(&["get", "other", "-r", "all", "--via", "n1"]);
    assert_eq!(testnet.run(&["get", "late", "-r", "1", "--via", "n1"]).code, 3, "not found");
    client.close().await;
}

#[test]
fn increment_prints_the_new_sum() {
    let testnet = ProcessTestnet::shared(3);
    testnet.create_bucket("sums", "counter");
    let output = testnet.ok(&["counter", "incr", "b", "4", "--bucket", "sums", "-o", "table"]);
    assert!(output.ends_with(": now 4\n"), "{output}");
}

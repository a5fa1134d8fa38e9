//! Values that merge, and sessions, on real processes: nodes that are paused in turn, requests that time out and are repeated
//! elsewhere.

use std::{
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use atoll_client::{
    Client, Kind, Level, NodeId, Operation, Options, QuorumRequest, Reading, RequestError, Session,
};
use futures_util::future::join_all;

use crate::testnet::{TIMEOUT, Testnet};

fn in_bucket(name: &str) -> Options {
    let timeout = Duration::from_secs(10);
    Options { bucket: Some(name.into()), timeout: Some(timeout), ..Options::default() }
}

/// A thousand increments by eight clients count a thousand. A tenth of the requests are given a time that nothing can be done
/// in, so nobody knows what became of them, and one node after the other is paused. Whatever ended unsure is made certain by
/// the same session's next increment, and the last ones by one of zero.
#[tokio::test]
async fn a_thousand_increments_count_a_thousand() {
    let testnet = Testnet::up(3, 25_100);
    testnet.create_bucket("visits", "counter");
    let (clients, each) = (8, 125);
    let done = AtomicBool::new(false);
    let counting = join_all((0..clients).map(|_| async {
        let client = testnet.client().await;
        let mut session = client.session();
        let mut unsure = 0u32;
        for number in 0..each {
            let time = if number % 10 == 9 { 1 } else { 10_000 };
            let options =
                Options { timeout: Some(Duration::from_millis(time)), ..in_bucket("visits") };
            match session.increment(b"home", 1, &options).await {
                Ok(_) => {}
                // what was certainly not applied was not counted
                Err(error) if error.effect() == atoll_client::Effect::NotApplied => {
                    count(&mut session, 1).await;
                }
                Err(_) => unsure += 1,
            }
        }
        count(&mut session, 0).await;
        client.close().await;
        unsure
    }));
    let pausing = async {
        for node in ["n1", "n2", "n3"].into_iter().cycle() {
            if done.load(Ordering::Relaxed) {
                break;
            }
            testnet.ok(&["testnet", "pause", node]);
            tokio::time::sleep(Duration::from_millis(200)).await; // as long as a node is away, and no longer
            testnet.ok(&["testnet", "resume", node]);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    let counted = async {
        let unsure = counting.await;
        done.store(true, Ordering::Relaxed);
        unsure
    };
    let (unsure, ()) = tokio::join!(counted, pausing);
    assert!(unsure.iter().sum::<u32>() > 0, "no request ended unsure, so nothing was shown");

    let client = testnet.client().await;
    let all = QuorumRequest { r: Some(Level::All), ..QuorumRequest::default() };
    let read = client.read(b"home", &Options { quorum: all, ..in_bucket("visits") }).await;
    assert_eq!(read.expect("all are up").reading, Reading::Counter(1000));
    client.close().await;
}

/// Counts until that is certain.
async fn count(session: &mut Session<'_>, by: i64) {
    while let Err(error) = session.increment(b"home", by, &in_bucket("visits")).await {
        assert!(!matches!(error, RequestError::Session(_)), "{error}");
        assert!(by == 0 || error.effect() == atoll_client::Effect::NotApplied, "{error}");
    }
}

/// At R = 1 and W = 1, with one owner paused after the other, a session never reads backwards: not before what it wrote, and
/// not before what it has read.
#[tokio::test]
async fn a_session_never_reads_backwards() {
    let testnet = Testnet::up(3, 25_200);
    testnet.create_bucket("tags", "set");
    let client = testnet.client().await;
    let one = Some(Level::Count(1));
    let one = QuorumRequest { r: one, w: one, ..QuorumRequest::default() };
    let options = Options { quorum: one, ..in_bucket("tags") };
    let mut session = client.session();
    let mut seen = 0;
    for round in 0..12u32 {
        let node = ["n1", "n2", "n3"][round as usize % 3];
        testnet.ok(&["testnet", "pause", node]);
        let element = format!("{round:02}");
        let add = Operation::Add(vec![element.clone().into()]);
        let via = Some(NodeId((round + 1) % 3 + 1)); // one that is not paused
        let through = Options { via, ..options.clone() };
        session.change(b"photo", &add, None, &through).await.expect("two nodes are up");
        testnet.ok(&["testnet", "resume", node]);
        for _ in 0..5 {
            let read = session.read(b"photo", &options).await.expect("all are up");
            let Reading::Set(elements) = read.reading else { panic!("a set") };
            assert!(elements.contains(&element.clone().into()), "its own write, round {round}");
            assert!(elements.len() >= seen, "{} after {seen}", elements.len());
            seen = elements.len();
        }
    }
    assert_eq!(seen, 12);
    client.close().await;
}

/// The wrong kind is named, by the node and by the program, and nothing changes.
#[tokio::test]
async fn the_wrong_kind_is_named() {
    let testnet = Testnet::shared(1);
    testnet.ok(&["bucket", "create", "tags", "--kind", "set", "--n", "1", "--timeout", TIMEOUT]);
    let refused = testnet.run(&["counter", "incr", "k", "--bucket", "tags"]);
    assert_eq!(refused.code, 2, "{refused:?}");
    assert!(refused.stderr.contains("`set`"), "{refused:?}");
    testnet.ok(&["set", "add", "k", "x", "--bucket", "tags"]);
    let refused = testnet.run(&["flag", "get", "k", "--bucket", "tags"]);
    assert_eq!(refused.code, 2, "a set is no flag: {refused:?}");
    assert_eq!(testnet.run(&["set", "has", "k", "y", "--bucket", "tags"]).code, 3);
    let client: Client = testnet.client().await;
    let read = client.read(b"k", &in_bucket("tags")).await.expect("it is up");
    assert_eq!((read.reading.kind(), read.reading), (Kind::Set, Reading::Set(vec!["x".into()])));
    client.close().await;
}

/// A home directory was restored from a backup, and increments were acknowledged and lost: it held how far this user had
/// counted. The same happened in a clone of the machine. Now nothing of this machine is needed for counting: it may be set back,
/// be used in two places at once, be missing or be read-only.
#[tokio::test]
async fn counting_needs_nothing_of_this_machine() {
    let testnet = Testnet::shared(3);
    testnet.create_bucket("visits", "counter");
    let profile = testnet.folder().join("profile.toml");
    let profile = profile.to_str().expect("a name in UTF-8");
    let homes = tempfile::tempdir().expect("a directory");
    let home = |name: &str| homes.path().join(name);
    let session = |home: &Path| home.join("mine").display().to_string();
    let count = |home: &Path, more: &[&str]| {
        let incr = ["counter", "incr", "home", "--bucket", "visits", "--cluster", profile];
        let mut command = testnet.command(&[&incr, more].concat());
        let counted = command.env("ATOLL_HOME", home).output().expect("the program runs");
        assert!(counted.status.success(), "{counted:?}");
        String::from_utf8_lossy(&counted.stderr).into_owned()
    };
    let read = || {
        let get = ["counter", "get", "home", "--bucket", "visits", "-r", "all", "-o", "plain"];
        testnet.ok(&get).trim().parse::<u32>().expect("a number")
    };
    let copy = |from: &Path, to: &Path| {
        std::fs::create_dir_all(to).expect("writable");
        for file in std::fs::read_dir(from).expect("a directory") {
            let file = file.expect("readable");
            std::fs::copy(file.path(), to.join(file.file_name())).expect("writable");
        }
    };

    // set back, with a session of the user's own in it and without
    let (old, backup) = (home("old"), home("backup"));
    std::fs::create_dir(&old).expect("writable");
    let both = |home: &Path| {
        count(home, &[]);
        count(home, &["--session", &session(home)]);
    };
    (0..3).for_each(|_| both(&old));
    copy(&old, &backup);
    (0..2).for_each(|_| both(&old));
    copy(&backup, &old);
    both(&old);
    assert_eq!(read(), 12);

    // a clone, at the same time
    std::thread::scope(|scope| {
        for home in [&old, &backup] {
            scope.spawn(|| (0..3).for_each(|_| both(home)));
        }
    });
    assert_eq!(read(), 24);

    // one session in several commands at the same time: they take turns
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| count(&old, &["--session", &session(&old), "--timeout", "20s"]));
        }
    });
    assert_eq!(read(), 28);

    // nowhere to write: nothing is said, because nothing is missing
    assert_eq!(count(Path::new("/dev/null/nowhere"), &["-o", "json"]), "");
    assert_eq!(read(), 29);

    // a repetition with the number of the first counts once, and another increment with that number is refused
    let numbered = ["--operation", "7e57"];
    (0..3).for_each(|_| drop(count(&old, &numbered)));
    assert_eq!(read(), 30);
    let other = ["counter", "incr", "home", "5", "--bucket", "visits", "--operation", "7e57"];
    let refused = testnet.run(&other);
    assert_eq!(refused.code, 2, "{refused:?}");
    assert!(refused.stderr.contains("one number stands for one change"), "{refused:?}");
    assert_eq!(read(), 30);
}

#[test]
fn siblings_are_resolved_by_keeping_or_replacing() {
    let testnet = Testnet::up(1, 31_700);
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

//! Log offsets, revisions and fencing tokens across restores, trims and re-created buckets.

use std::{
    io::{BufRead as _, BufReader},
    process::{Child, Stdio},
};

use crate::testnet::{CommandOutput, ProcessTestnet, until};

const LOST: i32 = 15;
const TRIMMED: i32 = 16;

fn run(testnet: &ProcessTestnet, arguments: &[&str]) -> CommandOutput {
    testnet.run(&[arguments, &["--bucket", "logs", "-o", "plain"]].concat())
}

fn append(testnet: &ProcessTestnet, value: &str) -> u64 {
    let output = run(testnet, &["log", "append", "jobs", value]);
    output.stdout.trim().parse().unwrap_or_else(|_| panic!("{output:?}"))
}

/// Returns the exit code of a read and the values that it printed.
fn read(testnet: &ProcessTestnet, after: u64) -> (i32, String) {
    let output = run(testnet, &["log", "read", "jobs", "--after", &after.to_string()]);
    let values = output.stdout.lines().filter_map(|line| Some(line.split_once('\t')?.1));
    (output.code, values.collect::<Vec<_>>().join(" "))
}

fn fencing_token(testnet: &ProcessTestnet) -> u64 {
    let lock = ["lock", "leader", "--bucket", "logs", "--", "printenv", "ATOLL_LOCK_TOKEN"];
    testnet.until_ok(&lock).trim().parse().expect("a token")
}

/// A command that follows a log or a key. It is killed if the test fails.
pub struct Follower(Child);

impl Follower {
    /// Starts the command and waits for its first line of output.
    pub fn start(testnet: &ProcessTestnet, arguments: &[&str]) -> Follower {
        let mut command = testnet.command(&[arguments, &["--bucket", "logs"]].concat());
        let mut child = command.stdout(Stdio::piped()).spawn().expect("the program runs");
        let mut output = BufReader::new(child.stdout.as_mut().expect("piped"));
        assert!(output.read_line(&mut String::new()).expect("text") > 0);
        Follower(child)
    }

    pub fn exit_code(mut self) -> Option<i32> {
        until("the follower ends", || {
            self.0.try_wait().expect("the child process can be awaited").is_some()
        });
        self.0.wait().expect("the child process can be awaited").code()
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn restore(testnet: &ProcessTestnet, backup: &str, options: &[&str]) {
    testnet.ok(&["testnet", "down"]);
    testnet.ok(&[&["cluster", "restore", backup, "--set-aside"], options].concat());
    testnet.ok(&["testnet", "up"]);
    until("the log can be read", || {
        testnet.run(&["repair", "run", "--accept-loss"]);
        read(testnet, 0).0 == 0
    });
}

#[test]
#[ignore = "slow"]
fn positions_from_before_a_restore_stay_valid_or_are_rejected() {
    let testnet = ProcessTestnet::up_with_short_timers(3, 30_600);
    let dir = tempfile::tempdir().expect("a directory");
    let backup = dir.path().join("monday");
    let backup = backup.to_str().expect("the path is UTF-8");
    testnet.ok(&["bucket", "create", "logs", "--kind", "strong", "--sorted", "--timeout", "30s"]);
    assert_eq!(append(&testnet, "kept"), 1);
    testnet.ok(&["cluster", "backup", backup]);
    assert_eq!(append(&testnet, "lost"), 2);
    let token = fencing_token(&testnet);
    let follower = Follower::start(&testnet, &["log", "follow", "jobs", "--after", "1"]);
    let watcher = Follower::start(&testnet, &["watch", "jobs", "--sort", "00000000000000000002"]);

    // The same effect as a clock that is decades ahead during this restore only.
    restore(&testnet, backup, &["--highest-revision", "3000000000000000"]);
    assert_eq!(read(&testnet, 2).0, LOST, "before the log has grown");
    // Check before the next append, which changes the key and would give the watcher a new state.
    assert_eq!(watcher.exit_code(), Some(LOST));
    let offsets = ["a", "b", "c"].map(|value| append(&testnet, value));
    assert_eq!(read(&testnet, 2).0, LOST, "after the log has grown");
    assert_eq!(read(&testnet, 1), (0, "a b c".into()));
    assert_eq!(follower.exit_code(), Some(LOST));
    let second_token = fencing_token(&testnet);
    assert!(second_token > token && offsets[0] > 3_000_000_000_000_000);

    restore(&testnet, backup, &[]);
    assert!(append(&testnet, "d") > offsets[2]);
    assert_eq!(read(&testnet, offsets[0]).0, LOST);
    assert_eq!(read(&testnet, 0), (0, "kept d".into()));
    assert!(fencing_token(&testnet) > second_token);
}

#[test]
fn positions_are_checked_after_a_trim_and_in_a_recreated_bucket() {
    let testnet = ProcessTestnet::up_with_partitions(1, 30_700, 8);
    testnet.ok(&["bucket", "create", "logs", "--kind", "strong", "--sorted", "--timeout", "30s"]);
    assert_eq!(["a", "b", "c"].map(|value| append(&testnet, value)), [1, 2, 3]);
    assert_eq!(run(&testnet, &["log", "trim", "jobs", "3"]).code, 0);
    assert_eq!([0, 1, 4].map(|after| read(&testnet, after).0), [TRIMMED, TRIMMED, LOST]);
    assert_eq!(read(&testnet, 2), (0, "c".into()));
    assert_eq!(
        run(&testnet, &["watch", "jobs", "--sort", "00000000000000000003", "--since", "999"]).code,
        LOST
    );

    // An accepted loss that lost nothing invalidates nothing, also when appends race to skip ahead.
    testnet.ok(&["repair", "run", "--accept-loss"]);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| append(&testnet, "d"));
        }
    });
    let last = append(&testnet, "e");
    assert_eq!(read(&testnet, 2), (0, "c d d d e".into()));
    assert_eq!(run(&testnet, &["log", "trim", "jobs", &last.to_string()]).code, 0);
    assert_eq!((read(&testnet, 3).0, read(&testnet, last - 1)), (TRIMMED, (0, "e".into())));

    let token = fencing_token(&testnet);
    testnet.ok(&["bucket", "drop", "logs", "--yes"]);
    testnet.ok(&["bucket", "create", "logs", "--kind", "strong", "--sorted", "--timeout", "30s"]);
    assert!(append(&testnet, "new") > last);
    assert_eq!([3, last].map(|after| read(&testnet, after).0), [LOST, LOST]);
    assert_eq!(read(&testnet, 0), (0, "new".into()));
    assert!(fencing_token(&testnet) > token);
}

//! Locks and watches on real processes, with crashing holders and nodes.

use std::{
    io::Read as _,
    process::{Child, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::testnet::{ProcessTestnet, until};

fn with_locks(base_port: u16) -> ProcessTestnet {
    let testnet = ProcessTestnet::up(3, base_port);
    testnet.create_bucket("locks", "strong");
    testnet
}

fn start(testnet: &ProcessTestnet, arguments: &[&str]) -> Child {
    let mut command = testnet.command(arguments);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the program runs")
}

fn read_stdout(child: &mut Child) -> String {
    let mut text = String::new();
    child.stdout.take().expect("piped").read_to_string(&mut text).expect("text");
    text
}

fn holder(testnet: &ProcessTestnet, key: &str) -> Option<u64> {
    let output = testnet.run(&["lock", "show", key, "--bucket", "locks", "-o", "plain"]);
    let token = output.stdout.split('\t').nth(1)?;
    Some(token.parse().expect("a number"))
}

/// A lock has one holder and survives that holder's failure.
///
/// Twelve processes increment a number in a file with a read, a delay and a write, while a node is
/// killed. No increment may be lost, and the fencing tokens must increase.
#[test]
fn lock_provides_mutual_exclusion_and_increasing_tokens() {
    let testnet = with_locks(15_300);
    let dir = tempfile::tempdir().expect("a directory");
    let (count, tokens) = (dir.path().join("count"), dir.path().join("tokens"));
    std::fs::write(&count, "0").expect("writable");
    let script = format!(
        "n=$(cat {0}); echo $ATOLL_LOCK_TOKEN >> {1}; sleep 0.02; echo $((n + 1)) > {0}",
        count.display(),
        tokens.display()
    );
    let lock = ["lock", "count", "--bucket", "locks", "--wait", "--", "sh", "-c", &script];
    let mut holders: Vec<Child> = (0..12).map(|_| start(&testnet, &lock)).collect();
    until("a process holds the lock", || tokens.exists());
    testnet.ok(&["testnet", "kill", "n2"]);
    for holder in &mut holders {
        assert!(holder.wait().expect("the command can be awaited").success());
    }
    assert_eq!(std::fs::read_to_string(&count).expect("the file exists").trim(), "12");
    let tokens = std::fs::read_to_string(&tokens).expect("the file exists");
    let tokens: Vec<u64> = tokens.lines().map(|line| line.parse().expect("a number")).collect();
    assert!(
        tokens.len() == 12 && tokens.is_sorted_by(|previous, next| previous < next),
        "{tokens:?}"
    );
}

/// A lock has one holder and survives that holder's failure.
///
/// The next holder gets a greater token without waiting. Also checks that a client without `--wait`
/// is rejected, and that breaking a lock terminates its command.
#[test]
fn lock_of_a_killed_holder_expires_after_its_ttl() {
    let testnet = with_locks(15_400);
    let long = ["lock", "a", "--bucket", "locks", "--ttl", "2s", "--", "sleep", "30"];
    let mut first = start(&testnet, &long);
    until("the lock is held", || holder(&testnet, "a").is_some());
    let token = holder(&testnet, "a").expect("held");
    let refused = testnet.run(&["lock", "a", "--bucket", "locks", "--", "true"]);
    assert!(refused.code == 8 && refused.stderr.contains("is held by"), "{refused:?}");
    first.kill().expect("the process is running");
    first.wait().expect("the command can be awaited");

    until("the lock has expired", || holder(&testnet, "a").is_none());
    let echo = ["lock", "a", "--bucket", "locks", "--", "sh", "-c", "echo $ATOLL_LOCK_TOKEN"];
    let next: u64 = testnet.ok(&echo).trim().parse().expect("a number");
    assert!(next > token);
    assert_eq!(testnet.run(&["lock", "show", "a", "--bucket", "locks"]).code, 3);
    let own_code = ["lock", "a", "--bucket", "locks", "--", "sh", "-c", "exit 42"];
    assert_eq!(testnet.run(&own_code).code, 42);

    let mut broken = start(&testnet, &long);
    until("the lock is held", || holder(&testnet, "a").is_some());
    testnet.ok(&["lock", "break", "a", "--bucket", "locks"]);
    assert_eq!(broken.wait().expect("the command can be awaited").code(), Some(14));
}

/// A lock covers its command's process group under signals and job control, and waiters are served
/// in order.
///
/// Also checks the exit codes for a signal and for a command that cannot be executed.
#[test]
fn lock_is_held_until_the_process_group_has_ended() {
    let testnet = ProcessTestnet::shared(1);
    testnet.create_bucket("group-locks", "strong");
    let lock = |command: &[&'static str]| {
        [&["lock", "a", "--bucket", "group-locks", "--"], command].concat()
    };
    let worker = "(trap '' TERM; echo started; read -r _); true";
    let mut command = testnet.command(&lock(&["sh", "-c", worker]));
    let mut first = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it runs");
    first.stdout.as_mut().expect("piped").read_exact(&mut [0; 8]).expect("the worker starts");
    kill_process(Pid::from_child(&first), Signal::TERM).expect("the process is running");
    assert_eq!(testnet.run(&lock(&["true"])).code, 8);
    // `wait` closes the worker's input
    assert_eq!(first.wait().expect("the command can be awaited").code(), Some(143));
    assert_eq!(testnet.run(&lock(&["/no/such/program"])).code, 127);
    assert_eq!(testnet.run(&lock(&["/dev/null"])).code, 126);
}

/// A lock covers its command's process group under signals and job control, and waiters are served
/// in order.
///
/// The second of four waiters is cancelled.
#[test]
fn waiters_are_served_in_order() {
    let testnet = ProcessTestnet::shared(1);
    testnet.create_bucket("queue-locks", "strong");
    let lock =
        |script| ["lock", "a", "--bucket", "queue-locks", "--wait", "--", "sh", "-c", script];
    let until_waiting = |count| {
        until("the queue has the expected length", || {
            let shown =
                testnet.run(&["lock", "show", "a", "--bucket", "queue-locks", "-o", "json"]);
            let document = serde_json::from_str::<serde_json::Value>(&shown.stdout);
            document.is_ok_and(|lock| lock["waiters"].as_array().map(Vec::len) == Some(count))
        });
    };
    let mut first = testnet.command(&lock("cat")).stdin(Stdio::piped()).spawn().expect("it runs");
    until_waiting(0);
    let mut waiters = Vec::new();
    for count in 1..=4 {
        waiters.push(start(testnet, &lock("printf $ATOLL_LOCK_TOKEN")));
        until_waiting(count);
    }
    let mut cancelled = waiters.remove(1);
    kill_process(Pid::from_child(&cancelled), Signal::TERM).expect("the process is running");
    assert_eq!(cancelled.wait().expect("the command can be awaited").code(), Some(143));
    assert!(first.wait().expect("the command can be awaited").success());
    let tokens: Vec<String> = waiters.iter_mut().map(read_stdout).collect();
    assert!(tokens.is_sorted_by(|previous, next| previous < next), "{tokens:?}");
    assert!(waiters.iter_mut().all(|waiter| waiter.wait().is_ok_and(|status| status.success())));
}

#[test]
fn key_rejects_fencing_tokens_of_another_lock() {
    let testnet = with_locks(16_400);
    let put_under = |lock: &str| {
        let echo = ["lock", lock, "--bucket", "locks", "--", "sh", "-c", "echo $ATOLL_LOCK_TOKEN"];
        let token = testnet.ok(&echo);
        testnet.run(&["put", "page", "text", "--bucket", "locks", "--fencing-token", token.trim()])
    };
    assert_eq!(put_under("nightly").code, 0);
    let refused = put_under("weekly");
    assert!(refused.code == 8 && refused.stderr.contains("a different lock"), "{refused:?}");
    assert_eq!(put_under("nightly").code, 0);
}

#[test]
fn increment_with_an_older_fencing_token_is_rejected() {
    let testnet = with_locks(16_450);
    let echo = ["lock", "job", "--bucket", "locks", "--", "sh", "-c", "echo $ATOLL_LOCK_TOKEN"];
    let [older, newer] = [(); 2].map(|()| testnet.ok(&echo));
    let change = |command: &str, token: &str| {
        let token = token.trim();
        testnet.run(&["counter", command, "runs", "--bucket", "locks", "--fencing-token", token])
    };
    assert_eq!(change("incr", &newer).code, 0);
    for command in ["incr", "decr"] {
        let refused = change(command, &older);
        assert!(refused.code == 8 && refused.stderr.contains("token too old"), "{refused:?}");
    }
    assert_eq!(testnet.ok(&["get", "runs", "--bucket", "locks", "--raw"]), "1");
}

/// Losing the lock also kills descendants that ignore SIGTERM.
#[test]
fn losing_the_lock_kills_the_process_group() {
    let testnet = with_locks(15_600);
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("pid");
    let stubborn = format!(
        "(trap '' TERM; sh -c 'echo $PPID' > {0}.new; mv {0}.new {0}; for i in $(seq 3000); do \
         sleep 0.1; done) & wait",
        file.display()
    );
    let lock = ["lock", "a", "--bucket", "locks", "--ttl", "2s", "--", "sh", "-c", &stubborn];
    let mut command = testnet.command(&lock);
    let mut holder = command.stdin(Stdio::null()).spawn().expect("the program runs");
    until("the command has started", || file.exists());
    testnet.ok(&["lock", "break", "a", "--bucket", "locks"]);
    assert_eq!(holder.wait().expect("the command can be awaited").code(), Some(14));
    let pid = std::fs::read_to_string(&file).expect("the file exists");
    // a zombie process has an empty command line
    let line = format!("/proc/{}/cmdline", pid.trim());
    until("the descendant has exited", || std::fs::read(&line).unwrap_or_default().is_empty());
}

#[test]
fn watch_delivers_increasing_revisions_and_the_last_value() {
    let testnet = with_locks(15_500);
    let first = ["watch", "go", "--bucket", "locks", "--since", "0", "--count", "1", "-o", "plain"];
    let mut waiting = start(&testnet, &first);
    let mut all = start(&testnet, &["watch", "go", "--bucket", "locks", "-o", "plain"]);
    for value in ["1", "2", "3", "last"] {
        testnet.ok(&["put", "go", value, "--bucket", "locks"]);
    }
    assert!(waiting.wait().expect("the command can be awaited").success());
    assert!(read_stdout(&mut waiting).starts_with("go\t"));
    let mut lines = String::new();
    let mut stdout = all.stdout.take().expect("piped");
    let mut bytes = [0; 256];
    while !lines.ends_with("\tlast\n") {
        let read = stdout.read(&mut bytes).expect("stdout is readable");
        assert!(read > 0, "the watch exited early: {lines}");
        lines.push_str(std::str::from_utf8(&bytes[..read]).expect("text"));
    }
    let revision = |line: &str| line.split('\t').nth(1).and_then(|text| text.parse::<u64>().ok());
    assert!(lines.lines().map(revision).is_sorted_by(|previous, next| previous < next), "{lines}");
    all.kill().expect("the process is running");
    all.wait().expect("the command can be awaited");
    assert_eq!(testnet.run(&["watch", "go", "--bucket", "default"]).code, 2);
}

//! Tests startup failures with fake server programs: no process may be left running, and the error
//! must include the diagnostics. Successful startup needs the real server and is covered by the
//! smoke tests.

use std::{
    fs,
    future::{pending, ready},
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use atoll_cli::exit::{CliError, Exit};
use atoll_testnet::{
    Launcher, Outage, ProcessCondition, SpecOverrides, StateDir, Testnet, start, up,
};

struct StartFixture {
    dir: tempfile::TempDir,
    state_dir: StateDir,
}

impl StartFixture {
    fn new() -> StartFixture {
        let dir = tempfile::tempdir().unwrap();
        let state_dir = StateDir::at(&dir.path().join("state")).unwrap();
        StartFixture { dir, state_dir }
    }

    async fn up(&self, program: &str, overrides: &SpecOverrides) -> CliError {
        let launcher = launcher(program);
        up(&self.state_dir, &launcher, overrides, pending()).await.unwrap_err()
    }

    /// Runs `up` and expects a node to fail to start.
    async fn fails_to_start(&self, program: &str, overrides: &SpecOverrides) -> CliError {
        not_ready(self.up(program, overrides).await)
    }

    fn testnet(&self) -> Testnet {
        Testnet::open(&self.state_dir, Some("dev")).unwrap()
    }

    fn assert_all_stopped(&self) {
        for node in self.testnet().nodes() {
            assert_eq!(node.condition().unwrap(), ProcessCondition::Stopped, "{}", node.id);
        }
    }
}

fn launcher(program: &str) -> Launcher {
    // Use a short timeout for programs that never respond, and a long one for those that exit.
    let ready_limit = match program {
        "unresponsive" | "ignores-sigterm" | "slow-recovery" => Duration::from_millis(700),
        _ => Duration::from_secs(20),
    };
    Launcher {
        program: "atoll".into(),
        server: Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/programs").join(program),
        executables: None,
        node_arguments: Vec::new(),
        ready_timeout: ready_limit,
        stop_timeout: Duration::from_secs(5),
        progress: Arc::new(|_| {}),
    }
}

/// Returns a launcher that passes each line of progress, and `state`, to `observe`.
fn observed<T: Send + 'static>(
    program: &str,
    state: &Arc<Mutex<T>>,
    observe: fn(&mut T, &str),
) -> Launcher {
    let state = state.clone();
    let progress = Arc::new(move |line: &str| observe(&mut state.lock().unwrap(), line));
    Launcher { progress, ..launcher(program) }
}

/// Asserts that the error is about a node that was started.
fn not_ready(error: CliError) -> CliError {
    assert!(error.message.contains("did not become ready"), "{error:?}");
    error
}

/// Returns the log lines that an error quotes.
fn log_lines(error: &CliError) -> Vec<&str> {
    error.message.lines().filter_map(|line| line.strip_prefix("  | ")).collect()
}

/// Each test uses its own ports, above those of ordinary testnets and below the ephemeral range.
fn overrides(base_port: u16) -> SpecOverrides {
    SpecOverrides { nodes: Some(3), base_port: Some(base_port), ..SpecOverrides::default() }
}

#[tokio::test]
async fn node_exit_is_reported_with_status_and_last_log_lines() {
    let fixture = StartFixture::new();
    let error = fixture.fails_to_start("invalid-config", &overrides(21_001)).await;
    assert!(error.message.contains("it exited with status 2\n"), "{error:?}");
    assert_eq!(error.exit, Exit::Refused);
    assert_eq!(log_lines(&error), ["reading the configuration", "unknown setting colour"]);
    let log = error.message.lines().find_map(|line| line.strip_prefix("  its log: "));
    assert!(Path::new(log.unwrap()).is_file());
    fixture.assert_all_stopped();

    // The log is appended to, but only the lines of this start are reported.
    let error = fixture.fails_to_start("invalid-config", &overrides(21_001)).await;
    assert_eq!(log_lines(&error).len(), 2);
}

#[tokio::test]
async fn failure_of_one_node_stops_the_others() {
    let fixture = StartFixture::new();
    let error = fixture.fails_to_start("n2-fails", &overrides(21_101)).await;
    assert!(error.message.starts_with("n2 did not become ready"), "{error:?}");
    assert_eq!(error.exit, Exit::StorageFailed);
    fixture.assert_all_stopped();
}

/// An interrupted first start leaves a partial store on which no node could start. The data of an
/// existing testnet must never be removed.
#[tokio::test]
async fn failed_first_start_removes_partial_data_but_later_ones_keep_it() {
    let fixture = StartFixture::new();
    fixture.up("partial-store", &overrides(21_151)).await;
    let node = &fixture.testnet().nodes()[0];
    assert!(node.log().is_file());
    assert!(!node.dir().join("data").exists());

    fs::create_dir(node.dir().join("data")).unwrap();
    fixture.up("invalid-config", &overrides(21_151)).await;
    assert!(node.dir().join("data").is_dir());
}

#[tokio::test]
async fn unresponsive_node_times_out_and_is_stopped() {
    let fixture = StartFixture::new();
    let error = fixture.fails_to_start("unresponsive", &overrides(21_201)).await;
    assert!(error.message.contains("did not become ready within"), "{error:?}");
    assert_eq!(log_lines(&error), ["running but unresponsive"]);
    fixture.assert_all_stopped();
}

/// The program reads for longer than the timeout, and then exits to show that it was not stopped.
#[tokio::test]
#[cfg(target_os = "linux")]
async fn node_that_is_still_reading_its_data_is_not_stopped() {
    let fixture = StartFixture::new();
    let one_node = SpecOverrides { nodes: Some(1), replicas: Some(1), ..overrides(21_251) };
    let error = fixture.fails_to_start("slow-recovery", &one_node).await;
    assert!(error.message.contains("it exited with status"), "{error:?}");
}

/// An ephemeral testnet is also removed.
#[tokio::test]
async fn an_interrupt_leaves_nothing_running() {
    let fixture = StartFixture::new();
    let launcher = launcher("unresponsive");
    let interrupt = || tokio::time::sleep(Duration::from_millis(200));
    let outcome = up(&fixture.state_dir, &launcher, &overrides(21_301), interrupt()).await;
    assert_eq!(outcome.unwrap_err().exit, Exit::Interrupted);
    fixture.assert_all_stopped();

    let scratch =
        SpecOverrides { name: Some("scratch".into()), ephemeral: true, ..overrides(21_321) };
    let outcome = up(&fixture.state_dir, &launcher, &scratch, interrupt()).await;
    assert_eq!(outcome.unwrap_err().exit, Exit::Interrupted);
    assert_eq!(fixture.state_dir.names().unwrap(), ["dev"]);
}

#[tokio::test]
async fn node_that_ignores_sigterm_is_killed() {
    let fixture = StartFixture::new();
    let slow = Launcher { stop_timeout: Duration::from_millis(300), ..launcher("ignores-sigterm") };
    let outcome = up(&fixture.state_dir, &slow, &overrides(21_401), pending()).await;
    not_ready(outcome.unwrap_err());
    fixture.assert_all_stopped();
}

#[tokio::test]
async fn process_in_stale_pid_file_is_not_signaled() {
    let fixture = StartFixture::new();
    fixture.up("invalid-config", &overrides(21_501)).await;
    let testnet = fixture.testnet();
    let node = &testnet.nodes()[0];
    let mut unrelated = std::process::Command::new("sleep").arg("20").spawn().unwrap();
    let stale = format!("{} 1\n", unrelated.id());

    fs::write(node.dir().join("pid"), &stale).unwrap();
    assert_eq!(node.condition().unwrap(), ProcessCondition::Dead);
    Outage::Kill.begin(std::slice::from_ref(node), &launcher("invalid-config")).await.unwrap();
    Outage::Stop.begin(std::slice::from_ref(node), &launcher("invalid-config")).await.unwrap();
    fs::write(node.dir().join("pid"), &stale).unwrap();
    fixture.up("invalid-config", &overrides(21_501)).await;

    assert!(unrelated.try_wait().unwrap().is_none(), "the unrelated process must not be signaled");
    unrelated.kill().unwrap();
    unrelated.wait().unwrap();
}

/// A second testnet avoids the saved ports, and a stopped testnet reports a port that is now in
/// use.
#[tokio::test]
async fn saved_ports_are_reserved_and_never_change() {
    let fixture = StartFixture::new();
    fixture.up("invalid-config", &overrides(21_601)).await;
    let second = SpecOverrides { name: Some("second".into()), ..overrides(21_601) };
    fixture.up("invalid-config", &second).await;
    let (first, second) = (
        fixture.testnet().spec.first_port,
        Testnet::open(&fixture.state_dir, Some("second")).unwrap().spec.first_port,
    );
    assert!(second >= first + 3, "{first} {second}");

    let socket = std::net::UdpSocket::bind(("127.0.0.1", first + 1)).unwrap();
    let error = fixture.up("invalid-config", &overrides(21_601)).await;
    assert!(
        error.message.starts_with(&format!("UDP port {} of n2 is in use", first + 1)),
        "{error:?}"
    );
    drop(socket);
    assert_eq!(fixture.testnet().spec.first_port, first);
}

#[tokio::test]
async fn ports_taken_before_first_start_are_replaced_by_next_block() {
    let fixture = StartFixture::new();
    let state = Arc::new(Mutex::new((
        Vec::<u16>::new(),
        Vec::<std::io::Result<std::net::UdpSocket>>::new(),
    )));
    let launcher = observed("invalid-config", &state, |(blocks, sockets), line| {
        let Some((_, ports)) = line.split_once(" with UDP ports ") else { return };
        let first: u16 = ports.split(' ').next().unwrap().parse().unwrap();
        if blocks.is_empty() {
            let bind = |port| std::net::UdpSocket::bind(("127.0.0.1", port));
            sockets.extend((first..first + 3).map(bind));
        }
        blocks.push(first);
    });
    not_ready(up(&fixture.state_dir, &launcher, &overrides(21_651), pending()).await.unwrap_err());
    let blocks = state.lock().unwrap().0.clone();
    assert_eq!(blocks.len(), 2);
    assert_eq!(fixture.testnet().spec.first_port, blocks[1]);
    let view = fs::read_to_string(fixture.testnet().dir().join("view.json")).unwrap();
    assert!(view.contains(&format!("127.0.0.1:{}", blocks[1])));
    fixture.assert_all_stopped();
}

#[tokio::test]
async fn conflicting_option_is_rejected_without_changes() {
    let fixture = StartFixture::new();
    fixture.up("invalid-config", &overrides(21_701)).await;
    let error =
        fixture.up("invalid-config", &SpecOverrides { nodes: Some(4), ..overrides(21_701) }).await;
    let text = "--nodes 4 conflicts with the saved settings of testnet dev: nodes = 3";
    assert_eq!(error.message, text);
    assert_eq!(fixture.testnet().nodes().len(), 3);
}

#[tokio::test]
async fn invalid_settings_leave_no_directory() {
    let fixture = StartFixture::new();
    let too_few = SpecOverrides { nodes: Some(2), replicas: Some(3), ..overrides(21_801) };
    let error = fixture.up("invalid-config", &too_few).await;
    assert!(error.message.starts_with("3 replicas need"), "{error:?}");
    assert!(!fixture.state_dir.entry("dev").unwrap().exists());
}

#[tokio::test]
async fn up_waits_until_another_command_releases_the_testnet() {
    let fixture = StartFixture::new();
    fixture.up("invalid-config", &overrides(21_901)).await;
    let lock = Arc::new(Mutex::new(Some(fixture.testnet().lock(Duration::ZERO).await.unwrap())));
    let launcher = observed("invalid-config", &lock, |lock, line| {
        drop(lock.take_if(|_| line.starts_with("waiting for another command")));
    });
    let outcome = up(&fixture.state_dir, &launcher, &overrides(21_901), pending()).await;
    not_ready(outcome.unwrap_err());
    assert!(lock.lock().unwrap().is_none());
}

/// The fake nodes never bind their ports, like real nodes that are still starting.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn concurrent_commands_with_separate_state_directories_get_separate_ports() {
    let (first, second, overrides) = (StartFixture::new(), StartFixture::new(), overrides(21_951));
    tokio::join!(first.up("unresponsive", &overrides), second.up("unresponsive", &overrides));
    assert_ne!(first.testnet().spec.first_port, second.testnet().spec.first_port);
}

#[tokio::test]
async fn removing_testnet_in_custom_dir_keeps_unrelated_files() {
    let fixture = StartFixture::new();
    let dir: PathBuf = fixture.dir.path().join("elsewhere");
    fixture
        .up("invalid-config", &SpecOverrides { dir: Some(dir.clone()), ..overrides(22_001) })
        .await;
    assert!(dir.join("n1/log").is_file());
    fs::write(dir.join("notes"), "mine").unwrap();
    let launcher = launcher("invalid-config");
    atoll_testnet::down(&fixture.state_dir, &launcher, &fixture.testnet(), true).await.unwrap();
    let left: Vec<_> =
        fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["notes"]);
    assert!(fixture.state_dir.names().unwrap().is_empty());
}

/// The node reports its removal through its exit code.
#[tokio::test]
async fn node_removed_from_ring_is_dropped_from_testnet() {
    let fixture = StartFixture::new();
    fixture.up("invalid-config", &overrides(22_201)).await;
    let testnet = fixture.testnet();
    let third = vec![testnet.nodes()[2].clone()];
    let lines = Arc::new(Mutex::new(Vec::<String>::new()));
    let launcher = observed("removed", &lines, |lines, line| lines.push(line.to_owned()));
    let error = start::start(&testnet, &launcher, third, pending()).await.unwrap_err();
    assert_eq!(error.exit, Exit::Removed);
    assert!(error.message.starts_with("n3 is no longer in the ring"), "{error:?}");
    let lines = lines.lock().unwrap();
    let is_reported = |line: &str| line.contains("has left the ring") && line.ends_with("/n3");
    assert!(matches!(&lines[..], [line] if is_reported(line)), "{lines:?}");
    let left: Vec<u32> = fixture.testnet().nodes().iter().map(|node| node.id.0).collect();
    assert_eq!(left, [1, 2]);
}

/// Regression test: nodes inherited file descriptors, so `flock FILE atoll testnet up` held the
/// lock, and pipes stayed open, for as long as the testnet ran.
#[tokio::test]
async fn a_node_inherits_no_files() {
    let fixture = StartFixture::new();
    let path = fixture.dir.path().join("lock");
    let file = fs::File::create(&path).unwrap();
    // Clear CLOEXEC, as for a descriptor inherited from the parent.
    rustix::io::fcntl_setfd(&file, rustix::io::FdFlags::empty()).unwrap();
    let arguments = [file.as_raw_fd().to_string(), path.display().to_string()];
    let launcher = Launcher { node_arguments: arguments.into(), ..launcher("checks-inherited-fd") };
    let outcome = up(&fixture.state_dir, &launcher, &overrides(22_301), pending()).await;
    let error = outcome.unwrap_err();
    assert_eq!(log_lines(&error), ["not inherited"]);
}

#[tokio::test]
async fn failed_or_interrupted_start_of_one_node_stops_it() {
    let fixture = StartFixture::new();
    fixture.up("invalid-config", &overrides(22_101)).await;
    let testnet = fixture.testnet();
    let first = vec![testnet.nodes()[0].clone()];
    let outcome = start::start(&testnet, &launcher("unresponsive"), first, pending()).await;
    assert!(outcome.unwrap_err().message.contains("did not become ready within"));
    let first = vec![testnet.nodes()[0].clone()];
    let outcome = start::start(&testnet, &launcher("unresponsive"), first, ready(())).await;
    assert_eq!(outcome.unwrap_err().exit, Exit::Interrupted);
    fixture.assert_all_stopped();
}

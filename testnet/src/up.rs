//! `up`: creates or starts a testnet and verifies it with a put and a get. On failure, stops the
//! nodes that it started.
//!
//! Commands may run concurrently. The state directory's lock serializes the registration of names
//! and directories, a [`PortReservation`] protects each port until its node has bound it, and a
//! second command for the same testnet waits for the testnet's lock.

use std::path::Path;

use atoll_cli::{
    admin::pki::credentials::write_secret,
    exit::{CliError, CliResult, Exit},
    terminal::output::warning,
};
use atoll_ring::ClusterId;
use atoll_transport::volume;
use data_encoding::HEXLOWER;
use tokio::time::Instant;

use crate::{
    claim::claim,
    credentials, failed,
    files::{self, FileError},
    membership,
    node::TestnetNode,
    poll,
    ports::{self, PortReservation},
    shape::ClusterShape,
    smoke_check::{SmokeCheck, run_smoke_check},
    spec::{FILE, SpecOverrides, TestnetSpec},
    start::{Launcher, check_formats, interrupted_error, start_all},
    state_dir::StateDir,
    stop::{self, Outage},
    testnet::{Testnet, TestnetLock, canonical},
};

/// The result of [`up`]: a testnet whose nodes are all ready.
#[derive(Debug)]
pub struct UpResult {
    /// The testnet.
    pub testnet: Testnet,
    /// True if all nodes were already running.
    pub was_up: bool,
    /// The test put and get. `None` if no node was started, or if they failed on an existing
    /// testnet.
    pub smoke_check: Option<SmokeCheck>,
}

/// Creates the testnet if necessary, starts the nodes that are not running, waits until all are
/// ready and runs a smoke check. On failure or interruption, stops the nodes that it started.
pub async fn up(
    state_dir: &StateDir,
    launcher: &Launcher,
    overrides: &SpecOverrides,
    interrupted: impl Future<Output = ()>,
) -> CliResult<UpResult> {
    let mut interrupted = std::pin::pin!(interrupted);
    let mut shape = None;
    let open = async {
        let mut overrides = overrides.clone();
        if let Some(cluster) = &overrides.like {
            overrides = shape.insert(ClusterShape::fetch(cluster).await?).complete(overrides)?;
        }
        wait_for_testnet(state_dir, launcher, &overrides).await
    };
    let LockedTestnet { mut testnet, lock, reservations } = tokio::select! { biased;
        locked = open => locked?,
        () = &mut interrupted => return Err(interrupted_error()),
    };
    let is_new = reservations.is_some();
    check_formats(&testnet)?;
    let is_running = !is_new && testnet.is_running()?;
    if is_running && launcher.executables.is_some() {
        let message = format!("cannot apply --executables: testnet {} is running", testnet.name());
        return Err(CliError::refused(message).hint("use `restart` instead of `up`"));
    }
    if overrides.allow_faults && !testnet.spec.allow_faults {
        if is_running {
            // Running nodes would not accept faults.
            let name = testnet.name();
            let message = format!("testnet {name} is already running without --allow-faults");
            let hint =
                format!("atoll testnet down {name}, then up with --allow-faults: its data is kept");
            return Err(CliError::refused(message).hint(hint));
        }
        testnet.spec.allow_faults = true;
        testnet.spec.save(testnet.dir())?;
    }
    if overrides.unverified_start.is_some() {
        testnet.spec.unverified_start = overrides.unverified_start;
        testnet.spec.save(testnet.dir())?;
    }
    if !is_new && !is_running {
        check_ports(&testnet)?;
        credentials::issue(&testnet)?;
    }
    let mut started = Vec::new();
    let bring_up = async {
        let outcome =
            bring_up(state_dir, &mut testnet, launcher, reservations, &mut started).await?;
        if let Some(shape) = &shape {
            shape.create_buckets(&testnet).await?;
        }
        Ok(outcome)
    };
    let outcome = tokio::select! { biased;
        () = interrupted => Err(interrupted_error()),
        outcome = bring_up => outcome,
    };
    if let Err(error) = &outcome {
        Outage::Stop.begin_on_running(&started, launcher).await?;
        if is_new {
            // The testnet was never usable, so it holds no user data. Keep the logs.
            testnet.nodes().iter().try_for_each(TestnetNode::reset_data)?;
        }
        // An incomplete copy must not be mistaken for a complete one.
        if shape.is_some() || (error.exit == Exit::Interrupted && testnet.spec.ephemeral) {
            testnet.remove(state_dir, lock)?;
        }
    }
    let (was_up, smoke_check) = outcome?;
    if !was_up {
        // A gateway that outlived its nodes may belong to an earlier cluster in this directory.
        stop::end_gateways(Outage::Stop, &testnet, launcher).await?;
    }
    state_dir.set_current(testnet.name())?;
    Ok(UpResult { testnet, was_up, smoke_check })
}

/// A testnet that no other command can start, stop or remove.
struct LockedTestnet {
    testnet: Testnet,
    lock: TestnetLock,
    /// The ports of a testnet that has just been created; `None` if it already existed.
    reservations: Option<Vec<PortReservation>>,
}

/// Calls [`open_or_create`] until no other command holds the testnet's lock. Each attempt starts
/// from the beginning, because that command may create or remove the testnet.
async fn wait_for_testnet(
    state_dir: &StateDir,
    launcher: &Launcher,
    overrides: &SpecOverrides,
) -> CliResult<LockedTestnet> {
    let deadline = Instant::now() + launcher.lock_timeout();
    let mut is_reported = false;
    loop {
        if let Some(locked) = open_or_create(state_dir, launcher, overrides).await? {
            return Ok(locked);
        }
        if Instant::now() >= deadline {
            return Err(TestnetLock::busy_error(&canonical(&state_dir.entry(overrides.name())?)?));
        }
        if !std::mem::replace(&mut is_reported, true) {
            launcher
                .report("waiting for another command that is starting or stopping this testnet");
        }
        poll::pause().await;
    }
}

/// Opens and validates the named testnet, or creates its files. Returns `None` if another command
/// holds its lock.
async fn open_or_create(
    state_dir: &StateDir,
    launcher: &Launcher,
    overrides: &SpecOverrides,
) -> CliResult<Option<LockedTestnet>> {
    let name = overrides.name();
    // As in a real cluster, the ID follows from the secret. A restore relies on that for an added
    // node, whose configuration has no view.
    let secret = rand::random();
    let cluster = ClusterId::for_secret(&secret).instance(rand::random(), rand::random());
    if !state_dir.entry(name)?.join(FILE).exists() {
        // Validate first, so that invalid settings leave no empty directory.
        overrides.resolve(cluster)?;
    }
    let state_path = state_dir.path();
    volume::create_dir(state_path, volume::DEFAULT_MODE)
        .map_err(FileError::context("create the directory", state_path))?;
    let _registration = TestnetLock::acquire(state_path, launcher.lock_timeout()).await?;
    let dir = claim(state_dir, name, overrides.dir.as_deref())?;
    let Some(lock) = TestnetLock::try_acquire(&dir)? else { return Ok(None) };
    if let Some(spec) = TestnetSpec::load(&dir)? {
        let mut testnet = Testnet::new(dir.clone(), spec);
        testnet.reload()?;
        if !testnet.spec.ephemeral || testnet.is_running()? {
            testnet.spec.check(overrides)?;
            credentials::create_cluster_files(&testnet)?;
            return Ok(Some(LockedTestnet { testnet, lock, reservations: None }));
        }
        // The foreground process of this ephemeral testnet was killed, so clean up now.
        remove_cluster_files(&testnet)?;
    } else if contains_node_data(&dir)? {
        let message =
            format!("{} contains the nodes of a testnet, but its {FILE} is missing", dir.display());
        return Err(CliError::refused(message).hint(
            "restore that file from the original directory, or restore a backup under another \
             name: atoll cluster restore --help",
        ));
    }
    let (mut spec, warnings) = overrides.resolve(cluster)?;
    for message in warnings {
        launcher.report(&warning(message));
    }
    let reservations = ports::allocate(state_dir, &mut spec, 0)?;
    write_secret(&dir, &(HEXLOWER.encode(&secret) + "\n"))?;
    let testnet = create(Testnet::new(dir, spec), launcher)?;
    Ok(Some(LockedTestnet { testnet, lock, reservations: Some(reservations) }))
}

fn create(testnet: Testnet, launcher: &Launcher) -> CliResult<Testnet> {
    testnet.spec.save(testnet.dir())?;
    credentials::create_cluster_files(&testnet)?;
    credentials::issue(&testnet)?;
    let TestnetSpec { first_port, nodes, .. } = testnet.spec;
    let ports = match nodes {
        1 => format!("UDP port {first_port}"),
        _ => format!("UDP ports {first_port} to {}", u32::from(first_port) + nodes - 1),
    };
    launcher.report(&format!("created {} with {ports}", testnet.dir().display()));
    Ok(testnet)
}

/// Starts the nodes and waits until they are ready. If a port of a new testnet has been taken in
/// the meantime, retries with the next block. `reservations` is `None` for an existing testnet.
async fn bring_up(
    state_dir: &StateDir,
    testnet: &mut Testnet,
    launcher: &Launcher,
    mut reservations: Option<Vec<PortReservation>>,
    started: &mut Vec<TestnetNode>,
) -> CliResult<(bool, Option<SmokeCheck>)> {
    let is_new = reservations.is_some();
    let mut retries_left = if is_new { MAX_PORT_RETRIES } else { 0 };
    loop {
        let error = match start_all(testnet, launcher, testnet.nodes(), started).await {
            Ok(0) => return Ok((true, None)),
            Ok(_) => break,
            Err(error) if retries_left == 0 => return Err(error),
            Err(error) => error,
        };
        retries_left -= 1;
        Outage::Stop.begin_on_running(started, &launcher.silent()).await?;
        let Some(node) = node_with_taken_port(testnet) else { return Err(error) };
        started.clear();
        let port = node.address.port();
        launcher.report(&format!("  port {port} is now in use; trying the next block of ports"));
        (*testnet, *reservations.get_or_insert_default()) =
            with_next_ports(state_dir, testnet, launcher)?;
    }
    testnet.reload()?; // a node may have left the ring
    match run_smoke_check(testnet).await {
        Ok(smoke_check) => Ok((false, Some(smoke_check))),
        Err(reason) if is_new => {
            let message = format!("all nodes are ready, but the test put and get failed: {reason}");
            Err(failed(message).hint(
                "check the logs with `atoll testnet logs` and the active faults with `atoll \
                 testnet fault ls`",
            ))
        }
        Err(reason) => {
            // The testnet holds data, so keep the nodes running to let the user recover it.
            launcher.report(&warning(format!(
                "the nodes are running, but the test put and get failed: {reason}"
            )));
            Ok((false, None))
        }
    }
}

/// Recreates a testnet that was never used with the next free block of ports.
fn with_next_ports(
    state_dir: &StateDir,
    testnet: &Testnet,
    launcher: &Launcher,
) -> CliResult<(Testnet, Vec<PortReservation>)> {
    remove_cluster_files(testnet)?;
    let mut spec = testnet.spec.clone();
    let stride = ports::stride(spec.port_count());
    spec.first_port = spec.first_port.saturating_add(stride);
    let reservations = ports::allocate(state_dir, &mut spec, 0)?;
    Ok((create(Testnet::new(testnet.dir().to_owned(), spec), launcher)?, reservations))
}

/// Deletes the nodes and the files that a recreated testnet cannot reuse, because they contain the
/// old ports.
fn remove_cluster_files(testnet: &Testnet) -> Result<(), FileError> {
    for node in testnet.all_nodes() {
        files::remove(node.dir())?;
    }
    files::remove(&testnet.dir().join("view.json"))?;
    files::remove(&testnet.dir().join(membership::FILE))
}

/// Returns true if the directory contains node data, which must never be treated as left over from
/// a failed attempt.
fn contains_node_data(dir: &Path) -> Result<bool, FileError> {
    let names = volume::entries(dir).map_err(FileError::context("read", dir))?;
    Ok(names.iter().any(|name| dir.join(name).join("data").is_dir()))
}

/// Checks the ports before any node starts, which gives a clearer error than a node would.
fn check_ports(testnet: &Testnet) -> CliResult {
    let Some(TestnetNode { id, address, .. }) = node_with_taken_port(testnet) else {
        return Ok(());
    };
    let port = address.port();
    let message = format!(
        "UDP port {port} of {id} is in use by another program, and a testnet's ports cannot be \
         changed"
    );
    let hint = format!("find and stop the process that uses the port: ss -ulnp 'sport = :{port}'");
    Err(failed(message).hint(hint))
}

fn node_with_taken_port(testnet: &Testnet) -> Option<TestnetNode> {
    testnet.nodes().into_iter().find(|node| !ports::is_free(node.address.port()))
}

/// The maximum number of retries with other ports. Races for ports are rare, so more failures have
/// another cause.
const MAX_PORT_RETRIES: u32 = 5;

//! `atoll testnet up`: starts a testnet, reports progress on stderr and prints a summary with
//! suggested commands.

use std::{env, fs, time::Duration};

use atoll_cli::{
    Report,
    exit::CliResult,
    terminal::{
        interrupt::Interrupt,
        output::{self, OutputFormat, object},
        receipt,
    },
};
use atoll_client::NodeId;
use atoll_wire::Right;
use itertools::Itertools;
use serde::Serialize;

use super::status;
use crate::{
    Launcher, SpecOverrides, StateDir, Testnet,
    smoke_check::{KEY, SmokeCheck, VALUE},
    start::ms,
    status::TestnetSnapshot,
    up::UpResult,
};

/// Runs the command.
pub async fn run(
    state_dir: &StateDir,
    mut overrides: SpecOverrides,
    format: OutputFormat,
) -> CliResult<Report> {
    overrides.name = overrides.name.or_else(|| state_dir.selected().map(str::to_owned));
    let launcher = Launcher { executables: overrides.executables.clone(), ..Launcher::current()? };
    // Register both handlers up front so that no Ctrl-C is missed between the phases.
    let during_start = Interrupt::install()?;
    let during_wait = Interrupt::install()?;
    let mut up = crate::up(state_dir, &launcher, &overrides, during_start.wait()).await?;
    let spec = &up.testnet.spec;
    let url = match up.testnet.start_gateways(&launcher, Right::Write).await {
        Ok(()) => Some(up.testnet.url()),
        // The user has asked for these gateways, unlike for the default one.
        Err(error) if spec.gateways.is_some() || spec.redis => {
            return Err(
                error.and("the nodes are running; repeat the command to start the gateways")
            );
        }
        Err(error) => {
            output::warn(format!("the nodes are ready, but have no gateway: {}", error.message));
            None
        }
    };
    let snapshot = crate::status::snapshot(&mut up.testnet).await?;
    match format {
        OutputFormat::Json => output::json(&object! {
            schema: "atoll.testnet-up/v1",
            name: up.testnet.name(),
            directory: up.testnet.dir(),
            profile: up.testnet.profile(),
            ?http: url,
            nodes: status::documents(&snapshot),
            gateways: up.testnet.gateway_documents(),
            ?greeting: up.smoke_check.as_ref().map(smoke_check_document),
        }),
        OutputFormat::Plain => print!("{}", status::table(&snapshot, format)),
        OutputFormat::Table => {
            headline(&up, &snapshot);
            print!("{}", status::table(&snapshot, format));
            rest_of_banner(&up, url.as_deref(), overrides.ephemeral);
        }
    }
    if overrides.ephemeral {
        run_in_foreground(state_dir, &up.testnet, during_wait).await?;
    }
    Ok(Report::default())
}

/// Waits for Ctrl-C, then stops and removes the testnet. Returns early if another process removes
/// it.
async fn run_in_foreground(
    state_dir: &StateDir,
    testnet: &Testnet,
    interrupt: Interrupt,
) -> CliResult {
    let removed = async {
        while testnet.exists() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! { biased;
        () = interrupt.wait() => {}
        () = removed => return Ok(()),
    }
    eprintln!();
    crate::down(state_dir, &Launcher::current()?, testnet, true).await
}

fn headline(up: &UpResult, snapshot: &TestnetSnapshot) {
    let spec = &up.testnet.spec;
    let view = snapshot.view.as_ref().filter(|_| up.testnet.has_datacenters());
    let copies = view.map_or(spec.replicas, |view| view.replicas());
    let zones = up.testnet.nodes().into_iter().map(|node| node.zone).unique().count();
    let status_text = if up.was_up { "was already up" } else { "is up" };
    println!(
        "\n\x1b[1mtestnet {} {status_text}\x1b[0m: {}, {copies} {} of each key, {}, {} partitions\n",
        up.testnet.name(),
        output::counted(up.testnet.nodes().len() as u64, "node"),
        if copies == 1 { "copy" } else { "copies" },
        output::counted(zones as u64, "zone"),
        spec.partitions.count(),
    );
}

fn rest_of_banner(up: &UpResult, url: Option<&str>, ephemeral: bool) {
    let atoll = invocation();
    let nodes = up.testnet.nodes();
    let node = nodes.get(1).or(nodes.first()).map_or(NodeId(1), |node| node.id);
    println!("\ndirectory  {}", up.testnet.dir().display());
    for gateway in up.testnet.gateways().iter().filter(|_| url.is_some()) {
        println!("http       {}  {}", gateway.url(), gateway.name);
        if let Some(url) = gateway.redis_url() {
            println!("redis      {url}  {}", gateway.name);
        }
    }
    let datacenters = up.testnet.datacenters();
    for link in up.testnet.simulated_wan().links {
        let [first, second] = link.between;
        println!("wan        {first} to {second}: round trip of {} ms", link.rtt_ms);
    }
    if let [first, _, ..] = &datacenters[..] {
        println!("clients    in {first}, unless ATOLL_DATACENTER is set");
    }
    if let Some(smoke_check) = &up.smoke_check {
        let quorum = smoke_check.quorum;
        println!("\nStored and read back just now:");
        println!("  put {KEY} -w {quorum}  in {}", ms(smoke_check.put_latency));
        println!("      {}", receipt::line(&smoke_check.put));
        println!("  get {KEY} -r {quorum}  in {}: {VALUE}", ms(smoke_check.get_latency));
        println!("      {}", receipt::line(&smoke_check.get));
    }
    println!("\nTry:");
    println!("  {atoll} put greeting hello");
    println!("  {atoll} get greeting -o json");
    if url.is_some() {
        println!("  {atoll} console                # open the web console");
        println!(
            "  eval \"$({atoll} testnet env)\"; curl -K \"$ATOLL_CURL\" \
             $ATOLL_HTTP/v1/buckets/default/keys/greeting"
        );
    }
    if let [first, second, ..] = &datacenters[..] {
        println!("  {atoll} get greeting --datacenter {second} --max-staleness 200ms");
        println!("  {atoll} testnet fault add isolate {first}   # undo with: testnet heal");
    }
    println!("  {atoll} testnet kill {node}   # undo with: testnet start {node}");
    if ephemeral {
        println!("\nPress Ctrl-C to stop all nodes and remove the testnet.");
    } else {
        println!("\nStop it (its data is kept):");
        println!("  {atoll} testnet down {}", up.testnet.name());
    }
}

/// Returns the command that runs this program: `atoll` if it is on `PATH`, otherwise its relative
/// or absolute path.
fn invocation() -> String {
    let Ok(program) = atoll_cli::program::locate("atoll").and_then(fs::canonicalize) else {
        return "atoll".into();
    };
    let path = env::var_os("PATH").unwrap_or_default();
    let in_path = env::split_paths(&path).find_map(|dir| dir.join("atoll").canonicalize().ok());
    if in_path.as_ref() == Some(&program) {
        return "atoll".into();
    }
    match program.strip_prefix(fs::canonicalize(".").unwrap_or_default()) {
        Ok(relative) if relative.is_relative() => format!("./{}", relative.display()),
        _ => program.display().to_string(),
    }
}

fn smoke_check_document(smoke_check: &SmokeCheck) -> impl Serialize {
    object! {
        key: KEY,
        value: VALUE,
        put: receipt::for_write(&smoke_check.put),
        put_ms: smoke_check.put_latency.as_secs_f64() * 1000.0,
        get: receipt::for_read(&smoke_check.get),
        get_ms: smoke_check.get_latency.as_secs_f64() * 1000.0,
    }
}

//! `atoll testnet up`: progress on stderr, then what a person wants to know and type next.

use std::{env, path::PathBuf, time::Duration};

pub use atoll_cli::interrupt::Interrupt;
use atoll_client::NodeId;
use atoll_testnet::{Door, Greeting, Home, Testnet, Up, Wish};
use serde::Serialize;

use super::{
    UpArgs, launcher,
    messages::{line, ms, plural},
    status,
};
use crate::{
    exit::Result,
    output::{self, Format, object},
    receipt,
};

/// Runs the command.
pub async fn run(home: &Home, args: UpArgs, format: Format) -> Result<()> {
    let wish = Wish {
        name: args.name.or_else(|| home.meant().map(str::to_owned)),
        nodes: args.nodes,
        zones: args.zones,
        replicas: args.replicas,
        partitions: args.partitions,
        base_port: args.base_port,
        folder: args.dir,
        ephemeral: args.ephemeral,
        allow_faults: args.allow_faults,
        unverified_start: args.unverified_start,
    };
    let launcher = launcher()?;
    // both from the beginning: between the start and the stay no Ctrl-C gets lost
    let (during_start, during_stay) = (Interrupt::expect()?, Interrupt::expect()?);
    let up = atoll_testnet::up(home, &launcher, &wish, during_start.comes(), &mut line).await?;
    let door = Door::of(&up.testnet);
    let opened = door.open(&up.testnet, &launcher, !up.was_up).await;
    if let Err(error) = &opened {
        output::warn(format_args!("the nodes serve, and the HTTP door did not open: {error}"));
    }
    let url = opened.is_ok().then(|| door.url());
    let look = atoll_testnet::look(&up.testnet).await?;
    match format {
        Format::Json => output::json(&object! {
            schema: "atoll.testnet-up/v1",
            name: up.testnet.name(),
            directory: up.testnet.folder(),
            profile: up.testnet.profile(),
            ?http: url,
            nodes: status::documents(&look),
            ?greeting: up.greeting.as_ref().map(greeting_document),
        }),
        Format::Plain => print!("{}", status::table(&look, format)),
        Format::Table => {
            headline(&up);
            print!("{}", status::table(&look, format));
            rest_of_banner(&up, url.as_deref(), wish.ephemeral);
        }
    }
    if wish.ephemeral { keep(home, &up.testnet, during_stay).await } else { Ok(()) }
}

/// Stays until Ctrl-C, or until somebody else has removed the testnet; then ends and removes it.
async fn keep(home: &Home, testnet: &Testnet, interrupt: Interrupt) -> Result<()> {
    let removed = async {
        while testnet.exists() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! { biased;
        () = interrupt.comes() => {}
        () = removed => return Ok(()),
    }
    eprintln!();
    Ok(atoll_testnet::down(home, &launcher()?, testnet, true, &mut line).await?)
}

fn headline(up: &Up) {
    let asked = up.testnet.spec();
    let nodes = u32::try_from(up.testnet.nodes().len()).unwrap_or(u32::MAX);
    let deed = if up.was_up { "was up already" } else { "is up" };
    println!(
        "\n\x1b[1mtestnet {} {deed}\x1b[0m: {}, {} of each key, {}, {} partitions\n",
        up.testnet.name(),
        plural(nodes, "node", "nodes"),
        plural(asked.replicas.into(), "copy", "copies"),
        plural(asked.zones, "zone", "zones"),
        asked.partitions.count(),
    );
}

fn rest_of_banner(up: &Up, url: Option<&str>, ephemeral: bool) {
    let atoll = typed();
    let nodes = up.testnet.nodes();
    let node = nodes.get(1).or(nodes.first()).map_or(NodeId(1), |node| node.id);
    println!("\ndirectory  {}", up.testnet.folder().display());
    if let Some(url) = url {
        println!("http       {url}");
    }
    if let Some(greeting) = &up.greeting {
        let Greeting { key, value, quorum, .. } = greeting;
        println!("\nStored and read back just now:");
        println!("  put {key} -w {quorum}  in {}", ms(greeting.put_took));
        println!("      {}", receipt::line(&greeting.put));
        println!("  get {key} -r {quorum}  in {}: {value}", ms(greeting.get_took));
        println!("      {}", receipt::line(&greeting.get));
    }
    println!("\nTry:");
    println!("  {atoll} put greeting hello");
    println!("  {atoll} get greeting -o json");
    if url.is_some() {
        println!("  {atoll} console                # the cluster in a browser");
        println!(
            "  eval \"$({atoll} testnet env)\"; curl -K \"$ATOLL_CURL\" $ATOLL_HTTP/v1/buckets/default/keys/greeting"
        );
    }
    println!("  {atoll} testnet kill {node}   # back again: testnet start {node}");
    if ephemeral {
        println!("\nCtrl-C here ends all nodes and removes the testnet.");
    } else {
        println!("\nStop it (its data is kept):");
        println!("  {atoll} testnet down {}", up.testnet.name());
    }
}

/// What to type to run this program: `atoll` if the shell finds it, else its path, the shorter way.
fn typed() -> String {
    let Ok(program) =
        atoll_cli::program::locate("atoll").and_then(|program| program.canonicalize())
    else {
        return "atoll".into();
    };
    let in_path = env::var_os("PATH").and_then(|path| {
        env::split_paths(&path).map(|folder| folder.join("atoll")).find(|file| file.is_file())
    });
    if in_path.and_then(|file| file.canonicalize().ok()).is_some_and(|found| found == program) {
        return "atoll".into();
    }
    let here = env::current_dir().and_then(|here| here.canonicalize()).ok();
    match here.and_then(|here| program.strip_prefix(here).map(PathBuf::from).ok()) {
        Some(inside) => format!("./{}", inside.display()),
        None => program.display().to_string(),
    }
}

fn greeting_document(greeting: &Greeting) -> impl Serialize {
    object! {
        key: &greeting.key,
        value: &greeting.value,
        put: receipt::of_write(&greeting.put),
        put_ms: greeting.put_took.as_secs_f64() * 1000.0,
        get: receipt::of_read(&greeting.get),
        get_ms: greeting.get_took.as_secs_f64() * 1000.0,
    }
}

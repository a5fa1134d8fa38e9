//! `atoll testnet up --private`: a testnet for the tests of an application.
//!
//! The testnet lives in a temporary directory and ends when standard input is closed. The operating
//! system closes a pipe however its writer ends, so a test that is killed leaves nothing behind.

use std::{env, io, thread};

use atoll_cli::{
    Report,
    exit::CliResult,
    terminal::{
        interrupt::Interrupt,
        output::{OutputFormat, object},
    },
};
use atoll_wire::Right;
use tokio::sync::oneshot;

use crate::{
    Launcher, SpecOverrides, StateDir, files, ports,
    stop::{self, Outage},
};

/// Fewer partitions than the default make the start faster.
const PARTITIONS: u32 = 16;

/// The base ports, divided by 10. They lie above those of ordinary testnets, which may be stopped,
/// and below the ephemeral ports.
const BASE_PORTS: std::ops::Range<u16> = 2400..3200;

/// Runs the command.
pub async fn run(overrides: SpecOverrides, format: OutputFormat) -> CliResult<Report> {
    let interrupts = (Interrupt::install()?, Interrupt::install()?);
    let dir = env::temp_dir().join(format!("atoll-{:016x}", rand::random::<u64>()));
    files::create_private_dir(&dir)?;
    let state_dir = StateDir::at(&dir)?;
    let executables = overrides.executables.clone();
    let launcher = Launcher { executables, ..Launcher::current()?.silent() };
    let served = serve(&state_dir, &launcher, with_defaults(overrides), format, interrupts).await;
    // The data is discarded, so nothing needs a clean stop.
    for name in state_dir.names()? {
        let testnet = crate::Testnet::open(&state_dir, Some(&name))?;
        stop::end_gateways(Outage::Kill, &testnet, &launcher).await?;
        Outage::Kill.begin(&testnet.all_nodes(), &launcher).await?;
    }
    files::remove(&dir)?;
    served.map(|()| Report::default())
}

fn with_defaults(given: SpecOverrides) -> SpecOverrides {
    let nodes = given.nodes.or(given.datacenters.is_none().then_some(1));
    let mut candidates =
        std::iter::repeat_with(|| rand::random_range(BASE_PORTS) * 10 + 1).take(99);
    let has_gateway_port = |base: &u16| ports::is_free_for_tcp(ports::gateway_port(*base));
    SpecOverrides {
        nodes,
        partitions: given.partitions.or(Some(PARTITIONS)),
        base_port: given.base_port.or_else(|| candidates.find(has_gateway_port)),
        ..given
    }
}

/// Starts the testnet, prints how to reach it, and waits for a signal or the end of the input.
async fn serve(
    state_dir: &StateDir,
    launcher: &Launcher,
    overrides: SpecOverrides,
    format: OutputFormat,
    (during_start, during_wait): (Interrupt, Interrupt),
) -> CliResult {
    let testnet = crate::up(state_dir, launcher, &overrides, during_start.wait()).await?.testnet;
    testnet.start_gateways(launcher, Right::Manage).await?;
    let http = testnet.url();
    let token = testnet.token()?.unwrap_or_default();
    let state_dir = state_dir.path();
    let text = match format {
        OutputFormat::Json => atoll_output::compact(&object! {
            schema: "atoll.testnet-private/v1",
            http,
            token,
            state_dir,
            profile: testnet.profile(),
            gateways: testnet.gateway_documents(),
        }),
        OutputFormat::Plain | OutputFormat::Table => {
            format!("ATOLL_HTTP={http}\nATOLL_TOKEN={token}\nATOLL_HOME={}", state_dir.display())
        }
    };
    // If the reader has ended, so has the input.
    let _ = io::Write::write_all(&mut io::stdout(), format!("{text}\n").as_bytes());
    let (sender, input_ended) = oneshot::channel();
    thread::spawn(move || sender.send(io::copy(&mut io::stdin(), &mut io::sink())));
    tokio::select! { biased;
        () = during_wait.wait() => {}
        _ = input_ended => {}
    }
    Ok(())
}

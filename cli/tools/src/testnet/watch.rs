//! `atoll testnet watch`: a live terminal dashboard with keys to inject and heal faults.
//!
//! One loop ([`watch`]) receives status snapshots twice a second, key presses and signals. For each
//! frame, [`scene`] builds the content, [`mod@draw`] lays it out and [`screen`] writes it to the
//! terminal. [`rates`] converts counters to rates, and [`ring`] converts partitions to pixels. Only
//! this module, [`actions`] and [`screen`] perform I/O.

use std::{
    env,
    io::{self, IsTerminal as _},
    pin::pin,
    time::Duration,
};

use atoll_client::NodeId;
use atoll_testnet::{StateDir, Testnet, TestnetMonitor, TestnetOpenError, TestnetSnapshot};
use clap::Args;
use crossterm::event::EventStream;
use futures_util::StreamExt as _;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{MissedTickBehavior, interval},
};

use super::{TestnetNameArg, status::StatusColor, up::Interrupt};
use crate::{
    exit::{CliError, CliResult, Exit},
    output::OutputFormat,
};

mod actions;
mod draw;
mod keys;
mod rates;
mod ring;
mod scene;
mod screen;

use actions::RunningActions;
use draw::{RenderMode, draw};
use keys::{KeyAction, NodeAction, SelectionMove, action_for_event};
use rates::SnapshotHistory;
use scene::DashboardScene;
use screen::RawScreen;

/// Arguments of `testnet watch`.
#[derive(Args, Debug)]
#[command(after_help = "\
Keys: the arrow keys or 1 to 9 select a node; k kills it; p pauses or resumes it; c isolates it from
all other nodes; h heals it (starts it, resumes it and restores its links). q or Ctrl-C quits and
leaves the testnet running.

The ring's rim shows how many owners of each partition are reachable: full (all), partial (a
majority), no majority, or lost (none). The inner bands show the owners, the first owner outermost.
Unreachable owners are dark.

Each row of the link matrix shows that node's ping times. A one-way cut appears in both directions.

Request rates cover the requests coordinated in the last two seconds. `unmet` counts requests that
missed their quorum or timed out. `gets with a stale replica` counts reads in which a replica of the
quorum was out of date, which cannot be detected with r = 1.

Requires a terminal; otherwise use `atoll testnet status --watch`. Set NO_COLOR for monochrome output.")]
pub struct TestnetWatchArgs {
    #[command(flatten)]
    testnet: TestnetNameArg,
}

/// Runs the command.
pub async fn run(
    args: TestnetWatchArgs,
    state_dir: &StateDir,
    format: OutputFormat,
) -> CliResult<()> {
    let is_terminal = io::stdout().is_terminal() && io::stdin().is_terminal();
    if !is_terminal || format != OutputFormat::Table {
        let message = "`watch` requires a terminal and supports only table output";
        return Err(CliError::refused(message).hint("atoll testnet status --watch"));
    }
    let testnet = args.testnet.open(state_dir)?;
    let interrupt = Interrupt::install()?;
    let mut screen = RawScreen::acquire().map_err(terminal_error)?;
    let outcome = watch(&mut screen, testnet, interrupt.wait()).await;
    drop(screen); // restore the terminal before an error is printed
    outcome
}

/// Runs the draw and input loop until the user quits.
async fn watch(
    screen: &mut RawScreen,
    testnet: Testnet,
    interrupted: impl Future<Output = ()>,
) -> CliResult<()> {
    let no_color = env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let mode = if no_color { RenderMode::Monochrome } else { RenderMode::Colors };
    let (sender, mut snapshots) = mpsc::channel(1);
    let mut poller = JoinSet::new(); // aborts the task on drop
    poller.spawn(poll_snapshots(testnet.clone(), sender));
    let mut keys = EventStream::new();
    let mut interrupted = pin!(interrupted);
    let mut dashboard = Dashboard {
        testnet,
        history: SnapshotHistory::default(),
        selected: None,
        message: None,
        actions: RunningActions::default(),
    };
    loop {
        let scene = dashboard.scene();
        screen.draw(|frame| draw(frame.buffer_mut(), &scene, mode)).map_err(terminal_error)?;
        tokio::select! { biased;
            () = &mut interrupted => return Err(CliError::silent(Exit::Interrupted)),
            event = keys.next() => {
                let gone = || io::Error::from(io::ErrorKind::UnexpectedEof);
                let event = event.ok_or_else(gone).flatten().map_err(terminal_error)?;
                match action_for_event(&event) {
                    Some(KeyAction::Quit) => return Ok(()),
                    Some(KeyAction::Interrupt) => return Err(CliError::silent(Exit::Interrupted)),
                    Some(KeyAction::Select(step)) => dashboard.select(step),
                    Some(KeyAction::Run(action)) => dashboard.begin(action),
                    Some(KeyAction::Redraw) | None => {}
                }
            }
            result = dashboard.actions.next() => dashboard.message = Some(result),
            snapshot = snapshots.recv() => {
                let sample = snapshot.expect("the poller runs while the receiver exists")?;
                dashboard.record(sample);
            }
        }
    }
}

/// A snapshot and the testnet at that time, because the membership can change.
type TestnetSample = (Testnet, TestnetSnapshot);

/// The state of the dashboard.
struct Dashboard {
    testnet: Testnet,
    history: SnapshotHistory,
    selected: Option<NodeId>,
    message: Option<(String, StatusColor)>,
    actions: RunningActions,
}

impl Dashboard {
    fn record(&mut self, (testnet, snapshot): TestnetSample) {
        self.testnet = testnet;
        self.history.add(snapshot);
    }

    fn scene(&self) -> DashboardScene {
        DashboardScene::new(self.testnet.name(), &self.history, self.selected, self.message.clone())
    }

    fn nodes(&self) -> Vec<NodeId> {
        let snapshot = self.history.latest();
        snapshot.map_or(Vec::new(), |snapshot| {
            snapshot.reports.iter().map(|report| report.node.id).collect()
        })
    }

    fn select(&mut self, step: SelectionMove) {
        let nodes = self.nodes();
        self.selected = nodes.get(step.apply(self.selected_index(&nodes), nodes.len())).copied();
    }

    fn selected_index(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().position(|node| Some(*node) == self.selected).unwrap_or(0)
    }

    fn begin(&mut self, action: NodeAction) {
        let nodes = self.nodes();
        if let Some(node) = nodes.get(self.selected_index(&nodes)) {
            self.message = Some(self.actions.begin(action, &self.testnet, *node));
        }
    }
}

/// Takes a snapshot twice a second, until the receiver is dropped or an error occurs.
async fn poll_snapshots(
    testnet: Testnet,
    snapshots: mpsc::Sender<Result<TestnetSample, TestnetOpenError>>,
) {
    let mut monitor = TestnetMonitor::new(testnet);
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let snapshot = monitor.snapshot(POLL_TIMEOUT).await;
        let snapshot = snapshot.map(|snapshot| (monitor.testnet().clone(), snapshot));
        let has_failed = snapshot.is_err();
        if snapshots.send(snapshot).await.is_err() || has_failed {
            return;
        }
    }
}

fn terminal_error(error: io::Error) -> CliError {
    CliError::new(Exit::Other, format!("cannot use the terminal: {error}"))
        .hint("atoll testnet status --watch")
}

/// Interval between snapshots.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout of a status request. Short, so that an unresponsive node does not stall the display.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

//! Runs the dashboard's actions on the selected node. They correspond to `testnet kill`, `pause`,
//! `resume`, `start`, `fault add isolate` and `heal`, and report their result in one line.

use std::future::pending;

use atoll_client::NodeId;
use atoll_testnet::{
    FaultError, Outage, ProcessCondition, Testnet, TestnetEvent, TestnetNode,
    faults::{self, LinkEffect, TestnetFault, TestnetFaultEffect, links},
    start, stop,
};
use atoll_wire::FaultList;
use tokio::task::JoinSet;

use super::keys::NodeAction;
use crate::{
    exit::{CliError, CliResult},
    testnet::{launcher, lock, messages, status::StatusColor},
};

/// The actions in progress. Dropping this aborts them.
#[derive(Default)]
pub struct RunningActions {
    running: JoinSet<(String, StatusColor)>,
}

impl RunningActions {
    /// Starts an action and returns the message to display while it runs.
    pub fn begin(
        &mut self,
        action: NodeAction,
        testnet: &Testnet,
        node: NodeId,
    ) -> (String, StatusColor) {
        let testnet = testnet.clone();
        self.running.spawn(async move {
            match perform(action, &testnet, node).await {
                Ok(summary) => (summary, StatusColor::Good),
                Err(failed) => (one_line_error(&failed), StatusColor::Bad),
            }
        });
        let verb = match action {
            NodeAction::Kill => "killing",
            NodeAction::Pause => "pausing",
            NodeAction::Isolate => "cutting off",
            NodeAction::Heal => "healing",
        };
        (format!("{verb} {node} …"), StatusColor::Inactive)
    }

    /// Returns the result of the next action to finish. Never completes if none is running.
    pub async fn next(&mut self) -> (String, StatusColor) {
        match self.running.join_next().await {
            Some(result) => result.expect("actions neither panic nor are aborted"),
            None => pending().await,
        }
    }
}

async fn perform(action: NodeAction, testnet: &Testnet, node: NodeId) -> CliResult<String> {
    let nodes = testnet.select(&[node])?;
    let [node] = nodes.as_slice() else { unreachable!("one node was selected") };
    let condition = node.condition()?;
    let mut lines = Vec::new();
    let mut on_event = |event: TestnetEvent| lines.push(plain(&messages::format_event(&event)));
    match (action, condition) {
        (NodeAction::Kill, _) => Outage::Kill.begin(&nodes, &launcher()?, &mut on_event).await?,
        (NodeAction::Pause | NodeAction::Heal, ProcessCondition::Paused(_)) => {
            stop::resume(&nodes, &mut on_event)?;
        }
        (NodeAction::Pause, _) => Outage::Pause.begin(&nodes, &launcher()?, &mut on_event).await?,
        (NodeAction::Isolate, _) => return isolate(testnet, node).await,
        (NodeAction::Heal, ProcessCondition::Stopped | ProcessCondition::Dead) => {
            let _lock = lock(testnet).await?;
            // If the user quits now, the node continues to start.
            start::start(testnet, &launcher()?, nodes.clone(), pending(), &mut on_event).await?;
        }
        (NodeAction::Heal, ProcessCondition::Running(_)) => {}
    }
    if action == NodeAction::Heal && heal_links(testnet, node.id).await? {
        lines.push(format!("the links of {} are healed", node.id));
    }
    Ok(match lines.is_empty() {
        true => format!("nothing to heal: {} is running and has no link faults", node.id),
        false => lines.join("; "),
    })
}

/// Isolates a node like `fault add isolate`, but keeps earlier cuts so that several nodes can be
/// isolated one after another.
async fn isolate(testnet: &Testnet, node: &TestnetNode) -> CliResult<String> {
    let zoned_nodes = testnet.nodes().into_iter().map(|node| (node.id, node.zone));
    let plan = TestnetFault::new(TestnetFaultEffect::Link(LinkEffect::Isolate), vec![node.id])
        .plan(&zoned_nodes.collect::<Vec<links::ZonedNode>>(), None)
        .map_err(FaultError::from)?;
    let _lock = lock(testnet).await?;
    let add_rules = |source: NodeId, list: &mut FaultList| {
        for rule in plan.rules.get(&source).into_iter().flatten() {
            list.links.retain(|old| (old.peer, &old.name) != (rule.peer, &rule.name));
            list.links.push(rule.clone());
        }
    };
    faults::change(testnet, &testnet.nodes(), add_rules).await?;
    Ok(format!("{} is cut off from all other nodes; clients can still reach it", node.id))
}

/// Removes all faults from the links to and from a node. Returns true if there were any.
async fn heal_links(testnet: &Testnet, node: NodeId) -> CliResult<bool> {
    let _lock = lock(testnet).await?;
    let clear = |source: NodeId, list: &mut FaultList| {
        list.links.retain(|rule| source != node && rule.peer != node);
    };
    match faults::change(testnet, &testnet.nodes(), clear).await {
        Ok(changed) => Ok(!changed.is_empty()),
        Err(FaultError::NotAllowed { .. }) => Ok(false), // no faults can exist
        Err(error) => Err(error.into()),
    }
}

/// Formats an error and its hint on one line.
fn one_line_error(failed: &CliError) -> String {
    let message = failed.message.lines().next().unwrap_or_default();
    match &failed.hint {
        Some(hint) => format!("{message}; try: {hint}"),
        None => message.to_owned(),
    }
}

/// Strips colors and extra whitespace.
fn plain(line: &str) -> String {
    anstream::adapter::strip_str(line).to_string().split_whitespace().collect::<Vec<_>>().join(" ")
}

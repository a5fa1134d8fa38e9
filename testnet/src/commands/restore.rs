//! `atoll cluster restore` without `--config`: restores a whole testnet from a backup.

use atoll_cli::{
    Report,
    admin::cluster::{
        restore::{
            NOTHING_RESTORED, RestoreArgs, check, check_data, mark_restoring, refused, report,
            restore, set_aside_existing_data, verify,
        },
        restore_access::AccessSinceBackup,
    },
    exit::{CliError, CliResult},
};
use atoll_node_backup::{restore::RestoreScope, set::BackupSet, verify::FileSelection};
use atoll_node_process::NodeConfig;
use atoll_wire::CertificateSelector;

use crate::{Launcher, StateDir, Testnet, TestnetNode, credentials::USER};

/// Restores all nodes of a testnet, and creates the testnet first if it does not exist.
pub async fn run(args: &RestoreArgs) -> CliResult<Report> {
    let set = &args.open()?;
    let state_dir = StateDir::find()?;
    let name = args.testnet.as_deref().or(set.manifest().testnet.as_deref());
    let Some(name) = name else {
        return Err(refused("the backup was not taken from a testnet").hint(
            "use --config FILE on each node's host, or --testnet NAME to restore it as a local \
             testnet",
        ));
    };
    verify(set, FileSelection::All)?;
    let exists = state_dir.entry(name)?.join("testnet.toml").is_file();
    let (testnet, lock) = if exists {
        let testnet = Testnet::open(&state_dir, Some(name))?;
        let lock = super::lock(&testnet).await?;
        check_testnet(&testnet, set)?;
        (testnet, lock)
    } else {
        crate::recreate::recreate(&state_dir, name, set.view()).await?
    };
    let checked = check_nodes(&testnet, set, args.set_aside).and_then(|configs| {
        let later_changes = AccessSinceBackup::collect(set, &configs, &args.access, None)?;
        // Each start of the testnet issues a new certificate to its user.
        let user = CertificateSelector::ByName(USER.parse().expect("a valid name"));
        Ok((configs, later_changes.for_entire_cluster(set, &args.access, Some(user))?))
    });
    let (configs, access) = match checked {
        Ok(checked) => checked,
        Err(failed) if exists => return Err(failed),
        Err(failed) => {
            // Remove the new testnet, which would otherwise start without data.
            drop(lock);
            crate::down(&state_dir, &Launcher::current()?.silent(), &testnet, true).await?;
            return Err(failed);
        }
    };
    let restored = async {
        for config in &configs {
            set_aside_existing_data(config, args.set_aside)?;
            if set.node(config.node).is_some() {
                mark_restoring(config)?;
            }
        }
        let mut results = Vec::new();
        for config in configs.into_iter().filter(|config| set.node(config.node).is_some()) {
            let restored = restore(set, &config, RestoreScope::Cluster, args, &access).await?;
            results.push((config, restored));
        }
        Ok(results)
    };
    let results = restored.await.map_err(|failed: CliError| {
        let message = failed.message.replace(NOTHING_RESTORED, "not every node was restored");
        let retry_hint =
            "retry with --set-aside; no data was removed, and nodes will not start until the \
             restore completes";
        CliError { message, ..failed }.hint(retry_hint)
    })?;
    let next_step = format!("Now start it: atoll testnet up --name {name}");
    Ok(report(set, Some(name), &results, &next_step))
}

/// Returns the configurations of all nodes, after checking that each can be restored or start
/// empty.
fn check_nodes(
    testnet: &Testnet,
    set: &BackupSet,
    may_set_aside: bool,
) -> CliResult<Vec<NodeConfig>> {
    let check_node = |node: TestnetNode| {
        // The nodes of a testnet do not take their settings from this environment.
        let sources = atoll_node_process::config::Sources::default().file(&node.config());
        let config = NodeConfig::from_sources(sources).map_err(refused)?;
        match set.node(node.id) {
            Some(_) => check(set, &config, RestoreScope::Cluster, may_set_aside)?,
            None => check_data(&config, may_set_aside)?, // repaired from the other replicas
        }
        Ok(config)
    };
    remaining_nodes(testnet, set).into_iter().map(check_node).collect()
}

/// Returns the nodes of the testnet without those that left the ring before the backup. The testnet
/// lists a node that was removed with `atoll cluster leave` until its next start.
fn remaining_nodes(testnet: &Testnet, set: &BackupSet) -> Vec<TestnetNode> {
    let mut nodes = testnet.nodes();
    nodes.retain(|node| set.view().removal_epoch(node.id).is_none());
    nodes
}

/// Fails if the testnet is running or does not match the backup.
fn check_testnet(testnet: &Testnet, set: &BackupSet) -> CliResult {
    let name = testnet.name();
    let rename_hint = "restore into a new testnet with --testnet NAME";
    let backup = set.manifest().cluster;
    let cluster = testnet.spec.cluster;
    if backup != cluster {
        let message =
            format!("the backup is from cluster {backup}, but testnet {name} is cluster {cluster}");
        return Err(refused(message).hint(rename_hint));
    }
    for node in testnet.nodes() {
        if node.has_process()? {
            let message = format!("{} of testnet {name} is running", node.id);
            return Err(
                refused(message).hint(format!("run `atoll testnet down {name}`, then retry"))
            );
        }
    }
    if remaining_nodes(testnet, set).iter().map(|node| node.id).ne(set.view().member_ids()) {
        let message = format!("the membership of testnet {name} has changed since the backup");
        return Err(refused(message).hint(rename_hint));
    }
    Ok(())
}

//! `atoll cluster restore` without `--config`: restores a whole testnet from a backup.

use atoll_cli::cluster::{
    restore::{
        RestoreArgs, check, check_data, expect_data, make_room, refused, restore, say, verify,
    },
    restore_access::Later,
};
use atoll_client::NodeId;
use atoll_node::{
    NodeConfig,
    backup::{restore::Extent, set::BackupSet, verify::Files},
};
use atoll_testnet::{Condition, Home, Node, Testnet};

use super::launcher;
use crate::{
    exit::{Failed, Result},
    output::Format,
};

/// Restores all nodes of a testnet, and creates the testnet first if it does not exist.
pub async fn run(args: &RestoreArgs, format: Format) -> Result<()> {
    let set = &BackupSet::open(&args.backup)?;
    let home = Home::find()?;
    let name = args.testnet.as_deref().or(set.manifest().testnet.as_deref());
    let Some(name) = name else {
        return Err(refused("the backup is not of a testnet".into()).hint(
            "--config FILE on the host of each node, or --testnet NAME to make a testnet of it here",
        ));
    };
    verify(set, Files::All)?;
    let is_there = home.entry(name)?.join("testnet.toml").is_file();
    let (testnet, lock) = if is_there {
        let testnet = Testnet::open(&home, Some(name))?;
        let lock = testnet.lock(launcher()?.lock_limit()).await?;
        check_testnet(&testnet, set)?;
        (testnet, lock)
    } else {
        atoll_testnet::remake(&home, name, set.view()).await?
    };
    let checked = check_nodes(&testnet, set, args.set_aside).and_then(|configs| {
        let later = Later::collect(set, &configs, &args.access)?;
        Ok((configs, later.for_whole_cluster(set, &args.access)))
    });
    let (configs, access) = match checked {
        Ok(checked) => checked,
        Err(failed) if is_there => return Err(failed),
        Err(failed) => {
            // or it would start empty
            drop(lock);
            atoll_testnet::down(&home, &launcher()?, &testnet, true, &mut |_| {}).await?;
            return Err(failed);
        }
    };
    let restored = async {
        for config in &configs {
            make_room(config, args.set_aside)?;
            if set.node(config.node).is_some() {
                expect_data(config)?;
            }
        }
        let mut done = Vec::new();
        for config in configs.into_iter().filter(|config| set.node(config.node).is_some()) {
            let restored = restore(set, &config, Extent::WholeCluster, args, &access).await?;
            done.push((config, restored));
        }
        Ok(done)
    };
    let done = restored.await.map_err(|failed: Failed| {
        let what = failed.what.replace("nothing was restored", "not every node was restored");
        let again =
            "the same again with --set-aside; nothing was removed, and no node starts before that";
        Failed { what, ..failed }.hint(again)
    })?;
    say(set, Some(name), &done, format);
    if format == Format::Table {
        println!("Now start it: atoll testnet up --name {name}");
    }
    Ok(())
}

/// The settings of all nodes, if each can be restored, or begin empty.
fn check_nodes(testnet: &Testnet, set: &BackupSet, may_set_aside: bool) -> Result<Vec<NodeConfig>> {
    let check_node = |node: Node| {
        let config =
            NodeConfig::load(&node.config()).map_err(|error| refused(error.to_string()))?;
        match set.node(node.id) {
            Some(_) => check(set, &config, Extent::WholeCluster, may_set_aside)?,
            None => check_data(&config, may_set_aside)?, // the others bring it what it owned
        }
        Ok(config)
    };
    testnet.nodes().into_iter().map(check_node).collect()
}

/// Refuses a testnet that runs, or is not the one that was backed up.
fn check_testnet(testnet: &Testnet, set: &BackupSet) -> Result<()> {
    let name = testnet.name();
    let other = "another name, and a testnet is made of the backup: --testnet NAME";
    let (backup, cluster) = (set.manifest().cluster, testnet.spec().cluster);
    if backup != cluster {
        let what = format!("the backup is of cluster {backup}, and testnet {name} is {cluster}");
        return Err(refused(what).hint(other));
    }
    for node in testnet.nodes() {
        if let Condition::Running(_) | Condition::Paused(_) = node.condition()? {
            let what = format!("{} of testnet {name} runs", node.id);
            return Err(
                refused(what).hint(format!("atoll testnet down {name}, then the same again"))
            );
        }
    }
    let now: Vec<NodeId> = testnet.nodes().iter().map(|node| node.id).collect();
    let then: Vec<NodeId> = set.view().members().iter().map(|member| member.id).collect();
    if now != then {
        let what = format!("nodes have come to testnet {name} or gone since the backup");
        return Err(refused(what).hint(other));
    }
    Ok(())
}

//! The faults of one key: `stale-read` and `siblings`.

use std::{fs, time::Duration};

use atoll_cli::{
    Report,
    admin::ring,
    exit::{CliError, CliResult},
    name::ByteName,
};
use atoll_client::{
    Client, ConsistencyLevel, Kind, Options, QuorumRequest, STALE_REPLICA_FILE, public_kind,
};
use atoll_wire::FaultList;
use itertools::Itertools;

use super::Injection;
use crate::{
    Testnet,
    commands::{lock, selection::SelectedNodes},
    faults::{self, LinkEffect, TestnetFault, TestnetFaultEffect},
    files::FileError,
    readiness,
};

/// The help for these faults.
pub const HELP: &str = "\
Faults of one key (--bucket names its bucket):
  stale-read KEY                 isolate one owner; until `heal`, clients try it first for reads
                                 and send it no writes, so reads with R = 1 miss later writes
  siblings KEY VALUE VALUE...    replace the value of a register with concurrent values";

/// The timeout of a request, which is long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs the fault `name`, which is `stale-read` or `siblings`.
pub async fn run(
    testnet: Testnet,
    name: &str,
    arguments: &[String],
    bucket: &str,
) -> CliResult<Report> {
    let arguments: Vec<_> = arguments
        .iter()
        .map(|text| ByteName::parse(text.as_bytes()))
        .try_collect()
        .map_err(CliError::refused)?;
    let client = testnet.connect().await?;
    let mut target = SelectedNodes { testnet, nodes: Vec::new(), gateways: Vec::new(), seed: None };
    match (name, &arguments[..]) {
        ("stale-read", [key]) => stale_read(&mut target, &client, key, bucket).await?,
        ("siblings", [key, values @ ..]) if values.len() > 1 => {
            write_siblings(&target.testnet, &client, key, values, bucket).await?;
        }
        _ => return Err(CliError::refused(format!("wrong arguments for `{name}`")).and(HELP)),
    }
    client.close().await;
    Ok(target.report(name))
}

/// Isolates an owner that has the current state of the key, and directs reads to it. Adds that
/// owner to `target`.
async fn stale_read(
    target: &mut SelectedNodes,
    client: &Client,
    key: &ByteName,
    bucket: &str,
) -> CliResult {
    let testnet = &target.testnet;
    if client.bucket_named(bucket).await?.1.kind == Kind::Strong {
        let message = format!("`{bucket}` is a strong bucket, whose reads are never stale");
        return Err(CliError::unchanged(message));
    }
    let owners = ring::locate_key(client, &key.clone().into(), bucket).await?.owners;
    let mut local_owners = testnet.nodes();
    local_owners.retain(|node| owners.contains(&node.id) && node.datacenter == client.datacenter());
    let [_, .., stale] = &local_owners[..] else {
        let message =
            format!("a stale read needs two replicas of `{key}` in the clients' datacenter");
        return Err(CliError::unchanged(message).hint("start the testnet with --nodes 3"));
    };
    // Like any cut, this one replaces the earlier ones.
    let reconnect = |_, list: &mut FaultList| list.links.retain(|rule| !rule.cut);
    let guard = lock(testnet).await?;
    faults::change(testnet, &testnet.nodes(), reconnect).await?;
    drop(guard);
    readiness::wait_for_convergence(testnet, readiness::CONVERGENCE_TIMEOUT).await?;
    if !name_stale_replica(testnet, &[stale.id.0 as u8])? {
        return Err(CliError::refused("an earlier version has started this testnet")
            .hint("atoll testnet down && atoll testnet up"));
    }
    target.nodes.push(stale.clone());
    let fault = TestnetFault::new(TestnetFaultEffect::Link(LinkEffect::Isolate), vec![stale.id]);
    Injection { fault, schedule: None, target: target.clone() }.begin().await?;
    eprintln!("  {} is isolated, and serves reads of `{key}` until `atoll testnet heal`", stale.id);
    Ok(())
}

/// Writes a node's number, or nothing, to the file that directs the clients. They keep it open, so
/// it is changed in place. Returns false if the testnet has no such file.
pub fn name_stale_replica(testnet: &Testnet, number: &[u8]) -> Result<bool, FileError> {
    let path = testnet.dir().join(STALE_REPLICA_FILE);
    let exists = path.exists();
    if exists {
        fs::write(&path, number).map_err(FileError::context("write", &path))?;
    }
    Ok(exists)
}

/// Writes all values with the same context to all owners, so that every read returns all of them.
async fn write_siblings(
    testnet: &Testnet,
    client: &Client,
    key: &ByteName,
    values: &[ByteName],
    bucket: &str,
) -> CliResult {
    let (_, definition) = client.bucket_named(bucket).await?;
    if definition.kind != Kind::Register || definition.layout.sorted {
        let sorted = if definition.layout.sorted { "sorted " } else { "" };
        return Err(CliError::unchanged(format!(
            "cannot create siblings in the {sorted}{} bucket `{bucket}`: this needs a register \
             bucket without sort keys",
            public_kind(&definition)
        )));
    }
    // A testnet that allows no faults has no lists.
    let lists = faults::read(testnet, &testnet.nodes()).await.unwrap_or_default();
    if lists.iter().flat_map(|it| &it.list.links).any(|link| link.cut) {
        let message = "siblings are written to all owners, but links between the nodes are cut";
        return Err(CliError::unchanged(message).hint("atoll testnet heal"));
    }
    // Links that have just been healed may still count as down.
    readiness::wait_for_convergence(testnet, 3 * TIMEOUT).await?;
    let all = Some(ConsistencyLevel::All);
    let options = Options {
        quorum: QuorumRequest { r: all, w: all, ..QuorumRequest::default() },
        timeout: Some(TIMEOUT),
        ..Options::in_bucket(bucket)
    };
    let context = client.get(key.as_bytes(), &options).await?.context;
    for value in values {
        client.put(key.as_bytes(), value.bytes(), context.as_ref(), &options).await?;
    }
    eprintln!("  `{key}` has {} siblings", values.len());
    Ok(())
}

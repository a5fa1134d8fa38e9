//! `atoll cluster init` without `--node`: writes one set of credentials for all hosts.

use std::num::NonZeroU32;

use atoll_ring::{Partitions, REPLICAS_MAX, ReplicaCounts, ShellWord};

use super::{InitArgs, check_step, expires_in, local_path};
use crate::{
    CliError, CliResult, Report,
    admin::pki::{ClusterDir, SharedSpec, ValidityDays, credentials::SHARED_NODE_DIR},
    object,
    terminal::output,
};

/// Runs the command.
pub(super) fn run(args: InitArgs) -> CliResult<Report> {
    let InitArgs { dir, join, replicas, days, .. } = args;
    let bootstrap_expect = args.bootstrap_expect.map(NonZeroU32::get);
    if let Some(address) = join.iter().find(|address| !address.is_dialable()) {
        return Err(CliError::refused(format!("no host can be reached at {address}"))
            .hint("give --join the addresses that the other hosts use"));
    }
    let replicas_max = bootstrap_expect.unwrap_or(u32::MAX).min(REPLICAS_MAX.into());
    if replicas.as_ref().is_some_and(|it| !(1..=replicas_max).contains(&it.nodes_min().into())) {
        return Err(CliError::refused(format!(
            "--replicas must be 1 to {REPLICAS_MAX}, and at most --bootstrap-expect"
        )));
    }
    let partitions = args.partitions.map(Partitions::new).transpose().map_err(CliError::refused)?;
    let validity = ValidityDays::days(days)?;
    let spec = SharedSpec { join, bootstrap_expect, replicas, partitions, validity };
    let cluster = ClusterDir::create_shared(&dir, &spec)?;
    cluster.add_node_setting("unverified_start", &args.unverified_start.to_string())?;

    let credentials = dir.join(SHARED_NODE_DIR);
    let expires = expires_in(validity);
    let document = object! {
        schema: "atoll.cluster-init/v1",
        cluster: cluster.id(),
        directory: &dir,
        expires: &expires,
        credentials: &credentials,
        nodes: [(); 0],
        users: super::initial_users(&cluster),
    };
    let hosts = output::strings(&spec.join);
    let (join, seeds) = if hosts.is_empty() {
        ("HOST:7400,...".into(), "\n       export ATOLL_SEEDS=HOST:7400")
    } else {
        (ShellWord(hosts.join(",")).to_string(), "")
    };
    let datacenter = match spec.replicas {
        Some(ReplicaCounts::PerDatacenter(_)) => " --datacenter NAME",
        Some(ReplicaCounts::Each(_)) | None => "",
    };
    let listed = u32::try_from(hosts.len()).ok().filter(|count| *count > 1);
    let summary = format!(
        "\x1b[1mcreated {dir}\x1b[0m

Next steps:
  1. Copy atolld, atoll and {credentials} to each host. Only the node's user may read the directory:
       scp -rp {credentials} HOST:/etc/atoll/
  2. Run the same command on every host, at every start. Start them within 24 hours:
       atolld run --credentials /etc/atoll/node --data /var/lib/atoll \\
           --join {join} --bootstrap-expect {expect}{datacenter}
     For systemd, use {dir}/systemd/atolld.service; see docs/operate/deploy.md.
  {check}

Move \x1b[1m{key}\x1b[0m to secure offline storage. It is needed only to issue and renew
certificates. They expire on {expires}; `atoll status` warns 30 days in advance. To renew them:
       atoll cluster renew {dir} --all",
        dir = local_path(&dir),
        credentials = local_path(&credentials),
        expect = bootstrap_expect.or(listed).map_or("N".into(), |count| count.to_string()),
        check = check_step(&cluster, seeds),
        key = cluster.authority_key().display(),
    );
    Ok(Report::new(&document, credentials.display(), summary))
}

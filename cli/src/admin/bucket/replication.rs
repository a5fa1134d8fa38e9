//! `atoll bucket alter --n` and `--datacenters`.
//!
//! These change which nodes own data, so they are ring changes with a plan
//! ([`crate::admin::change`]), unlike all other changes of a bucket.

use atoll_ring::{Alteration, Datacenter, TopologyChange};
use clap::Args;

use super::{BucketAlterArgs, REQUEST_TIMEOUT};
use crate::{
    CliError, CliResult, Context, Report,
    admin::change::{CommitOptions, change_request::ChangeOptions, watch},
    object,
};

/// The arguments of `atoll bucket alter` that change the replication.
#[derive(Args)]
#[command(next_help_heading = "Replication")]
pub struct ReplicationArgs {
    /// Further buckets that receive the same --n or --datacenters
    #[arg(value_name = "NAME", help_heading = None)]
    others: Vec<String>,

    /// New replication factor per datacenter, from 1 to the cluster's number of replicas
    #[arg(short, long)]
    n: Option<u8>,

    /// Store the bucket only in these datacenters, e.g. eu,us; `all` includes future ones
    #[arg(long, value_name = "NAMES|all", value_delimiter = ',')]
    datacenters: Option<Vec<Datacenter>>,

    /// Show the plan without committing it; redirect the output to save it for `atoll ring commit`
    #[arg(long, conflicts_with_all = ["yes", "wait"])]
    dry_run: bool,

    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

impl ReplicationArgs {
    /// Returns true if the command changes the N or the datacenters.
    pub fn is_given(&self) -> bool {
        self.n.is_some() || self.datacenters.is_some()
    }

    /// Refuses the arguments that need a plan if the change has none.
    pub fn check(&self) -> CliResult {
        if self.is_given() || (self.others.is_empty() && !self.dry_run) {
            return Ok(());
        }
        let message = "several buckets and --dry-run apply only to --n and --datacenters";
        Err(CliError::unchanged(message).hint("make other changes to one bucket at a time"))
    }
}

/// Plans the alteration, and commits it unless this is a dry run. A repeated command succeeds: it
/// resumes its alteration if that was cancelled, and otherwise changes nothing.
pub async fn run(args: &BucketAlterArgs, cx: &Context) -> CliResult<Report> {
    let ReplicationArgs { others, n, datacenters, dry_run, yes } = &args.replication;
    let client = cx.connect_current().await?;
    let registry = client.buckets(None, REQUEST_TIMEOUT).await?;
    let datacenters = datacenters.clone().map(|names| match names[..] {
        [only] if only.as_str() == "all" => Vec::new(),
        _ => names,
    });
    let mut alteration = Alteration { buckets: Vec::new(), n: *n, datacenters };
    let view = client.view();
    let mut is_requested = true;
    let mut is_settled = true;
    for name in std::iter::once(&args.name).chain(others) {
        let (id, entry) = registry.resolve(name).map_err(CliError::unchanged)?;
        let bucket = id.on_ring(&entry.definition);
        let target = alteration.target(&view, bucket)?;
        is_requested &= view.replication(bucket).to == target;
        is_settled &= view.replication(bucket).is_settled();
        let name = atoll_output::buckets::qualified_name(&registry, id, entry);
        alteration.buckets.push((name, bucket));
    }
    let commit = CommitOptions { yes: *yes, wait: args.wait, keep_n: false };
    let options = ChangeOptions { dry_run: *dry_run, commit };
    let change = TopologyChange::Replication(alteration);
    if !is_requested {
        return options.apply(change, cx).await;
    }
    if !is_settled && !view.is_alteration_running() {
        return options.apply(TopologyChange::ResumeAlteration { reverse: false }, cx).await;
    }
    let state = if is_settled { "in effect" } else { "in progress" };
    let epoch = view.epoch();
    let document = object! {
        schema: "atoll.ring-change/v1",
        cluster: view.cluster(),
        change: change.to_string(),
        epoch,
        // present only if nothing was committed
        unchanged: true,
    };
    cx.print(&Report::new(&document, epoch, format!("unchanged: `{change}` is already {state}")));
    if args.wait {
        watch::until_complete(&client, &change).await?;
    }
    Ok(Report::default())
}

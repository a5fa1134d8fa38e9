//! `atoll cluster invite`: invites one node and writes its join file. Runs on the host with the CA
//! key.

use std::{
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use atoll_client::NodeId;
use atoll_ring::MembershipCommand;
use clap::{Args, ValueHint};

use crate::{
    change::{self, propose, wait_for_view},
    exit::{CliError, CliResult},
    output::{self, OutputFormat, object},
    pki::{ClusterDir, ValidityDays, cluster::OPERATOR, credentials::PROFILE},
};

/// The arguments of `atoll cluster invite`.
#[derive(Args)]
#[command(after_help = "\
Example:
  atoll cluster invite prod --out n4.join
  scp -p n4.join 10.0.0.4:                     then, on that host:
  atoll cluster join n4.join --listen 10.0.0.4:7400 --dir /etc/atoll/n4

The join file contains the node's certificate and key, the CA certificate, the cluster secret, the
member addresses and a single-use invitation. Keep it private: anyone who has it can impersonate
the node. It does not contain the CA key. Node IDs are never reused.

With --external, pass --certificate and --key to `join`; see docs/operate/security.md.")]
pub struct InviteArgs {
    /// Cluster directory that contains the CA key [default: the one that contains the profile]
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    dir: Option<PathBuf>,

    /// ID of the new node [default: the next unused ID]
    #[arg(long, value_name = "NODE")]
    node: Option<NodeId>,

    /// Validity of the invitation, at most 7 days
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = humantime::parse_duration)]
    valid: Duration,

    /// Validity of the node's certificate in days
    #[arg(long, value_name = "DAYS", default_value_t = 365)]
    days: u32,

    /// Issue no certificate, because another CA does; the CA key is then not needed
    #[arg(long, conflicts_with = "days")]
    external: bool,

    /// Join file to write; must not exist
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    out: PathBuf,
}

/// The maximum validity of an invitation, which limits the risk of a forgotten join file.
const VALIDITY_MAX: Duration = Duration::from_secs(7 * 86_400);

/// Runs the command.
pub async fn run(args: InviteArgs, cluster: Option<&str>, format: OutputFormat) -> CliResult<()> {
    let InviteArgs { dir, node, valid, days, external, out } = args;
    if valid.is_zero() || valid > VALIDITY_MAX {
        let message = "--valid must be greater than 0 and at most 7 days";
        return Err(CliError::refused(message).hint("for example, --valid 15m"));
    }
    let certificate_validity = Some(ValidityDays::days(days)?).filter(|_| !external);
    let (credentials, profile) = resolve_dir_and_profile(dir, cluster)?;
    credentials.can_invite(&out, external)?;
    let client = change::connect(Some(&profile)).await?;
    let view = client.view();
    if !credentials.id().matches(view.cluster()) {
        let (local_cluster, remote_cluster) = (credentials.id(), view.cluster());
        let message = format!(
            "the directory belongs to cluster {local_cluster}, but {profile} connects to cluster \
             {remote_cluster}"
        );
        return Err(CliError::refused(message)
            .hint("use a DIR and a --cluster that belong to the same cluster"));
    }
    let node = match node {
        None => credentials.next_node(&view)?,
        Some(node) => {
            credentials.check_unused(node, &view)?;
            node
        }
    };
    let invitation = rand::random();
    let expires = UNIX_EPOCH + Duration::from_millis(client.time().now_ms()) + valid;
    let expires_ms = expires.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let expires_ms = u64::try_from(expires_ms).unwrap_or(u64::MAX);
    let epoch =
        propose(&client, &MembershipCommand::Invite { invitation, node, expires_ms }).await?;
    let view = wait_for_view(&client, epoch).await?;
    client.close().await;
    credentials.invite(node, invitation, expires_ms, &view, certificate_validity, &out).map_err(
        |error| {
            let failed = CliError::from(error);
            let message = format!("{}\n  the invitation for {node} cannot be used", failed.message);
            CliError { message, ..failed }
        },
    )?;
    let until = humantime::format_rfc3339_seconds(expires).to_string();
    let document = object! {
        schema: "atoll.cluster-invite/v1",
        node: node.to_string(),
        file: &out,
        expires: &until,
        epoch: epoch.0,
    };
    let name = out.file_name().unwrap_or_default().to_string_lossy();
    let out = out.display();
    let summary = format!(
        "\x1b[1mwrote {out}\x1b[0m for {node}, valid for one use until {until}. Copy it securely \
         to the new host and run:\n  atoll cluster join {name} --listen HOST:PORT --dir \
         /etc/atoll/{node}{}{}",
        if view.default_datacenter().is_ok() { "" } else { " --datacenter NAME" },
        if external { " --certificate FILE --key FILE" } else { "" }
    );
    output::print_result(format, &document, format!("{node}\t{out}\t{until}"), summary);
    Ok(())
}

/// Returns the cluster directory and the profile to connect with. If only one is given, the other
/// is derived from it.
fn resolve_dir_and_profile(
    dir: Option<PathBuf>,
    cluster: Option<&str>,
) -> CliResult<(ClusterDir, String)> {
    let text = |path: &Path| path.display().to_string();
    match (dir, cluster) {
        (Some(dir), Some(profile)) => Ok((ClusterDir::open(&dir)?, profile.to_owned())),
        (Some(dir), None) => {
            let credentials = ClusterDir::open(&dir)?;
            let operator = credentials.user_dir(OPERATOR).join(PROFILE);
            let profile = if operator.is_file() { operator } else { dir.join(PROFILE) };
            Ok((credentials, text(&profile)))
        }
        (None, cluster) => {
            let profile = crate::pki::state_dir::resolve(cluster).map_err(CliError::refused)?;
            // DIR/users/NAME/profile.toml; in a testnet DIR/profile.toml
            let credentials = [1, 3]
                .into_iter()
                .filter_map(|up| profile.ancestors().nth(up))
                .find_map(|dir| ClusterDir::open(dir).ok());
            let credentials = credentials.ok_or_else(|| {
                let message = format!("{} is not inside a cluster directory", profile.display());
                CliError::refused(message)
                    .hint("run `atoll cluster invite DIR --out FILE`, where DIR contains ca.key")
            })?;
            Ok((credentials, text(&profile)))
        }
    }
}

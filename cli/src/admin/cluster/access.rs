//! `atoll cluster grant`, `ungrant`, `grants`, `revoke` and `users`: permissions and certificate
//! revocation.
//!
//! Grants and revocations are stored in the cluster ([`atoll_wire::access`]). The node that
//! receives a change applies it without consensus and sends it to all reachable nodes. The list of
//! issued certificates exists only in the cluster directory.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use atoll_client::{Client, NodeId, Options, Profile, RequestError};
use atoll_output::buckets;
use atoll_transport::{IssuedCertificate, volume::parent_dir};
use atoll_wire::{
    AccessChange, AccessControl, BucketChangeReply, BucketPattern, CertificateSelector, Grant,
    Principal, Privilege, Revocation, RevocationId, Right, Role, Serial, access::ALL_USERS_ROLE,
    bucket::Registry,
};
use clap::{Args, ValueHint};
use futures_util::future::join_all;
use itertools::Itertools;

use super::{
    quota::{self, QuotaArgs},
    removals,
};
use crate::{
    CliError, CliResult, Context, Exit, Report,
    admin::{
        change::{NODE_TIMEOUT, responding, statuses},
        pki::{ClusterDir, cluster::OPERATOR, credentials::PROFILE},
    },
    cells,
    expiry::CertificateExpiry,
    object,
    request::profile,
    terminal::{
        failure::read_error,
        output::{self, OutputFormat},
    },
};

/// The timeout of a request to a node.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of names listed in an error.
const SUGGESTIONS_MAX: usize = 20;

/// The arguments of `atoll cluster grant`.
#[derive(Args)]
pub struct GrantOrQuotaArgs {
    /// User name from the certificate, or role (@NAME); for a quota, a user, token:NAME or
    /// bucket:NAME
    principal: String,

    /// Permission (read, write or manage) followed by buckets (NAME, PREFIX* or *); or roles, e.g.
    /// @shop
    #[arg(required_unless_present = "QuotaArgs", conflicts_with = "QuotaArgs")]
    privileges: Vec<String>,

    #[command(flatten)]
    quotas: QuotaArgs,
}

/// The arguments of `atoll cluster ungrant`.
#[derive(Args)]
pub struct GrantArgs {
    /// User name from the certificate, or role (@NAME)
    principal: Principal,

    /// Permission (read, write or manage) followed by buckets (NAME, PREFIX* or *); or roles, e.g.
    /// @shop
    #[arg(required = true)]
    privileges: Vec<String>,
}

/// The arguments of `cluster revoke`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll cluster revoke ann                                all of ann's certificates, from any issuer
  atoll cluster client-cert prod --name ann --out new     issue a new, valid certificate afterwards
  atoll cluster revoke 5c1f9a7e30b24d68a1c3e5f7092b4d6f   one certificate; see `atoll cluster users`
  atoll cluster revoke 0x1a                               a short serial number

Open connections are closed and pending requests fail. No quorum is needed. Exits with 5 if a node
is unreachable; that node applies the revocation before it exchanges data with an updated node.")]
pub struct RevokeArgs {
    /// User, node or certificate serial number to revoke
    #[arg(value_name = "NAME|SERIAL")]
    subject: CertificateSelector,

    /// Revoke a name or serial number that is unknown to the CA and to all nodes, or an issuer that
    /// nodes still use
    #[arg(long)]
    force: bool,
}

/// The arguments of `atoll cluster users`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll cluster users prod
  atoll cluster users prod --all           include expired and node certificates
  atoll cluster users prod -o json

The list is read from the CA's records in the cluster directory. The revocation status is fetched
from the cluster if it is reachable.")]
pub struct UsersArgs {
    /// Cluster directory
    #[arg(value_hint = ValueHint::DirPath)]
    dir: PathBuf,

    /// Include expired certificates and node certificates
    #[arg(long)]
    all: bool,
}

/// Parses the arguments into one grant per bucket or role.
fn grants(args: &GrantArgs) -> CliResult<Vec<Grant>> {
    fn invalid(reason: impl ToString) -> CliError {
        CliError::refused(reason).hint("see `atoll cluster grant --help`")
    }
    let grant = |privilege| Grant { grantee: args.principal.clone(), privilege };
    let (first, rest) = args.privileges.split_first().expect("clap requires at least one value");
    if first.starts_with('@') {
        let roles = args.privileges.iter().map(|role| role.parse().map(Privilege::Role).map(grant));
        return roles.collect::<Result<_, _>>().map_err(invalid);
    }
    let Some(right) = Right::ALL.into_iter().find(|right| right.as_str() == first) else {
        return Err(invalid(format!(
            "unknown permission `{first}`; expected read, write, manage or a role such as @shop"
        )));
    };
    if rest.is_empty() {
        return Err(invalid(format!(
            "missing buckets after `{right}`; expected NAME, PREFIX* or '*'"
        )));
    }
    let grant_on = |bucket| grant(Privilege::Right(right, bucket));
    let grants = rest.iter().map(|text| text.parse::<BucketPattern>().map(grant_on));
    grants.collect::<Result<_, _>>().map_err(invalid)
}

/// Runs `atoll cluster grant`.
pub async fn grant(args: GrantOrQuotaArgs, cx: &Context) -> CliResult<Report> {
    let GrantOrQuotaArgs { principal, privileges, quotas } = args;
    if privileges.is_empty() {
        return quota::set(&principal, quotas, cx).await;
    }
    let args = GrantArgs { principal: principal.parse().map_err(CliError::refused)?, privileges };
    let grants = grants(&args)?;
    let (profile, client) = cx.connect_with_profile().await?;
    let registry = client.buckets(None, REQUEST_TIMEOUT).await?;
    for grant in &grants {
        if let Privilege::Right(_, bucket) = &grant.privilege {
            check_bucket_exists(&registry, bucket)?;
        }
    }
    let access = registry.access();
    let principal = args.principal.as_str();
    let grantees = access.grantees();
    if !grantees.iter().any(|grantee| grantee == principal)
        && let Some(other) = grantees.iter().find(|grantee| is_likely_typo(grantee, principal))
    {
        output::warn(format!("{principal} had no previous grants; did you mean {other}?"));
    }
    let changes = grants.into_iter().map(AccessChange::Grant);
    apply_changes(&client, &profile, changes.collect(), cx).await?;
    Ok(Report::default())
}

/// Runs `atoll cluster ungrant`.
pub async fn ungrant(args: GrantArgs, cx: &Context) -> CliResult<Report> {
    let grants = grants(&args)?;
    let (profile, client) = cx.connect_with_profile().await?;
    let changes = grants.iter().cloned().map(AccessChange::Ungrant).collect();
    let missing = apply_changes(&client, &profile, changes, cx).await?;
    let registry = client.buckets(None, REQUEST_TIMEOUT).await?;
    for grant in &grants {
        if let Privilege::Right(right, bucket) = &grant.privilege {
            let name = bucket.as_str().trim_end_matches('*');
            let mut others = registry.access().matching_grants(args.principal.as_str(), name);
            if let Some((_, other)) = others.find(|(granted, _)| granted >= right) {
                output::warn(format!(
                    "{} can still {right} {} through another grant: {other}",
                    args.principal,
                    bucket.as_str()
                ));
            }
        }
    }
    check_complete(&missing)
}

/// Revokes certificates. An unknown name or serial number is refused as a likely typo.
pub async fn revoke(args: RevokeArgs, cx: &Context) -> CliResult<Report> {
    let RevokeArgs { subject: certificates_to_revoke, force } = args;
    let profile = cx.profile()?;
    let issued = removals::issued_near(&profile.certificate).unwrap_or_default();
    let is_issued = issued.iter().any(|issued| match &certificates_to_revoke {
        CertificateSelector::ByName(user) => issued.name == user.as_str(),
        CertificateSelector::BySerial(serial) => issued.serial == *serial,
    });
    let client = cx.connect_as(&profile).await?;
    if !force && let CertificateSelector::BySerial(serial) = &certificates_to_revoke {
        check_not_an_issuer_in_use(&client, *serial).await?;
    }
    // A revoked node cannot propagate the change, so it is tried last.
    let mut nodes = client.view().member_ids().collect_vec();
    let subject = |node: &NodeId| {
        let name = node.to_string();
        let has_serial = |certificate: &IssuedCertificate| {
            certificate.name == name
                && CertificateSelector::BySerial(certificate.serial) == certificates_to_revoke
        };
        name == certificates_to_revoke.to_string() || issued.iter().any(has_serial)
    };
    let subject = nodes.iter().copied().find(subject);
    nodes.sort_by_key(|node| Some(*node) == subject);
    let id = RevocationId(rand::random());
    let revocation =
        Revocation { certificates: certificates_to_revoke.clone(), id, only_if_known: false };
    let first = Revocation {
        only_if_known: !(force || is_issued || subject.is_some()),
        ..revocation.clone()
    };
    let can_use_any_node = subject.is_none() && !first.only_if_known;
    let first = AccessChange::Revoke(first);
    let reply = if can_use_any_node {
        Some(client.change_access(first, &Options::default()).await?)
    } else {
        try_nodes_in_order(&client, &first, &nodes).await?
    };
    let mut reply =
        reply.ok_or_else(|| unknown_certificate_error(&certificates_to_revoke, &issued))?;
    reply.missing.retain(|node| Some(NodeId(*node)) != subject);
    let change = AccessChange::Revoke(revocation);
    let missing = propagate_and_report(&client, &profile, &change, reply, cx).await;
    check_complete(&missing.into_iter().collect())
}

/// Refuses to revoke an intermediate CA that nodes depend on, which would cut them off.
async fn check_not_an_issuer_in_use(client: &Arc<Client>, serial: Serial) -> CliResult {
    let statuses = statuses(client, &client.view()).await;
    let dependent =
        responding(&statuses).filter(|(_, status)| status.trust.issuers.contains(&serial));
    let dependent = output::list(dependent.map(|(node, _)| node));
    if dependent.is_empty() {
        return Ok(());
    }
    let message = format!("{serial} is the issuer of {dependent}; nothing was revoked");
    Err(CliError::refused(message).hint(
        "replace it first with `atoll cluster renew DIR node`, or add --force to disconnect them",
    ))
}

/// Tries each node in order until one applies the change. Returns `None` if the responding nodes do
/// not know the certificates.
async fn try_nodes_in_order(
    client: &Client,
    change: &AccessChange,
    nodes: &[NodeId],
) -> CliResult<Option<BucketChangeReply>> {
    let mut outcome = None;
    for node in nodes {
        let options = Options { via: Some(*node), ..Options::default() };
        match client.change_access(change.clone(), &options).await {
            Ok(change_reply) => return Ok(Some(change_reply)),
            Err(RequestError::Failed(failure)) if failure.detail.contains(Revocation::UNKNOWN) => {
                outcome = Some(Ok(None));
            }
            Err(error) => drop(outcome.get_or_insert(Err(read_error(error)))),
        }
    }
    outcome.unwrap_or(Ok(None))
}

fn unknown_certificate_error(
    certificates_to_revoke: &CertificateSelector,
    issued: &[IssuedCertificate],
) -> CliError {
    let mut message =
        format!("no certificate found for {certificates_to_revoke}; nothing was revoked");
    let users: BTreeSet<&str> = issued
        .iter()
        .filter(|issued| !issued.roles.contains(Role::Node))
        .map(|issued| issued.name.as_str())
        .collect();
    if !users.is_empty() {
        message += &format!("; known users: {}", output::list(users.iter().take(SUGGESTIONS_MAX)));
    }
    CliError::refused(message).hint(
        "check the spelling, and write a short serial number as 0x1a; for a certificate that was \
         issued elsewhere, add --force",
    )
}

/// Makes the changes, and returns the nodes that have not applied all of them.
pub(super) async fn apply_changes(
    client: &Client,
    profile: &Profile,
    changes: Vec<AccessChange>,
    cx: &Context,
) -> CliResult<BTreeSet<String>> {
    let mut missing = BTreeSet::new();
    for change in changes {
        let change_reply = client.change_access(change.clone(), &Options::default()).await?;
        missing.extend(propagate_and_report(client, profile, &change, change_reply, cx).await);
    }
    Ok(missing)
}

/// Completes a change that one node has made: sends it to the nodes that this node could not reach,
/// records removals, and prints the result. Returns the nodes that have not applied it.
async fn propagate_and_report(
    client: &Client,
    profile: &Profile,
    change: &AccessChange,
    mut change_reply: BucketChangeReply,
    cx: &Context,
) -> Vec<String> {
    let direct_requests = change_reply.missing.iter().map(|node| async {
        let options = Options { via: Some(NodeId(*node)), ..Options::default() };
        client.change_access(change.clone(), &options).await
    });
    for reply in join_all(direct_requests).await.into_iter().flatten() {
        change_reply.changed |= reply.changed;
        change_reply.acknowledged.extend(reply.acknowledged);
    }
    change_reply.acknowledged.sort_unstable();
    change_reply.acknowledged.dedup();
    change_reply.missing.retain(|node| !change_reply.acknowledged.contains(node));
    removals::refresh(client, profile, change_reply.acknowledged.first().copied().map(NodeId))
        .await;
    let message = change.to_string();
    let nodes = &buckets::propagation(&change_reply);
    let document = object! {
        schema: "atoll.cluster-access/v1",
        change: &message,
        changed: change_reply.changed,
        ..nodes,
    };
    let applied_on = nodes.known_on.join(", ");
    let missing = nodes.missing.join(", ");
    let summary = if missing.is_empty() {
        let outcome = if change_reply.changed { "done" } else { "unchanged" };
        format!("{outcome}: {message}, applied on {applied_on}")
    } else {
        format!("incomplete: {message}, applied on {applied_on} but not on {missing}")
    };
    let plain = format!("{message}\t{}\t{}", nodes.known_on.join(","), nodes.missing.join(","));
    cx.print(&Report::new(&document, plain, summary));
    nodes.missing.clone()
}

/// Fails if some nodes have not applied a restriction.
pub(super) fn check_complete(missing: &BTreeSet<String>) -> CliResult<Report> {
    if missing.is_empty() {
        return Ok(Report::default());
    }
    let missing = output::list(missing);
    let message = format!(
        "{missing} could not be reached and may still serve the user until the change is received \
         from another node"
    );
    Err(CliError::new(Exit::Degraded, message)
        .hint("the change is stored; run `atoll status` to see which nodes are down"))
}

/// Checks that a bucket given by its exact name exists. A prefix pattern may refer to future
/// buckets.
fn check_bucket_exists(registry: &Registry, bucket: &BucketPattern) -> CliResult {
    let name = bucket.as_str();
    if name.ends_with('*') || registry.resolve(name).is_ok() {
        return Ok(());
    }
    let active = registry.user_entries().filter(|(_, entry)| !entry.dropped);
    let names = active.map(|(_, entry)| entry.definition.name.as_str()).sorted();
    let more = if names.len() > SUGGESTIONS_MAX { ", …" } else { "" };
    let names = names.take(SUGGESTIONS_MAX).join(", ");
    let message = format!("bucket `{name}` does not exist; existing buckets: {names}{more}");
    Err(CliError::refused(message).hint("create it first, or grant a prefix such as shop-*"))
}

/// Returns true if two names differ by one character.
fn is_likely_typo(left: &str, right: &str) -> bool {
    let common_length =
        |pairs: &mut dyn Iterator<Item = (char, char)>| pairs.take_while(|(a, b)| a == b).count();
    let prefix = common_length(&mut left.chars().zip(right.chars()));
    let suffix = common_length(&mut left.chars().rev().zip(right.chars().rev()));
    let longest = left.len().max(right.len());
    left != right && longest > 2 && prefix + suffix + 1 >= longest
}

/// Ends the suspension of access after a restore.
pub async fn confirm(cx: &Context) -> CliResult<Report> {
    if cx.format == OutputFormat::Table {
        cx.print(&show(None, cx).await?);
    }
    let client = cx.connect().await?;
    apply_changes(&client, &cx.profile()?, vec![AccessChange::ConfirmRestore], cx).await?;
    Ok(Report::default())
}

/// Lists the grants and revocations.
pub async fn show(principal: Option<Principal>, cx: &Context) -> CliResult<Report> {
    let (profile, client) = cx.connect_with_profile().await?;
    let registry = client.buckets(None, REQUEST_TIMEOUT).await?;
    let access = registry.access();
    removals::save(&profile, access);
    let is_selected =
        |grant: &&Grant| principal.as_ref().is_none_or(|principal| *principal == grant.grantee);
    let selected = access.grants().filter(is_selected).collect_vec();
    if let Some(principal) = &principal
        && selected.is_empty()
    {
        let message = format!(
            "{principal} has no grants; users and roles with grants: {}",
            access.grantees().join(", ")
        );
        return Err(CliError::refused(message)
            .hint(format!("the grants of {ALL_USERS_ROLE} also apply to {principal}")));
    }
    let grants = selected.iter().map(|grant| match &grant.privilege {
        Privilege::Right(right, buckets) => {
            (grant.grantee.as_str(), right.as_str(), buckets.as_str())
        }
        Privilege::Role(role) => (grant.grantee.as_str(), "is", role.as_str()),
    });
    let names = |certificates: &CertificateSelector| match certificates {
        CertificateSelector::ByName(name) => output::strings(access.revocations_of(name.as_str())),
        CertificateSelector::BySerial(_) => Vec::new(),
    };
    let revoked = access
        .revoked()
        .map(|(certificates, since)| {
            (certificates.to_string(), output::timestamp(since), names(&certificates))
        })
        .collect_vec();
    let document = object! {
        schema: "atoll.cluster-grants/v1",
        grants: grants.clone().map(|(principal, permission, target)| object! { principal, permission, target }).collect_vec(),
        revoked: revoked.iter().map(|(subject, since, required_names)| object! { subject, since, required_names }).collect_vec(),
        suspended: access.is_suspended(),
    };
    let mut footer =
        String::from("\nOperators have all permissions. Other users see only their own grants.");
    for (subject, since, required_names) in &revoked {
        footer += &format!("\nrevoked: {subject}, at {since}");
        if !required_names.is_empty() {
            footer += &format!(", except certificates that list {}", required_names.join(" and "));
        }
    }
    if access.is_suspended() {
        footer += "\nSuspended after a restore: only its operator is served. If the above is \
                   correct, run: atoll cluster grants --confirm";
    }
    let rows = grants.map(|(principal, permission, target)| cells![principal, permission, target]);
    Ok(Report::table(&document, &["PRINCIPAL", "PERMISSION", "BUCKETS"], rows, &footer))
}

/// Lists the issued certificates.
pub async fn users(args: UsersArgs, cx: &Context) -> CliResult<Report> {
    let cluster_dir = ClusterDir::open(&args.dir)?;
    let access = fetch_access(&cluster_dir, cx).await;
    let now = SystemTime::now();

    let mut issued = cluster_dir.issued()?;
    issued.retain(|issued| args.all || (!issued.roles.contains(Role::Node) && issued.until > now));
    let state = |issued: &IssuedCertificate| match &access {
        _ if issued.until <= now => "expired",
        Some(access) if issued.is_revoked(access) => "revoked",
        Some(_) => "valid",
        None => "-",
    };
    let fields = |issued: &IssuedCertificate| {
        let role = [Role::Node, Role::Operator]
            .into_iter()
            .find(|it| issued.roles.contains(*it))
            .unwrap_or(Role::Client);
        let signed = output::timestamp(issued.signed_ms);
        let until = CertificateExpiry::at(issued.until).date();
        [
            issued.name.clone(),
            role.as_str().into(),
            signed,
            until,
            state(issued).into(),
            issued.serial.to_string(),
        ]
    };
    let certificates =
        issued.iter().map(fields).map(|[name, role, signed, until, state, serial]| {
            object! { name, role, signed, until, state, serial }
        });
    let document =
        object! { schema: "atoll.cluster-users/v1", certificates: certificates.collect_vec() };
    let footer = match access {
        Some(_) => "\nTo list permissions, run `atoll cluster grants`.",
        None => "\nThe cluster is unreachable, so the revocation status is unknown.",
    };
    let rows = issued.iter().map(fields).map(Vec::from);
    let headings = ["NAME", "ROLE", "ISSUED", "EXPIRES", "STATE", "SERIAL"];
    Ok(Report::table(&document, &headings, rows, footer))
}

/// Connects to the cluster of a directory. Uses the operator profile in the directory unless
/// `--cluster` names another one.
pub async fn connect_for_dir(cluster_dir: &ClusterDir, cx: &Context) -> CliResult<Arc<Client>> {
    let operator = cluster_dir.user_dir(OPERATOR);
    // a testnet stores the profile in its top-level directory
    let default_profile = operator
        .ancestors()
        .map(|dir| dir.join(PROFILE))
        .find(|file| file.exists())
        .map(|file| file.display().to_string());
    let profile = profile(cx.cluster().or(default_profile.as_deref()))?;
    let id = cluster_dir.id();
    let other = profile.cluster;
    if !id.matches(other) {
        let message =
            format!("the directory belongs to cluster {id}, but the profile to cluster {other}");
        return Err(CliError::refused(message)
            .hint("use a DIR and a --cluster that belong to the same cluster"));
    }
    cx.connect_as(&profile).await
}

/// Fetches the access state, or returns `None` if the cluster is unreachable.
pub async fn fetch_access(cluster_dir: &ClusterDir, cx: &Context) -> Option<AccessControl> {
    let client = connect_for_dir(cluster_dir, cx).await.ok()?;
    let id = client.view().cluster();
    let access = merged_access(&client).await;
    // The CA lists the recorded revocations in the certificates that it issues next.
    removals::save_in(parent_dir(&cluster_dir.authority_key()), id, &access);
    Some(access)
}

/// Joins the access states of all responding nodes.
pub async fn merged_access(client: &Client) -> AccessControl {
    let view = client.view();
    let requests = view.member_ids().map(|node| client.buckets_of(node, NODE_TIMEOUT));
    let mut all = AccessControl::default();
    join_all(requests).await.iter().flatten().for_each(|registry| all.join(registry.access()));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_differ_by_one_character_are_likely_typos() {
        for (left, right) in
            [("ann", "anne"), ("carla", "clara-"), ("@shop", "@shp"), ("bob", "bop")]
        {
            let is_typo = (left, right) != ("carla", "clara-");
            assert_eq!(is_likely_typo(left, right), is_typo, "{left} {right}");
        }
        assert!(!is_likely_typo("ann", "ann") && !is_likely_typo("ann", "bob"));
    }
}

//! `atoll cluster grant`, `ungrant`, `grants`, `revoke` and `users`: who may do what, and whose certificates are good.
//!
//! Grants and revocations are data of the cluster ([`atoll_wire::access`]): whichever node is asked makes the change alone, and
//! tells all it can reach. Who has a certificate only the authority knows, in its folder.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use atoll_client::{Client, NodeId, Options, Profile, RequestError};
use atoll_pki::{Cluster, cluster::OPERATOR, credentials::PROFILE};
use atoll_transport::{Issued, issued::REGISTER, removal_record::folder_of};
use atoll_wire::{
    Access, AccessChange, BucketChanged, BucketPattern, Certificates, Grant, Granted, Principal,
    Revocation, RevocationId, Right, Role, access::EVERYBODY, bucket::Registry,
};
use clap::{Args, ValueHint};
use futures_util::future::join_all;

use super::removals;
use crate::{
    bucket::Spread,
    ending::Ending,
    exit::{Exit, Failed, Result},
    failure::unanswered,
    output::{self, Format, cells, object},
    request::{connect_as, profile},
};

/// How long a node may take.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// How long a node may take when all nodes are asked, of which some may be down.
const SURVEY_LIMIT: Duration = Duration::from_secs(2);

/// Names that an error lists at most.
const CHOICES_MAX: usize = 20;

/// Something that is given to somebody, or taken away.
#[derive(Args)]
pub struct GrantArgs {
    /// A user, as in the certificate; or a role, @NAME
    who: Principal,

    /// read, write or manage, and in which buckets: NAME, BEGIN* or *; or roles, such as @shop
    #[arg(required = true)]
    what: Vec<String>,
}

/// The arguments of `cluster revoke`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll cluster revoke ann                                  all of ann's certificates, from any issuer
  atoll cluster client-cert prod --name ann --out new       a new certificate, which is accepted
  atoll cluster revoke 5c1f9a7e30b24d68a1c3e5f7092b4d6f     one certificate: atoll cluster users prod
  atoll cluster revoke 0x1a                                 a short serial number

Open connections are closed and waiting requests fail. No quorum is needed. The exit code is 5 if a node could not be
reached; that node applies the revocation before it exchanges data with one that has.")]
pub struct RevokeArgs {
    /// A user, a node, or the serial number of a certificate
    #[arg(value_name = "NAME|SERIAL")]
    whose: Certificates,

    /// Revoke a name or serial number that neither the register nor any node knows
    #[arg(long)]
    force: bool,
}

/// Who has a certificate.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll cluster users prod
  atoll cluster users prod --all           those that have expired, too
  atoll cluster users prod -o json

It reads the register of the authority, so it works where the folder is. If the cluster answers it is asked what is revoked.")]
pub struct UsersArgs {
    /// The folder of the cluster
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    folder: PathBuf,

    /// Show certificates that have expired, and those of nodes
    #[arg(long)]
    all: bool,
}

/// What is meant, one grant for each bucket or role.
fn grants(args: &GrantArgs) -> Result<Vec<Grant>> {
    let bad = |why: String| Failed::refused(why).hint("atoll cluster grant --help");
    let grant = |what| Grant { to: args.who.clone(), what };
    let (first, rest) = args.what.split_first().expect("clap asks for one");
    if first.starts_with('@') {
        let roles = args.what.iter().map(|role| role.parse().map(Granted::Role).map(grant));
        return roles.collect::<std::result::Result<_, _>>().map_err(|why| bad(why.to_string()));
    }
    let Some(right) = Right::ALL.into_iter().find(|right| right.word() == first) else {
        return Err(bad(format!(
            "`{first}` is no right; there are read, write and manage, and roles such as @shop"
        )));
    };
    if rest.is_empty() {
        return Err(bad(format!(
            "{right} in which buckets? NAME, all that begin so: BEGIN*, or all: '*'"
        )));
    }
    let buckets = rest.iter().map(|text| text.parse::<BucketPattern>());
    let grants = buckets.map(|bucket| bucket.map(|bucket| grant(Granted::Right(right, bucket))));
    grants.collect::<std::result::Result<_, _>>().map_err(|why| bad(why.to_string()))
}

fn options() -> Options {
    Options { timeout: Some(ANSWER_LIMIT), ..Options::default() }
}

/// Gives something to somebody.
pub async fn grant(args: GrantArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let grants = grants(&args)?;
    let profile = profile(cluster)?;
    let client = connect_as(&profile).await?;
    let registry = client.buckets(None, ANSWER_LIMIT).await.map_err(unanswered)?;
    for grant in &grants {
        if let Granted::Right(_, bucket) = &grant.what {
            is_there(&registry, bucket)?;
        }
    }
    let access = registry.access();
    let (who, known) = (args.who.as_str(), access.known());
    if !known.iter().any(|known| known == who)
        && let Some(other) = known.iter().find(|known| is_near(known, who))
    {
        output::warn(format!(
            "{who} was given nothing before, and {other} was: is that who you mean?"
        ));
    }
    let changes = grants.into_iter().map(AccessChange::Grant);
    let done = change(&client, &profile, changes.collect(), format).await.map(drop);
    client.close().await;
    done
}

/// Takes something away.
pub async fn ungrant(args: GrantArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let grants = grants(&args)?;
    let profile = profile(cluster)?;
    let client = connect_as(&profile).await?;
    let changes = grants.iter().cloned().map(AccessChange::Ungrant).collect();
    let missing = match change(&client, &profile, changes, format).await {
        Ok(missing) => missing,
        Err(failed) => {
            client.close().await;
            return Err(failed);
        }
    };
    let registry = client.buckets(None, ANSWER_LIMIT).await.map_err(unanswered)?;
    client.close().await;
    for grant in &grants {
        if let Granted::Right(right, bucket) = &grant.what {
            let name = bucket.as_str().trim_end_matches('*');
            let mut others = registry.access().reasons(args.who.as_str(), name);
            if let Some((_, other)) = others.find(|(held, _)| held >= right) {
                output::warn(format!(
                    "{} may still {right} {}: {other}",
                    args.who,
                    bucket.as_str()
                ));
            }
        }
    }
    check_complete(&missing)
}

/// Revokes certificates. An unknown name or serial number is refused as a likely typo.
pub async fn revoke(args: RevokeArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let RevokeArgs { whose, force } = args;
    let profile = profile(cluster)?;
    let register = removals::cluster_folder(&profile.certificate).map(|it| it.join(REGISTER));
    let issued = register.and_then(|register| Issued::all(&register).ok()).unwrap_or_default();
    let is_issued = issued.iter().any(|issued| match &whose {
        Certificates::Of(user) => issued.name == user.as_str(),
        Certificates::One(serial) => issued.serial == *serial,
    });
    let client = connect_as(&profile).await?;
    // A revoked node cannot tell the others, so it is asked only if it is the only one.
    let mut nodes: Vec<NodeId> = client.view().members().iter().map(|member| member.id).collect();
    let subject = |node: &NodeId| {
        let name = node.to_string();
        let has_serial = |it: &Issued| it.name == name && Certificates::One(it.serial) == whose;
        name == whose.to_string() || issued.iter().any(has_serial)
    };
    let subject = nodes.iter().copied().find(subject);
    nodes.sort_by_key(|node| Some(*node) == subject);
    let (id, only_if_known) = (RevocationId(rand::random()), false);
    let revocation = Revocation { certificates: whose.clone(), id, only_if_known };
    let first = Revocation {
        only_if_known: !(force || is_issued || subject.is_some()),
        ..revocation.clone()
    };
    let done = async {
        let is_plain = subject.is_none() && !first.only_if_known;
        let first = AccessChange::Revoke(first);
        let changed = match is_plain {
            true => Some(client.change_access(first, &options()).await.map_err(unanswered)?),
            false => ask_in_turn(&client, &first, &nodes).await?,
        };
        let mut changed = changed.ok_or_else(|| unknown(&whose, &issued))?;
        changed.missing.retain(|node| Some(NodeId(*node)) != subject);
        let change = AccessChange::Revoke(revocation);
        let missing = finish(&client, &profile, &change, changed, format).await;
        check_complete(&missing.into_iter().collect())
    };
    let done = done.await;
    client.close().await;
    done
}

/// Asks one node after the other until one makes the change. Returns `None` if those that answered
/// do not know the certificates.
async fn ask_in_turn(
    client: &Client,
    change: &AccessChange,
    nodes: &[NodeId],
) -> Result<Option<BucketChanged>> {
    let mut outcome = None;
    for node in nodes {
        let options = Options { via: Some(*node), ..options() };
        match client.change_access(change.clone(), &options).await {
            Ok(changed) => return Ok(Some(changed)),
            Err(RequestError::Failed(failure)) if failure.detail.contains(Revocation::UNKNOWN) => {
                outcome = Some(Ok(None));
            }
            Err(error) => drop(outcome.get_or_insert(Err(unanswered(error)))),
        }
    }
    outcome.unwrap_or(Ok(None))
}

fn unknown(whose: &Certificates, issued: &[Issued]) -> Failed {
    let mut what = format!("no certificate of {whose} is known, so nothing was revoked");
    let users = issued.iter().filter(|issued| !issued.roles.contains(Role::Node));
    let users: BTreeSet<&str> = users.map(|issued| issued.name.as_str()).collect();
    if !users.is_empty() {
        let users: Vec<&str> = users.into_iter().take(CHOICES_MAX).collect();
        what += &format!("; the register has {}", users.join(", "));
    }
    Failed::refused(what).hint(
        "check the spelling, and write a short serial number as 0x1a; for a certificate that was \
         issued elsewhere, add --force",
    )
}

/// Makes the changes, and returns the nodes that have not applied all of them.
async fn change(
    client: &Client,
    profile: &Profile,
    changes: Vec<AccessChange>,
    format: Format,
) -> Result<BTreeSet<String>> {
    let mut missing = BTreeSet::new();
    for change in changes {
        let changed = client.change_access(change.clone(), &options()).await.map_err(unanswered)?;
        missing.extend(finish(client, profile, &change, changed, format).await);
    }
    Ok(missing)
}

/// Completes a change that one node has made: sends it to the nodes that this node could not reach,
/// records removals, and prints the result. Returns the nodes that have not applied it.
async fn finish(
    client: &Client,
    profile: &Profile,
    change: &AccessChange,
    mut changed: BucketChanged,
    format: Format,
) -> Vec<String> {
    let directly = changed.missing.iter().map(|node| async {
        let options = Options { via: Some(NodeId(*node)), ..options() };
        client.change_access(change.clone(), &options).await
    });
    for also in join_all(directly).await.into_iter().flatten() {
        changed.changed |= also.changed;
        changed.known.extend(also.known);
    }
    changed.known.sort_unstable();
    changed.known.dedup();
    changed.missing.retain(|node| !changed.known.contains(node));
    let informed = changed.known.first().copied().map(NodeId);
    match client.buckets(informed, ANSWER_LIMIT).await {
        Ok(registry) => removals::save(profile, registry.access()),
        Err(error) => output::warn(format!("the record of removed access is not updated: {error}")),
    }
    let (what, spread) = (change.to_string(), Spread::of(client, &changed));
    let document = object! {
        schema: "atoll.cluster-access/v1",
        change: &what,
        changed: changed.changed,
        known_on: &spread.known,
        missing: &spread.missing,
    };
    let (known, missing) = (spread.known.join(", "), spread.missing.join(", "));
    let said = match (missing.is_empty(), changed.changed) {
        (true, true) => format!("done: {what}, applied on {known}"),
        (true, false) => format!("was so already: {what}, applied on {known}"),
        (false, _) => format!("incomplete: {what}, applied on {known} but not on {missing}"),
    };
    let plain = format!("{what}\t{}\t{}", spread.known.join(","), spread.missing.join(","));
    output::answer(format, &document, plain, said);
    spread.missing
}

/// Fails if some nodes have not applied a removal of access.
fn check_complete(missing: &BTreeSet<String>) -> Result<()> {
    if missing.is_empty() {
        return Ok(());
    }
    let missing = missing.iter().cloned().collect::<Vec<_>>().join(", ");
    let what = format!(
        "{missing} could not be reached and may still serve the user, until contact with a node \
         that has applied the change"
    );
    Err(Failed::new(Exit::Degraded, what)
        .hint("the change is stored; see who is down: atoll status"))
}

/// A bucket that is named as a whole must be there; a pattern may be for those to come.
fn is_there(registry: &Registry, bucket: &BucketPattern) -> Result<()> {
    let name = bucket.as_str();
    if name.ends_with('*') || registry.resolve(name).is_ok() {
        return Ok(());
    }
    let living = registry.entries().filter(|(_, entry)| !entry.dropped);
    let mut names: Vec<&str> = living.map(|(_, entry)| entry.definition.name.as_str()).collect();
    names.sort_unstable();
    let more = if names.len() > CHOICES_MAX { ", …" } else { "" };
    names.truncate(CHOICES_MAX);
    let what = format!("there is no bucket `{name}`; there are {}{more}", names.join(", "));
    Err(Failed::refused(what).hint("make it first, or grant all that begin alike: shop-*"))
}

/// Whether two names differ by one letter.
fn is_near(one: &str, other: &str) -> bool {
    let alike = |pairs: &mut dyn Iterator<Item = (char, char)>| {
        pairs.take_while(|(one, other)| one == other).count()
    };
    let begin = alike(&mut one.chars().zip(other.chars()));
    let end = alike(&mut one.chars().rev().zip(other.chars().rev()));
    let longest = one.len().max(other.len());
    one != other && longest > 2 && begin + end + 1 >= longest
}

/// Ends the suspension of access after a restore.
pub async fn confirm(cluster: Option<&str>, format: Format) -> Result<()> {
    if format == Format::Table {
        show(None, cluster, format).await?;
    }
    let profile = profile(cluster)?;
    let client = connect_as(&profile).await?;
    let done = change(&client, &profile, vec![AccessChange::ConfirmRestore], format).await;
    client.close().await;
    done.map(drop)
}

/// Shows who may do what, and what is revoked.
pub async fn show(who: Option<Principal>, cluster: Option<&str>, format: Format) -> Result<()> {
    let profile = profile(cluster)?;
    let client = connect_as(&profile).await?;
    let registry = client.buckets(None, ANSWER_LIMIT).await.map_err(unanswered)?;
    client.close().await;
    let access = registry.access();
    removals::save(&profile, access);
    let is_meant = |grant: &&Grant| who.as_ref().is_none_or(|who| *who == grant.to);
    let shown: Vec<&Grant> = access.grants().filter(is_meant).collect();
    if let (Some(who), true) = (&who, shown.is_empty()) {
        let what =
            format!("nothing was given to {who}; something was to {}", access.known().join(", "));
        return Err(Failed::refused(what).hint(format!("what {EVERYBODY} has, {who} has too")));
    }
    let grants = shown.iter().map(|grant| match &grant.what {
        Granted::Right(right, buckets) => (grant.to.as_str(), right.word(), buckets.as_str()),
        Granted::Role(role) => (grant.to.as_str(), "is", role.as_str()),
    });
    let names = |certificates: &Certificates| match certificates {
        Certificates::Of(name) => {
            access.revocations_of(name.as_str()).map(|id| id.to_string()).collect()
        }
        Certificates::One(_) => Vec::new(),
    };
    let revoked: Vec<(String, String, Vec<String>)> = access
        .revoked()
        .map(|(certificates, since)| {
            (certificates.to_string(), moment(since), names(&certificates))
        })
        .collect();
    let document = object! {
        schema: "atoll.cluster-grants/v1",
        grants: grants.clone().map(|(who, may, what)| object! { who, may, what }).collect::<Vec<_>>(),
        revoked: revoked.iter().map(|(whose, since, required_names)| object! { whose, since, required_names }).collect::<Vec<_>>(),
        suspended: access.is_suspended(),
    };
    let mut beneath =
        String::from("\nOperators may do everything. Whoever is none is shown their own grants.");
    for (whose, since, required_names) in &revoked {
        beneath += &format!("\nrevoked: {whose}, at {since}");
        if !required_names.is_empty() {
            beneath += &format!(", except certificates that list {}", required_names.join(" and "));
        }
    }
    if access.is_suspended() {
        beneath += "\nSuspended after a restore: only operators are served. If the above is correct, run: atoll cluster grants --confirm";
    }
    let rows = grants.map(|(who, may, what)| cells![who, may, what]);
    output::table(format, &document, &["WHO", "MAY", "BUCKETS"], rows, &beneath);
    Ok(())
}

fn moment(ms: u64) -> String {
    let ms = ms.min(253_402_300_799_000); // the end of the year 9999
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

/// Shows who has a certificate.
pub async fn users(args: UsersArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let folder = Cluster::open(&args.folder)?;
    let access = access_of(&folder, cluster).await;
    let now = SystemTime::now();
    let is_user = |issued: &Issued| !issued.roles.contains(Role::Node);
    let mut issued = folder.issued()?;
    issued.retain(|issued| args.all || (is_user(issued) && issued.until > now));
    let state = |issued: &Issued| match &access {
        _ if issued.until <= now => "expired",
        Some(access) if issued.is_revoked(access) => "revoked",
        Some(_) => "good",
        None => "-",
    };
    let rows: Vec<_> = issued
        .iter()
        .map(|issued| {
            let role = match issued.roles {
                roles if roles.contains(Role::Node) => Role::Node,
                roles if roles.contains(Role::Operator) => Role::Operator,
                _ => Role::Client,
            };
            let until = Ending::at(issued.until).date();
            (&issued.name, role, moment(issued.signed_ms), until, state(issued), issued.serial)
        })
        .collect();
    let document = object! {
        schema: "atoll.cluster-users/v1",
        certificates: rows.iter().map(|(name, role, signed, until, state, serial)| object! {
            name,
            role: role.word(),
            signed,
            until,
            state,
            serial: serial.to_string(),
        }).collect::<Vec<_>>(),
    };
    let beneath = match access {
        Some(_) => "\nWhat they may do: atoll cluster grants",
        None => "\nThe cluster does not answer, so it is not known what is revoked.",
    };
    let rows = rows.iter().map(|(name, role, signed, until, state, serial)| {
        cells![name, role, signed, until, state, serial]
    });
    let headings = ["NAME", "ROLE", "SIGNED", "UNTIL", "STATE", "SERIAL"];
    output::table(format, &document, &headings, rows, beneath);
    Ok(())
}

/// What the cluster says, if it answers; asked as the operator in its folder, unless another profile is named.
pub async fn access_of(folder: &Cluster, cluster: Option<&str>) -> Option<Access> {
    let operator = folder.user_folder(OPERATOR);
    // in a testnet it lies at the top
    let own = operator.ancestors().map(|folder| folder.join(PROFILE)).find(|file| file.exists());
    let own = own.map(|file| file.display().to_string());
    let profile = profile(cluster.or(own.as_deref())).ok()?;
    let id = folder.view().cluster();
    let client = connect_as(Some(&profile).filter(|profile| profile.cluster == id)?).await.ok()?;
    let access = known_to_nodes(&client).await;
    client.close().await;
    // The authority lists the recorded revocations in the certificates that it issues next.
    removals::save_in(folder_of(&folder.authority_key()), id, &access);
    Some(access)
}

/// Joins the access states of all nodes that answer.
pub async fn known_to_nodes(client: &Client) -> Access {
    let view = client.view();
    let asked = view.members().iter().map(|member| client.buckets_of(member.id, SURVEY_LIMIT));
    let mut all = Access::default();
    join_all(asked).await.iter().flatten().for_each(|registry| all.join(registry.access()));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_were_mistyped() {
        for (one, other) in
            [("ann", "anne"), ("carla", "clara-"), ("@shop", "@shp"), ("bob", "bop")]
        {
            let is_slip = (one, other) != ("carla", "clara-");
            assert_eq!(is_near(one, other), is_slip, "{one} {other}");
        }
        assert!(!is_near("ann", "ann") && !is_near("ann", "bob"));
    }
}

//! `atoll cluster grant`, `ungrant`, `grants`, `revoke` and `users`: who may do what, and whose certificates are good.
//!
//! Grants and revocations are data of the cluster ([`atoll_wire::access`]): whichever node is asked makes the change alone, and
//! tells all it can reach. Who has a certificate only the authority knows, in its folder.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use atoll_client::{Client, Options, Profile};
use atoll_pki::{Cluster, cluster::OPERATOR, credentials::PROFILE};
use atoll_transport::{Issued, issued::REGISTER};
use atoll_wire::{
    Access, AccessChange, BucketPattern, Certificates, Grant, Granted, Principal, Right, Role,
    access::EVERYBODY, bucket::Registry,
};
use clap::{Args, ValueHint};

use crate::{
    bucket::Spread,
    ending::Ending,
    exit::{Failed, Result},
    failure::unanswered,
    output::{self, Format, cells, object},
    request::{connect, profile},
};

/// How long a node may take.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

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

/// Whose certificates are good for nothing from now on.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll cluster revoke ann                                  all that ann has; open connections end
  atoll cluster client-cert prod --name ann --out new       and another one, which is good
  atoll cluster revoke 019b4c8e5d2f7a90c1d2e3f405162738     one certificate: atoll cluster users prod

It needs no quorum. Who cannot be reached now hears of it from the others, and takes the certificate until then.
A node's rights end when it is removed: atoll cluster leave --dead n3")]
pub struct RevokeArgs {
    /// A user, or the serial number of a certificate
    #[arg(value_name = "NAME|SERIAL")]
    whose: Certificates,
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
    let client = connect(cluster).await?;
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
    let done = change(&client, changes.collect(), format).await;
    client.close().await;
    done
}

/// Takes something away.
pub async fn ungrant(args: GrantArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let grants = grants(&args)?;
    let client = connect(cluster).await?;
    let done = change(&client, grants.iter().cloned().map(AccessChange::Ungrant).collect(), format);
    if let Err(failed) = done.await {
        client.close().await;
        return Err(failed);
    }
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
    Ok(())
}

/// Ends certificates before their time.
pub async fn revoke(args: RevokeArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    warn_if_unknown(&args.whose, &profile(cluster)?);
    let client = connect(cluster).await?;
    let done = change(&client, vec![AccessChange::Revoke(args.whose)], format).await;
    client.close().await;
    done
}

/// Whoever mistypes a name shall not believe that somebody is shut out. No more than a warning: the register beside the authority does not
/// know what was signed before there was one, or elsewhere, and that must be revoked, too.
fn warn_if_unknown(whose: &Certificates, profile: &Profile) {
    let near = profile.certificate.ancestors().skip(1).take(4).map(|folder| folder.join(REGISTER));
    let Some(register) = near.into_iter().find(|register| register.is_file()) else { return };
    let issued = Issued::all(&register).unwrap_or_default();
    let is_meant = |issued: &Issued| match whose {
        Certificates::Of(user) => issued.name == user.as_str(),
        Certificates::One(serial) => issued.serial == *serial,
    };
    if !issued.iter().any(is_meant) {
        let users = issued.iter().filter(|issued| !issued.roles.contains(Role::Node));
        let users: BTreeSet<&str> = users.map(|issued| issued.name.as_str()).collect();
        let users: Vec<&str> = users.into_iter().take(CHOICES_MAX).collect();
        output::warn(format!(
            "{} knows no certificate of {whose}, so perhaps nobody is shut out; it knows {}",
            register.display(),
            users.join(", ")
        ));
    }
}

async fn change(client: &Client, changes: Vec<AccessChange>, format: Format) -> Result<()> {
    for change in changes {
        let what = change.to_string();
        let changed = client.change_access(change, &options()).await.map_err(unanswered)?;
        let spread = Spread::of(client, &changed);
        let document = object! {
            schema: "atoll.cluster-access/v1",
            change: &what,
            changed: changed.changed,
            known_on: &spread.known,
            missing: &spread.missing,
        };
        let deed = if changed.changed { "done" } else { "was so already" };
        let plain = format!("{what}\t{}\t{}", spread.known.join(","), spread.missing.join(","));
        output::answer(format, &document, plain, format!("{deed}: {what}, {spread}"));
    }
    Ok(())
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

/// Shows who may do what, and what is revoked.
pub async fn show(who: Option<Principal>, cluster: Option<&str>, format: Format) -> Result<()> {
    let client = connect(cluster).await?;
    let registry = client.buckets(None, ANSWER_LIMIT).await.map_err(unanswered)?;
    client.close().await;
    let access = registry.access();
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
    let revoked: Vec<(String, String)> = access
        .revoked()
        .map(|(certificates, since)| (certificates.to_string(), moment(since)))
        .collect();
    let document = object! {
        schema: "atoll.cluster-grants/v1",
        grants: grants.clone().map(|(who, may, what)| object! { who, may, what }).collect::<Vec<_>>(),
        revoked: revoked.iter().map(|(whose, since)| object! { whose, since }).collect::<Vec<_>>(),
    };
    let mut beneath =
        String::from("\nOperators may do everything. Whoever is none is shown their own grants.");
    for (whose, since) in &revoked {
        beneath += &format!("\nrevoked: {whose}, what was signed until {since}");
    }
    let rows = grants.map(|(who, may, what)| cells![who, may, what]);
    output::table(format, &document, &["WHO", "MAY", "BUCKETS"], rows, &beneath);
    Ok(())
}

fn moment(ms: u64) -> String {
    let ms = ms.min(253_402_300_799_000); // the end of the year 9999
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

/// Whether the cluster takes a certificate no longer.
pub fn is_revoked(access: &Access, issued: &Issued) -> bool {
    access.revoked_since(&issued.name, issued.serial, issued.signed_ms).is_some()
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
        Some(access) if is_revoked(access, issued) => "revoked",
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
    let client = connect(cluster.or(own.as_deref())).await.ok()?;
    let registry = client.buckets(None, ANSWER_LIMIT).await.ok();
    client.close().await;
    registry.map(|registry| Access::clone(registry.access()))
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

//! Permissions of users: what the grants of the cluster ([`atoll_wire::access`]) let somebody do here.
//!
//! Each request of a user passes here, so what was found is remembered until the grants change. Operators may do everything:
//! who has the authority's key can always make one, so nobody can be shut out of a cluster for good. A refusal says which grant
//! is missing, and comes before anything is looked up: it never tells whether a key exists.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use atoll_ring::NodeId;
use atoll_transport::{Caller, Holder};
use atoll_wire::{
    Access, AccessChange, BucketId, Certificates, Change, ErrorCode, Failure, Grant, Granted,
    Revocation, Right, Role, Write, limits::RETIRED_BUCKETS_MAX,
};
use parking_lot::Mutex;

use crate::{
    audit::AuditLog,
    mutation::{self, Mutation},
    replica::buckets::Buckets,
};

/// So many answers are remembered; then all are forgotten. Each takes about 50 bytes.
const REMEMBERED_MAX: usize = 1 << 14;

/// Living buckets that one grant of `manage` may have. A cluster has room for about a thousand
/// ([`atoll_wire::limits::BUCKETS_MAX`]), so nobody but an operator may use up more than an eighth.
const BUCKETS_PER_GRANT_MAX: usize = 128;

/// Checks the permissions of users, and records refusals in the audit log.
pub(crate) struct Permissions {
    buckets: Arc<Buckets>,
    /// What users may do with buckets, as far as it was asked for since the grants changed.
    remembered: Mutex<Remembered>,
    /// The names and serial numbers of the certificates that have connected since the start.
    connected: Mutex<BTreeSet<Certificates>>,
    /// Set only if the node runs as its own process.
    audit: OnceLock<AuditLog>,
}

impl Permissions {
    pub(crate) fn new(buckets: Arc<Buckets>) -> Self {
        let (remembered, connected) = Default::default();
        Permissions { buckets, remembered, connected, audit: OnceLock::new() }
    }

    /// Remembers a certificate, so that revoking it is not taken for a typo.
    pub(crate) fn note_connected(&self, who: &Holder) {
        let mut connected = self.connected.lock();
        if connected.len() < REMEMBERED_MAX {
            connected.insert(Certificates::One(who.serial));
            connected
                .extend(who.names().filter_map(|name| name.parse().map(Certificates::Of).ok()));
        }
    }

    /// Returns true if these certificates have connected, or occur in a grant or a revocation.
    fn knows(&self, certificates: &Certificates) -> bool {
        let access = self.buckets.access().borrow().clone();
        let names_it = |grant: &Grant| Certificates::Of(grant.to.clone()) == *certificates;
        self.connected.lock().contains(certificates)
            || access.grants().chain(access.removed_grants()).any(names_it)
            || access.revoked().any(|(revoked, _)| revoked == *certificates)
    }

    /// Refuses users while the grants and revocations on this node may be out of date.
    fn check_current(&self, access: &Access) -> Result<(), Failure> {
        if access.is_suspended() && !mutation::is_on(Mutation::IgnoreSuspension) {
            let detail = "access is suspended because the cluster was restored from a backup; an \
                          operator must review the grants and run: atoll cluster grants --confirm";
            return Err(Failure::refused(ErrorCode::NotPermitted, detail));
        }
        if self.buckets.is_access_stale() {
            let detail = "this node has lost data and serves users only after another node has \
                          sent it the current grants and revocations";
            let failure = Failure::refused(ErrorCode::Rising, detail);
            return Err(Failure { retry_after_ms: 1000, ..failure });
        }
        Ok(())
    }

    /// Notes what operators do, and who is refused, from now on.
    pub(crate) fn audit_in(&self, log: AuditLog) {
        let _ = self.audit.set(log);
    }

    pub(crate) fn audit(&self) -> Option<&AuditLog> {
        self.audit.get()
    }

    /// Somebody may not do something.
    pub(crate) fn note_refused(&self, caller: &Caller, what: &str, refusal: &Failure) {
        if let Some(log) = self.audit() {
            log.refused(&caller.holder, caller.address, what, &refusal.detail);
        }
    }
}

#[derive(Default)]
struct Remembered {
    by: Arc<Access>,
    rights: BTreeMap<(u128, BucketId), Option<Right>>,
}

/// Refuses a revoked certificate. The transport also closes its connections, but not at once.
pub(crate) fn check_certificate(permissions: &Permissions, caller: &Caller) -> Result<(), Failure> {
    let is_revoked = caller.holder.is_revoked(&permissions.buckets.access().borrow());
    if !is_revoked || mutation::is_on(Mutation::IgnoreRevocation) {
        return Ok(());
    }
    let name = &caller.holder.name;
    let detail = format!(
        "the certificate of {name} was revoked; an operator can issue a new one: atoll cluster \
         client-cert DIR --name {name}"
    );
    Err(Failure::refused(ErrorCode::NotPermitted, detail))
}

/// Whether this user may do this with a bucket. Nodes act for users whom others have let in.
pub(crate) fn may(
    permissions: &Permissions,
    caller: &Caller,
    right: Right,
    bucket: BucketId,
) -> Result<(), Failure> {
    let who = &caller.holder;
    if who.roles.contains(Role::Operator) || who.roles.contains(Role::Node) {
        return Ok(());
    }
    let access = permissions.buckets.access().borrow().clone();
    permissions.check_current(&access)?;
    let mut remembered = permissions.remembered.lock();
    if !Arc::ptr_eq(&remembered.by, &access) || remembered.rights.len() >= REMEMBERED_MAX {
        *remembered = Remembered { by: access.clone(), rights: BTreeMap::new() };
    }
    if remembered.rights.get(&(who.id, bucket)).is_some_and(|held| *held >= Some(right)) {
        return Ok(()); // nearly always
    }
    let Some(entry) = permissions.buckets.known(bucket) else {
        // Refused here, because the bucket may become known before the request runs.
        permissions.buckets.living(bucket)?;
        drop(remembered);
        return may(permissions, caller, right, bucket);
    };
    let name = entry.definition.name.as_str();
    let held = access.right(&who.name, name);
    remembered.rights.insert((who.id, bucket), held);
    if held >= Some(right) { Ok(()) } else { Err(missing(permissions, caller, right, name)) }
}

/// The same change, with whose it is. Only nodes are believed what they say of that.
pub(crate) fn of_user(caller: &Caller, asked: Write) -> Write {
    match caller.holder.roles.contains(Role::Node) {
        true => asked,
        false => Write { user: caller.holder.id, ..asked },
    }
}

/// Whether this user may make this change of buckets.
pub(crate) fn may_change(
    permissions: &Permissions,
    caller: &Caller,
    change: &Change,
    me: NodeId,
) -> Result<(), Failure> {
    check_certificate(permissions, caller)?;
    let who = &caller.holder;
    match change {
        Change::Join => Ok(()),
        Change::Alter(bucket, _) | Change::Drop(bucket) => {
            may(permissions, caller, Right::Manage, *bucket)
        }
        Change::Create(_) if who.roles.contains(Role::Operator) => Ok(()),
        Change::Create(wanted) => {
            let registry = permissions.buckets.registry();
            let (access, name) = (registry.access(), wanted.name.as_str());
            permissions.check_current(access)?;
            if access.right(&who.name, name).is_some() && registry.resolve(name).is_ok() {
                return Ok(()); // nothing is made: it is there as wanted, or that is the answer
            }
            // ids of dropped buckets stay for ever, and the second half of their room is for operators
            let is_crowded = registry.retired().len() >= RETIRED_BUCKETS_MAX / 2;
            let made = |grant: &Grant| match &grant.what {
                Granted::Right(_, buckets) => {
                    let counted =
                        registry.entries().filter(|(_, entry)| !entry.dropped || is_crowded);
                    let names = counted.map(|(_, entry)| &entry.definition.name);
                    names.filter(|name| buckets.covers(name.as_str())).count()
                }
                Granted::Role(_) => 0,
            };
            let reasons = access.reasons(&who.name, name);
            let fewest = reasons.filter(|(right, _)| *right == Right::Manage);
            match fewest.map(|(_, grant)| made(grant)).min() {
                None => Err(missing(permissions, caller, Right::Manage, name)),
                Some(made) if made >= BUCKETS_PER_GRANT_MAX => {
                    let detail = format!(
                        "the grant by which {} may make `{name}` has {made} buckets, and no grant may have more \
                         than {BUCKETS_PER_GRANT_MAX}; use one of them, or ask an operator to create it",
                        who.name
                    );
                    Err(Failure::refused(ErrorCode::TooManyBuckets, detail))
                }
                Some(_) => Ok(()),
            }
        }
        Change::Access(AccessChange::Revoke(revocation)) => {
            check_revocation(permissions, who, revocation, me)
                .map_err(|detail| Failure::refused(ErrorCode::BadGrant, detail))
        }
        Change::Access(_) => Ok(()),
    }
}

/// Refuses a revocation that would lock out the operator or this node, or is probably a typo.
fn check_revocation(
    permissions: &Permissions,
    who: &Holder,
    revocation: &Revocation,
    me: NodeId,
) -> Result<(), String> {
    let certificates = &revocation.certificates;
    let is_own = match certificates {
        Certificates::Of(user) => who.names().any(|name| name == user.as_str()),
        Certificates::One(serial) => *serial == who.serial,
    };
    if is_own {
        return Err(format!(
            "that is the certificate with which you ask ({}): it could revoke nothing more. Ask with another operator's",
            who.name
        ));
    }
    if certificates.to_string() == me.to_string() {
        return Err(format!(
            "{me} cannot revoke its own certificates; ask another node, or remove it: atoll \
             cluster leave {me}"
        ));
    }
    if revocation.only_if_known && !permissions.knows(certificates) {
        return Err(format!("{} {certificates}", Revocation::UNKNOWN));
    }
    Ok(())
}

fn missing(permissions: &Permissions, caller: &Caller, right: Right, bucket: &str) -> Failure {
    let name = &caller.holder.name;
    // whoever made the bucket chose its name, and an operator will copy this
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let word = match bucket.bytes().all(is_plain) && !bucket.starts_with('-') {
        true => bucket.to_owned(),
        false => format!("'{}'", bucket.replace('\'', r"'\''")),
    };
    let detail = format!(
        "{name} may not {right} the bucket `{bucket}`; an operator can allow it: atoll cluster grant {name} {right} {word}"
    );
    let refusal = Failure::refused(ErrorCode::NotPermitted, detail);
    permissions.note_refused(caller, right.word(), &refusal);
    refusal
}

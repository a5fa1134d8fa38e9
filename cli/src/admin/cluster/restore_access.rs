//! Access control after `atoll cluster restore`: collects the changes since the backup and reports
//! the resulting access. See [`atoll_node_backup::restore_access`].

use std::{collections::BTreeSet, path::PathBuf, time::SystemTime};

use atoll_node_backup::{
    restore_access::{in_backup, read_replaced},
    set::BackupSet,
};
use atoll_node_process::NodeConfig;
use atoll_transport::{IssuedCertificate, removal_record};
use atoll_wire::{AccessChange, AccessControl, CertificateSelector, Role};
use clap::{Args, ValueHint};
use serde::Serialize;

use super::{removals, restore::refused};
use crate::{CliResult, request::profile, terminal::output};

/// The options of `cluster restore` that concern access.
#[derive(Args)]
pub struct AccessArgs {
    /// Also apply the revocations and ungrants in this removed-access-* file; may be repeated
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    removed_access: Vec<PathBuf>,

    /// Serve users immediately, even if access removed since the backup may be restored
    #[arg(long)]
    confirm_grants: bool,

    /// Certificate of the only operator who is served until the grants are confirmed [default: that
    /// of the profile in ATOLL_CLUSTER]
    #[arg(long, value_name = "CERT", value_hint = ValueHint::FilePath,
          conflicts_with = "confirm_grants")]
    operator: Option<PathBuf>,
}

impl AccessArgs {
    /// Returns the certificate of the operator who is to confirm the grants, after checking that
    /// the restored cluster will accept it. `default` applies without `--operator`.
    fn operator(
        &self,
        default: Option<PathBuf>,
        access: &AccessControl,
    ) -> CliResult<CertificateSelector> {
        let unusable = |reason: String| {
            refused(format!(
                "revocations made after the backup may be missing, so the restored cluster will \
                 serve only one operator until the grants are confirmed, but {reason}"
            ))
            .hint(
                "pass that operator's user.pem with --operator, or set ATOLL_CLUSTER to the \
                 operator's profile",
            )
        };
        let path = self
            .operator
            .clone()
            .or(default)
            .ok_or_else(|| unusable("no operator is named".into()))?;
        let certificate =
            IssuedCertificate::read(&path).map_err(|error| unusable(error.to_string()))?;
        let problem = match () {
            () if !certificate.roles.contains(Role::Operator) => "is not that of an operator",
            () if certificate.until <= SystemTime::now() => "has expired",
            () if certificate.is_revoked(access) => "is revoked",
            () => return Ok(CertificateSelector::BySerial(certificate.serial)),
        };
        Err(unusable(format!("the certificate {} {problem}", path.display())))
    }
}

/// The access control changes made since a backup, as far as they are recorded on this host.
pub struct AccessSinceBackup {
    /// The state to join into that of the backup.
    pub access: AccessControl,
    /// True if every node that is restored still has the data that it last ran with.
    is_complete: bool,
    /// The certificate in the selected profile, if that belongs to the backup's cluster.
    own_certificate: Option<PathBuf>,
}

impl AccessSinceBackup {
    /// Collects the changes from the nodes' data directories and from removal records. Must be
    /// called before the directories are set aside. `selected` is the value of `ATOLL_CLUSTER`.
    pub fn collect(
        set: &BackupSet,
        configs: &[NodeConfig],
        args: &AccessArgs,
        selected: Option<&str>,
    ) -> CliResult<AccessSinceBackup> {
        let cluster = set.manifest().cluster;
        let mut recent = AccessSinceBackup {
            access: AccessControl::default(),
            is_complete: true,
            own_certificate: None,
        };
        for path in &args.removed_access {
            let recorded = removal_record::load(path).map_err(refused)?;
            let missing = || refused(format!("{} does not exist", path.display()));
            recent.access.join(&recorded.ok_or_else(missing)?);
        }
        if let Ok(profile) = profile(selected) {
            recent.access.join(&removals::load_near(&profile.certificate, cluster));
            recent.own_certificate =
                profile.cluster.matches(cluster).then_some(profile.certificate);
        }
        for config in configs {
            recent.access.join(&removals::load_near(&config.key, cluster));
            let replaced = read_replaced(set, config);
            recent.is_complete &= replaced.as_ref().is_some_and(|data| data.is_continuous);
            replaced.iter().for_each(|data| recent.access.join(&data.access));
        }
        Ok(recent)
    }

    /// Returns the state for a restore of all nodes, which is suspended if removals may be missing.
    /// `default_operator` is then served, unless it is `None` or the options name another.
    pub fn for_entire_cluster(
        mut self,
        set: &BackupSet,
        args: &AccessArgs,
        default_operator: Option<CertificateSelector>,
    ) -> CliResult<AccessControl> {
        // The backup or the replaced data may stem from an earlier restore that is unconfirmed.
        let mut restored = in_backup(set);
        restored.forget_confirmations();
        self.access.forget_confirmations();
        restored.join(&self.access);
        if self.is_complete && !restored.is_suspended() {
            return Ok(self.access);
        }
        let backup = u128::from_str_radix(&set.manifest().backup, 16).unwrap_or_default();
        restored.suspend(backup);
        if args.confirm_grants {
            restored
                .apply_change(&AccessChange::ConfirmRestore, 0, 0)
                .expect("a confirmation is never refused");
            return Ok(restored);
        }
        let operator = match default_operator.filter(|_| args.operator.is_none()) {
            Some(operator) => operator,
            None => args.operator(self.own_certificate, &restored)?,
        };
        restored.set_restoring_operator(backup, &operator);
        Ok(restored)
    }
}

/// A summary of the access to a restored or recovered cluster.
#[derive(Serialize)]
pub struct AccessReport {
    /// True if only the restoring operator is served until the grants are confirmed.
    suspended: bool,
    grants: Vec<String>,
    /// Revoked names and serial numbers.
    revoked: Vec<String>,
    /// The users with a valid certificate; `None` if the CA's list of issued certificates is not on
    /// this host.
    users: Option<BTreeSet<String>>,
}

impl AccessReport {
    /// Describes the access state of the node with these settings.
    pub fn new(access: &AccessControl, config: &NodeConfig) -> AccessReport {
        let is_valid = |issued: &IssuedCertificate| {
            !issued.roles.contains(Role::Node)
                && issued.until > SystemTime::now()
                && !issued.is_revoked(access)
        };
        let issued = removals::issued_near(&config.key);
        AccessReport {
            suspended: access.is_suspended(),
            grants: output::strings(access.grants()),
            revoked: output::strings(access.revoked().map(|(certificates, _)| certificates)),
            users: issued.map(|all| {
                all.into_iter().filter(is_valid).map(|certificate| certificate.name).collect()
            }),
        }
    }

    /// Returns the report as indented lines.
    pub fn lines(&self) -> String {
        let list =
            |items: &[String]| if items.is_empty() { "none".into() } else { items.join(", ") };
        let mut users = "all unrevoked certificates issued by the cluster's CA".to_owned();
        if let Some(names) = &self.users {
            users = format!("{users}; issued here: {}", list(&output::strings(names)));
        }
        let grants = list(&self.grants);
        let revoked = list(&self.revoked);
        format!("  grants:  {grants}\n  revoked: {revoked}\n  users:   {users}")
    }

    /// Returns a warning if the operator has to confirm the grants.
    pub fn warning(&self) -> Option<&'static str> {
        self.suspended.then_some(
            "access removed after the backup may have been restored, so only the operator of this \
             restore is served. After starting the cluster, repeat any missing `revoke` and \
             `ungrant`, then run: atoll cluster grants --confirm",
        )
    }
}

//! Access after `atoll cluster restore`: what is known of the time since the backup, and the report
//! of who has access afterwards. See [`atoll_node::backup::restore_access`].

use std::{collections::BTreeSet, path::PathBuf, time::SystemTime};

use atoll_node::{
    NodeConfig,
    backup::{restore_access::replaced, set::BackupSet},
};
use atoll_transport::{Issued, issued::REGISTER, removal_record};
use atoll_wire::{Access, AccessChange, Role};
use clap::{Args, ValueHint};
use serde::Serialize;

use super::{removals, restore::refused};
use crate::{exit::Result, output, request::profile};

/// The options of `cluster restore` that concern access.
#[derive(Args)]
pub struct AccessArgs {
    /// Also apply the revocations and ungrants in this removed-access-* file; may be repeated
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    removed_access: Vec<PathBuf>,

    /// Serve users at once, even if access that was removed since the backup may come back
    #[arg(long)]
    confirm_grants: bool,
}

/// The changes of access since a backup, as far as this host knows them.
pub struct Later {
    /// The state to join into that of the backup.
    pub access: Access,
    /// True if every node that is restored still has the data that it last ran with.
    is_complete: bool,
}

impl Later {
    /// Collects the changes from the nodes' data directories and from removal records. Must be
    /// called before the directories are set aside.
    pub fn collect(set: &BackupSet, configs: &[NodeConfig], args: &AccessArgs) -> Result<Later> {
        let cluster = set.manifest().cluster;
        let mut later = Later { access: Access::default(), is_complete: true };
        for path in &args.removed_access {
            let recorded =
                removal_record::load(path).map_err(|error| refused(error.to_string()))?;
            let missing = || refused(format!("{} does not exist", path.display()));
            later.access.join(&recorded.ok_or_else(missing)?);
        }
        if let Ok(profile) = profile(None) {
            later.access.join(&removals::load_near(&profile.certificate, cluster));
        }
        for config in configs {
            later.access.join(&removals::load_near(&config.key, cluster));
            let replaced = replaced(set, config);
            later.is_complete &= replaced.as_ref().is_some_and(|data| data.is_continuous);
            replaced.iter().for_each(|data| later.access.join(&data.access));
        }
        Ok(later)
    }

    /// Returns the state for a restore of all nodes, which is suspended if removals may be missing.
    pub fn for_whole_cluster(mut self, set: &BackupSet, args: &AccessArgs) -> Access {
        self.access.forget_confirmations();
        if !self.is_complete {
            let backup = u128::from_str_radix(&set.manifest().backup, 16).unwrap_or_default();
            self.access.suspend(backup);
        }
        if args.confirm_grants {
            let confirmed = self.access.change(&AccessChange::ConfirmRestore, 0, 0);
            confirmed.expect("a confirmation is never refused");
        }
        self.access
    }
}

/// Who has access to a restored or recovered cluster.
#[derive(Serialize)]
pub struct Report {
    /// True if only operators are served until the grants are confirmed.
    suspended: bool,
    grants: Vec<String>,
    /// Revoked names and serial numbers.
    revoked: Vec<String>,
    /// The users with a valid certificate; `None` if the register is not on this host.
    users: Option<BTreeSet<String>>,
}

impl Report {
    /// Describes the access state of the node with these settings.
    pub fn of(access: &Access, config: &NodeConfig) -> Report {
        let register = removals::cluster_folder(&config.key).map(|folder| folder.join(REGISTER));
        let is_valid = |issued: &Issued| {
            !issued.roles.contains(Role::Node)
                && issued.until > SystemTime::now()
                && !issued.is_revoked(access)
        };
        let issued = register.and_then(|register| Issued::all(&register).ok());
        Report {
            suspended: access.is_suspended(),
            grants: access.grants().map(ToString::to_string).collect(),
            revoked: access.revoked().map(|(certificates, _)| certificates.to_string()).collect(),
            users: issued.map(|all| all.into_iter().filter(is_valid).map(|it| it.name).collect()),
        }
    }

    /// Returns the report as indented lines.
    pub fn lines(&self) -> String {
        let list = |items: Vec<String>| match items.is_empty() {
            true => "none".to_owned(),
            false => items.join(", "),
        };
        let mut users =
            "every certificate of the cluster's authority that is not revoked".to_owned();
        if let Some(known) = &self.users {
            users = format!("{users}; issued here: {}", list(known.iter().cloned().collect()));
        }
        let (grants, revoked) = (list(self.grants.clone()), list(self.revoked.clone()));
        format!("  grants:  {grants}\n  revoked: {revoked}\n  users:   {users}")
    }

    /// Warns if the operator has to confirm the grants.
    pub fn warn_if_suspended(&self) {
        if self.suspended {
            output::warn(
                "access that was removed after the backup may have come back, so only operators \
                 are served. After the start, repeat any missing `revoke` and `ungrant`, those of \
                 operators first, then run: atoll cluster grants --confirm",
            );
        }
    }
}

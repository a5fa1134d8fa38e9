//! Stores and loads [removal records](atoll_transport::removal_record): local files that list
//! revoked certificates and removed grants, so that a restore does not reinstate them.

use std::path::{Path, PathBuf};

use atoll_client::Profile;
use atoll_pki::cluster::OPERATOR;
use atoll_ring::ClusterId;
use atoll_transport::{
    Identity,
    issued::REGISTER,
    removal_record::{self, parent_dir},
};
use atoll_wire::{AccessControl, Role};

use crate::output;

/// Returns the cluster directory that contains a user's or a node's file, if any.
pub fn cluster_dir(file: &Path) -> Option<PathBuf> {
    let file = std::path::absolute(file).ok()?;
    file.ancestors().skip(1).take(4).find(|dir| dir.join(REGISTER).is_file()).map(Into::into)
}

/// Updates the records next to an operator's certificate and in the cluster directory. Does nothing
/// for other users, who see only a part of the access state.
pub fn save(profile: &Profile, access: &AccessControl) {
    let identity = Identity::load(&profile.ca, &profile.certificate, &profile.key);
    if !identity.is_ok_and(|identity| identity.roles().contains(Role::Operator)) {
        return;
    }
    let certificate_dir = parent_dir(&profile.certificate).to_owned();
    for dir in [certificate_dir].into_iter().chain(cluster_dir(&profile.certificate)) {
        save_in(&dir, profile.cluster, access);
    }
}

/// Updates the record in one directory, and warns if that fails.
pub fn save_in(dir: &Path, cluster: ClusterId, access: &AccessControl) {
    if let Err(error) = removal_record::update(&removal_record::path(dir, cluster), access) {
        output::warn(error);
    }
}

/// Merges the records that apply to a user's or a node's file: the one next to the file, the one in
/// the cluster directory, and the one in the operator's directory. Warns about unreadable records.
pub fn load_near(file: &Path, cluster: ClusterId) -> AccessControl {
    let mut dirs = vec![parent_dir(file).to_owned()];
    if let Some(dir) = cluster_dir(file) {
        dirs.extend([dir.join("users").join(OPERATOR), dir]);
    }
    let mut all = AccessControl::default();
    for dir in dirs {
        match removal_record::load(&removal_record::path(&dir, cluster)) {
            Ok(recorded) => recorded.iter().for_each(|recorded| all.join(recorded)),
            Err(error) => output::warn(error),
        }
    }
    all
}

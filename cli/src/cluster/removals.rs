//! Where `atoll` keeps and finds [removal records](atoll_transport::removal_record).

use std::path::{Path, PathBuf};

use atoll_client::Profile;
use atoll_pki::cluster::OPERATOR;
use atoll_ring::ClusterId;
use atoll_transport::{
    Identity,
    issued::REGISTER,
    removal_record::{self, folder_of},
};
use atoll_wire::{Access, Role};

use crate::output;

/// Returns the cluster's folder, if a user's or a node's file is inside one.
pub fn cluster_folder(file: &Path) -> Option<PathBuf> {
    let file = std::path::absolute(file).ok()?;
    file.ancestors().skip(1).take(4).find(|folder| folder.join(REGISTER).is_file()).map(Into::into)
}

/// Updates the records beside an operator's certificate and in the cluster's folder. Does nothing
/// for other users, who see only a part of the access state.
pub fn save(profile: &Profile, access: &Access) {
    let identity = Identity::load(&profile.ca, &profile.certificate, &profile.key);
    if !identity.is_ok_and(|identity| identity.roles().contains(Role::Operator)) {
        return;
    }
    let beside = folder_of(&profile.certificate).to_owned();
    for folder in [beside].into_iter().chain(cluster_folder(&profile.certificate)) {
        save_in(&folder, profile.cluster, access);
    }
}

/// Updates the record in one folder, and warns if that fails.
pub fn save_in(folder: &Path, cluster: ClusterId, access: &Access) {
    if let Err(error) = removal_record::update(&removal_record::path(folder, cluster), access) {
        output::warn(error);
    }
}

/// Joins the records that belong to a user's or a node's file: the one beside it, the one in the
/// cluster's folder, and that of the operator there. Warns of records that cannot be read.
pub fn load_near(file: &Path, cluster: ClusterId) -> Access {
    let mut folders = vec![folder_of(file).to_owned()];
    if let Some(folder) = cluster_folder(file) {
        folders.extend([folder.join("users").join(OPERATOR), folder]);
    }
    let mut all = Access::default();
    for folder in folders {
        match removal_record::load(&removal_record::path(&folder, cluster)) {
            Ok(recorded) => recorded.iter().for_each(|recorded| all.join(recorded)),
            Err(error) => output::warn(error),
        }
    }
    all
}

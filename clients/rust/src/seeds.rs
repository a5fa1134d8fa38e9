//! Keeps the seeds in a profile up to date with the cluster's membership.
//!
//! A profile that listed only the original nodes would stop working once they were all replaced,
//! even though the cluster is healthy. Whenever the client installs a view, it therefore checks
//! that the profile's file lists all members, and otherwise writes their addresses to it. The rest
//! of the file is preserved.
//!
//! A few seeds that are not members are retained at the end of the list, because one may be a load
//! balancer and the view may come from an outdated node. A file that is read-only or owned by
//! another user is not modified. Failure to write the file does not fail the request that triggered
//! the update.

use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use atoll_ring::{Address, ClusterId, MemberState, View};
use atoll_transport::small_file::{self, SETTINGS_BYTES_MAX};
use parking_lot::Mutex;
use serde::Deserialize;

use crate::{Profile, profile::ProfileFile};

/// Updates the seeds in a profile's file. Does nothing if the profile was not loaded from a file.
pub(crate) struct SeedUpdater {
    cluster: ClusterId,
    file: Option<Arc<Mutex<SeedFile>>>,
}

/// The last known seeds in the file, and the view that they should match.
struct SeedFile {
    path: PathBuf,
    seeds: Vec<Address>,
    view: Option<Arc<View>>,
}

/// The profile fields that are needed here, with the position of the seeds in the text.
#[derive(Deserialize)]
struct ProfileSeeds {
    cluster: ClusterId,
    seeds: toml::Spanned<Vec<Address>>,
}

/// The maximum number of seeds that are retained although they are not members.
const MAX_NON_MEMBER_SEEDS: usize = 4;

impl SeedUpdater {
    pub(crate) fn for_profile(profile: &Profile) -> Self {
        let file = |ProfileFile { path, seeds }| SeedFile { path, seeds, view: None };
        let file = profile.file.clone().map(|loaded| Arc::new(Mutex::new(file(loaded))));
        SeedUpdater { cluster: profile.cluster, file }
    }

    /// Brings the file up to date with a view, which must be newer than the last one.
    pub(crate) async fn update(&self, view: Arc<View>) {
        let Some(file) = self.file.clone() else { return };
        {
            let mut file = file.lock();
            if updated_seeds(&file.seeds, &view).is_none() {
                return;
            }
            file.view = Some(view);
        }
        let cluster = self.cluster;
        let writing = tokio::task::spawn_blocking(move || {
            let mut file = file.lock();
            let Some(view) = file.view.clone() else { return };
            match rewrite(&file.path, cluster, &view) {
                Ok(seeds) => file.seeds = seeds,
                Err(error) => {
                    tracing::debug!(path = %file.path.display(), %error, "cannot update the seeds in the profile");
                }
            }
        });
        // Fails only if the runtime is shutting down; the next client makes the same update.
        let _ = writing.await;
    }
}

/// Returns the updated seeds, or `None` if no update is needed.
fn updated_seeds(seeds: &[Address], view: &View) -> Option<Vec<Address>> {
    let live_members = view.members().iter().filter(|member| member.state != MemberState::Dead);
    let mut updated: Vec<Address> =
        live_members.map(|member| member.address_for_clients().clone()).collect();
    let members: BTreeSet<Address> = updated.iter().cloned().collect();
    let listed: BTreeSet<Address> = seeds.iter().cloned().collect();
    let others = seeds.iter().cloned().filter(|seed| !members.contains(seed));
    let others: Vec<Address> = others.collect();
    let too_many = others.len().saturating_sub(MAX_NON_MEMBER_SEEDS);
    if members.is_subset(&listed) && too_many == 0 {
        return None;
    }
    updated.extend_from_slice(&others[too_many..]); // The last ones are the oldest.
    Some(updated)
}

/// Updates the seeds in a profile to match a view and returns them. Fails if the file now refers to
/// another cluster.
fn rewrite(path: &Path, cluster: ClusterId, view: &View) -> io::Result<Vec<Address>> {
    let path = fs::canonicalize(path)?; // Preserve a symbolic link to the profile.
    let metadata = fs::metadata(&path)?;
    if metadata.permissions().readonly() {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the file is read-only"));
    }
    let text = small_file::read_text(&path, SETTINGS_BYTES_MAX)?;
    let stored: ProfileSeeds = toml::from_str(&text).map_err(|error| {
        io::Error::new(io::ErrorKind::InvalidData, small_file::truncate_message(error))
    })?;
    if stored.cluster != cluster {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the file now refers to another cluster",
        ));
    }
    let span = stored.seeds.span();
    let stored = stored.seeds.into_inner();
    let Some(seeds) = updated_seeds(&stored, view) else {
        return Ok(stored); // Another process has already updated the file.
    };
    let list: Vec<String> = seeds.iter().map(|seed| format!("\"{seed}\"")).collect();
    let text = format!("{}[{}]{}", &text[..span.start], list.join(", "), &text[span.end..]);

    let mut temp_path = path.clone().into_os_string();
    // Many processes may update the file concurrently.
    temp_path.push(format!(".{}.new", std::process::id()));
    let mut file = OpenOptions::new().write(true).create_new(true).open(&temp_path)?;
    let mut replace = || {
        if file.metadata()?.uid() != metadata.uid() {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the file is owned by another user",
            ));
        }
        file.set_permissions(metadata.permissions())?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temp_path, &path)
    };
    replace().inspect_err(|_| drop(fs::remove_file(&temp_path)))?;
    Ok(seeds)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use atoll_ring::{Member, NodeId, Partitions};

    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn at(port: u16) -> Address {
        ([127, 0, 0, 1], port).into()
    }

    fn view(ports: &[u16]) -> Arc<View> {
        let member = |port: &u16| Member {
            id: NodeId((*port).into()),
            incarnation: 0,
            address: at(*port),
            client_address: None,
            zone: "z1".into(),
            weight: 1,
            state: MemberState::Active,
        };
        let (partitions, members) = (Partitions::new(8).unwrap(), ports.iter().map(member));
        Arc::new(View::create(CLUSTER, partitions, 1, members.collect()).unwrap().0)
    }

    fn write_profile(dir: &Path, seeds: &str) -> (PathBuf, SeedUpdater) {
        let path = dir.join("profile.toml");
        let text = format!(
            "# mine\ncluster = \"{CLUSTER}\"\nseeds = {seeds} # n1\nca = \"ca.pem\"\ncertificate = \
             \"user.pem\"\nkey = \"user.key\"\n"
        );
        fs::write(&path, text).unwrap();
        let seeds = SeedUpdater::for_profile(&Profile::load(&path).unwrap());
        (path, seeds)
    }

    /// Each view updates the seeds. Comments, other fields and permissions are preserved, and no
    /// temporary file is left behind.
    #[tokio::test]
    async fn seeds_are_updated_when_the_original_nodes_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (path, seeds) = write_profile(dir.path(), "[\n  \"127.0.0.1:1\"\n]");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        for (ports, expected) in
            [(&[1, 2][..], &[1, 2][..]), (&[2], &[1, 2]), (&[2, 3], &[2, 3, 1])]
        {
            seeds.update(view(ports)).await;
            let expected: Vec<Address> = expected.iter().cloned().map(at).collect();
            assert_eq!(Profile::load(&path).unwrap().seeds, expected, "{ports:?}");
        }
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("# mine\ncluster"), "{text}");
        assert!(text.contains("\", \"127.0.0.1:1\"] # n1\nca = \"ca.pem\"\n"), "{text}");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    /// The original seed, such as a load balancer, is retained, but only some former members are.
    #[test]
    fn limited_number_of_non_member_seeds_is_retained() {
        let mut seeds = vec![at(1000)];
        for first in 1..20 {
            if let Some(updated) = updated_seeds(&seeds, &view(&[first, first + 1])) {
                seeds = updated;
            }
            assert!(seeds.contains(&at(first)) && seeds.contains(&at(first + 1)));
            assert!(
                seeds.contains(&at(1000)) && seeds.len() <= 2 + MAX_NON_MEMBER_SEEDS,
                "{seeds:?}"
            );
        }
    }

    #[tokio::test]
    async fn read_only_or_other_cluster_profile_is_not_modified() {
        let dir = tempfile::tempdir().unwrap();
        let (path, seeds) = write_profile(dir.path(), "[\"127.0.0.1:1\"]");
        let before = fs::read_to_string(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o444)).unwrap();
        seeds.update(view(&[2])).await;
        assert_eq!(fs::read_to_string(&path).unwrap(), before);

        let dir = tempfile::tempdir().unwrap();
        let (path, seeds) = write_profile(dir.path(), "[\"127.0.0.1:1\"]");
        let other_cluster = before.replace(&CLUSTER.to_string(), &ClusterId([8; 16]).to_string());
        fs::write(&path, &other_cluster).unwrap();
        seeds.update(view(&[2])).await;
        assert_eq!(fs::read_to_string(&path).unwrap(), other_cluster);
    }
}

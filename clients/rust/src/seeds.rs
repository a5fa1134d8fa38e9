//! The seeds of a profile follow the cluster.
//!
//! Nodes come and go. A profile that went on naming the first ones would lead nowhere once they are all replaced, though
//! nothing is wrong with the cluster. So whenever a client takes over a view it looks whether the file that its profile came
//! from names all members; if not, their addresses are written there. Everything else in the file stays as it is.
//!
//! A few seeds that are no member's stay behind them: one may be the address of a load balancer, and the view may be of a node
//! that was away for long. A file that is read-only, or somebody else's, is left alone. That it could not be written is no
//! error of the request that found it out.

use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    io::{self, Write as _},
    net::SocketAddr,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use atoll_ring::{ClusterId, MemberState, View};
use atoll_transport::small_file::{self, SETTINGS_BYTES_MAX};
use parking_lot::Mutex;
use serde::Deserialize;

use crate::{Profile, profile::ProfileFile};

/// The seeds in the file of a profile; none if it came from no file.
pub(crate) struct Seeds {
    cluster: ClusterId,
    file: Option<Arc<Mutex<File>>>,
}

/// The file as we know it, and the view that it shall fit.
struct File {
    path: PathBuf,
    seeds: Vec<SocketAddr>,
    view: Option<Arc<View>>,
}

/// The part of a profile that is looked at here, and where its seeds stand in the text.
#[derive(Deserialize)]
struct There {
    cluster: ClusterId,
    seeds: toml::Spanned<Vec<SocketAddr>>,
}

/// Seeds that are no member's and are kept all the same.
const OTHERS_MAX: usize = 4;

impl Seeds {
    /// Those of this profile.
    pub(crate) fn of(profile: &Profile) -> Self {
        let file = |ProfileFile { path, seeds }| File { path, seeds, view: None };
        let file = profile.file.clone().map(|read| Arc::new(Mutex::new(file(read))));
        Seeds { cluster: profile.cluster, file }
    }

    /// Brings the file up to date with a view, which must be newer than the last one.
    pub(crate) async fn follow(&self, view: Arc<View>) {
        let Some(file) = self.file.clone() else { return };
        {
            let mut file = file.lock();
            if fresh(&file.seeds, &view).is_none() {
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
                    tracing::debug!(path = %file.path.display(), %error, "its seeds stay as they are");
                }
            }
        });
        let _ = writing.await; // errs only where the runtime ends, and the next client writes the same
    }
}

/// The seeds that shall stand there; `None` if those that do will do.
fn fresh(seeds: &[SocketAddr], view: &View) -> Option<Vec<SocketAddr>> {
    let living = view.members().iter().filter(|member| member.state != MemberState::Dead);
    let mut fresh: Vec<SocketAddr> = living.map(|member| member.address).collect();
    let members: BTreeSet<SocketAddr> = fresh.iter().copied().collect();
    let named: BTreeSet<SocketAddr> = seeds.iter().copied().collect();
    let others = seeds.iter().copied().filter(|seed| !members.contains(seed));
    let others: Vec<SocketAddr> = others.collect();
    let too_many = others.len().saturating_sub(OTHERS_MAX);
    if members.is_subset(&named) && too_many == 0 {
        return None;
    }
    fresh.extend_from_slice(&others[too_many..]); // the last ones have stood there longest
    Some(fresh)
}

/// Makes the seeds in a profile fit a view, unless it is another cluster's by now, and gives them.
fn rewrite(path: &Path, cluster: ClusterId, view: &View) -> io::Result<Vec<SocketAddr>> {
    let path = fs::canonicalize(path)?; // a link to a profile stays one
    let about = fs::metadata(&path)?;
    if about.permissions().readonly() {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, "it is read-only"));
    }
    let text = small_file::read_text(&path, SETTINGS_BYTES_MAX)?;
    let there: There = toml::from_str(&text)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, small_file::in_short(error)))?;
    if there.cluster != cluster {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it is of another cluster now"));
    }
    let span = there.seeds.span();
    let there = there.seeds.into_inner();
    let Some(seeds) = fresh(&there, view) else {
        return Ok(there); // somebody else was faster
    };
    let list: Vec<String> = seeds.iter().map(|seed| format!("\"{seed}\"")).collect();
    let text = format!("{}[{}]{}", &text[..span.start], list.join(", "), &text[span.end..]);

    let mut beside = path.clone().into_os_string();
    beside.push(format!(".{}.new", std::process::id())); // many programs may find out at the same time
    let mut file = OpenOptions::new().write(true).create_new(true).open(&beside)?;
    let mut put = || {
        if file.metadata()?.uid() != about.uid() {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "it is somebody else's"));
        }
        file.set_permissions(about.permissions())?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&beside, &path)
    };
    put().inspect_err(|_| drop(fs::remove_file(&beside)))?;
    Ok(seeds)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use atoll_ring::{Member, NodeId, Partitions};

    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn at(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    fn view(ports: &[u16]) -> Arc<View> {
        let member = |port: &u16| Member {
            id: NodeId((*port).into()),
            incarnation: 0,
            address: at(*port),
            zone: "z1".into(),
            weight: 1,
            state: MemberState::Active,
        };
        let (partitions, members) = (Partitions::new(8).unwrap(), ports.iter().map(member));
        Arc::new(View::create(CLUSTER, partitions, 1, members.collect()).unwrap().0)
    }

    fn written(folder: &Path, seeds: &str) -> (PathBuf, Seeds) {
        let path = folder.join("profile.toml");
        let text = format!(
            "# mine\ncluster = \"{CLUSTER}\"\nseeds = {seeds} # n1\nca = \"ca.pem\"\ncertificate = \"user.pem\"\nkey = \"user.key\"\n"
        );
        fs::write(&path, text).unwrap();
        let seeds = Seeds::of(&Profile::load(&path).unwrap());
        (path, seeds)
    }

    /// Once all first nodes were replaced, a profile led nowhere. Now each view that a client sees brings it up to date; comments,
    /// other fields and permissions stay, and nothing is left beside the file.
    #[tokio::test]
    async fn a_profile_outlives_its_first_nodes() {
        let folder = tempfile::tempdir().unwrap();
        let (path, seeds) = written(folder.path(), "[\n  \"127.0.0.1:1\"\n]");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        for (ports, now) in [(&[1, 2][..], &[1, 2][..]), (&[2], &[1, 2]), (&[2, 3], &[2, 3, 1])] {
            seeds.follow(view(ports)).await;
            let now: Vec<SocketAddr> = now.iter().copied().map(at).collect();
            assert_eq!(Profile::load(&path).unwrap().seeds, now, "{ports:?}");
        }
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("# mine\ncluster"), "{text}");
        assert!(text.contains("\", \"127.0.0.1:1\"] # n1\nca = \"ca.pem\"\n"), "{text}");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    /// What stood there first, as a load balancer does, stays; of those that were members once only some.
    #[test]
    fn a_few_others_are_kept() {
        let mut seeds = vec![at(1000)];
        for first in 1..20 {
            if let Some(fresh) = fresh(&seeds, &view(&[first, first + 1])) {
                seeds = fresh;
            }
            assert!(seeds.contains(&at(first)) && seeds.contains(&at(first + 1)));
            assert!(seeds.contains(&at(1000)) && seeds.len() <= 2 + OTHERS_MAX, "{seeds:?}");
        }
    }

    /// Read-only says that somebody wants it so. A profile that was exchanged for another cluster's is not ours to write.
    #[tokio::test]
    async fn whose_profile_is_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let (path, seeds) = written(folder.path(), "[\"127.0.0.1:1\"]");
        let before = fs::read_to_string(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o444)).unwrap();
        seeds.follow(view(&[2])).await;
        assert_eq!(fs::read_to_string(&path).unwrap(), before);

        let folder = tempfile::tempdir().unwrap();
        let (path, seeds) = written(folder.path(), "[\"127.0.0.1:1\"]");
        let exchanged = before.replace(&CLUSTER.to_string(), &ClusterId([8; 16]).to_string());
        fs::write(&path, &exchanged).unwrap();
        seeds.follow(view(&[2])).await;
        assert_eq!(fs::read_to_string(&path).unwrap(), exchanged);
    }
}

//! A cluster on several machines: the folder of whoever runs it.
//!
//! ```text
//! prod/
//! ├── ca.pem, ca.key              the authority; without its key nothing can be signed, so it may be kept elsewhere
//! ├── issued.tsv                  what it has signed: for whom, which number, until when
//! ├── view.json, cluster.secret   the first view and the secret, as every node has them
//! ├── n1/ n2/ …                   one folder for each host, with all that its node needs
//! │   ├── node.toml, node.pem, node.key
//! │   └── ca.pem, view.json, cluster.secret
//! └── users/
//!     ├── operator/               may do everything
//!     │   └── profile.toml, user.pem, user.key, ca.pem
//!     └── client/                 may read and write
//! ```
//!
//! The folder is made once ([`Cluster::create`]) and never written over. Later it gives out certificates
//! ([`Cluster::issue_user`]) and signs them again ([`Cluster::renew`]). It does not know which host has which copy: who
//! renews a certificate copies it.

use std::{
    collections::BTreeSet,
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use atoll_client::Profile;
use atoll_ring::{ClusterId, Member, NodeId, Partitions, PlacementWarning, View};
use atoll_transport::{Authority, Issued, issued::REGISTER};
use atoll_wire::Certificates;
use atoll_wire::Role;

use crate::{
    ClusterError,
    credentials::{
        self, CA, CA_KEY, CLUSTER_SECRET, NODE_CERTIFICATE, NODE_KEY, NodeCredentials,
        USER_CERTIFICATE, USER_KEY, VIEW,
    },
    files::{self, FileError},
};

/// The folder of a cluster.
#[derive(Debug)]
pub struct Cluster {
    folder: PathBuf,
    view: View,
}

/// What a new cluster shall be.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Its nodes.
    pub members: Vec<Member>,
    /// Copies of each key.
    pub replicas: u8,
    /// Partitions of the ring; for good.
    pub partitions: Partitions,
    /// How long the first certificates are good.
    pub valid: Valid,
}

/// How long a certificate is good: 1 to [`Valid::DAYS_MAX`] days.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Valid {
    days: u32,
}

impl Valid {
    /// Five years. What expires later is renewed by nobody who still knows how.
    pub const DAYS_MAX: u32 = 1825;

    /// So many days.
    ///
    /// # Errors
    /// [`ClusterError::Days`].
    pub fn days(days: u32) -> Result<Self, ClusterError> {
        if days == 0 || days > Self::DAYS_MAX {
            return Err(ClusterError::Days { days });
        }
        Ok(Valid { days })
    }

    pub(crate) fn duration(self) -> Duration {
        Duration::from_secs(u64::from(self.days) * 86_400)
    }
}

/// A certificate that was signed again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renewed {
    /// Whose it is: a node or a user.
    pub name: String,
    /// The node, if it is one.
    pub node: Option<NodeId>,
    /// Where it lies.
    pub certificate: PathBuf,
    /// The new key, if one was asked for.
    pub key: Option<PathBuf>,
    /// When it expires.
    pub expires: SystemTime,
}

/// The user that may do everything.
pub const OPERATOR: &str = "operator";
/// The user that may read and write.
pub const CLIENT: &str = "client";

const USERS: &str = "users";

impl Cluster {
    /// Makes a new cluster in a folder that is empty or not there, with what the planner has to say about the placement.
    /// If it cannot be finished, what was written is removed again.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn create(
        folder: &Path,
        plan: Plan,
    ) -> Result<(Cluster, Vec<PlacementWarning>), ClusterError> {
        check_members(&plan)?;
        let id = ClusterId(rand::random());
        let (view, warnings) = View::create(id, plan.partitions, plan.replicas, plan.members)?;
        claim(folder)?;
        let cluster = Cluster { folder: folder.to_owned(), view };
        let authority = Authority::create(&id.to_string())?;
        cluster.write_all(&authority, &credentials::new_secret(), plan.valid)?;
        Ok((cluster, warnings))
    }

    /// The credentials of this cluster once more, with the members and addresses of another view, in a folder that is empty or not
    /// there: for nodes that are restored on other machines. Authority and secret stay, so users' certificates and contexts
    /// stay good; every node gets a new certificate.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn once_more(
        &self,
        folder: &Path,
        view: View,
        valid: Valid,
    ) -> Result<Cluster, ClusterError> {
        let (replicas, partitions) = (view.replicas(), view.partitions());
        check_members(&Plan { members: view.members().to_vec(), replicas, partitions, valid })?;
        let path = self.file(CLUSTER_SECRET);
        let missing = || ClusterError::Damaged { path: path.clone(), reason: "missing".into() };
        let secret = files::read(&path)?.ok_or_else(missing)?;
        let authority = self.authority()?;
        claim(folder)?;
        let cluster = Cluster { folder: folder.to_owned(), view };
        cluster.write_all(&authority, &secret, valid)?;
        Ok(cluster)
    }

    /// The cluster in a folder.
    ///
    /// # Errors
    /// [`ClusterError::NoCluster`], [`ClusterError::Damaged`].
    pub fn open(folder: &Path) -> Result<Cluster, ClusterError> {
        let no_cluster = |missing| ClusterError::NoCluster { folder: folder.to_owned(), missing };
        let path = folder.join(VIEW);
        let text = files::read(&path)?.ok_or_else(|| no_cluster(VIEW))?;
        if !folder.join(CA).is_file() {
            return Err(no_cluster(CA));
        }
        let view = serde_json::from_str(&text)
            .map_err(|error| ClusterError::Damaged { path, reason: error.to_string() })?;
        Ok(Cluster { folder: folder.to_owned(), view })
    }

    /// The first view.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// The folder of a user.
    #[must_use]
    pub fn user_folder(&self, name: &str) -> PathBuf {
        self.folder.join(USERS).join(name)
    }

    /// Where nodes are or were, as far as this folder tells: clients keep the profiles of its users up to date, and the first
    /// view names those who came first.
    ///
    /// # Errors
    /// The folder cannot be read.
    pub fn seeds(&self) -> Result<BTreeSet<SocketAddr>, ClusterError> {
        let mut seeds: BTreeSet<SocketAddr> =
            self.view.members().iter().map(|member| member.address).collect();
        let users = folders_in(&self.folder.join(USERS))?;
        let users = users.iter().map(|name| self.user_folder(name));
        for folder in users.chain([self.folder.clone()]) {
            // a profile that was damaged by hand is no reason to make no other one
            if let Ok(profile) = Profile::load(&folder.join(credentials::PROFILE)) {
                seeds.extend(profile.seeds);
            }
        }
        Ok(seeds)
    }

    /// The folder of a node.
    #[must_use]
    pub fn node_folder(&self, node: NodeId) -> PathBuf {
        self.folder.join(node.to_string())
    }

    /// Where the authority's key belongs.
    #[must_use]
    pub fn authority_key(&self) -> PathBuf {
        self.folder.join(CA_KEY)
    }

    /// Everybody who has a certificate here: nodes by number, then users by name.
    ///
    /// # Errors
    /// The folder cannot be read.
    pub fn names(&self) -> Result<Vec<String>, ClusterError> {
        let mut nodes = BTreeSet::new();
        for name in folders_in(&self.folder)? {
            if let Ok(node) = name.parse::<NodeId>()
                && node.to_string() == name
                && self.folder.join(&name).join(NODE_CERTIFICATE).is_file()
            {
                nodes.insert(node);
            }
        }
        let users: BTreeSet<String> = folders_in(&self.folder.join(USERS))?
            .into_iter()
            .filter(|name| self.user_folder(name).join(USER_CERTIFICATE).is_file())
            .collect();
        Ok(nodes.iter().map(NodeId::to_string).chain(users).collect())
    }

    /// Every certificate that was given out, in that order.
    ///
    /// # Errors
    /// The register cannot be read.
    pub fn issued(&self) -> Result<Vec<Issued>, ClusterError> {
        let register = self.folder.join(REGISTER);
        Ok(Issued::all(&register).map_err(FileError::of("read", &register))?)
    }

    /// Makes a new user in a folder of its own, which must be empty or not there. Gives the folder.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn issue_user(
        &self,
        name: &str,
        roles: &[Role],
        valid: Valid,
        folder: Option<&Path>,
    ) -> Result<PathBuf, ClusterError> {
        check_user_name(name)?;
        let folder = folder.map_or_else(|| self.user_folder(name), Path::to_owned);
        let authority = self.authority()?;
        claim(&folder).map_err(|error| match error {
            ClusterError::NotEmpty { folder } => {
                ClusterError::UserExists { folder, name: name.to_owned() }
            }
            error => error,
        })?;
        self.write_user(&authority, &folder, name, roles, valid)?;
        Ok(folder)
    }

    /// Signs certificates again, each in its place. Everybody must be known before the first is signed.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn renew(
        &self,
        names: &[String],
        valid: Valid,
        new_keys: bool,
    ) -> Result<Vec<Renewed>, ClusterError> {
        let known = self.names()?;
        if let Some(name) = names.iter().find(|name| !known.contains(name)) {
            let (folder, name) = (self.folder.clone(), name.clone());
            return Err(ClusterError::Unknown { folder, name, known });
        }
        let authority = self.authority()?;
        let mut renewed = Vec::new();
        for name in known.iter().filter(|name| names.contains(name)) {
            let node: Option<NodeId> = name.parse().ok();
            let (folder, certificate, key) = match node {
                Some(node) => (self.node_folder(node), NODE_CERTIFICATE, NODE_KEY),
                None => (self.user_folder(name), USER_CERTIFICATE, USER_KEY),
            };
            let certificate = folder.join(certificate);
            let key = new_keys.then(|| folder.join(key));
            let expires = authority.renew(&certificate, key.as_deref(), valid.duration())?;
            renewed.push(Renewed { name: name.clone(), node, certificate, key, expires });
        }
        Ok(renewed)
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    pub(crate) fn authority(&self) -> Result<Authority, ClusterError> {
        let key = self.authority_key();
        if !key.exists() {
            return Err(ClusterError::NoKey { path: key });
        }
        Ok(Authority::open(&self.folder.join(CA), &key)?)
    }

    /// Appends a string setting to the configuration file of each node.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn add_node_setting(&self, name: &str, value: &str) -> Result<(), ClusterError> {
        for member in self.view.members() {
            let path = self.node_folder(member.id).join(credentials::NODE);
            let text = format!("{}{name} = {value:?}\n", files::read(&path)?.unwrap_or_default());
            files::write(&path, &text, files::PUBLIC)?;
        }
        Ok(())
    }

    /// Writes everything. What was written is removed again if that fails.
    fn write_all(
        &self,
        authority: &Authority,
        secret: &str,
        valid: Valid,
    ) -> Result<(), ClusterError> {
        self.try_write_all(authority, secret, valid).inspect_err(|_| self.remove_all())
    }

    fn try_write_all(
        &self,
        authority: &Authority,
        secret: &str,
        valid: Valid,
    ) -> Result<(), ClusterError> {
        let Cluster { folder, view } = self;
        authority.write_key(&folder.join(CA_KEY))?;
        authority.write_certificate(&folder.join(CA))?;
        credentials::write_secret(folder, secret)?;
        for member in view.members() {
            let folder = self.node_folder(member.id);
            files::make_folder(&folder)?;
            authority.write_certificate(&folder.join(CA))?;
            credentials::write_secret(&folder, secret)?;
            credentials::write_view(&folder, view)?;
            let credentials = NodeCredentials {
                node: member.id,
                listen: member.address,
                common: "",
                view: "",
                written_by: "`atoll cluster init`",
            };
            credentials.write(&folder, authority, valid.duration())?;
        }
        files::make_folder(&folder.join(USERS))?;
        for (name, roles) in
            [(OPERATOR, &[Role::Client, Role::Operator][..]), (CLIENT, &[Role::Client])]
        {
            let folder = self.user_folder(name);
            files::make_folder(&folder)?;
            self.write_user(authority, &folder, name, roles, valid)?;
        }
        // last: what has a view is a cluster
        Ok(credentials::write_view(folder, view)?)
    }

    fn write_user(
        &self,
        authority: &Authority,
        folder: &Path,
        name: &str,
        roles: &[Role],
        valid: Valid,
    ) -> Result<(), ClusterError> {
        authority.write_certificate(&folder.join(CA))?;
        let seeds = self.view.members().iter().map(|member| member.address).collect();
        let (valid, cluster) = (valid.duration(), self.view.cluster());
        Ok(credentials::write_user(folder, authority, name, roles, valid, cluster, seeds)?)
    }

    /// The folder was empty when we came. That it cannot be emptied again is not worth another error.
    fn remove_all(&self) {
        let nodes = self.view.members().iter().map(|member| self.node_folder(member.id));
        let others =
            [CA, CA_KEY, REGISTER, VIEW, CLUSTER_SECRET, USERS].map(|name| self.folder.join(name));
        for path in nodes.chain(others) {
            let _ = files::remove(&path);
        }
    }
}

fn check_members(plan: &Plan) -> Result<(), ClusterError> {
    for (index, member) in plan.members.iter().enumerate() {
        let (node, address) = (member.id, member.address);
        if address.port() == 0 || address.ip().is_unspecified() || address.ip().is_multicast() {
            return Err(ClusterError::NoAddress { node, address });
        }
        for other in &plan.members[..index] {
            if other.id == node {
                return Err(ClusterError::SameNode { node });
            }
            if other.address == address {
                return Err(ClusterError::SameAddress { one: other.id, other: node, address });
            }
        }
    }
    let nodes = plan.members.len();
    if usize::from(plan.replicas) > nodes {
        return Err(ClusterError::Replicas { replicas: plan.replicas, nodes });
    }
    Ok(())
}

/// A user's name becomes a folder's name, and stands beside the names of nodes in `renew`.
fn check_user_name(name: &str) -> Result<(), ClusterError> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let is_good = (1..=64).contains(&name.len())
        && name.bytes().all(plain)
        && !name.starts_with('-')
        && name.parse::<NodeId>().is_err()
        && !matches!(name.parse(), Ok(Certificates::One(_))); // it could not be revoked
    if is_good { Ok(()) } else { Err(ClusterError::UserName { name: name.to_owned() }) }
}

/// Makes sure that there is an empty folder.
pub(crate) fn claim(folder: &Path) -> Result<(), ClusterError> {
    if !entries(folder)?.is_empty() || folder.is_file() {
        return Err(ClusterError::NotEmpty { folder: folder.to_owned() });
    }
    Ok(files::make_folder(folder)?)
}

fn folders_in(folder: &Path) -> Result<Vec<String>, FileError> {
    let mut names = entries(folder)?;
    names.retain(|name| folder.join(name).is_dir());
    Ok(names)
}

/// The names in a folder; none if there is no folder.
fn entries(folder: &Path) -> Result<Vec<String>, FileError> {
    let read = || -> io::Result<Vec<String>> {
        fs::read_dir(folder)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    };
    match read() {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            Ok(Vec::new())
        }
        read => read.map_err(FileError::of("read", folder)),
    }
}

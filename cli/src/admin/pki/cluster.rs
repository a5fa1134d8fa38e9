//! The administrator's directory for a multi-host cluster.
//!
//! ```text
//! prod/
//! ├── ca.pem, ca.key              the authority; the key only signs and may be stored elsewhere
//! ├── issued.tsv                  issued certificates: name, serial number, expiry
//! ├── view.json, cluster.secret   the initial view and the secret, identical on every node
//! ├── node-defaults.toml          settings for the configuration files of later nodes
//! ├── n1/ n2/ …                   one directory per host, with all files that its node needs
//! │   ├── node.toml, node.pem, node.key
//! │   └── ca.pem, view.json, cluster.secret
//! ├── systemd/                    units for a node, a separate gateway and the backups
//! └── users/
//!     ├── operator/               may do everything
//!     │   └── profile.toml, user.pem, user.key, ca.pem
//!     └── client/                 may read and write
//! ```
//!
//! If the hosts found the cluster themselves ([`ClusterDir::create_shared`]), a single `node/`
//! replaces the view and the directories of the nodes.
//!
//! The directory is created once ([`ClusterDir::create`]) and never overwritten. It is then used to
//! issue certificates ([`ClusterDir::issue_user`], [`ClusterDir::issue_node`]) and renew them
//! ([`ClusterDir::renew`]). It does not track the copies on the hosts, so the administrator must
//! copy renewed certificates there.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use atoll_client::Profile;
use atoll_node_process::run::founding::INITIAL_WRITERS;
use atoll_ring::{
    Address, ClusterId, Member, NodeId, Partitions, PlacementWarning, ReplicaCounts, View,
};
use atoll_transport::{Authority, AuthorityError, IssuedCertificate, issued::REGISTER, volume};
use atoll_wire::{CertificateSelector, Principal, Role};

use crate::admin::pki::{
    ClusterError, SharedSpec,
    credentials::{
        self, CA, CA_KEY, CLUSTER_SECRET, ISSUER_CERTIFICATE, ISSUER_KEY, NODE_CERTIFICATE,
        NODE_KEY, NodeCredentials, SHARED_NODE_DIR, USER_CERTIFICATE, USER_KEY, VIEW,
    },
    files::{self, FileError},
    systemd,
};

/// The directory that holds a cluster's authority and credentials.
#[derive(Debug)]
pub struct ClusterDir {
    dir: PathBuf,
    id: ClusterId,
    view: Option<View>,
}

/// The parameters of a new cluster.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
    /// The initial members.
    pub members: Vec<Member>,
    /// The replica counts.
    pub replicas: ReplicaCounts,
    /// The number of ring partitions, which cannot be changed later.
    pub partitions: Partitions,
    /// The validity of the initial certificates.
    pub validity: ValidityDays,
}

/// The validity of a certificate: 1 to [`ValidityDays::DAYS_MAX`] days.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValidityDays {
    days: u32,
}

impl ValidityDays {
    /// Five years. With a longer validity, the renewal procedure would be forgotten by the time it
    /// is needed.
    pub const DAYS_MAX: u32 = 1825;

    /// Creates a validity of the given number of days.
    ///
    /// # Errors
    /// The number is out of range.
    pub fn days(days: u32) -> Result<Self, ClusterError> {
        let max = Self::DAYS_MAX;
        if days == 0 || days > max {
            let message = format!("invalid validity of {days} days: must be 1 to {max} days");
            return Err(ClusterError::invalid(message));
        }
        Ok(ValidityDays { days })
    }

    /// Returns the validity as a duration.
    #[must_use]
    pub fn duration(self) -> Duration {
        Duration::from_hours(24) * self.days
    }
}

/// A renewed certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenewedCertificate {
    /// The name of the node or user.
    pub name: String,
    /// The path of the certificate.
    pub certificate: PathBuf,
    /// The path of the new key, if one was requested.
    pub key: Option<PathBuf>,
    /// The new expiry time.
    pub expires: SystemTime,
}

/// The name of the default user with the operator role.
pub const OPERATOR: &str = "operator";
/// The name of the default user with the client role.
pub const CLIENT: &str = "client";

const USERS: &str = "users";
const NODE_DEFAULTS: &str = "node-defaults.toml";

/// The way in which the nodes of a new directory obtain their cluster.
#[derive(Clone, Copy)]
enum Origin<'a> {
    /// They start a new cluster from the view.
    InitialView,
    /// They found a new cluster themselves.
    Founders(&'a SharedSpec),
    /// They are restored from a backup, which has the grants.
    Backup,
}

impl ClusterDir {
    /// Creates a cluster in an empty or nonexistent directory, and returns it with any placement
    /// warnings. On failure, the files written so far are removed.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn create(
        dir: &Path,
        spec: ClusterSpec,
    ) -> Result<(ClusterDir, Vec<PlacementWarning>), ClusterError> {
        check_members(&spec.members)?;
        let replicas = spec.replicas.nodes_min();
        let nodes = spec.members.len();
        if matches!(spec.replicas, ReplicaCounts::Each(_)) && usize::from(replicas) > nodes {
            return Err(ClusterError::with_hint(
                format!(
                    "{replicas} replicas need at least as many nodes, but the cluster has {nodes}"
                ),
                format!("use --replicas {nodes}, or specify --node {replicas} times"),
            ));
        }
        let replicas = spec.replicas.for_new_cluster(&spec.members)?;
        let secret = credentials::new_secret();
        let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let id = wildcard(&secret).expect("a new secret is valid").instance(now_ms, rand::random());
        let (view, warnings) = View::create_with(id, spec.partitions, &replicas, spec.members)?;
        ensure_empty_dir(dir)?;
        let cluster = ClusterDir::with_view(dir, view);
        let authority = Authority::create(&id.to_string())?;
        cluster.write_all(&authority, &secret, spec.validity, Origin::InitialView)?;
        Ok((cluster, warnings))
    }

    /// Like [`ClusterDir::create`], for a cluster that its hosts found with shared credentials.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn create_shared(dir: &Path, spec: &SharedSpec) -> Result<ClusterDir, ClusterError> {
        ensure_empty_dir(dir)?;
        let secret = credentials::new_secret();
        let id = wildcard(&secret).expect("a new secret is valid");
        let cluster = ClusterDir { dir: dir.to_owned(), id, view: None };
        let authority = Authority::create(&id.to_string())?;
        cluster.write_all(&authority, &secret, spec.validity, Origin::Founders(spec))?;
        Ok(cluster)
    }

    fn with_view(dir: &Path, view: View) -> ClusterDir {
        ClusterDir { dir: dir.to_owned(), id: view.cluster(), view: Some(view) }
    }

    /// Creates a copy of this cluster's directory with the members and addresses of another view,
    /// for restoring onto other machines. The target must be empty or nonexistent. The authority
    /// and secret are reused, so user certificates and context tokens stay valid. Every node gets a
    /// new certificate.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn copy_with_view(
        &self,
        dir: &Path,
        view: View,
        validity: ValidityDays,
    ) -> Result<ClusterDir, ClusterError> {
        check_members(view.members())?;
        let secret = self.secret()?;
        let authority = self.authority()?;
        ensure_empty_dir(dir)?;
        let cluster = ClusterDir::with_view(dir, view);
        cluster.write_all(&authority, &secret, validity, Origin::Backup)?;
        cluster.append_node_settings(&self.node_defaults()?)?;
        Ok(cluster)
    }

    /// Opens an existing cluster directory.
    ///
    /// # Errors
    /// It is not a cluster directory, or one of its files is corrupt.
    pub fn open(dir: &Path) -> Result<ClusterDir, ClusterError> {
        let no_cluster = |missing: &str| {
            let message =
                format!("{} is not a cluster directory: {missing} is missing", dir.display());
            ClusterError::with_hint(
                message,
                "specify the directory that `atoll cluster init` created",
            )
        };
        let path = dir.join(VIEW);
        let Some(text) = files::read(&path)? else {
            if !dir.join(SHARED_NODE_DIR).is_dir() {
                return Err(no_cluster(VIEW));
            }
            let path = dir.join(CLUSTER_SECRET);
            let secret = files::read(&path)?.ok_or_else(|| no_cluster(CLUSTER_SECRET))?;
            let reason = "the cluster secret must be 64 hex digits";
            let id = wildcard(&secret).ok_or_else(|| corrupt(&path, reason))?;
            return Ok(ClusterDir { dir: dir.to_owned(), id, view: None });
        };
        if !dir.join(CA).is_file() {
            return Err(no_cluster(CA));
        }
        let view = serde_json::from_str(&text).map_err(|error| corrupt(&path, error))?;
        Ok(ClusterDir::with_view(dir, view))
    }

    /// Returns the cluster ID. It is a wildcard if the hosts found the cluster themselves.
    #[must_use]
    pub fn id(&self) -> ClusterId {
        self.id
    }

    /// Returns the initial view, unless the hosts found the cluster themselves.
    #[must_use]
    pub fn view(&self) -> Option<&View> {
        self.view.as_ref()
    }

    /// Returns the members of the initial view, if there is one.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        self.view.as_ref().map_or(&[], View::members)
    }

    /// Returns the directory of a user.
    #[must_use]
    pub fn user_dir(&self, name: &str) -> PathBuf {
        self.file(USERS).join(name)
    }

    /// Returns all node addresses recorded in this directory: those in the initial view, and those
    /// in the user profiles, which clients keep up to date.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn seeds(&self) -> Result<BTreeSet<Address>, ClusterError> {
        let mut seeds: BTreeSet<Address> =
            self.members().iter().map(|member| member.address_for_clients().clone()).collect();
        let users = subdirectories(&self.file(USERS))?.into_iter().map(|name| self.user_dir(&name));
        for dir in users.chain([self.dir.clone()]) {
            // Ignore invalid profiles, so that they do not prevent creating new ones.
            if let Ok(profile) = Profile::load(&dir.join(credentials::PROFILE)) {
                seeds.extend(profile.seeds);
            }
        }
        Ok(seeds)
    }

    /// Returns the directory of a node.
    #[must_use]
    pub fn node_dir(&self, node: NodeId) -> PathBuf {
        self.dir.join(node.to_string())
    }

    /// Returns the path of the authority's key.
    #[must_use]
    pub fn authority_key(&self) -> PathBuf {
        self.file(CA_KEY)
    }

    /// Returns the names of all certificate holders in this directory: nodes by number, then
    /// `node` for the node issuer, then users by name.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn names(&self) -> Result<Vec<String>, ClusterError> {
        let mut nodes = BTreeSet::new();
        for name in subdirectories(&self.dir)? {
            if let Ok(node) = name.parse::<NodeId>()
                && node.to_string() == name
                && self.dir.join(&name).join(NODE_CERTIFICATE).is_file()
            {
                nodes.insert(node);
            }
        }
        let users: BTreeSet<String> = subdirectories(&self.file(USERS))?
            .into_iter()
            .filter(|name| self.user_dir(name).join(USER_CERTIFICATE).is_file())
            .collect();
        let issuer =
            Some(SHARED_NODE_DIR.to_owned()).filter(|name| self.certificate_path(name).is_file());
        Ok(nodes.iter().map(NodeId::to_string).chain(issuer).chain(users).collect())
    }

    /// Describes the certificate of one of the [`names`](ClusterDir::names).
    ///
    /// # Errors
    /// Fails if the certificate is unreadable.
    pub fn certificate(&self, name: &str) -> Result<IssuedCertificate, ClusterError> {
        Ok(IssuedCertificate::read(&self.certificate_path(name)).map_err(AuthorityError::from)?)
    }

    pub(super) fn certificate_path(&self, name: &str) -> PathBuf {
        match name.parse() {
            Ok(node) => self.node_dir(node).join(NODE_CERTIFICATE),
            Err(_) if name == SHARED_NODE_DIR => self.dir.join(name).join(ISSUER_CERTIFICATE),
            Err(_) => self.user_dir(name).join(USER_CERTIFICATE),
        }
    }

    /// Returns all issued certificates in order of issue.
    ///
    /// # Errors
    /// Fails if the register cannot be read.
    pub fn issued(&self) -> Result<Vec<IssuedCertificate>, ClusterError> {
        let register = self.file(REGISTER);
        Ok(IssuedCertificate::all(&register).map_err(FileError::context("read", &register))?)
    }

    /// Creates a user in an empty or nonexistent directory, and returns its path.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn issue_user(
        &self,
        name: &str,
        roles: &[Role],
        validity: ValidityDays,
        dir: Option<&Path>,
    ) -> Result<PathBuf, ClusterError> {
        check_user_name(name)?;
        let dir = dir.map_or_else(|| self.user_dir(name), Path::to_owned);
        let authority = self.authority()?;
        ensure_empty_dir(&dir).map_err(|error| match error {
            ClusterError::Invalid { .. } => ClusterError::with_hint(
                format!("{} already exists", dir.display()),
                format!(
                    "choose another --name or --out, or renew the certificate: atoll cluster \
                     renew DIR {name}"
                ),
            ),
            error => error,
        })?;
        let seeds = match self.view {
            Some(_) => self.initial_seeds(),
            None => self.seeds()?.into_iter().collect(),
        };
        self.write_user(&authority, &dir, name, roles, validity, seeds)?;
        Ok(dir)
    }

    /// Returns the next node ID that is unused according to the view and this directory. An ID with
    /// a certificate counts as used even if its node never joined.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn next_node(&self, view: &View) -> Result<NodeId, ClusterError> {
        let highest = self.names()?.iter().filter_map(|name| name.parse::<NodeId>().ok()).max();
        let after_issued = highest.map(|node| NodeId(node.0.saturating_add(1)));
        Ok(after_issued.max(view.next_id()).unwrap_or(NodeId::MAX))
    }

    /// Creates the directory of a node that will join the cluster whose current view is `view`, and
    /// returns its path.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn issue_node(
        &self,
        node: &Member,
        view: &View,
        join_ring: bool,
        validity: ValidityDays,
    ) -> Result<PathBuf, ClusterError> {
        if view.is_id_used(node.id) || self.names()?.contains(&node.id.to_string()) {
            let message =
                format!("the node ID {} has already been used, and IDs cannot be reused", node.id);
            return Err(ClusterError::with_hint(message, "omit the name to use the next free ID"));
        }
        check_members(std::slice::from_ref(node))?;
        let addresses = view.members().iter().map(|member| member.address.clone());
        let membership = credentials::join_settings(node, addresses)
            + if join_ring { "\n" } else { "\njoin_ring = false\n" }
            + self.node_defaults()?.trim_end();
        self.write_node(node, &membership, &self.authority()?, &self.secret()?, validity)
    }

    /// Renews the named certificates in place. All names are validated before the first is signed.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn renew(
        &self,
        names: &[String],
        validity: ValidityDays,
        new_keys: bool,
    ) -> Result<Vec<RenewedCertificate>, ClusterError> {
        let existing = self.names()?;
        if let Some(name) = names.iter().find(|name| !existing.contains(name)) {
            let dir = self.dir.display();
            let existing = existing.join(", ");
            let message = format!("{dir} has no node or user named {name}; it has {existing}");
            return Err(ClusterError::invalid(message));
        }
        let authority = self.authority()?;
        let selected = existing.iter().filter(|name| names.contains(name));
        selected
            .map(|name| self.renew_one(&authority, name, validity.duration(), new_keys))
            .collect()
    }

    /// A node issuer always gets a new key, so that revoking the previous one has an effect.
    pub(super) fn renew_one(
        &self,
        authority: &Authority,
        name: &str,
        validity: Duration,
        new_key: bool,
    ) -> Result<RenewedCertificate, ClusterError> {
        let certificate = self.certificate_path(name);
        let (key, expires) = if name == SHARED_NODE_DIR {
            let key = certificate.with_file_name(ISSUER_KEY);
            let expires = authority.issue_node_issuer(validity, &certificate, &key)?;
            (Some(key), expires)
        } else {
            let key_name = if name.parse::<NodeId>().is_ok() { NODE_KEY } else { USER_KEY };
            let key = new_key.then(|| certificate.with_file_name(key_name));
            let expires = authority.renew(&certificate, key.as_deref(), validity)?;
            (key, expires)
        };
        Ok(RenewedCertificate { name: name.to_owned(), certificate, key, expires })
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    pub(super) fn authority(&self) -> Result<Authority, ClusterError> {
        let key = self.authority_key();
        if !key.exists() {
            let key = key.display();
            return Err(ClusterError::with_hint(
                format!("cannot sign certificates: the authority's key {key} is missing"),
                format!("copy the key back to {key}, with mode 600"),
            ));
        }
        Ok(Authority::open(&self.file(CA), &key)?)
    }

    /// Appends a string setting to the configuration file of each node, including the nodes whose
    /// directories are written later.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn add_node_setting(&self, name: &str, value: &str) -> Result<(), ClusterError> {
        self.append_node_settings(&format!("{name} = {value:?}\n"))
    }

    fn append_node_settings(&self, lines: &str) -> Result<(), ClusterError> {
        let shared = self.view.is_none().then(|| self.file(SHARED_NODE_DIR));
        let dirs = self.members().iter().map(|member| self.node_dir(member.id)).chain(shared);
        let paths = dirs.map(|dir| dir.join(credentials::NODE));
        for path in paths.chain([self.file(NODE_DEFAULTS)]) {
            let text = files::read(&path)?.unwrap_or_default() + lines;
            files::write(&path, &text, files::PUBLIC)?;
        }
        Ok(())
    }

    fn node_defaults(&self) -> Result<String, ClusterError> {
        Ok(files::read(&self.file(NODE_DEFAULTS))?.unwrap_or_default())
    }

    /// Writes all files, and removes them again on failure.
    fn write_all(
        &self,
        authority: &Authority,
        secret: &str,
        validity: ValidityDays,
        origin: Origin,
    ) -> Result<(), ClusterError> {
        let write = || {
            let dir = &self.dir;
            authority.write_key(&dir.join(CA_KEY))?;
            authority.write_certificate(&dir.join(CA))?;
            credentials::write_secret(dir, secret)?;
            for member in self.members() {
                let membership = credentials::view_setting("");
                let dir = self.write_node(member, &membership, authority, secret, validity)?;
                self.write_view(&dir, origin)?;
            }
            files::create_private_dir(&dir.join(USERS))?;
            let seeds = match origin {
                Origin::Founders(spec) => spec.join.clone(),
                Origin::InitialView | Origin::Backup => self.initial_seeds(),
            };
            for (name, roles) in
                [(OPERATOR, &[Role::Client, Role::Operator][..]), (CLIENT, &[Role::Client])]
            {
                let dir = self.user_dir(name);
                files::create_private_dir(&dir)?;
                self.write_user(authority, &dir, name, roles, validity, seeds.clone())?;
            }
            systemd::write_units(dir)?;
            // Write these last, because they mark the directory as complete.
            if let Origin::Founders(spec) = origin {
                spec.write_node_dir(&dir.join(SHARED_NODE_DIR), authority, secret)?;
            }
            Ok(self.write_view(dir, origin)?)
        };
        write().inspect_err(|_| self.remove_all())
    }

    fn write_view(&self, dir: &Path, origin: Origin) -> Result<(), FileError> {
        let Some(view) = &self.view else { return Ok(()) };
        match origin {
            Origin::Backup => credentials::write_view(dir, view),
            Origin::InitialView | Origin::Founders(_) => {
                credentials::write_initial_view(dir, view, &INITIAL_WRITERS)
            }
        }
    }

    /// Writes the directory of a node, and returns its path.
    fn write_node(
        &self,
        member: &Member,
        membership: &str,
        authority: &Authority,
        secret: &str,
        validity: ValidityDays,
    ) -> Result<PathBuf, ClusterError> {
        let node = member.id;
        let address = &member.address;
        let dir = self.node_dir(member.id);
        files::create_private_dir(&dir)?;
        authority.write_certificate(&dir.join(CA))?;
        credentials::write_secret(&dir, secret)?;
        let written_by = "`atoll cluster`";
        let settings = NodeCredentials { node, address, shared_dir: "", membership, written_by };
        settings.write(&dir, authority, validity.duration())?;
        Ok(dir)
    }

    fn secret(&self) -> Result<String, ClusterError> {
        let path = self.file(CLUSTER_SECRET);
        files::read(&path)?.ok_or_else(|| corrupt(&path, "missing"))
    }

    fn initial_seeds(&self) -> Vec<Address> {
        self.members().iter().map(|member| member.address.clone()).collect()
    }

    fn write_user(
        &self,
        authority: &Authority,
        dir: &Path,
        name: &str,
        roles: &[Role],
        validity: ValidityDays,
        seeds: Vec<Address>,
    ) -> Result<(), ClusterError> {
        authority.write_certificate(&dir.join(CA))?;
        credentials::write_user(dir, authority, name, roles, validity.duration(), self.id, seeds)
    }

    /// Restores the directory to its initial empty state. Errors are ignored.
    fn remove_all(&self) {
        let nodes = self.members().iter().map(|member| self.node_dir(member.id));
        let others = [
            CA,
            CA_KEY,
            REGISTER,
            VIEW,
            CLUSTER_SECRET,
            USERS,
            SHARED_NODE_DIR,
            systemd::UNITS_DIR,
        ];
        for path in nodes.chain(others.map(|name| self.file(name))) {
            let _ = files::remove(&path);
        }
    }
}

/// Returns the wildcard cluster ID for the text of a secret file, or `None` if it is malformed.
fn wildcard(secret: &str) -> Option<ClusterId> {
    let bytes = data_encoding::HEXLOWER_PERMISSIVE.decode(secret.trim().as_bytes()).ok()?;
    Some(ClusterId::for_secret(&bytes.try_into().ok()?))
}

fn check_members(members: &[Member]) -> Result<(), ClusterError> {
    for (index, Member { id, address, .. }) in members.iter().enumerate() {
        let clash = members[..index].iter().find(|it| it.id == *id || it.address == *address);
        let message = match clash.map(|other| other.id) {
            _ if !address.is_dialable() => format!(
                "{id} cannot be reached at {address}; specify the address that the other hosts use"
            ),
            Some(other) if other == *id => {
                format!("{id} is listed twice; node names must be unique")
            }
            Some(other) => format!("{other} and {id} have the same address {address}"),
            None => continue,
        };
        return Err(ClusterError::invalid(message));
    }
    Ok(())
}

/// Validates a user name. It is used as a directory name and shares a namespace with node names in
/// `renew`.
fn check_user_name(name: &str) -> Result<(), ClusterError> {
    let is_valid = name.parse().is_ok_and(|it: Principal| !it.is_role())
        && name.parse::<NodeId>().is_err()
        && name != SHARED_NODE_DIR
        // It would be parsed as a serial number when revoking.
        && !matches!(name.parse(), Ok(CertificateSelector::BySerial(_)));
    let message = format!(
        "invalid user name {name:?}: use 1 to 64 letters, digits, - and _, and avoid names that \
         look like a node or a serial number"
    );
    is_valid.ok_or(ClusterError::invalid(message))
}

/// Creates the directory if needed, and fails unless it is empty.
fn ensure_empty_dir(dir: &Path) -> Result<(), ClusterError> {
    if !entries(dir)?.is_empty() || dir.is_file() {
        let message = format!("{} is not empty; nothing was written", dir.display());
        return Err(ClusterError::with_hint(
            message,
            "specify a directory that does not exist yet",
        ));
    }
    Ok(files::create_private_dir(dir)?)
}

fn corrupt(path: &Path, reason: impl std::fmt::Display) -> ClusterError {
    ClusterError::invalid(format!("{} is corrupt: {reason}", path.display()))
}

fn subdirectories(dir: &Path) -> Result<Vec<String>, FileError> {
    let mut names = entries(dir)?;
    names.retain(|name| dir.join(name).is_dir());
    Ok(names)
}

/// Returns the names in a directory, or none if it does not exist.
fn entries(dir: &Path) -> Result<Vec<String>, FileError> {
    let to_text = |name: &std::ffi::OsString| name.to_string_lossy().into_owned();
    match volume::entries(dir).map(|names| names.iter().map(to_text).collect()) {
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => Ok(Vec::new()),
        read => read.map_err(FileError::context("read", dir)),
    }
}

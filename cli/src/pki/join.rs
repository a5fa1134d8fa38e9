//! The join file, which contains everything that a new node needs. It is created on the host that
//! has the authority's key.
//!
//! ```toml
//! format = 1
//! cluster = "0f3a…"                  # 32 hex digits
//! node = "n4"                        # the ID reserved for the node
//! invitation = "9c41…"               # 32 hex digits; single use
//! expires_ms = 1795000000000         # expiry of the invitation
//! seeds = ["10.0.0.1:7400"]          # members to register with
//! cluster_secret = "77d0…"           # 64 hex digits
//! ca = "-----BEGIN …"                # PEM, as are certificate and key
//! certificate = "-----BEGIN …"
//! key = "-----BEGIN …"
//! ```
//!
//! The file contains the node's private key, so it is rejected if other users can read it. It does
//! not contain the authority's key. [`ClusterDir::invite`] writes it, [`JoinFile::unpack`] creates
//! the node's directory, and [`NewNode::finish`] completes the directory once the node is
//! registered. If another CA issues the node's certificate, `certificate` and `key` are empty, and
//! the new host supplies an [`ExternalCertificate`].

use std::{
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use atoll_client::Profile;
use atoll_ring::{Address, ClusterId, IdError, NodeId, View};
use atoll_transport::{
    AuthorityError, Identity, IdentityError,
    identity::check_private,
    small_file::{self, SETTINGS_BYTES_MAX},
};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use crate::pki::{
    ClusterDir, ClusterError, ValidityDays,
    cluster::ensure_empty_dir,
    credentials::{self, CA, CLUSTER_SECRET, NODE, NODE_CERTIFICATE, NODE_KEY, VIEW},
    files::{self, FileError, PUBLIC, SECRET},
};

/// The credentials and invitation of a joining node.
#[derive(Clone)]
pub struct JoinFile {
    /// The cluster.
    pub cluster: ClusterId,
    /// The ID reserved for the node.
    pub node: NodeId,
    /// The single-use invitation token.
    pub invitation: [u8; 16],
    /// The expiry time of the invitation in milliseconds since 1970.
    pub expires_ms: u64,
    /// Members to register with.
    pub seeds: Vec<Address>,
    cluster_secret: String,
    ca: String,
    certificate: String,
    key: String,
}

/// The files of a node certificate that another CA has issued. The node's directory links to them,
/// so that the node reloads them when they are renewed.
#[derive(Clone, Debug)]
pub struct ExternalCertificate {
    /// The certificate chain.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The CA bundle, if not the one in the join file.
    pub ca: Option<PathBuf>,
}

/// The TOML representation of a join file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JoinFileToml {
    format: u32,
    cluster: ClusterId,
    node: String,
    invitation: String,
    expires_ms: u64,
    seeds: Vec<Address>,
    cluster_secret: String,
    ca: String,
    certificate: String,
    key: String,
}

/// The part of the file that all format versions share.
#[derive(Deserialize)]
struct JoinFileVersion {
    format: u32,
}

const FORMAT: u32 = 1;

const HEADING: &str = "\
# Single-use join file for a new node: atoll cluster join FILE --listen HOST:PORT --dir DIR
# It contains secrets. Delete it after the node has joined.
";

/// The reason why a join file cannot be used. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum JoinFileError {
    /// The file is inaccessible, or readable by other users.
    #[error(transparent)]
    Exposed(#[from] atoll_transport::IdentityError),
    /// The file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The file is malformed.
    #[error("{} is not a valid join file: {reason}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The invitation has expired.
    #[error("this join file expired {ago_s} s ago")]
    Expired {
        /// Seconds since the expiry.
        ago_s: u64,
    },
}

impl ClusterDir {
    /// Returns the next node ID that is unused according to the view and this directory. An ID with
    /// a certificate counts as used even if its node never joined.
    ///
    /// # Errors
    /// Fails if the directory cannot be read or the next ID is reserved.
    pub fn next_node(&self, view: &View) -> Result<NodeId, ClusterError> {
        let named = self.names()?;
        let named = named.iter().filter_map(|name| name.parse::<NodeId>().ok());
        let highest = named.chain(used_node_ids(view)).max();
        let id = NodeId(highest.map_or(1, |node| node.0.saturating_add(1)));
        if id.is_reserved() {
            return Err(atoll_ring::ViewError::IdReserved { id }.into());
        }
        Ok(id)
    }

    /// Checks that an ID can be assigned to a new node.
    ///
    /// # Errors
    /// [`ClusterError::NodeIdUsed`], or the directory cannot be read.
    pub fn check_unused(&self, node: NodeId, view: &View) -> Result<(), ClusterError> {
        if self.names()?.contains(&node.to_string())
            || used_node_ids(view).any(|other| other == node)
        {
            return Err(ClusterError::NodeIdUsed { node });
        }
        Ok(())
    }

    /// Checks that certificates can be signed, unless they are external, and that `out` can be
    /// written. Call it before committing an invitation.
    ///
    /// # Errors
    /// [`ClusterError::NoKey`], [`ClusterError::FileExists`], or the key cannot be used.
    pub fn can_invite(&self, out: &Path, is_external: bool) -> Result<(), ClusterError> {
        if !is_external {
            self.authority()?;
        }
        if out.exists() {
            return Err(ClusterError::FileExists { path: out.to_owned() });
        }
        std::fs::metadata(files::parent_dir(out)).map_err(FileError::context("write", out))?;
        Ok(())
    }

    /// Writes the join file of an invited node. The certificate stays in this directory so that it
    /// can be renewed, but the key is removed. Without a `validity`, no certificate is issued.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn invite(
        &self,
        node: NodeId,
        invitation: [u8; 16],
        expires_ms: u64,
        view: &View,
        validity: Option<ValidityDays>,
        out: &Path,
    ) -> Result<(), ClusterError> {
        let text = |path: &Path| -> Result<String, ClusterError> {
            let missing =
                || ClusterError::Corrupt { path: path.to_owned(), reason: "missing".into() };
            files::read(path)?.ok_or_else(missing)
        };
        let (mut certificate, mut key) = (String::new(), String::new());
        if let Some(validity) = validity {
            let (authority, dir) = (self.authority()?, self.node_dir(node));
            files::create_private_dir(&dir)?;
            let paths = (dir.join(NODE_CERTIFICATE), dir.join(NODE_KEY));
            authority.issue_node(node, validity.duration(), &paths.0, &paths.1)?;
            (certificate, key) = (text(&paths.0)?, text(&paths.1)?);
            files::remove(&paths.1)?;
        }
        let document = JoinFileToml {
            format: FORMAT,
            cluster: view.cluster(),
            node: node.to_string(),
            invitation: HEXLOWER.encode(&invitation),
            expires_ms,
            seeds: view.members().iter().map(|member| member.address.clone()).collect(),
            cluster_secret: text(&self.file(CLUSTER_SECRET))?.trim().to_owned(),
            ca: text(&self.file(CA))?,
            certificate,
            key,
        };
        let document = toml::to_string(&document).expect("a join file is always serializable");
        Ok(files::write(out, &format!("{HEADING}{document}"), SECRET)?)
    }
}

/// Returns all node IDs that the view records as used.
fn used_node_ids(view: &View) -> impl Iterator<Item = NodeId> {
    let members = view.members().iter().map(|member| member.id);
    let removed = view.removed().iter().map(|node| node.id);
    let invited = view.invitations().iter().map(|invitation| invitation.node);
    members.chain(removed).chain(invited)
}

impl JoinFile {
    /// Reads the file.
    ///
    /// # Errors
    /// See [`JoinFileError`].
    pub fn load(path: &Path) -> Result<JoinFile, JoinFileError> {
        let malformed = |reason: String| JoinFileError::Malformed { path: path.to_owned(), reason };
        check_private(path)?;
        let text = small_file::read_text(path, SETTINGS_BYTES_MAX)
            .map_err(|source| JoinFileError::Read { path: path.to_owned(), source })?;
        let parse_error = |error: toml::de::Error| malformed(small_file::truncate_message(error));
        let JoinFileVersion { format } = toml::from_str(&text).map_err(parse_error)?;
        if format != FORMAT {
            return Err(malformed(format!(
                "format {format} is not supported; this version reads format {FORMAT}"
            )));
        }
        let document: JoinFileToml = toml::from_str(&text).map_err(parse_error)?;
        let invitation = HEXLOWER.decode(document.invitation.as_bytes()).ok();
        let invitation = invitation.and_then(|bytes| bytes.try_into().ok());
        Ok(JoinFile {
            cluster: document.cluster,
            node: document.node.parse().map_err(|error: IdError| malformed(error.to_string()))?,
            invitation: invitation
                .ok_or_else(|| malformed("the invitation must have 32 hex digits".into()))?,
            expires_ms: document.expires_ms,
            seeds: document.seeds,
            cluster_secret: document.cluster_secret,
            ca: document.ca,
            certificate: document.certificate,
            key: document.key,
        })
    }

    /// Checks the expiry against the local clock. The Raft leader also checks it against its own.
    ///
    /// # Errors
    /// [`JoinFileError::Expired`].
    pub fn check_expiry(&self, now: SystemTime) -> Result<(), JoinFileError> {
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        match now.checked_sub(u128::from(self.expires_ms)) {
            None | Some(0) => Ok(()),
            Some(ago) => {
                let ago_s = u64::try_from(ago / 1000).unwrap_or(u64::MAX);
                Err(JoinFileError::Expired { ago_s })
            }
        }
    }

    /// Returns true if the file has no certificate, so that the node needs an external one.
    #[must_use]
    pub fn is_external(&self) -> bool {
        self.certificate.is_empty()
    }

    /// Writes the files that the node needs before registration. The directory must be empty or
    /// nonexistent.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub fn unpack(
        &self,
        dir: &Path,
        external: Option<&ExternalCertificate>,
    ) -> Result<NewNode, ClusterError> {
        ensure_empty_dir(dir)?;
        let new = NewNode { dir: dir.to_owned(), node: self.node };
        self.write_files(dir, external).inspect_err(|_| new.remove())?;
        Ok(new)
    }

    fn write_files(
        &self,
        dir: &Path,
        external: Option<&ExternalCertificate>,
    ) -> Result<(), ClusterError> {
        for (name, target, text, mode) in [
            (CA, external.and_then(|files| files.ca.as_ref()), &self.ca, PUBLIC),
            (NODE_CERTIFICATE, external.map(|files| &files.certificate), &self.certificate, PUBLIC),
            (NODE_KEY, external.map(|files| &files.key), &self.key, SECRET),
        ] {
            let path = dir.join(name);
            match target {
                Some(target) => std::path::absolute(target)
                    .and_then(|target| std::os::unix::fs::symlink(target, &path))
                    .map_err(FileError::context("create the link", &path))?,
                None => files::write(&path, text, mode)?,
            }
        }
        if let Some(external) = external {
            self.check_external(external, dir).map_err(AuthorityError::from)?;
        }
        Ok(credentials::write_secret(dir, &format!("{}\n", self.cluster_secret))?)
    }

    /// Checks that the cluster will accept an external certificate for this node.
    fn check_external(
        &self,
        external: &ExternalCertificate,
        dir: &Path,
    ) -> Result<(), IdentityError> {
        let (ExternalCertificate { certificate, key, ca }, node) = (external, self.node);
        let ca = ca.clone().unwrap_or_else(|| dir.join(CA));
        let identity = Identity::load_for_node(&ca, certificate, key, node)?;
        if !identity.is_for_node(node) {
            let role = format!("{node} (DNS name {node}.node.atoll)");
            return Err(IdentityError::Role { path: certificate.clone(), role });
        }
        identity.check(SystemTime::now())
    }

    /// Returns the directory if an earlier [`JoinFile::unpack`] has completed in it.
    #[must_use]
    pub fn unpacked(&self, dir: &Path) -> Option<NewNode> {
        let secret = files::read(&dir.join(CLUSTER_SECRET)).ok()??;
        let (Profile { ca, certificate, key, .. }, node) = (self.profile(dir), self.node);
        let identity = Identity::load_for_node(&ca, &certificate, &key, node).ok()?;
        (secret.trim() == self.cluster_secret && identity.is_for_node(node))
            .then(|| NewNode { dir: dir.to_owned(), node })
    }

    /// Returns a profile for connecting to the cluster with the new node's identity.
    #[must_use]
    pub fn profile(&self, dir: &Path) -> Profile {
        Profile {
            cluster: self.cluster,
            seeds: self.seeds.clone(),
            ca: dir.join(CA),
            certificate: dir.join(NODE_CERTIFICATE),
            key: dir.join(NODE_KEY),
            datacenter: None,
            remote_failover: false,
            simulated_wan: None,
            file: None,
        }
    }
}

/// The directory of a node that has credentials but is not registered yet.
#[derive(Debug)]
pub struct NewNode {
    dir: PathBuf,
    node: NodeId,
}

impl NewNode {
    /// Writes the view that includes the node, and then its configuration. Returns the path of the
    /// configuration. An existing configuration is kept.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn finish(&self, view: &View, address: &Address) -> Result<PathBuf, FileError> {
        let path = self.dir.join(NODE);
        if path.exists() {
            return Ok(path);
        }
        credentials::write_view(&self.dir, view)?;
        let settings = credentials::NodeCredentials {
            node: self.node,
            address,
            shared_dir: "",
            view_dir: "",
            written_by: "`atoll cluster join`",
        };
        files::write(&path, &settings.settings(), PUBLIC)?;
        Ok(path)
    }

    /// Removes the files after a failed registration. Errors are ignored.
    pub fn remove(&self) {
        for name in [CA, NODE_CERTIFICATE, NODE_KEY, CLUSTER_SECRET, VIEW, NODE] {
            let _ = files::remove(&self.dir.join(name));
        }
        let _ = std::fs::remove_dir(&self.dir);
    }
}

//! Cluster profiles: small TOML files with a cluster's addresses and the client's credentials.
//!
//! ```toml
//! cluster = "0f3a…"                          # 32 hex digits; other clusters are rejected
//! seeds = ["127.0.0.1:7400"]                 # any nodes; the client adds the others
//! ca = "ca.pem"                              # paths are relative to this file
//! certificate = "user.pem"
//! key = "user.key"
//! datacenter = "eu"                          # optional; default: that of the nearest node
//! ```

use std::path::{Path, PathBuf};

use atoll_ring::{Address, ClusterId, Datacenter};
use atoll_transport::small_file::{self, SETTINGS_BYTES_MAX};
use serde::{Deserialize, Serialize};

/// The addresses of a cluster and the credentials for connecting to it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// The cluster ID. The client refuses to connect to any other cluster. An ID that ends in 22
    /// zeros matches every cluster that was founded with the same credentials.
    pub cluster: ClusterId,
    /// The addresses of one or more nodes.
    pub seeds: Vec<Address>,
    /// The certificates of the trusted CAs, in PEM format.
    pub ca: PathBuf,
    /// The client's certificate, followed by any intermediate CAs, in PEM format.
    pub certificate: PathBuf,
    /// The client's private key, in PEM format. It must not be world-readable.
    pub key: PathBuf,
    /// The client's datacenter, in which its requests are coordinated and to which local
    /// consistency levels refer. Default: that of the nearest node when the client connects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datacenter: Option<Datacenter>,
    /// Whether a node in another datacenter may coordinate a request that no local node can serve.
    /// Default: false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub remote_failover: bool,
    /// Testnets only: the file that describes the simulated WAN between their datacenters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub simulated_wan: Option<PathBuf>,
    /// The file from which the profile was loaded. The client updates the seeds in that file as the
    /// membership changes. `None` disables the updates.
    #[serde(skip)]
    pub file: Option<ProfileFile>,
}

/// The path of a profile and the seeds that it contained when it was loaded.
#[derive(Clone, Debug)]
pub struct ProfileFile {
    pub(crate) path: PathBuf,
    pub(crate) seeds: Vec<Address>,
}

/// An error while loading a profile.
#[derive(Debug, thiserror::Error)]
pub enum ProfileError {
    /// The file cannot be read.
    #[error("cannot read the cluster profile {path}: {source}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The file is not a valid profile.
    #[error("{path} is not a valid cluster profile: {reason}")]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The parse error, with line and column.
        reason: String,
    },
}

impl Profile {
    /// Loads a profile. Relative paths in it are resolved against the profile's directory.
    ///
    /// # Errors
    /// See [`ProfileError`].
    pub fn load(path: &Path) -> Result<Self, ProfileError> {
        let text = small_file::read_text(path, SETTINGS_BYTES_MAX)
            .map_err(|source| ProfileError::Read { path: path.into(), source })?;
        let mut profile: Profile =
            toml::from_str(&text).map_err(|reason| ProfileError::Malformed {
                path: path.into(),
                reason: small_file::truncate_message(reason),
            })?;
        let dir = path.parent().unwrap_or(Path::new(""));
        let credentials = [&mut profile.ca, &mut profile.certificate, &mut profile.key];
        for file in credentials.into_iter().chain(&mut profile.simulated_wan) {
            *file = dir.join(&*file);
        }
        profile.file = Some(ProfileFile { path: path.into(), seeds: profile.seeds.clone() });
        Ok(profile)
    }
}

//! The local identity: a certificate issued by the cluster's authority, and its key.
//!
//! A certificate encodes its roles as DNS names: `node.atoll`, `client.atoll` and `operator.atoll`,
//! plus for example `n3.node.atoll` for a node. webpki already verifies names, so this module does
//! not parse X.509.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use atoll_ring::NodeId;
use atoll_wire::{Role, Roles};
use rustls::{
    CertificateError,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::{ParsedCertificate, WebPkiClientVerifier},
    sign::CertifiedKey,
};

use crate::{
    small_file::{self, SETTINGS_BYTES_MAX},
    validity::Validity,
};

/// A certificate, its key, and the authority it is checked against.
pub struct Identity {
    pub(crate) authority: CertificateDer<'static>,
    pub(crate) certificate: CertificateDer<'static>,
    pub(crate) key: PrivateKeyDer<'static>,
    roles: Roles,
    validity: Validity,
    files: IdentityFiles,
}

/// The file paths of an identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityFiles {
    /// The authority's certificate.
    pub authority: PathBuf,
    /// Our certificate.
    pub certificate: PathBuf,
    /// Our key.
    pub key: PathBuf,
}

/// The reason why an identity is unusable. Each message names the file and, where possible, the
/// fix.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A file has invalid content.
    #[error("{path} contains no usable {expected}: {reason}")]
    Unusable {
        /// The file.
        path: PathBuf,
        /// The expected content.
        expected: &'static str,
        /// The cause.
        reason: String,
    },
    /// A secret file is accessible to other users.
    #[error("{path} is readable by others (mode {mode:03o}); run: chmod 600 {path}")]
    Exposed {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The certificate lacks the required role.
    #[error("the certificate {path} is not valid for {role}")]
    Role {
        /// The file.
        path: PathBuf,
        /// The role that is missing.
        role: String,
    },
    /// The certificate was not signed by the configured authority.
    #[error("{certificate} was not signed by {authority}: {reason}")]
    OtherAuthority {
        /// The certificate.
        certificate: PathBuf,
        /// The authority.
        authority: PathBuf,
        /// The verifier's error message.
        reason: String,
    },
    /// The key belongs to another certificate.
    #[error("{key} is not the key of {certificate}; use both files from the same directory")]
    OtherKey {
        /// The certificate.
        certificate: PathBuf,
        /// The key.
        key: PathBuf,
    },
    /// The certificate has expired.
    #[error("{path} has expired; renew it: atoll cluster renew")]
    Expired {
        /// The certificate.
        path: PathBuf,
    },
    /// The certificate is not valid yet.
    #[error("{path} is not valid yet; check this machine's clock")]
    TooEarly {
        /// The certificate.
        path: PathBuf,
    },
}

impl Identity {
    /// Loads an identity from PEM files. The key must be readable by its owner only.
    ///
    /// # Errors
    /// See [`IdentityError`].
    pub fn load(authority: &Path, certificate: &Path, key: &Path) -> Result<Self, IdentityError> {
        check_private(key)?;
        let certificate_der = read_certificate(certificate)?;
        let no_certificate = || IdentityError::Unusable {
            path: certificate.into(),
            expected: "certificate",
            reason: "not X.509".into(),
        };
        let roles = roles_of(&certificate_der).ok_or_else(no_certificate)?;
        let validity = Validity::from_certificate(&certificate_der).ok_or_else(no_certificate)?;
        Ok(Identity {
            files: IdentityFiles {
                authority: authority.into(),
                certificate: certificate.into(),
                key: key.into(),
            },
            authority: read_certificate(authority)?,
            key: PrivateKeyDer::from_pem_slice(&read(key)?).map_err(|reason| {
                IdentityError::Unusable {
                    path: key.into(),
                    expected: "private key",
                    reason: reason.to_string(),
                }
            })?,
            certificate: certificate_der,
            roles,
            validity,
        })
    }

    /// Returns the paths from which the identity was loaded.
    pub fn files(&self) -> &IdentityFiles {
        &self.files
    }

    /// Returns a hash of the certificate and key.
    pub(crate) fn fingerprint(&self) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new();
        for part in [self.certificate.as_ref(), self.key.secret_der()] {
            hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
        }
        hasher.finalize()
    }

    /// Returns the last second in which the certificate is valid.
    pub fn expires(&self) -> SystemTime {
        self.validity.until
    }

    /// Checks that peers would accept the identity at `now`: it is signed by its authority, is
    /// within its validity period, and has a matching key. [`Identity::load`] omits this check, so
    /// that a node can start with an expired certificate and have it renewed while running.
    ///
    /// # Errors
    /// See [`IdentityError`].
    pub fn check(&self, now: SystemTime) -> Result<(), IdentityError> {
        let IdentityFiles { authority, certificate, key } = &self.files;
        let signed = signed_by(&self.certificate, &self.authority, self.validity);
        let opens_connections = signed.map_err(|reason| IdentityError::OtherAuthority {
            certificate: certificate.clone(),
            authority: authority.clone(),
            reason,
        })?;
        if !opens_connections {
            let path = certificate.clone();
            return Err(IdentityError::Role { path, role: "opening connections".into() });
        }
        let pair = CertifiedKey::from_der(
            vec![self.certificate.clone()],
            self.key.clone_key(),
            &rustls::crypto::ring::default_provider(),
        );
        if pair.is_err() {
            let (certificate, key) = (certificate.clone(), key.clone());
            return Err(IdentityError::OtherKey { certificate, key });
        }
        if now < self.validity.from {
            return Err(IdentityError::TooEarly { path: certificate.clone() });
        }
        if now >= self.validity.until + std::time::Duration::from_secs(1) {
            return Err(IdentityError::Expired { path: certificate.clone() });
        }
        Ok(())
    }

    /// Returns the roles in the certificate.
    pub fn roles(&self) -> Roles {
        self.roles
    }

    /// Returns true if the certificate belongs to this node.
    pub fn is_for_node(&self, node: NodeId) -> bool {
        is_for_node(&self.certificate, node)
    }
}

/// Checks that a secret file is accessible only to its owner.
///
/// # Errors
/// [`IdentityError::Exposed`], or [`IdentityError::Read`] if the file does not exist.
pub fn check_private(path: &Path) -> Result<(), IdentityError> {
    use std::os::unix::fs::PermissionsExt as _;
    let mode = fs::metadata(path)
        .map_err(|source| IdentityError::Read { path: path.into(), source })?
        .permissions()
        .mode()
        & 0o777;
    if mode & 0o077 != 0 {
        return Err(IdentityError::Exposed { path: path.into(), mode });
    }
    Ok(())
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, IdentityError> {
    small_file::read(path, SETTINGS_BYTES_MAX)
        .map_err(|source| IdentityError::Read { path: path.into(), source })
}

pub(crate) fn read_certificate(path: &Path) -> Result<CertificateDer<'static>, IdentityError> {
    CertificateDer::from_pem_slice(&read(path)?).map_err(|reason| IdentityError::Unusable {
        path: path.into(),
        expected: "certificate",
        reason: reason.to_string(),
    })
}

/// Verifies that the authority signed the certificate, ignoring expiry. Returns `Ok(false)` if it
/// is not valid for client authentication, and the verifier's message if the signature check fails.
pub(crate) fn signed_by(
    certificate: &CertificateDer<'_>,
    authority: &CertificateDer<'static>,
    validity: Validity,
) -> Result<bool, String> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(authority.clone()).map_err(|error| error.to_string())?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
        .build()
        .map_err(|error| error.to_string())?;
    let since_1970 = validity.until.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let verification_time = UnixTime::since_unix_epoch(since_1970);
    match verifier.verify_client_cert(certificate, &[], verification_time) {
        Ok(_) => Ok(true),
        Err(rustls::Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        )) => Ok(false),
        Err(error) => Err(error.to_string()),
    }
}

/// Returns the roles in a certificate, or `None` if it is malformed.
pub(crate) fn roles_of(certificate: &CertificateDer<'_>) -> Option<Roles> {
    ParsedCertificate::try_from(certificate).ok()?;
    let roles: Vec<Role> = Role::ALL
        .into_iter()
        .filter(|role| is_valid_for_name(certificate, &role_name(*role)))
        .collect();
    Some(Roles::new(&roles))
}

/// Returns true if the certificate belongs to this node.
pub(crate) fn is_for_node(certificate: &CertificateDer<'_>, node: NodeId) -> bool {
    is_valid_for_name(certificate, &node_name(node))
}

/// Returns true if the certificate is valid for a DNS name or address.
pub(crate) fn is_valid_for_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let Ok(parsed) = ParsedCertificate::try_from(certificate) else { return false };
    let Ok(name) = ServerName::try_from(name) else { return false };
    rustls::client::verify_server_name(&parsed, &name).is_ok()
}

/// Returns the DNS name that represents a role.
pub(crate) fn role_name(role: Role) -> String {
    format!("{role}.atoll")
}

/// Returns the DNS name that represents a node.
pub(crate) fn node_name(node: NodeId) -> String {
    format!("n{}.node.atoll", node.0)
}

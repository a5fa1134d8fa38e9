//! The cluster's certificate authority.
//!
//! It issues and renews the certificates of nodes, clients and operators. There is no mode without
//! certificates, because even a local testnet can create an authority instantly.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::OnceLock,
    time::{Duration, SystemTime},
};

use atoll_ring::NodeId;
use atoll_wire::Role;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SerialNumber, SubjectPublicKeyInfo,
};
use rustls::{
    pki_types::{CertificateDer, pem::PemObject as _},
    server::ParsedCertificate,
};
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, prelude::FromDer as _};

use crate::{
    IdentityError,
    holder::{CertificateHolder, SUBJECT, new_serial},
    identity::{check_private, node_name, read, read_certificate, role_name, signed_by},
    issued::{IssuedCertificate, REGISTER},
    removal_record,
    validity::Validity,
};

/// Signs certificates.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
    /// The certificate in its original PEM form.
    pem: String,
    /// The path of the register (the log of issued certificates), next to the key. Unset until the
    /// key has a path.
    register: OnceLock<PathBuf>,
}

/// An error from creating or renewing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// A file cannot be written.
    #[error("cannot write {path}: {source}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Key or certificate generation failed.
    #[error("cannot generate a certificate: {0}")]
    Generate(#[from] rcgen::Error),
    /// A required file is unusable.
    #[error(transparent)]
    File(#[from] IdentityError),
    /// The removal record next to the key cannot be read.
    #[error(transparent)]
    Record(#[from] removal_record::RecordError),
    /// The certificate to renew was issued by another authority.
    #[error("{} was not signed by this cluster's authority: {reason}", path.display())]
    Foreign {
        /// The certificate.
        path: PathBuf,
        /// The verifier's error message.
        reason: String,
    },
    /// The certificate would expire after its authority.
    #[error(
        "the requested validity is too long: the authority itself expires in {days_left} days; \
         specify fewer days"
    )]
    Outlives {
        /// The authority's remaining validity in full days.
        days_left: u64,
    },
}

impl Authority {
    /// Creates an authority that is named after the cluster and valid for ten years.
    ///
    /// # Errors
    /// [`AuthorityError::Generate`] if the system's random source fails.
    pub fn create(cluster: &str) -> Result<Self, AuthorityError> {
        let mut params = CertificateParams::new(Vec::<String>::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // By default, rcgen uses one fixed name and a validity of two thousand years.
        params.distinguished_name = distinguished_name(&format!("atoll authority of {cluster}"));
        set_validity(&mut params, Duration::from_secs(10 * 365 * 86_400));
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?;
        Ok(Authority {
            pem: certificate.pem(),
            certificate: certificate.der().clone(),
            issuer: Issuer::new(params, key),
            register: OnceLock::new(),
        })
    }

    /// Loads an authority from its certificate and key. The key must be readable only by its owner.
    ///
    /// # Errors
    /// [`AuthorityError::File`] if the files are missing, too permissive, corrupt or mismatched.
    pub fn open(certificate: &Path, key: &Path) -> Result<Self, AuthorityError> {
        check_private(key)?;
        let unusable = |path: &Path, expected: &'static str, reason: String| {
            IdentityError::Unusable { path: path.into(), expected, reason }
        };
        let pair = String::from_utf8_lossy(&read(key)?).into_owned();
        let pair = KeyPair::from_pem(&pair)
            .map_err(|error| unusable(key, "private key", error.to_string()))?;
        let pem = String::from_utf8_lossy(&read(certificate)?).into_owned();
        let der = CertificateDer::from_pem_slice(pem.as_bytes())
            .map_err(|error| unusable(certificate, "certificate", error.to_string()))?;
        let certified_key = ParsedCertificate::try_from(&der)
            .map_err(|error| unusable(certificate, "certificate", error.to_string()))?
            .subject_public_key_info()
            .to_vec();
        if certified_key != pair.subject_public_key_info() {
            let (certificate, key) = (certificate.into(), key.into());
            return Err(IdentityError::OtherKey { certificate, key }.into());
        }
        let issuer = Issuer::from_ca_cert_der(&der, pair)
            .map_err(|error| unusable(certificate, "authority", error.to_string()))?;
        let register = key.with_file_name(REGISTER).into();
        Ok(Authority { issuer, certificate: der, pem, register })
    }

    /// Writes the authority's certificate as a world-readable file.
    ///
    /// # Errors
    /// [`AuthorityError::Write`].
    pub fn write_certificate(&self, path: &Path) -> Result<(), AuthorityError> {
        write(path, &self.pem, 0o644)
    }

    /// Writes the authority's key, readable only by its owner. The key allows issuing node and
    /// operator certificates.
    ///
    /// # Errors
    /// [`AuthorityError::Write`].
    pub fn write_key(&self, path: &Path) -> Result<(), AuthorityError> {
        let _ = self.register.set(path.with_file_name(REGISTER));
        write(path, &self.issuer.key().serialize_pem(), 0o600)
    }

    /// Issues a certificate that identifies a node and is valid for inbound and outbound
    /// connections.
    ///
    /// # Errors
    /// See [`AuthorityError`].
    pub fn issue_node(
        &self,
        node: NodeId,
        validity_period: Duration,
        certificate: &Path,
        key: &Path,
    ) -> Result<(), AuthorityError> {
        let names = vec![role_name(Role::Node), node_name(node)];
        let usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(names, &node.to_string(), usages, validity_period, certificate, key)
    }

    /// Issues a client certificate with the given roles and the name `user`.
    ///
    /// # Errors
    /// See [`AuthorityError`].
    pub fn issue_user(
        &self,
        roles: &[Role],
        validity_period: Duration,
        certificate: &Path,
        key: &Path,
    ) -> Result<(), AuthorityError> {
        self.issue_user_named("user", roles, validity_period, certificate, key)
    }

    /// Issues a client certificate with the given roles and name. Grants refer to this name.
    ///
    /// # Errors
    /// See [`AuthorityError`].
    pub fn issue_user_named(
        &self,
        name: &str,
        roles: &[Role],
        validity_period: Duration,
        certificate: &Path,
        key: &Path,
    ) -> Result<(), AuthorityError> {
        let names = roles.iter().map(|role| role_name(*role)).collect();
        let usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(names, name, usages, validity_period, certificate, key)
    }

    /// Replaces a certificate with one that has the same names and usages and is valid from now.
    /// Returns its expiry time.
    ///
    /// The key is reused unless `new_key` gives a path for a new one. Reuse has three advantages:
    /// the key does not need to be available here; only one file changes, so certificate and key
    /// never mismatch; and a node that restarts later can still reset the connections of its
    /// previous process, because the reset key derives from the private key. Use a new key if the
    /// old one may be compromised.
    ///
    /// # Errors
    /// See [`AuthorityError`]. The certificate must have been issued by this authority.
    pub fn renew(
        &self,
        certificate: &Path,
        new_key: Option<&Path>,
        validity_period: Duration,
    ) -> Result<SystemTime, AuthorityError> {
        let previous = read_certificate(certificate)?;
        let unusable = |reason: String| {
            AuthorityError::File(IdentityError::Unusable {
                path: certificate.into(),
                expected: "certificate",
                reason,
            })
        };
        let (_, parsed) =
            X509Certificate::from_der(&previous).map_err(|error| unusable(error.to_string()))?;
        let validity = Validity::from_certificate(&previous)
            .ok_or_else(|| unusable("no valid validity period".into()))?;
        signed_by(&previous, &self.certificate, validity)
            .map_err(|reason| AuthorityError::Foreign { path: certificate.into(), reason })?;
        let holder = CertificateHolder::from_certificate(&previous)
            .ok_or_else(|| unusable("no valid user name".into()))?;
        let mut names = names_in(&parsed);
        // A revoked key may have been stolen, so only a new key ends a revocation.
        if new_key.is_some() {
            holder.names().try_for_each(|name| self.list_revocations(name, &mut names))?;
        }
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name = distinguished_name(&format!("{SUBJECT}{}", holder.name));
        params.extended_key_usages = usages_in(&parsed);
        let (signed, expires) = match new_key {
            None => {
                let public = SubjectPublicKeyInfo::from_der(parsed.public_key().raw)?;
                self.sign(params, &public, validity_period)?
            }
            Some(path) => {
                let pair = KeyPair::generate()?;
                let signed = self.sign(params, &pair, validity_period)?;
                // Write the key first, so that a reader of the new certificate finds the matching
                // key.
                write(path, &pair.serialize_pem(), 0o600)?;
                signed
            }
        };
        write(certificate, &signed, 0o644)?;
        Ok(expires)
    }

    /// Adds the recorded revocations of a user or node to the DNS names of its next certificate, so
    /// that they do not apply to that certificate.
    fn list_revocations(&self, name: &str, names: &mut Vec<String>) -> Result<(), AuthorityError> {
        let Some(register) = self.register.get() else { return Ok(()) };
        let recorded = removal_record::load_any(removal_record::parent_dir(register))?;
        for id in recorded.revocations_of(name).map(|id| id.to_string()) {
            if !names.contains(&id) {
                names.push(id);
            }
        }
        Ok(())
    }

    fn issue(
        &self,
        mut names: Vec<String>,
        name: &str,
        usages: Vec<ExtendedKeyUsagePurpose>,
        validity_period: Duration,
        certificate: &Path,
        key: &Path,
    ) -> Result<(), AuthorityError> {
        self.list_revocations(name, &mut names)?;
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name = distinguished_name(&format!("{SUBJECT}{name}"));
        params.extended_key_usages = usages;
        let pair = KeyPair::generate()?;
        let (signed, _) = self.sign(params, &pair, validity_period)?;
        write(key, &pair.serialize_pem(), 0o600)?;
        write(certificate, &signed, 0o644)
    }

    fn sign(
        &self,
        mut params: CertificateParams,
        public: &impl PublicKeyData,
        validity_period: Duration,
    ) -> Result<(String, SystemTime), AuthorityError> {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let serial = new_serial().map_err(|_| rcgen::Error::RingUnspecified)?;
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        set_validity(&mut params, validity_period);
        let expires = SystemTime::from(params.not_after);
        if let Some(authority_validity) = Validity::from_certificate(&self.certificate)
            && expires > authority_validity.until
        {
            let remaining =
                authority_validity.until.duration_since(SystemTime::now()).unwrap_or_default();
            return Err(AuthorityError::Outlives { days_left: remaining.as_secs() / 86_400 });
        }
        let signed = params.signed_by(public, &self.issuer)?;
        if let (Some(register), Some(holder)) =
            (self.register.get(), CertificateHolder::from_certificate(signed.der()))
        {
            let CertificateHolder { name, roles, serial, issued_after, .. } = holder;
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            let signed_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
            let issued =
                IssuedCertificate { name, roles, serial, signed_ms, until: expires, issued_after };
            let failed = |source| AuthorityError::Write { path: register.clone(), source };
            issued.append_to(register).map_err(failed)?;
        }
        Ok((signed.pem(), expires))
    }
}

pub(crate) fn names_in(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return Vec::new() };
    let dns = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        _ => None, // Atoll issues only DNS names.
    };
    names.value.general_names.iter().filter_map(dns).collect()
}

fn usages_in(certificate: &X509Certificate<'_>) -> Vec<ExtendedKeyUsagePurpose> {
    let Ok(Some(usages)) = certificate.extended_key_usage() else { return Vec::new() };
    let candidates = [
        (usages.value.server_auth, ExtendedKeyUsagePurpose::ServerAuth),
        (usages.value.client_auth, ExtendedKeyUsagePurpose::ClientAuth),
    ];
    candidates.into_iter().filter(|(is_set, _)| *is_set).map(|(_, usage)| usage).collect()
}

fn distinguished_name(name: &str) -> DistinguishedName {
    let mut full = DistinguishedName::new();
    full.push(DnType::CommonName, name);
    full
}

/// Sets the validity period, backdated by an hour to tolerate clock skew.
fn set_validity(params: &mut CertificateParams, validity_period: Duration) {
    let now = time::OffsetDateTime::now_utc();
    params.not_before = now - time::Duration::hours(1);
    params.not_after = now + validity_period;
}

/// Writes a file atomically, without ever giving it wider permissions than `mode`.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), AuthorityError> {
    use std::os::unix::fs::OpenOptionsExt as _;
    let write = || {
        let next = path.with_extension("new");
        let _ = fs::remove_file(&next);
        let mut file =
            fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&next)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&next, path)
    };
    write().map_err(|source| AuthorityError::Write { path: path.into(), source })
}

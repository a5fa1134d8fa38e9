//! TLS over TCP: for the HTTP and Redis doors, whose callers are no members of the cluster.
//!
//! [`Https`] shows a certificate that is not the cluster's: one that browsers and programs trust by their own rules. It asks callers for none. Its
//! files are read again every [`LOOK_EVERY`], as a node's are (`renewal.rs`), and what they hold is shown from the next handshake on. A pair that is
//! of no use, such as a new certificate whose key has not been written yet, changes nothing.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::RwLock;
use rustls::{
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;

use crate::{
    IdentityError,
    identity::{check_private, holds, read},
    renewal::LOOK_EVERY,
};

/// Accepts TLS connections with a certificate that follows its files. Clones share it.
#[derive(Clone)]
pub struct Https {
    shown: Arc<Shown>,
    acceptor: TlsAcceptor,
}

/// The certificate of the next handshake.
#[derive(Debug)]
struct Shown {
    certificate: PathBuf,
    key: PathBuf,
    pair: RwLock<Arc<CertifiedKey>>,
}

impl Https {
    /// Loads PEM files: a certificate, behind it those that lead to its authority, and its key, which its owner alone may read.
    ///
    /// # Errors
    /// See [`IdentityError`].
    pub fn load(certificate: &Path, key: &Path) -> Result<Self, IdentityError> {
        let pair = RwLock::new(Arc::new(pair(certificate, key)?));
        let shown = Arc::new(Shown { certificate: certificate.into(), key: key.into(), pair });
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider has TLS 1.3")
            .with_no_client_auth()
            .with_cert_resolver(shown.clone());
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Https { shown, acceptor: TlsAcceptor::from(Arc::new(config)) })
    }

    /// The handshake, without a limit of its own.
    ///
    /// # Errors
    /// The caller speaks no TLS 1.3, does not trust the certificate, or has gone.
    pub async fn accept<S>(
        &self,
        socket: S,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Unpin + use<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        self.acceptor.accept(socket).await
    }

    /// Whether the certificate is good for this name or address.
    pub fn names(&self, host: &str) -> bool {
        holds(&self.shown.pair().cert[0], host)
    }

    /// Reads the files again every [`LOOK_EVERY`], for ever.
    pub async fn follow_files(self) {
        let mut refused = String::new();
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let shown = self.shown.clone();
            // the files may lie on a disk that does not answer, which must not hold up requests
            let Ok(looked) = tokio::task::spawn_blocking(move || shown.look()).await else {
                return; // the runtime ends
            };
            let problem = looked.err().map(|error| error.to_string()).unwrap_or_default();
            if !problem.is_empty() && problem != refused {
                tracing::error!(problem, "certificate not renewed; the former one stays");
            }
            refused = problem;
        }
    }
}

impl Shown {
    fn pair(&self) -> Arc<CertifiedKey> {
        self.pair.read().clone()
    }

    /// Shows what the files hold, if it is good.
    fn look(&self) -> Result<(), IdentityError> {
        let pair = pair(&self.certificate, &self.key)?;
        // equal certificates have equal keys
        if pair.cert != self.pair().cert {
            tracing::info!("certificate renewed");
            *self.pair.write() = Arc::new(pair);
        }
        Ok(())
    }
}

impl ResolvesServerCert for Shown {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.pair())
    }
}

/// A certificate and its key.
fn pair(certificate: &Path, key: &Path) -> Result<CertifiedKey, IdentityError> {
    check_private(key)?;
    let unusable = |path: &Path, what, reason: String| {
        let path = path.into();
        IdentityError::Unusable { path, what, reason }
    };
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(certificate)?).collect();
    let chain = chain.map_err(|error| unusable(certificate, "certificate", error.to_string()))?;
    if chain.is_empty() {
        return Err(unusable(certificate, "certificate", "it has no PEM section of one".into()));
    }
    let secret = PrivateKeyDer::from_pem_slice(&read(key)?)
        .map_err(|error| unusable(key, "private key", error.to_string()))?;
    let provider = rustls::crypto::ring::default_provider();
    CertifiedKey::from_der(chain, secret, &provider).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => {
            IdentityError::OtherKey { certificate: certificate.into(), key: key.into() }
        }
        other => unusable(certificate, "certificate with this key", other.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _};

    use super::*;

    /// Writes a new certificate for this name, and its key.
    fn write(certificate: &Path, key: &Path, name: &str) {
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate");
        fs::write(certificate, made.cert.pem()).expect("writable");
        fs::write(key, made.signing_key.serialize_pem()).expect("writable");
        fs::set_permissions(key, fs::Permissions::from_mode(0o600)).expect("ours");
    }

    /// A new pair takes the place of the former one. Until both files are there, and while the key is open to others, nothing changes.
    #[test]
    fn a_certificate_follows_its_files() {
        let folder = tempfile::tempdir().expect("a folder");
        let [certificate, key, other] =
            ["a.crt", "a.key", "b"].map(|name| folder.path().join(name));
        write(&certificate, &key, "a.example");
        let https = Https::load(&certificate, &key).expect("good files");
        let shows = |name: &str| https.names(name);
        assert!(shows("a.example") && !shows("b.example") && !shows("127.0.0.1"));
        https.shown.look().expect("nothing new");

        write(&other, &key, "127.0.0.1");
        let half = https.shown.look().expect_err("the key of another certificate");
        assert!(matches!(half, IdentityError::OtherKey { .. }) && shows("a.example"), "{half}");
        fs::rename(&other, &certificate).expect("the same folder");
        fs::set_permissions(&key, fs::Permissions::from_mode(0o640)).expect("ours");
        let open = https.shown.look().expect_err("others read the key");
        assert!(matches!(open, IdentityError::Exposed { mode: 0o640, .. }) && shows("a.example"));
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).expect("ours");
        https.shown.look().expect("both are there");
        assert!(shows("127.0.0.1") && !shows("a.example"));

        fs::write(&certificate, "no certificate").expect("writable");
        assert!(matches!(https.shown.look(), Err(IdentityError::Unusable { .. })));
        assert!(shows("127.0.0.1") && Https::load(&certificate, &key).is_err());
    }
}

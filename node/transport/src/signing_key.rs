//! New private keys, and the private key of a CA in any format that TLS supports.
//!
//! rcgen reads only PKCS#8, but cert-manager and Vault deliver PKCS#1 and SEC1 by default.

use rcgen::{Issuer, KeyPair, SignatureAlgorithm};
use rustls::{
    SignatureScheme,
    pki_types::{CertificateDer, PrivateKeyDer},
    sign::Signer,
};
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

/// Signs certificates on behalf of rcgen.
pub(crate) struct SigningKey {
    signer: Box<dyn Signer>,
    algorithm: &'static SignatureAlgorithm,
    public_key: Vec<u8>,
}

/// Generates a key on the curve P-256. With P-384, the default of rcgen, a handshake would cost
/// more than ten times as much CPU time.
pub(crate) fn generate() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Returns an issuer for this key and its certificate, or `None` if the key belongs to another
/// certificate. The error is the reason why either is unusable.
pub(crate) fn issuer(
    certificate: &CertificateDer<'_>,
    key: &PrivateKeyDer<'_>,
) -> Result<Option<Issuer<'static, SigningKey>>, String> {
    let key = rustls::crypto::ring::sign::any_supported_type(key).map_err(|e| e.to_string())?;
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|e| e.to_string())?;
    if key.public_key().is_none_or(|public| *public != *parsed.public_key().raw) {
        return Ok(None);
    }
    let schemes = [
        (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
        (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
        (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
        (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
    ];
    let (signer, algorithm) = schemes
        .into_iter()
        .find_map(|(scheme, algorithm)| Some((key.choose_scheme(&[scheme])?, algorithm)))
        .ok_or("unsupported key type")?;
    let public_key = parsed.public_key().subject_public_key.data.to_vec();
    let issuer =
        Issuer::from_ca_cert_der(certificate, SigningKey { signer, algorithm, public_key });
    issuer.map(Some).map_err(|error| error.to_string())
}

impl rcgen::PublicKeyData for SigningKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public_key
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl rcgen::SigningKey for SigningKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer.sign(message).map_err(|_| rcgen::Error::RingUnspecified)
    }
}

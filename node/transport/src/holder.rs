//! The holder of a certificate: who speaks on a connection, as the authority has written it down.

use std::{
    sync::{Arc, OnceLock},
    time::SystemTime,
};

use atoll_wire::{Access, Roles, Serial};
use rustls::{crypto::GetRandomFailed, pki_types::CertificateDer};
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

use crate::{identity::roles_of, validity::Validity};

/// What stands before the name in each certificate.
pub(crate) const SUBJECT: &str = "atoll ";

/// Bytes of a serial number, of which the first six are the time at which it was signed.
const SERIAL_BYTES: usize = 16;
const RANDOM_BITS: u32 = 80;

/// Whose certificate it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The user, or the node: `n3`.
    pub name: String,
    /// What it may speak as.
    pub roles: Roles,
    /// Of this certificate alone.
    pub serial: Serial,
    /// When it was signed, in milliseconds since 1970.
    pub signed_ms: u64,
    /// Equal for equal names and for no others.
    pub id: u128,
}

impl Holder {
    /// Somebody of this name with a certificate that was never signed.
    pub fn named(name: &str, roles: Roles) -> Arc<Holder> {
        let id = id_of(name);
        Arc::new(Holder { name: name.into(), roles, serial: Serial(0), signed_ms: 0, id })
    }

    /// This process, when it speaks to itself, and everybody on a network without certificates.
    pub(crate) fn of_memory(is_node: bool) -> Arc<Holder> {
        use atoll_wire::Role;
        static ALL: OnceLock<[Arc<Holder>; 2]> = OnceLock::new();
        let [user, node] = ALL.get_or_init(|| {
            let user = Holder::named("user", Roles::of(&[Role::Client, Role::Operator]));
            [user, Holder::named("node", Roles::of(&[Role::Node]))]
        });
        if is_node { node.clone() } else { user.clone() }
    }

    /// What stands in a certificate; none if it is none.
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Option<Holder> {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        let subject = parsed.subject().iter_common_name().next()?.as_str().ok()?;
        let name = subject.strip_prefix(SUBJECT).unwrap_or(subject);
        let serial = parsed.raw_serial();
        let number = serial.iter().fold(0u128, |number, byte| number << 8 | u128::from(*byte));
        // A certificate that another tool signed has no time in its serial number.
        let signed_ms = match serial.len() == SERIAL_BYTES {
            true => number >> RANDOM_BITS,
            false => {
                let from = Validity::of(certificate)?.from;
                from.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_millis()
            }
        };
        Some(Holder {
            name: name.into(),
            roles: roles_of(certificate)?,
            serial: Serial(number),
            signed_ms: u64::try_from(signed_ms).ok()?,
            id: id_of(name),
        })
    }

    /// Whether its certificate is revoked.
    pub fn is_revoked(&self, access: &Access) -> bool {
        access.revoked_since(&self.name, self.serial, self.signed_ms).is_some()
    }
}

/// A serial number that is signed now: with the time in front, so that all that were signed before a moment can be revoked.
pub(crate) fn new_serial() -> Result<[u8; SERIAL_BYTES], GetRandomFailed> {
    let mut random = [0; SERIAL_BYTES];
    rustls::crypto::ring::default_provider().secure_random.fill(&mut random)?;
    let random = u128::from_be_bytes(random) >> (u128::BITS - RANDOM_BITS);
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Ok((now.as_millis() << RANDOM_BITS | random).to_be_bytes())
}

fn id_of(name: &str) -> u128 {
    let hash = blake3::hash(name.as_bytes());
    u128::from_le_bytes(*hash.as_bytes().first_chunk().expect("it has 32"))
}

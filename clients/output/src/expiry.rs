//! Warnings about certificate expiry.

#![expect(clippy::disallowed_methods, reason = "certificates use the local clock")]

use std::{
    fmt,
    time::{Duration, SystemTime},
};

use atoll_client::Profile;
use atoll_transport::{Identity, renewal::EXPIRY_WARNING_PERIOD};

/// The expiry time of a certificate, relative to the current time.
#[derive(Clone, Copy, Debug)]
pub struct CertificateExpiry {
    expires: SystemTime,
    now: SystemTime,
}

impl CertificateExpiry {
    /// Creates the expiry of a certificate that is valid until `expires`.
    pub fn at(expires: SystemTime) -> Self {
        CertificateExpiry { expires, now: SystemTime::now() }
    }

    /// Converts the expiry time in a node's status. Returns `None` if the node reports none.
    pub fn from_node_status(expires_ms: u64) -> Option<Self> {
        let since_epoch = Duration::from_millis(expires_ms);
        (expires_ms != 0).then(|| CertificateExpiry::at(SystemTime::UNIX_EPOCH + since_epoch))
    }

    /// Reads the expiry of the profile's client certificate. Returns `None` if the certificate
    /// cannot be loaded; connecting reports that error.
    pub fn from_profile(profile: &Profile) -> Option<Self> {
        let identity = Identity::load(&profile.ca, &profile.certificate, &profile.key).ok()?;
        Some(CertificateExpiry::at(identity.expires()))
    }

    /// Returns true if the certificate is within the warning period or has expired.
    pub fn expires_soon(&self) -> bool {
        self.now + EXPIRY_WARNING_PERIOD > self.expires
    }

    /// Returns true if the certificate has expired.
    pub fn is_expired(&self) -> bool {
        self.now > self.expires
    }

    /// Returns the expiry time in RFC 3339 format.
    pub fn date(&self) -> String {
        humantime::format_rfc3339_seconds(self.expires).to_string()
    }

    /// Formats the expiry warning for the user of `profile`.
    pub fn client_warning(&self, profile: &Profile) -> String {
        let path = profile.certificate.display();
        format!("client certificate {path} {self}; run `atoll cluster renew DIR NAME`")
    }
}

impl fmt::Display for CertificateExpiry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let days = |time: Duration| time.as_secs() / 86_400;
        match self.expires.duration_since(self.now) {
            Ok(remaining) => match days(remaining) {
                0 => write!(f, "expires within a day"),
                1 => write!(f, "expires in a day"),
                days => write!(f, "expires in {days} days"),
            },
            Err(overdue) => match days(overdue.duration()) {
                0 => write!(f, "has expired"),
                1 => write!(f, "expired a day ago"),
                days => write!(f, "expired {days} days ago"),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400;

    #[test]
    fn message_and_warning_change_at_each_boundary() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1000 * DAY);
        let cases = [
            (1031 * DAY, "expires in 31 days", false, false),
            (1030 * DAY, "expires in 30 days", false, false),
            (1030 * DAY - 1, "expires in 29 days", true, false),
            (1002 * DAY - 1, "expires in a day", true, false),
            (1001 * DAY - 1, "expires within a day", true, false),
            (1000 * DAY - 1, "has expired", true, true),
            (999 * DAY, "expired a day ago", true, true),
            (995 * DAY, "expired 5 days ago", true, true),
        ];
        for (expires, message, near, expired) in cases {
            let expires = SystemTime::UNIX_EPOCH + Duration::from_secs(expires);
            let expiry = CertificateExpiry { expires, now };
            assert_eq!(expiry.to_string(), message);
            assert_eq!((expiry.expires_soon(), expiry.is_expired()), (near, expired), "{message}");
        }
        assert!(
            CertificateExpiry::from_node_status(0).is_none(),
            "0 means that the expiry is unknown"
        );
        assert_eq!(
            CertificateExpiry::from_node_status(1000).unwrap().date(),
            "1970-01-01T00:00:01Z"
        );
    }
}

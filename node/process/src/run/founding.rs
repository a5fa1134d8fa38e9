//! The rules that keep empty hosts from founding a second cluster with the same credentials.
//!
//! Hosts that have all lost their data directories cannot tell that from a first start, so the
//! evidence is stored with the credentials: each member writes the cluster's ID into a file
//! `founded` beside its key. Because credentials may be read-only, or be copied to the hosts again,
//! they also found a cluster only while their CA is new.

#![expect(clippy::disallowed_methods, reason = "there is no cluster time before the founding")]

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    time::{Duration, SystemTime},
};

use atoll_ring::ClusterId;
use atoll_transport::{
    holder::EMBEDDED_GATEWAY,
    small_file::{self, SETTINGS_BYTES_MAX},
    volume,
};

/// The users who may write every bucket of a new cluster: the application user that `atoll cluster
/// init` creates, and the embedded gateways, which only pass on the rights of each API token.
pub const INITIAL_WRITERS: [&str; 2] = ["client", EMBEDDED_GATEWAY];

/// The field of an initial view's file that lists those users. A view without it belongs to a
/// cluster that already has its grants.
pub const INITIAL_WRITERS_FIELD: &str = "initial_writers";

/// The name of the file with the ID of the cluster that the credentials belong to.
const FOUNDED: &str = "founded";

/// The age of a CA up to which hosts may found a cluster: a day, and the hour by which Atoll
/// backdates a certificate.
const FOUNDING_PERIOD: Duration = Duration::from_hours(25);

/// Durably records in a directory of credentials that their cluster exists.
///
/// # Errors
/// The file cannot be written, for example because the directory is read-only.
pub fn record(dir: &Path, cluster: ClusterId) -> io::Result<()> {
    let path = dir.join(FOUNDED);
    let text = format!("{cluster}\n");
    if read(&path).is_ok_and(|recorded| recorded == text) {
        return Ok(());
    }
    // The mode is that of a certificate, so that the directory can still be copied as before.
    let mut file = File::create(&path)?;
    drop(file.set_permissions(fs::Permissions::from_mode(0o644)));
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    volume::sync_dir(dir)
}

/// Checks that credentials may found a cluster. `dir` contains their key, and their oldest CA is
/// valid from `ca_since`. The error is the reason why they may not.
pub(super) fn check(
    dir: &Path,
    ca_since: Option<SystemTime>,
    wildcard: ClusterId,
) -> Result<(), String> {
    let path = dir.join(FOUNDED);
    let is_unused = match read(&path) {
        // New credentials may have been copied over those of another cluster.
        Ok(text) => text.trim().parse().is_ok_and(|cluster| !wildcard.matches(cluster)),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    if !is_unused {
        return Err(format!("{} shows that its credentials already have one", path.display()));
    }
    if ca_since.is_none_or(|since| SystemTime::now() > since + FOUNDING_PERIOD) {
        return Err("its CA is more than a day old and may already have one".into());
    }
    Ok(())
}

fn read(path: &Path) -> io::Result<String> {
    small_file::read_text(path, SETTINGS_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_found_a_cluster_only_while_they_are_new_and_unused() {
        let dir = tempfile::tempdir().unwrap();
        let wildcard = ClusterId::for_secret(&[1; 32]);
        let may_found = |age_hours| {
            let since = SystemTime::now() - Duration::from_hours(age_hours);
            check(dir.path(), Some(since), wildcard).is_ok()
        };
        assert!(may_found(1) && may_found(24) && !may_found(26));
        record(dir.path(), ClusterId::for_secret(&[2; 32]).instance(1, [1; 5])).unwrap();
        assert!(may_found(1), "the record is that of other credentials");
        record(dir.path(), wildcard.instance(1, [1; 5])).unwrap();
        assert!(!may_found(1));
        fs::write(dir.path().join(FOUNDED), "").unwrap();
        assert!(!may_found(1), "a torn record counts");
    }
}

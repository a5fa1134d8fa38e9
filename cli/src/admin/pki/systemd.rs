//! The systemd units in a cluster directory. Their sources are in `cli/server/deploy/systemd`.

use std::path::Path;

use crate::admin::pki::files::{self, FileError, PUBLIC};

/// The subdirectory of a cluster directory that holds the units.
pub(super) const UNITS_DIR: &str = "systemd";

const UNITS: [(&str, &str); 4] = [
    ("atolld.service", include_str!("../../../server/deploy/systemd/atolld.service")),
    ("atoll-gateway.service", include_str!("../../../server/deploy/systemd/atoll-gateway.service")),
    ("atoll-backup.service", include_str!("../../../server/deploy/systemd/atoll-backup.service")),
    ("atoll-backup.timer", include_str!("../../../server/deploy/systemd/atoll-backup.timer")),
];

/// Writes the units of a node, a separate gateway and the backups into a cluster directory.
pub(super) fn write_units(cluster_dir: &Path) -> Result<(), FileError> {
    let dir = cluster_dir.join(UNITS_DIR);
    files::create_private_dir(&dir)?;
    UNITS.iter().try_for_each(|(name, text)| files::write(&dir.join(name), text, PUBLIC))
}

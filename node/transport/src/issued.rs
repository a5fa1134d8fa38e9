//! The register of an authority: whom it has given which certificate, and until when.
//!
//! A file beside the authority's key, one line for each signature, tabs between its fields. It is written
//! before a certificate leaves.
//!
//! ```text
//! name  roles   serial number    signed (ms)    valid until (s)  revocations that it lists
//! ann   client  5c1f9a7e30b24d…  1766529901123  1774305901       6b0c….revocation.atoll
//! ```

use std::{
    fs,
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    time::{Duration, SystemTime},
};

use atoll_wire::{Access, RevocationId, Role, Roles, Serial};

use crate::small_file::{self, VIEW_BYTES_MAX};

/// The name of the file.
pub const REGISTER: &str = "issued.tsv";

/// A certificate that was given out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issued {
    /// The user or the node.
    pub name: String,
    /// What it may speak as.
    pub roles: Roles,
    /// Of this certificate alone.
    pub serial: Serial,
    /// When it was signed, in milliseconds since 1970.
    pub signed_ms: u64,
    /// Its last second.
    pub until: SystemTime,
    /// The revocations that the certificate lists.
    pub issued_after: Vec<RevocationId>,
}

impl Issued {
    /// Returns true if the certificate is revoked.
    pub fn is_revoked(&self, access: &Access) -> bool {
        access.is_revoked(&self.name, self.serial, &self.issued_after)
    }

    /// All that were given out, in that order; none if there is no register. A line that cannot be read is left out: a power loss may
    /// have cut off the last one.
    ///
    /// # Errors
    /// The file is there and cannot be read.
    pub fn all(register: &Path) -> io::Result<Vec<Issued>> {
        match small_file::read_text(register, VIEW_BYTES_MAX) {
            Ok(text) => Ok(text.lines().filter_map(Issued::of_line).collect()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Takes out of a register what nobody has any more.
    ///
    /// # Errors
    /// It cannot be read or written.
    pub fn retain(register: &Path, is_out: impl Fn(&Issued) -> bool) -> io::Result<()> {
        let all = Issued::all(register)?;
        if all.iter().all(&is_out) {
            return Ok(());
        }
        let next = register.with_extension("new");
        let _ = fs::remove_file(&next);
        all.iter().filter(|issued| is_out(issued)).try_for_each(|issued| issued.enter(&next))?;
        match next.exists() {
            true => fs::rename(&next, register),
            false => fs::remove_file(register),
        }
    }

    /// Enters it.
    pub(crate) fn enter(&self, register: &Path) -> io::Result<()> {
        let held = Role::ALL.into_iter().filter(|role| self.roles.contains(*role));
        let roles = held.map(Role::word).collect::<Vec<_>>().join(",");
        let until = self.until.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let Issued { name, serial, signed_ms, .. } = self;
        let ids: Vec<String> = self.issued_after.iter().map(RevocationId::to_string).collect();
        let (until, ids) = (until.as_secs(), ids.join(","));
        let line = format!("{name}\t{roles}\t{serial}\t{signed_ms}\t{until}\t{ids}\n");
        let mut file =
            fs::OpenOptions::new().append(true).create(true).mode(0o600).open(register)?;
        file.write_all(line.as_bytes())?;
        file.sync_all()
    }

    fn of_line(line: &str) -> Option<Issued> {
        let [name, roles, serial, signed, until, ids] =
            line.split('\t').collect::<Vec<_>>().try_into().ok()?;
        let roles: Vec<Role> = Role::ALL
            .into_iter()
            .filter(|role| roles.split(',').any(|r| r == role.word()))
            .collect();
        Some(Issued {
            name: name.into(),
            roles: Roles::of(&roles),
            serial: Serial(u128::from_str_radix(serial, 16).ok()?),
            signed_ms: signed.parse().ok()?,
            until: SystemTime::UNIX_EPOCH + Duration::from_secs(until.parse().ok()?),
            issued_after: ids.split(',').filter_map(RevocationId::from_dns_name).collect(),
        })
    }
}

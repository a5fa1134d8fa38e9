//! The audit log: what operators do, and who is refused.
//!
//! One JSON line each: who, from where, what, when, and what came of it; never a value, a key, or a secret. Each node writes down
//! what it was asked itself, in its data directory. The file is readable by its owner only, and begins anew at
//! [`BYTES_MAX`]; the one before it is kept.
//!
//! ```text
//! {"at":"2026-12-23T22:45:01.123Z","node":"n1","who":"operator","from":"10.0.0.9:50121","what":"revoke ann","outcome":"done"}
//! ```

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, Write as _},
    net::SocketAddr,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use atoll_ring::{Command, NodeId};
use atoll_transport::Holder;
use atoll_wire::{BucketId, Change, Envelope, Reply, Request, Role, bucket::Entry};
use parking_lot::Mutex;
use serde::Serialize;

/// Bytes of a file: about 80,000 lines.
pub const BYTES_MAX: u64 = 16 << 20;

/// Of one user so often a refusal is written down, with the number of those in between: nobody shall fill the file to hide
/// something in it.
const REFUSALS_EVERY: Duration = Duration::from_secs(10);

/// Users whose refusals are counted; then all begin anew.
const REFUSED_MAX: usize = 1024;

/// The file, and what stands in it only as a number.
pub struct AuditLog {
    node: NodeId,
    path: PathBuf,
    state: Mutex<State>,
}

struct State {
    file: File,
    bytes: u64,
    refused: HashMap<u128, Refused>,
}

/// The last refusal of somebody that was written down, and how many came since.
struct Refused {
    at: SystemTime,
    since: u64,
}

#[derive(Serialize)]
struct Line<'a> {
    at: String,
    node: String,
    who: &'a str,
    /// Of the certificate.
    #[serde(skip_serializing_if = "String::is_empty")]
    serial: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<SocketAddr>,
    what: &'a str,
    outcome: &'a str,
    /// So many more of the kind that were not written down.
    #[serde(skip_serializing_if = "is_zero")]
    more: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks so")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl AuditLog {
    /// Goes on with the file, or begins it.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn open(path: PathBuf, node: NodeId) -> io::Result<Self> {
        let file = open(&path)?;
        let state = State { bytes: file.metadata()?.len(), file, refused: HashMap::new() };
        Ok(AuditLog { node, path, state: Mutex::new(state) })
    }

    /// Somebody has done something, or tried to.
    pub(crate) fn done(&self, who: &Holder, from: Option<SocketAddr>, what: &str, reply: &Reply) {
        let outcome = match reply {
            Reply::Failed(failure) => failure.to_string(),
            _ => "done".into(),
        };
        self.write(who, from, what, &outcome, 0);
    }

    /// Another node has said something that was taken over.
    pub(crate) fn told(&self, who: &Holder, from: Option<SocketAddr>, what: &str) {
        self.write(who, from, what, "done", 0);
    }

    /// Somebody was refused.
    pub(crate) fn refused(&self, who: &Holder, from: Option<SocketAddr>, what: &str, why: &str) {
        let now = SystemTime::now();
        let more = {
            let refused = &mut self.state.lock().refused;
            if refused.len() >= REFUSED_MAX && !refused.contains_key(&who.id) {
                refused.clear();
            }
            match refused.get_mut(&who.id) {
                Some(last) if now.duration_since(last.at).is_ok_and(|ago| ago < REFUSALS_EVERY) => {
                    last.since += 1;
                    return;
                }
                last => {
                    let more = last.map_or(0, |last| last.since);
                    refused.insert(who.id, Refused { at: now, since: 0 });
                    more
                }
            }
        };
        self.write(who, from, what, why, more);
    }

    fn write(&self, who: &Holder, from: Option<SocketAddr>, what: &str, outcome: &str, more: u64) {
        let serial = if who.serial.0 == 0 { String::new() } else { who.serial.to_string() };
        let line = Line {
            at: humantime::format_rfc3339_millis(SystemTime::now()).to_string(),
            node: self.node.to_string(),
            who: &who.name,
            serial,
            from,
            what,
            outcome,
            more,
        };
        let mut line = serde_json::to_vec(&line).expect("plain data");
        line.push(b'\n');
        let mut state = self.state.lock();
        if let Err(error) = self.append(&mut state, &line) {
            tracing::warn!(%error, file = %self.path.display(), "the audit log cannot be written");
        }
    }

    fn append(&self, state: &mut State, line: &[u8]) -> io::Result<()> {
        if state.bytes + line.len() as u64 > BYTES_MAX {
            fs::rename(&self.path, self.path.with_extension("1.jsonl"))?;
            (state.file, state.bytes) = (open(&self.path)?, 0);
        }
        state.file.write_all(line)?; // one call: a line is whole or not there
        state.bytes += line.len() as u64;
        Ok(())
    }
}

fn open(path: &Path) -> io::Result<File> {
    fs::OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

/// What a request does, if that belongs into the audit log. `known` looks up a bucket.
pub(crate) fn deed(
    envelope: &Envelope,
    request: &Request,
    known: impl Fn(BucketId) -> Option<Arc<Entry>>,
) -> Option<String> {
    let name = |bucket: &BucketId| match known(*bucket) {
        Some(entry) => entry.definition.name.to_string(),
        None => bucket.to_string(),
    };
    Some(match request {
        Request::Propose(asked) => match postcard::from_bytes::<Command>(&asked.command) {
            Ok(command) => command.to_string(),
            Err(_) => "change the ring".into(),
        },
        _ if envelope.role == Role::Node => return None,
        Request::BucketChange(asked) => match &asked.change {
            Change::Create(wanted) => format!("create bucket {}", wanted.name),
            Change::Alter(bucket, _) => format!("alter bucket {}", name(bucket)),
            Change::Drop(bucket) => format!("drop bucket {}", name(bucket)),
            Change::Access(change) => change.to_string(),
            Change::Join => return None,
        },
        Request::Faults(asked) if asked.list.is_some() => "break on purpose".into(),
        Request::RepairRun(asked) if asked.accept_loss => {
            "accept what is left of damaged keys".into()
        }
        Request::Dump(_) => "dump raw states".into(),
        Request::Backup(asked) if asked.step == atoll_wire::BackupStep::Prepare => "back up".into(),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use atoll_wire::Roles;

    use super::*;

    fn lines(path: &Path) -> Vec<serde_json::Value> {
        let text = fs::read_to_string(path).expect("written");
        text.lines().map(|line| serde_json::from_str(line).expect("a whole line")).collect()
    }

    /// Each deed is a line; of refusals one, and then how many there were.
    #[test]
    fn refusals_do_not_hide_deeds() {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("audit.jsonl");
        let log = AuditLog::open(path.clone(), NodeId(1)).expect("writable");
        let (ann, eve) =
            (Holder::named("ann", Roles::default()), Holder::named("eve", Roles::default()));
        for _ in 0..1000 {
            log.refused(&eve, None, "write", "eve may not");
        }
        log.done(
            &ann,
            None,
            "revoke eve",
            &Reply::BucketChanged(atoll_wire::BucketChanged {
                bucket: atoll_wire::BucketId([0; 16]),
                changed: true,
                known: Vec::new(),
                missing: Vec::new(),
            }),
        );
        let lines = lines(&path);
        assert_eq!(lines.len(), 2);
        assert_eq!(
            (&lines[0]["who"], &lines[0]["outcome"]),
            (&"eve".into(), &"eve may not".into())
        );
        assert_eq!(
            (&lines[1]["what"], &lines[1]["outcome"]),
            (&"revoke eve".into(), &"done".into())
        );
        assert_eq!(fs::metadata(&path).expect("there").permissions().mode() & 0o777, 0o600);
    }

    /// The file begins anew when it is full, and the one before it is kept.
    #[test]
    fn it_has_a_bound() {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("audit.jsonl");
        fs::write(&path, vec![b' '; usize::try_from(BYTES_MAX - 10).expect("small")])
            .expect("writable");
        let log = AuditLog::open(path.clone(), NodeId(1)).expect("writable");
        log.refused(&Holder::named("eve", Roles::default()), None, "write", "no");
        assert_eq!(lines(&path).len(), 1);
        assert_eq!(
            fs::metadata(folder.path().join("audit.1.jsonl")).expect("kept").len(),
            BYTES_MAX - 10
        );
    }
}

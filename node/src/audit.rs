//! The audit log, which records operator actions and rejected requests.
//!
//! Each entry is one JSON line with the time, user, source address, action and outcome. It never
//! contains a value, a key or a secret. Each node logs the requests that it received, in its data
//! directory. The file is readable only by its owner and is rotated at [`BYTES_MAX`], keeping one
//! previous file.
//!
//! ```text
//! {"at":"2026-12-23T22:45:01.123Z","node":"n1","user":"operator","from":"10.0.0.9:50121",
//!  "action":"revoke ann","outcome":"done"}
//! ```

#![expect(clippy::disallowed_methods, reason = "log lines carry the local time")]

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, Write as _},
    net::SocketAddr,
    num::NonZeroU64,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use atoll_ring::{MembershipCommand, NodeId};
use atoll_transport::CertificateHolder;
use atoll_wire::{BucketId, Envelope, RegistryChange, Reply, Request, Role, bucket::RegistryEntry};
use parking_lot::Mutex;
use serde::Serialize;

/// The size at which the file is rotated: about 80,000 lines.
pub const BYTES_MAX: u64 = 16 << 20;

/// The minimum interval between logged rejections of one user. Those in between are only counted,
/// so that a user cannot flood the log to hide an entry.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of users with rejection counters. At the limit, all counters are reset.
const TRACKED_USERS_MAX: usize = 1024;

/// The audit log file and the counters of suppressed rejections.
pub struct AuditLog {
    node: NodeId,
    path: PathBuf,
    state: Mutex<AuditState>,
}

struct AuditState {
    file: File,
    bytes: u64,
    rejections: HashMap<u128, RejectionCounter>,
}

/// The time of a user's last logged rejection, and the number suppressed since.
#[derive(Default)]
struct RejectionCounter {
    at: Option<SystemTime>,
    suppressed: u64,
}

#[derive(Serialize)]
struct AuditEntry<'a> {
    at: String,
    node: String,
    user: &'a str,
    /// The certificate's serial number.
    #[serde(skip_serializing_if = "String::is_empty")]
    serial: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<SocketAddr>,
    action: &'a str,
    outcome: &'a str,
    /// The number of rejections suppressed since the previous entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    more: Option<NonZeroU64>,
}

impl AuditLog {
    /// Opens the log for appending, creating it if needed.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn open(path: PathBuf, node: NodeId) -> io::Result<Self> {
        let file = open(&path)?;
        let state = AuditState { bytes: file.metadata()?.len(), file, rejections: HashMap::new() };
        Ok(AuditLog { node, path, state: Mutex::new(state) })
    }

    /// Logs a request and its outcome.
    pub(crate) fn record_request(
        &self,
        holder: &CertificateHolder,
        from: Option<SocketAddr>,
        action: &str,
        reply: &Reply,
    ) {
        let outcome = match reply {
            Reply::Failed(failure) => failure.to_string(),
            _ => "done".into(),
        };
        self.write(holder, from, action, &outcome, 0);
    }

    /// Logs a change that was received from another node and applied.
    pub(crate) fn record_gossip(
        &self,
        holder: &CertificateHolder,
        from: Option<SocketAddr>,
        action: &str,
    ) {
        self.write(holder, from, action, "done", 0);
    }

    /// Logs a rejection, subject to the rate limit.
    pub(crate) fn record_rejection(
        &self,
        holder: &CertificateHolder,
        from: Option<SocketAddr>,
        action: &str,
        reason: &str,
    ) {
        let now = SystemTime::now();
        let suppressed = {
            let rejections = &mut self.state.lock().rejections;
            if rejections.len() >= TRACKED_USERS_MAX && !rejections.contains_key(&holder.id) {
                rejections.clear();
            }
            let counter = rejections.entry(holder.id).or_default();
            let ago = counter.at.and_then(|at| now.duration_since(at).ok());
            if ago.is_some_and(|ago| ago < REJECTION_LOG_INTERVAL) {
                counter.suppressed += 1;
                return;
            }
            counter.at = Some(now);
            std::mem::take(&mut counter.suppressed)
        };
        self.write(holder, from, action, reason, suppressed);
    }

    fn write(
        &self,
        holder: &CertificateHolder,
        from: Option<SocketAddr>,
        action: &str,
        outcome: &str,
        suppressed: u64,
    ) {
        let serial = if holder.serial.0 == 0 { String::new() } else { holder.serial.to_string() };
        let line = AuditEntry {
            at: humantime::format_rfc3339_millis(SystemTime::now()).to_string(),
            node: self.node.to_string(),
            user: &holder.name,
            serial,
            from: from.map(|from| SocketAddr::new(from.ip().to_canonical(), from.port())),
            action,
            outcome,
            more: NonZeroU64::new(suppressed),
        };
        let mut line = serde_json::to_vec(&line).expect("an audit entry is always serializable");
        line.push(b'\n');
        let mut state = self.state.lock();
        if let Err(error) = self.append(&mut state, &line) {
            tracing::warn!(%error, file = %self.path.display(), "cannot write the audit log");
        }
    }

    fn append(&self, state: &mut AuditState, line: &[u8]) -> io::Result<()> {
        if state.bytes + line.len() as u64 > BYTES_MAX {
            fs::rename(&self.path, self.path.with_extension("1.jsonl"))?;
            state.file = open(&self.path)?;
            state.bytes = 0;
        }
        state.file.write_all(line)?; // A single write, so that lines are not split.
        state.bytes += line.len() as u64;
        Ok(())
    }
}

fn open(path: &Path) -> io::Result<File> {
    fs::OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

/// Describes a request for the audit log, or returns `None` if it is not audited. `lookup` finds a
/// bucket.
pub(crate) fn describe_action(
    envelope: &Envelope,
    request: &Request,
    lookup: impl Fn(BucketId) -> Option<Arc<RegistryEntry>>,
) -> Option<String> {
    let name = |bucket: &BucketId| match lookup(*bucket) {
        Some(entry) => entry.definition.name.to_string(),
        None => bucket.to_string(),
    };
    Some(match request {
        Request::Propose(body) => match postcard::from_bytes::<MembershipCommand>(&body.command) {
            Ok(command) => command.to_string(),
            Err(_) => "change the ring".into(),
        },
        _ if envelope.role == Role::Node => return None,
        Request::BucketChange(body) => match &body.change {
            RegistryChange::Create(spec) => format!("create bucket {}", spec.name),
            RegistryChange::Alter(bucket, _) => format!("alter bucket {}", name(bucket)),
            RegistryChange::Drop(bucket) => format!("drop bucket {}", name(bucket)),
            RegistryChange::Stage(spec) => format!("start restoring bucket {}", spec.name),
            RegistryChange::Publish { bucket, .. } => format!("restore bucket {}", name(bucket)),
            RegistryChange::Access(change) => change.to_string(),
            RegistryChange::Token(change) => change.to_string(),
            RegistryChange::Join => return None,
        },
        Request::Faults(body) if body.list.is_some() => "inject faults".into(),
        Request::RepairRun(body) if body.accept_loss => "accept data loss for corrupt keys".into(),
        Request::Activity(body) => {
            format!("set the slow-request threshold to {} ms", body.slow_threshold_ms?)
        }
        Request::Dump(_) => "dump raw states".into(),
        Request::Backup(body) if body.step == atoll_wire::BackupStep::Prepare => "back up".into(),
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
        text.lines().map(|line| serde_json::from_str(line).expect("a complete line")).collect()
    }

    /// Every action is logged, but repeated rejections produce a single entry.
    #[test]
    fn repeated_rejections_are_rate_limited() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("audit.jsonl");
        let log = AuditLog::open(path.clone(), NodeId(1)).expect("writable");
        let (ann, eve) = (
            CertificateHolder::named("ann", Roles::default()),
            CertificateHolder::named("eve", Roles::default()),
        );
        for _ in 0..1000 {
            log.record_rejection(&eve, None, "write", "eve may not");
        }
        log.record_request(
            &ann,
            None,
            "revoke eve",
            &Reply::BucketChanged(atoll_wire::BucketChangeReply {
                bucket: atoll_wire::BucketId([0; 16]),
                changed: true,
                acknowledged: Vec::new(),
                missing: Vec::new(),
            }),
        );
        let lines = lines(&path);
        assert_eq!(lines.len(), 2);
        assert_eq!(
            (&lines[0]["user"], &lines[0]["outcome"]),
            (&"eve".into(), &"eve may not".into())
        );
        assert_eq!(
            (&lines[1]["action"], &lines[1]["outcome"]),
            (&"revoke eve".into(), &"done".into())
        );
        assert_eq!(fs::metadata(&path).expect("there").permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn full_log_is_rotated() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("audit.jsonl");
        fs::write(&path, vec![b' '; usize::try_from(BYTES_MAX - 10).expect("small")])
            .expect("writable");
        let log = AuditLog::open(path.clone(), NodeId(1)).expect("writable");
        log.record_rejection(
            &CertificateHolder::named("eve", Roles::default()),
            None,
            "write",
            "no",
        );
        assert_eq!(lines(&path).len(), 1);
        assert_eq!(
            fs::metadata(dir.path().join("audit.1.jsonl")).expect("kept").len(),
            BYTES_MAX - 10
        );
    }
}

//! A running voter: its start, its status, and the entries that it appends as the leader.
//!
//! `requests` handles the messages of other voters, `configuration` changes the set of voters, and
//! `handover` passes the leadership on before a stop.

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use atoll_ring::View;
use openraft::{
    Config, Instant as _, Raft, RaftMetrics, ReadPolicy, ServerState, SnapshotPolicy,
    async_runtime::WatchReceiver as _,
};
use parking_lot::Mutex;

use crate::{
    ApplyResult, BoxFuture, Group, Host, LogId, LogPayload, LogPosition, RaftMember, StoredLog,
    log_store::LogStore, network::Network, state_machine::ViewStateMachine,
};

mod configuration;
mod handover;
mod requests;

pub use configuration::ChangeError;
pub use handover::Handover;

/// The leader's heartbeat interval.
const HEARTBEAT_MS: u64 = 600;

/// The minimum election timeout. It is well above the time that QUIC needs to detect a lost packet
/// or a path change, so brief network problems do not trigger an election. It also bounds a vote,
/// to which a voter responds only after a sync; that can take 2 s on a busy machine.
const ELECTION_MS_MIN: u64 = 2000;

/// The maximum election timeout, which is also the duration of the leader's lease.
const ELECTION_MS_MAX: u64 = 4000;

/// Timeout for installing a snapshot of the largest possible view.
const SNAPSHOT_MS: u64 = 5000;

/// Number of entries after which the log is compacted. The view serves as the snapshot.
const SNAPSHOT_INTERVAL_ENTRIES: u64 = 128;

/// Entries retained after compaction, for voters that lag slightly.
const RETAINED_ENTRIES: u64 = 32;

/// Maximum entries per message. The largest command fills a quarter of a frame.
const ENTRIES_MAX: u64 = 4;

/// Time that the leader waits for an entry to commit. After that, the outcome is unknown.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to a node's running Raft instance.
#[derive(Clone)]
pub struct Voter {
    me: RaftMember,
    host: Arc<dyn Host>,
    raft: Raft<Group, ViewStateMachine>,
    log: LogStore,
    /// Set once the initial view has been applied locally.
    initialized: Arc<OnceLock<()>>,
    /// No vote is granted to or requested for a log that ends before this.
    min_log_id: Option<LogId>,
    candidacy: Arc<Mutex<Candidacy>>,
}

/// Whether a voter may start an election.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Candidacy {
    /// Its log ends before `min_log_id`, so it cannot win.
    Behind,
    Allowed,
    /// The node is about to stop.
    Withdrawn,
}

/// The state of the group, as one voter knows it.
#[derive(Clone, Debug)]
pub struct VoterStatus {
    /// The leader, if one is known.
    pub leader: Option<RaftMember>,
    /// True if this member considers itself the leader, which it may no longer be.
    pub is_leader: bool,
    /// True if a majority has confirmed this leader within an election timeout.
    pub has_recent_majority: bool,
    /// The voters. During a change, these are the old and the new ones.
    pub voters: BTreeSet<RaftMember>,
    /// The voters that the group will have after the current change.
    pub target_voters: BTreeSet<RaftMember>,
    /// True during a change of the voters that needs majorities of both sets.
    pub is_joint: bool,
}

/// The failure to confirm a leadership with a majority.
#[derive(Clone, Copy, Debug)]
pub struct NotConfirmed {
    /// The leader that this member knows of.
    pub leader: Option<RaftMember>,
}

impl Voter {
    /// Starts the voter `me` from the stored rows, or from an empty log if they belong to another
    /// member.
    ///
    /// `others` has the highest vote and the highest log ID of the other voters, which substitute
    /// for any that the disk has lost. A voter that neither has nor learns any state founds the
    /// group if it is one of the `founders`.
    pub fn start(
        host: Arc<dyn Host>,
        me: RaftMember,
        mut stored: StoredLog,
        others: LogPosition,
        founders: BTreeSet<RaftMember>,
    ) -> BoxFuture<io::Result<Voter>> {
        Box::pin(async move {
            if stored.owner != Some(me) {
                host.write(stored.clear_for(me)).await?;
                stored = StoredLog::default();
            }
            let log = LogStore::new(host.clone(), stored.log);
            if let Some(vote) = others.vote {
                log.rejoin(me, vote).await?;
            }
            if let Some(view) = &stored.applied.view {
                host.adopt(View::clone(view), Vec::new(), Vec::new()).await?;
            }
            let is_blank = log.position() == LogPosition::default();
            // Each founder writes entry 0 under its own ID, and any of these entries will do.
            let min_log_id = others.last_log_id.filter(|id| id.index > 0);

            let machine = ViewStateMachine::new(host.clone(), stored.applied);
            let initialized = machine.initialized.clone();
            let network = Network { host: host.clone(), min_log_id };
            let raft = Raft::new(me.0, Arc::new(config()), network, log.clone(), machine)
                .await
                .map_err(io::Error::other)?;
            if is_blank && founders.contains(&me) {
                let founders: BTreeSet<u64> = founders.iter().map(|member| member.0).collect();
                if let Err(error) = raft.initialize(founders).await {
                    tracing::warn!(%error, "the Raft group was initialized without this node");
                }
            }
            let candidacy = Arc::new(Mutex::new(Candidacy::Behind));
            Ok(Voter { me, host, raft, log, initialized, min_log_id, candidacy })
        })
    }

    /// Returns the member that this voter is.
    pub fn member(&self) -> RaftMember {
        self.me
    }

    /// Returns true if the initial view has been applied.
    pub fn is_initialized(&self) -> bool {
        self.initialized.get().is_some()
    }

    /// Returns the state of the group.
    pub fn status(&self) -> VoterStatus {
        let metrics = self.metrics();
        let sets = metrics.membership_config.membership().get_joint_config();
        let voters: BTreeSet<RaftMember> = sets.iter().flatten().copied().map(RaftMember).collect();
        let lease = Duration::from_millis(ELECTION_MS_MAX);
        let is_confirmed = metrics.last_quorum_acked.is_some_and(|at| at.elapsed() <= lease);
        VoterStatus {
            leader: metrics.current_leader.map(RaftMember),
            is_leader: metrics.state == ServerState::Leader,
            has_recent_majority: is_confirmed || voters.len() == 1,
            voters,
            target_voters: sets.last().into_iter().flatten().copied().map(RaftMember).collect(),
            is_joint: sets.len() > 1,
        }
    }

    fn metrics(&self) -> RaftMetrics<Group> {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Permits elections if the log has reached the highest one that the other voters had at the
    /// start. Returns false while it has not.
    pub fn campaign_if_caught_up(&self) -> bool {
        let mut candidacy = self.candidacy.lock();
        if *candidacy == Candidacy::Behind && self.log.position().last_log_id >= self.min_log_id {
            *candidacy = Candidacy::Allowed;
            self.raft.runtime_config().elect(true);
        }
        *candidacy != Candidacy::Behind
    }

    /// Keeps this voter from becoming the leader, because its node is about to stop.
    pub fn stop_campaigning(&self) {
        let mut candidacy = self.candidacy.lock();
        *candidacy = Candidacy::Withdrawn;
        self.raft.runtime_config().elect(false);
    }

    /// Asks a majority whether this voter is still the leader. The caller must apply a timeout.
    pub fn confirm_leadership(&self) -> BoxFuture<Result<(), NotConfirmed>> {
        let raft = self.raft.clone();
        Box::pin(async move {
            raft.ensure_linearizable(ReadPolicy::ReadIndex).await.map(drop).map_err(|error| {
                let leader = error.forward_to_leader().and_then(|to| to.leader_id);
                NotConfirmed { leader: leader.map(RaftMember) }
            })
        })
    }

    /// Appends an entry and waits for it to be applied. Only the leader can do this. After an
    /// error, the entry may or may not be committed.
    pub fn append(&self, payload: LogPayload) -> BoxFuture<Result<ApplyResult, String>> {
        let raft = self.raft.clone();
        Box::pin(async move { Ok(commit(COMMIT_TIMEOUT, raft.client_write(payload)).await?.data) })
    }

    /// Shuts down the Raft instance.
    pub fn stop(&self) -> BoxFuture<()> {
        let raft = self.raft.clone();
        Box::pin(async move {
            if let Err(error) = raft.shutdown().await {
                tracing::warn!(%error, "the membership log did not shut down cleanly");
            }
        })
    }
}

/// Waits for a write to the log. An error leaves its outcome unknown: an entry that another leader
/// has overwritten here may survive elsewhere.
async fn commit<T, E: ToString>(
    limit: Duration,
    write: impl Future<Output = Result<T, E>>,
) -> Result<T, String> {
    match tokio::time::timeout(limit, write).await {
        Ok(outcome) => outcome.map_err(|error| error.to_string()),
        Err(_) => Err("a majority did not commit the entry in time".into()),
    }
}

fn config() -> Config {
    Config {
        cluster_name: "atoll".into(),
        heartbeat_interval: HEARTBEAT_MS,
        election_timeout_min: ELECTION_MS_MIN,
        election_timeout_max: ELECTION_MS_MAX,
        install_snapshot_timeout: SNAPSHOT_MS,
        max_payload_entries: ENTRIES_MAX,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_INTERVAL_ENTRIES),
        max_in_snapshot_log_to_keep: RETAINED_ENTRIES,
        replication_lag_threshold: 2 * SNAPSHOT_INTERVAL_ENTRIES,
        // An isolated voter must not raise its term, or it deposes the leader when it returns.
        enable_pre_vote: Some(true),
        // A follower's disk may have been rolled back. `min_log_id` makes that safe.
        allow_log_reversion: Some(true),
        // Both would start an election before `campaign_if_caught_up` permits one.
        enable_elect: false,
        enable_leader_restore: Some(false),
        ..Config::default()
    }
}

//! The Raft state machine, whose state is a view.
//!
//! The view that an entry produces, the copy of the entry for `ring history`, and `raft/applied`
//! are written in one commit. `raft/applied` is therefore always a valid snapshot, and no separate
//! snapshot is written. The node's published view may be newer, because views are also pulled from
//! peers.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use atoll_ring::{Epoch, MembershipEntry, Rejected, View};
use futures_util::{Stream, TryStreamExt as _};
use openraft::{
    OptionalSend, RaftSnapshotBuilder, Snapshot, SnapshotMeta,
    storage::{EntryResponder, RaftStateMachine},
    type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf},
};
use serde::{Deserialize, Serialize};

use crate::{
    ApplyResult, Group, Host, LogPayload,
    encoding::{AppliedConfiguration, Entry, EntryContent, LogId},
    rows::{APPLIED, RowChange},
};

/// The rejection for a change that precedes the initial view, which a correct leader never appends.
const NOT_INITIALIZED: Rejected = Rejected::OtherEpoch { planned_for: Epoch(0), current: Epoch(0) };

pub(crate) struct ViewStateMachine {
    host: Arc<dyn Host>,
    applied: AppliedState,
    /// Set once the initial view has been applied.
    pub(crate) initialized: Arc<OnceLock<()>>,
}

/// The last applied entry and the resulting state.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct AppliedState {
    pub(crate) last: Option<LogId>,
    pub(crate) voters: AppliedConfiguration,
    /// `None` until the initial view has been applied.
    #[serde(with = "packed")]
    pub(crate) view: Option<Arc<View>>,
}

impl ViewStateMachine {
    pub(crate) fn new(host: Arc<dyn Host>, applied: AppliedState) -> Self {
        let machine = ViewStateMachine { host, applied, initialized: Arc::default() };
        machine.update_initialized();
        machine
    }

    fn update_initialized(&self) {
        if self.applied.view.is_some() {
            self.initialized.get_or_init(|| ());
        }
    }

    /// Applies one entry. A rejected entry changes nothing and does not consume an epoch.
    fn apply_entry(&mut self, entry: Entry, history: &mut Vec<MembershipEntry>) -> ApplyResult {
        self.applied.last = Some(entry.id);
        match entry.content {
            EntryContent::Blank => {}
            EntryContent::Configuration(configuration) => {
                self.applied.voters = AppliedConfiguration { entry: Some(entry.id), configuration };
            }
            EntryContent::Payload(LogPayload::InitialView(bytes)) => {
                if self.applied.view.is_none() {
                    let view = View::decode(&bytes).map_err(|_| NOT_INITIALIZED)?;
                    self.applied.view = Some(Arc::new(view));
                }
            }
            EntryContent::Payload(LogPayload::Change { at_ms, command }) => {
                // The leader always appends the initial view first.
                let view = self.applied.view.as_ref().ok_or(NOT_INITIALIZED)?;
                let change = MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms, command };
                self.applied.view = Some(Arc::new(view.apply(&change)?));
                history.push(change);
            }
        }
        Ok(self.applied.view.as_ref().map_or(Epoch(0), |view| view.epoch()))
    }

    /// Persists the applied state and installs the view on the node.
    async fn persist(&self, history: Vec<MembershipEntry>) -> io::Result<()> {
        let rows = vec![RowChange::put(APPLIED, &self.applied)];
        match &self.applied.view {
            Some(view) => self.host.adopt(View::clone(view), history, rows).await?,
            None => self.host.write(rows).await?,
        }
        self.update_initialized();
        Ok(())
    }
}

impl RaftStateMachine<Group> for ViewStateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = AppliedState;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Group>>, StoredMembershipOf<Group>)> {
        Ok((self.applied.last.map(LogId::into), self.applied.voters.clone().into()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Group>>> + Unpin + OptionalSend,
    {
        let mut history = Vec::new();
        let mut responses = Vec::new();
        while let Some((entry, responder)) = entries.try_next().await? {
            let result = self.apply_entry(entry.into(), &mut history);
            responses.extend(responder.map(|responder| (responder, result)));
        }
        // A proposal returns only when the node has stored and installed its view.
        self.persist(history).await?;
        for (responder, result) in responses {
            responder.send(result);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> AppliedState {
        self.applied.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Group>,
        snapshot: Vec<u8>,
    ) -> io::Result<()> {
        self.applied = AppliedState {
            last: meta.last_log_id.map(LogId::from),
            voters: (&meta.last_membership).into(),
            view: packed::unpack(&snapshot).map_err(io::Error::other)?,
        };
        self.persist(Vec::new()).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Group, Vec<u8>>>> {
        Ok(self.applied.last.is_some().then(|| self.applied.snapshot()))
    }
}

impl AppliedState {
    fn snapshot(&self) -> SnapshotOf<Group, Vec<u8>> {
        let meta = SnapshotMeta {
            last_log_id: self.last.map(LogId::into),
            last_membership: self.voters.clone().into(),
        };
        Snapshot { meta, snapshot: packed::pack(self.view.as_ref()) }
    }
}

/// The applied state is its own snapshot and is already on disk.
impl RaftSnapshotBuilder<Group> for AppliedState {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Group, Vec<u8>>> {
        Ok(self.snapshot())
    }
}

/// Serializes an optional view in its compact encoding. Empty bytes represent `None`.
mod packed {
    use std::sync::Arc;

    use atoll_ring::View;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer, de::Error as _};

    pub(super) fn pack(view: Option<&Arc<View>>) -> Vec<u8> {
        view.map_or_default(|view| view.encode())
    }

    pub(super) fn unpack(bytes: &[u8]) -> Result<Option<Arc<View>>, String> {
        if bytes.is_empty() {
            return Ok(None);
        }
        View::decode(bytes).map(|view| Some(Arc::new(view))).map_err(|error| error.to_string())
    }

    pub(super) fn serialize<S: Serializer>(
        view: &Option<Arc<View>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        pack(view.as_ref()).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Arc<View>>, D::Error> {
        unpack(&Vec::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

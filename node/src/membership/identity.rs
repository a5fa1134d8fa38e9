//! Under which number a node votes on the membership log.
//!
//! A vote that is forgotten can be given twice, so a node that has lost memory must never vote as who it was. It drops its
//! number when it notices (see `startup`), and gets the next one through the membership log itself: the log takes each number
//! once, and only an answer to the node's very own proposal counts. Reads and writes do not wait for this.
//!
//! ```text
//!   meta   voter    u64     the number; that of the view must be the same
//! ```

use std::{sync::Arc, time::Duration};

use atoll_ring::{Command, Epoch, NodeId, View};
use atoll_transport::{Caller, Holder};
use atoll_wire::{Ack, Propose, Reply, Role, Roles};
use bytes::Bytes;

use crate::{
    cluster::catch_up,
    membership::{self, Membership},
    storage::{Space, StoreError, Write, commit::Disk, meta, rows},
};

/// How long the view may take in which the new number stands.
const VIEW_LIMIT: Duration = Duration::from_secs(2);

/// The number under which this node votes; none if it has lost its votes and needs another.
pub(crate) fn of(disk: &Disk, view: &View, node: NodeId) -> Result<Option<u32>, StoreError> {
    let (kept, member) = (kept(disk)?, view.member(node));
    Ok(member.map(|member| member.incarnation).filter(|number| kept == Some(u64::from(*number))))
}

/// The number on the disk. Only if the view has the same one it is good.
pub(crate) fn kept(disk: &Disk) -> Result<Option<u64>, StoreError> {
    let row = Bytes::from_static(rows::VOTER);
    disk.get(Space::Meta, &row)?.map(|sealed| meta::open_number(&row, &sealed)).transpose()
}

/// The row that says that a node votes under this number.
pub(crate) fn write(number: u32) -> Write {
    meta::write_number(Bytes::from_static(rows::VOTER), number.into())
}

/// Gets the next number. The reason why not is for people.
pub(crate) async fn renew(membership: &Arc<Membership>) -> Result<(), String> {
    let me = membership.cluster.id;
    let Some(last) = membership.cluster.view().member(me).map(|member| member.incarnation) else {
        return Err("it is no member any more".into());
    };
    let incarnation = last + 1;
    let epoch = propose(membership, Command::Incarnation { node: me, incarnation }).await?;
    catch_up::reached(&membership.cluster, epoch, membership.clock.now() + VIEW_LIMIT).await;
    let written = membership.disk.write(vec![write(incarnation)], Ack::Durable);
    written.done().await.map_err(|error| error.to_string())
}

/// Proposes something about this node, to whoever leads.
async fn propose(membership: &Arc<Membership>, command: Command) -> Result<Epoch, String> {
    let caller = Caller {
        holder: Holder::named(&membership.cluster.id.to_string(), Roles::of(&[Role::Node])),
        node: Some(membership.cluster.id),
        address: None,
    };
    let command = postcard::to_stdvec(&command).expect("plain data").into();
    match membership::propose(membership.clone(), caller, Propose { command }).await {
        Reply::Proposed(proposed) => Ok(Epoch(proposed.epoch)),
        Reply::Failed(failure) => Err(failure.detail),
        other => Err(format!("an answer that is none: {other:?}")),
    }
}

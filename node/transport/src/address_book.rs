//! Addresses that a node has learned from its connections, for peers that have moved.
//!
//! The view records a new address only after a Raft quorum has formed, and the quorum may itself
//! depend on the new addresses. A node therefore sends its advertised address in every hello. The
//! receiver records it, together with the source address, under the node ID in the certificate. Its
//! reply lists the nodes that it knows to have moved, so one reachable node introduces all others.
//!
//! These addresses are only hints. A dial tries them after the address in the view
//! (`race`), and verifies the certificate wherever it connects.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use atoll_ring::{Address, MEMBERS_MAX, NodeId};
use atoll_wire::limits::HELLO_ADDRESSES_MAX;
use itertools::Itertools;
use parking_lot::Mutex;

use crate::LinkFaults;

/// The address of the local node and the known addresses of its peers.
pub(crate) struct AddressBook {
    state: Mutex<BookState>,
    faults: Option<Arc<LinkFaults>>,
    on_moved: OnceLock<Box<dyn Fn(NodeId) + Send + Sync>>,
}

#[derive(Default)]
struct BookState {
    /// `None` in a client, which neither sends nor records addresses.
    advertised: Option<Address>,
    /// The addresses in the view.
    members: BTreeMap<NodeId, Address>,
    /// May include nodes that joined after the local view was written.
    learned: BTreeMap<NodeId, Learned>,
    /// The number of replies, which rotates a list that is too long for one reply.
    replies: usize,
}

#[derive(Default)]
struct Learned {
    /// The address that the node itself has reported.
    advertised: Option<Address>,
    /// The remote address of the last connection from the node.
    inbound: Option<Address>,
    /// The remote address of the last connection to the node.
    outbound: Option<Address>,
    /// The address that another node has reported.
    relayed: Option<Address>,
}

impl AddressBook {
    pub(crate) fn new(faults: Option<Arc<LinkFaults>>) -> Arc<Self> {
        Arc::new(AddressBook { state: Mutex::default(), faults, on_moved: OnceLock::new() })
    }

    /// Returns the faults that are injected into the links to the members.
    pub(crate) fn faults(&self) -> Option<&LinkFaults> {
        self.faults.as_deref()
    }

    pub(crate) fn advertise(&self, address: Address) {
        self.state.lock().advertised = Some(address);
    }

    pub(crate) fn advertised(&self) -> Option<Address> {
        self.state.lock().advertised.clone()
    }

    pub(crate) fn on_moved(&self, callback: Box<dyn Fn(NodeId) + Send + Sync>) {
        let _ = self.on_moved.set(callback);
    }

    pub(crate) fn set_members(&self, members: &[(NodeId, Address)]) {
        let mut state = self.state.lock();
        let former = std::mem::replace(&mut state.members, members.iter().cloned().collect());
        // A change in the view supersedes what was learned before it.
        for (node, address) in former {
            let current = state.members.get(&node).cloned();
            let advertised = state.learned.get(&node).and_then(|known| known.advertised.as_ref());
            if current.is_none() || (current != Some(address) && current.as_ref() != advertised) {
                state.learned.remove(&node);
            }
        }
        self.update_faults(&state);
    }

    /// Records the hello of an authenticated node, and returns the addresses for the reply.
    pub(crate) fn on_hello(
        &self,
        me: NodeId,
        (peer, advertised): (NodeId, &Address),
        source: SocketAddr,
    ) -> Vec<(NodeId, Address)> {
        // Recording precedes listing, so of two nodes that arrive together, one learns of the
        // other.
        self.learn(peer, advertised, |known| {
            known.inbound = Some(source.into());
            known.advertised.replace(advertised.clone())
        });
        let mut state = self.state.lock();
        let Some(own) = state.advertised.clone() else { return Vec::new() };
        let moved = state.learned.iter().filter_map(|(node, known)| {
            let address = known.advertised.as_ref()?;
            let is_news = ![me, peer].contains(node) && state.members.get(node) != Some(address);
            is_news.then(|| (*node, address.clone()))
        });
        let mut addresses: Vec<_> = moved.collect();
        state.replies = state.replies.wrapping_add(1);
        let first = state.replies.wrapping_mul(HELLO_ADDRESSES_MAX - 1) % addresses.len().max(1);
        addresses.rotate_left(first);
        addresses.truncate(HELLO_ADDRESSES_MAX - 1);
        addresses.push((me, own));
        addresses
    }

    /// Records the addresses in the reply to a hello. `peer` is the responding node, if its
    /// certificate confirms its ID.
    pub(crate) fn on_reply(
        &self,
        peer: Option<NodeId>,
        remote: SocketAddr,
        addresses: &[(NodeId, Address)],
    ) {
        for (node, address) in addresses {
            self.learn(*node, address, |known| match Some(*node) == peer {
                true => {
                    known.outbound = Some(remote.into());
                    known.advertised.replace(address.clone())
                }
                false => known.relayed.replace(address.clone()),
            });
        }
    }

    /// Updates the entry of a node. `store` returns the address that it has replaced.
    fn learn(
        &self,
        node: NodeId,
        address: &Address,
        store: impl FnOnce(&mut Learned) -> Option<Address>,
    ) {
        let mut state = self.state.lock();
        let BookState { advertised, members, learned, .. } = &mut *state;
        if advertised.is_none() || !address.is_dialable() {
            return;
        }
        if learned.len() >= 2 * MEMBERS_MAX {
            learned.retain(|node, _| members.contains_key(node));
        }
        let previous = store(learned.entry(node).or_default());
        let is_moved = previous.as_ref() != Some(address) && members.get(&node) != Some(address);
        self.update_faults(&state);
        drop(state);
        if let Some(on_moved) = self.on_moved.get().filter(|_| is_moved) {
            on_moved(node);
        }
    }

    /// Returns the addresses at which a node may be if it is not at `tried`, the most reliable
    /// first.
    pub(crate) fn hints(&self, node: NodeId, tried: &Address) -> Vec<Address> {
        let state = self.state.lock();
        let Some(known) = state.learned.get(&node) else { return Vec::new() };

        let all = [&known.advertised, &known.inbound, &known.outbound, &known.relayed];
        all.into_iter().flatten().filter(|address| *address != tried).unique().cloned().collect()
    }

    /// Tells the link faults which datagrams go to which member. Behind a name or a NAT, only the
    /// connections reveal this.
    fn update_faults(&self, state: &BookState) {
        let Some(faults) = &self.faults else { return };
        let sockets = state.members.iter().flat_map(|(node, address)| {
            let seen = state.learned.get(node).map(|known| [&known.inbound, &known.outbound]);
            let all = seen.into_iter().flatten().flatten().chain([address]);
            all.filter_map(|address| Some((*node, address.socket_addr()?)))
        });
        faults.set_members(&sockets.collect_vec());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: u8) -> Address {
        ([10, 0, 0, host], 7400).into()
    }

    /// Returns the book of n1 in a cluster of n1 to n3, at hosts 1 to 3.
    fn book() -> Arc<AddressBook> {
        let book = AddressBook::new(None);
        book.advertise(at(1));
        book.set_members(&[1, 2, 3].map(|id| (NodeId(id.into()), at(id))));
        book
    }

    fn hello(book: &AddressBook, node: u32, host: u8) -> Vec<(NodeId, Address)> {
        book.on_hello(NodeId(1), (NodeId(node), &at(host)), at(host).socket_addr().unwrap())
    }

    #[test]
    fn reply_lists_moved_nodes_until_the_view_has_their_addresses() {
        let book = book();
        hello(&book, 2, 22);
        assert_eq!(hello(&book, 3, 3), [(NodeId(2), at(22)), (NodeId(1), at(1))]);
        assert_eq!(hello(&book, 2, 22), [(NodeId(1), at(1))]);
        assert_eq!(book.hints(NodeId(2), &at(2)), [at(22)]);
        book.set_members(&[(NodeId(1), at(1)), (NodeId(2), at(22))]);
        assert_eq!(hello(&book, 4, 4), [(NodeId(1), at(1))]);
        assert_eq!(book.hints(NodeId(3), &at(9)), [], "a removed member is forgotten");
    }

    #[test]
    fn relayed_address_does_not_replace_a_first_hand_one() {
        let book = book();
        hello(&book, 2, 22);
        book.on_reply(Some(NodeId(3)), at(3).socket_addr().unwrap(), &[(NodeId(2), at(66))]);
        assert_eq!(book.hints(NodeId(2), &at(2)), [at(22), at(66)]);
        assert_eq!(hello(&book, 3, 3)[0], (NodeId(2), at(22)));
    }

    #[test]
    fn successive_replies_cover_a_list_that_exceeds_the_limit() {
        let book = book();
        for node in 10..110 {
            assert!(hello(&book, node.into(), node).len() <= HELLO_ADDRESSES_MAX);
        }
        let replies = [hello(&book, 3, 3), hello(&book, 3, 3)];
        assert_eq!(replies.into_iter().flatten().collect::<BTreeMap<_, _>>().len(), 101);
    }
}

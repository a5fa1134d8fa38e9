//! Which of two nodes has less to do for this client, and which has fallen silent.
//!
//! A request goes to the better of two nodes drawn at random, the one with fewer of our requests in flight ("the power of
//! two choices", Mitzenmacher 1996). Drawn blindly, a node that has died without a word would within milliseconds hold every
//! worker of a closed loop.
//!
//! Fewer is not enough. Reads leave a silent node after half of their time, to be repeated elsewhere, and each makes room for a
//! write, which cannot leave: soon all that a dead node holds of ours are writes that nobody will ever know the end of. So who
//! holds something of ours and has answered nothing for [`SILENCE`] is asked last.
//!
//! So is, for as long as it asks for patience, who refuses because it has too much to do. It answers faster than any other, so by
//! its count it would always have the least to do, and draw ever more to itself.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_ring::NodeId;
use parking_lot::Mutex;
use rand::{Rng, seq::SliceRandom as _};
use tokio::time::Instant;

/// After so long without any answer a node that holds requests of ours gets no more, as long as there are others.
///
/// Some times what a durable write takes: a node that lives has answered somebody by then. One that is only slow loses nothing,
/// for its next answer brings it back.
const SILENCE: Duration = Duration::from_millis(30);

/// Requests that are not answered yet, by node.
#[derive(Clone, Default)]
pub(crate) struct InFlight(Arc<Mutex<BTreeMap<NodeId, Held>>>, Arc<Mutex<Overloaded>>);

/// Who has asked for patience, and until when.
type Overloaded = BTreeMap<NodeId, Instant>;

/// What one node holds of ours.
struct Held {
    requests: u32,
    /// Its last answer, or when the first of these was sent if that is later.
    heard: Instant,
}

/// One of them; it counts until this is dropped.
pub(crate) struct OneMore {
    all: InFlight,
    node: NodeId,
}

impl InFlight {
    /// A request is sent.
    pub(crate) fn send(&self, node: NodeId) -> OneMore {
        let mut all = self.0.lock();
        all.entry(node).or_insert_with(|| Held { requests: 0, heard: Instant::now() }).requests +=
            1;
        OneMore { all: self.clone(), node }
    }

    /// A node has refused a request because it has too much to do, and shall be spared for so long.
    pub(crate) fn refused(&self, node: NodeId, patience: Duration) {
        self.1.lock().insert(node, Instant::now() + patience);
    }

    /// Puts nodes in the order in which they are to be asked: at random, but the silent and the overloaded ones last, and the better of the first
    /// two first.
    pub(crate) fn draw(&self, nodes: &mut [NodeId], dice: &mut impl Rng) {
        nodes.shuffle(dice);
        let all = self.0.lock();
        let mut overloaded = self.1.lock();
        if !overloaded.is_empty() {
            overloaded.retain(|_, until| Instant::now() < *until);
        }
        let silent = |node: &NodeId| {
            overloaded.contains_key(node)
                || all.get(node).is_some_and(|it| it.heard.elapsed() > SILENCE)
        };
        nodes.sort_by_cached_key(silent);
        if let [first, second, ..] = nodes {
            let load = |node| (silent(node), all.get(node).map_or(0, |held| held.requests));
            if load(second) < load(first) {
                std::mem::swap(first, second);
            }
        }
    }
}

impl OneMore {
    /// It was answered, well or badly.
    pub(crate) fn answered(&self) {
        let mut all = self.all.0.lock();
        if let Some(held) = all.get_mut(&self.node) {
            held.heard = Instant::now();
        }
    }
}

impl Drop for OneMore {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        match all.get_mut(&self.node) {
            Some(held) if held.requests > 1 => held.requests -= 1,
            Some(_) | None => drop(all.remove(&self.node)),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::SmallRng};

    use super::*;

    /// Sixty-four workers, three nodes, one of which dies with its share: of a thousand requests drawn from then on it gets
    /// a few, while the others answer. Drawn blindly it would get them all to itself.
    #[tokio::test(start_paused = true)]
    async fn who_does_not_answer_gets_little_more() {
        let (in_flight, mut dice) = (InFlight::default(), SmallRng::seed_from_u64(1));
        let mut nodes = [1, 2, 3].map(NodeId);
        let dead = NodeId(2);
        let mut held: Vec<OneMore> = (0..21).map(|_| in_flight.send(dead)).collect();
        let mut answering: Vec<OneMore> =
            (0..43).map(|index| in_flight.send(NodeId(1 + 2 * (index % 2)))).collect();
        for index in 0..1000 {
            let place = index % answering.len();
            drop(answering.swap_remove(place));
            in_flight.draw(&mut nodes, &mut dice);
            let sent = in_flight.send(nodes[0]);
            if nodes[0] == dead { held.push(sent) } else { answering.push(sent) }
        }
        assert!((21..=26).contains(&held.len()), "{}", held.len());
        drop((held, answering));
        assert!(in_flight.0.lock().is_empty(), "whoever is answered is forgotten");
    }

    /// A node dies with ten reads and ten writes of ours. The reads leave it, and although it has by far the least to do now
    /// nothing takes their place; it is asked again when the others are silent too, and first of all when it has answered.
    #[tokio::test(start_paused = true)]
    async fn who_is_silent_is_asked_last() {
        let (in_flight, mut dice) = (InFlight::default(), SmallRng::seed_from_u64(1));
        let (dead, others) = (NodeId(2), [NodeId(1), NodeId(3)]);
        let mut nodes = [1, 2, 3].map(NodeId);
        let (reads, writes): (Vec<_>, Vec<_>) =
            (0..10).map(|_| (in_flight.send(dead), in_flight.send(dead))).unzip();
        tokio::time::advance(SILENCE * 2).await;
        drop(reads);
        let busy: Vec<OneMore> = (0..40).map(|at| in_flight.send(others[at % 2])).collect();
        for _ in 0..100 {
            in_flight.draw(&mut nodes, &mut dice);
            assert_eq!(nodes[2], dead);
        }
        tokio::time::advance(SILENCE * 2).await; // now nobody has answered
        let mut first = std::collections::BTreeSet::new();
        for _ in 0..100 {
            in_flight.draw(&mut nodes, &mut dice);
            first.insert(nodes[0]);
        }
        assert!(first.contains(&dead));
        writes[0].answered();
        in_flight.draw(&mut nodes, &mut dice);
        assert_eq!(nodes[0], dead);
        drop(busy);
    }

    /// One of three nodes refuses whatever it is sent, at once and for 100 ms; the others have more and more to do. Of a
    /// thousand requests in a second it gets one in each tenth of it. By its count alone it would get two of three.
    #[tokio::test(start_paused = true)]
    async fn who_refuses_draws_nothing_to_itself() {
        let (in_flight, mut dice) = (InFlight::default(), SmallRng::seed_from_u64(1));
        let mut nodes = [1, 2, 3].map(NodeId);
        let (mut refused, mut held) = (0, Vec::new());
        for _ in 0..1000 {
            in_flight.draw(&mut nodes, &mut dice);
            let sent = in_flight.send(nodes[0]);
            sent.answered();
            if nodes[0] == NodeId(2) {
                in_flight.refused(nodes[0], Duration::from_millis(100));
                refused += 1;
            } else {
                held.push(sent);
            }
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        assert!((5..=10).contains(&refused), "{refused}");
    }

    /// Among equals all orders come.
    #[tokio::test(start_paused = true)]
    async fn equals_come_in_any_order() {
        let (in_flight, mut dice) = (InFlight::default(), SmallRng::seed_from_u64(1));
        let mut seen = std::collections::BTreeSet::new();
        let mut nodes = [1, 2, 3].map(NodeId);
        for _ in 0..200 {
            in_flight.draw(&mut nodes, &mut dice);
            seen.insert(nodes);
        }
        assert_eq!(seen.len(), 6);
        in_flight.draw(&mut [], &mut dice);
    }
}

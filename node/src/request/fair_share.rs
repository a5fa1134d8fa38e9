//! Fair shares: whoever asks for more than their share waits behind their own requests, not before everybody else's.
//!
//! A node takes requests as they come. A user with a thousand under way would be in front of each request
//! of another one. So while several users ask for more than the node can do, it works on [`SHARE`] requests of each at a time,
//! and the others of that user wait for their turn, in order. Before each it reads what has arrived meanwhile: somebody else may be in it.
//! As long as the node keeps up, and for a user who is alone, nothing waits.
//!
//! This divides a node among users; [`super::load_shedding`] says whether it keeps up, and refuses what it cannot do at all.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

/// Requests of one user that are in work while a busy node has others, too.
///
/// Whoever else asks waits for so many at each step on the way through the node. With 32 a user who has 16 under way waited 1.2 ms, with 8
/// half a millisecond, alone 0.3; the one with 512 gets a tenth less done with 8, and a quarter less if every other request is a put.
pub const SHARE: usize = 8;

/// So long after the last request of somebody there are still others.
const OTHERS_FOR: Duration = Duration::from_millis(100);

/// Who has how much in work.
#[derive(Default)]
pub(crate) struct FairShares(Mutex<State>);

#[derive(Default)]
struct State {
    /// Only those who have something in work.
    users: BTreeMap<u128, User>,
    /// Who asked last, and who was the last before that to be somebody else.
    last: Option<(u128, Instant)>,
    before: Option<(u128, Instant)>,
}

#[derive(Default)]
struct User {
    in_work: usize,
    waiting: VecDeque<oneshot::Sender<Share>>,
}

/// The right of one request to be in work. Dropping it lets the next one of the user begin.
pub(crate) struct Share {
    of: Arc<FairShares>,
    user: u128,
}

/// When a request may begin.
pub(crate) enum Turn {
    /// Nobody else is there, or there is time for all.
    Now(Share),
    /// When what has arrived meanwhile has been read: others may be in it.
    Soon(Share),
    Later(oneshot::Receiver<Share>),
}

impl Turn {
    /// Waits for it; none if it does not come in time.
    pub(crate) async fn comes(self, deadline: Instant) -> Option<Share> {
        let share = match self {
            Turn::Now(share) | Turn::Soon(share) => share,
            Turn::Later(turn) => tokio::time::timeout_at(deadline, turn).await.ok()?.ok()?,
        };
        tokio::task::yield_now().await;
        Some(share)
    }
}

impl FairShares {
    /// A user asks for something of a node that keeps up, or does not.
    pub(crate) fn ask(self: &Arc<Self>, user: u128, keeps_up: bool, now: Instant) -> Turn {
        let mut state = self.0.lock();
        state.note(user, now);
        let is_free = keeps_up || state.is_alone(user);
        let held = state.users.entry(user).or_default();
        if held.in_work < SHARE || (is_free && held.waiting.is_empty()) {
            held.in_work += 1;
            let share = Share { of: self.clone(), user };
            return if is_free { Turn::Now(share) } else { Turn::Soon(share) };
        }
        let (turn, comes) = oneshot::channel();
        held.waiting.push_back(turn);
        Turn::Later(comes)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut unclaimed = Vec::new();
        let mut state = self.of.0.lock();
        let is_alone = state.is_alone(self.user);
        let held = state.users.get_mut(&self.user).expect("this is in work");
        held.in_work -= 1;
        while held.in_work < SHARE || is_alone {
            let Some(turn) = held.waiting.pop_front() else { break };
            if turn.is_closed() {
                continue; // given up
            }
            held.in_work += 1;
            let share = Share { of: self.of.clone(), user: self.user };
            unclaimed.extend(turn.send(share).err());
        }
        if held.in_work == 0 {
            state.users.remove(&self.user);
        }
        drop(state); // before what was given up in this moment
    }
}

impl State {
    fn note(&mut self, user: u128, now: Instant) {
        if let Some(last) = self.last
            && last.0 != user
        {
            self.before = Some(last);
        }
        self.last = Some((user, now));
    }

    /// Whether nobody else had asked for a while when somebody asked last.
    fn is_alone(&self, user: u128) -> bool {
        let Some((last, now)) = self.last else { return true };
        let is_recent = |(other, at): (u128, Instant)| {
            other != user && now.saturating_duration_since(at) < OTHERS_FOR
        };
        last == user && !self.before.is_some_and(is_recent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANN: u128 = 1;
    const EVE: u128 = 2;

    /// Asks so often. What is in work, and the turns that have not come.
    fn ask(
        shares: &Arc<FairShares>,
        user: u128,
        times: usize,
        now: Instant,
    ) -> (Vec<Share>, Vec<oneshot::Receiver<Share>>) {
        let (mut in_work, mut waiting) = (Vec::new(), Vec::new());
        for _ in 0..times {
            match shares.ask(user, false, now) {
                Turn::Now(share) | Turn::Soon(share) => in_work.push(share),
                Turn::Later(comes) => waiting.push(comes),
            }
        }
        (in_work, waiting)
    }

    /// Those whose turn has come.
    fn come(waiting: &mut Vec<oneshot::Receiver<Share>>) -> Vec<Share> {
        let mut came = Vec::new();
        waiting.retain_mut(|turn| turn.try_recv().map(|share| came.push(share)).is_err());
        came
    }

    /// Alone, everything begins at once. While somebody else asks there is a share; what waits goes on in order, and all of it when
    /// the other one is gone.
    #[tokio::test(start_paused = true)]
    async fn a_user_has_a_share_while_others_ask() {
        let (shares, now) = (Arc::new(FairShares::default()), Instant::now());
        let (mut early, waiting) = ask(&shares, EVE, 1000, now);
        assert!(waiting.is_empty(), "nobody else is there");
        let (_ann, waiting) = ask(&shares, ANN, SHARE, now);
        assert!(waiting.is_empty());
        let (none, mut waiting) = ask(&shares, EVE, 100, now);
        assert_eq!((none.len(), waiting.len()), (0, 100));
        early.truncate(SHARE);
        assert_eq!(come(&mut waiting).len(), 0);
        early.pop();
        let mut began = come(&mut waiting);
        assert_eq!(began.len(), 1);
        drop(waiting.remove(0)); // given up
        early.pop();
        began.extend(come(&mut waiting));
        assert_eq!((began.len(), waiting.len()), (2, 97));
        let (none, mut last) = ask(&shares, EVE, 1, now + OTHERS_FOR);
        assert!(none.is_empty(), "others of hers were first");
        early.pop();
        began.extend(come(&mut waiting));
        assert_eq!((began.len(), come(&mut last).len()), (99, 1));
    }

    /// Whoever has nothing in work is forgotten, and a turn that came too late for its request is given back.
    #[tokio::test(start_paused = true)]
    async fn nothing_is_held_for_ever() {
        let (shares, now) = (Arc::new(FairShares::default()), Instant::now());
        for user in 0..1000 {
            drop(ask(&shares, user, 2 * SHARE, now));
        }
        let (in_work, waiting) = ask(&shares, ANN, 2 * SHARE, now);
        drop(in_work);
        drop(waiting);
        assert!(shares.0.lock().users.is_empty());
    }
}

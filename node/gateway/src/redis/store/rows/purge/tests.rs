//! Runs [`purge`] on a model of three owners with R = W = 2, in which each message is one step of a
//! random schedule. Several clients each add a member to a set that has expired.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    future::poll_fn,
    task::Poll,
};

use futures_util::FutureExt as _;
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};

use super::*;

const OLD_MEMBERS: [u8; 3] = [1, 3, 5];
const NEW_MEMBERS: [u8; 3] = [0, 4, 6];
const DEADLINE: u8 = u8::MAX;
const SEEDS: u64 = 10_000;

/// A deliberate violation of the protocol.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Mutation {
    HeadReadWithEachPage,
    HeadReadOnce,
    DeadlineRemovedFirst,
    NoBlockingRepair,
}

#[derive(Clone, Default)]
struct Owner {
    added: BTreeSet<u8>,
    removed: BTreeSet<u8>,
}

struct ModelClient<'a> {
    owners: &'a RefCell<[Owner; 3]>,
    rng: &'a RefCell<SmallRng>,
    mutation: Option<Mutation>,
    last_page_had_deadline: Cell<bool>,
}

#[test]
fn concurrent_purges_keep_new_members_and_delete_old_ones() {
    assert_eq!((0..SEEDS).find(|seed| final_members(*seed, None) != NEW_MEMBERS), None);
}

#[test]
fn each_mutation_loses_or_revives_a_member() {
    for mutation in [
        Mutation::HeadReadWithEachPage,
        Mutation::HeadReadOnce,
        Mutation::DeadlineRemovedFirst,
        Mutation::NoBlockingRepair,
    ] {
        let fails = |seed| final_members(seed, Some(mutation)) != NEW_MEMBERS;
        assert!((0..SEEDS).any(fails), "{mutation:?}");
    }
}

fn final_members(seed: u64, mutation: Option<Mutation>) -> Vec<u8> {
    let owner = Owner { added: OLD_MEMBERS.into(), removed: BTreeSet::new() };
    let owners = &RefCell::new([(); 3].map(|()| owner.clone()));
    let rng = &RefCell::new(SmallRng::seed_from_u64(seed));
    let client = || ModelClient { owners, rng, mutation, last_page_had_deadline: Cell::new(true) };
    let mut running = Vec::from(NEW_MEMBERS.map(|member| Box::pin(client().add(member))));
    while !running.is_empty() {
        let index = rng.borrow_mut().random_range(0..running.len());
        let steps = [1, 1, 8, 18][rng.borrow_mut().random_range(0..4)];
        if (0..steps).any(|_| running[index].as_mut().now_or_never().is_some()) {
            drop(running.remove(index));
        }
    }
    let mut all = Owner::default();
    owners.borrow().iter().for_each(|owner| all.join(owner));
    all.added.difference(&all.removed).copied().collect()
}

impl Owner {
    fn join(&mut self, other: &Owner) {
        self.added.extend(&other.added);
        self.removed.extend(&other.removed);
    }
}

impl ModelClient<'_> {
    async fn add(self, member: u8) {
        while !self.read().await.removed.contains(&DEADLINE) {
            if self.mutation == Some(Mutation::DeadlineRemovedFirst) {
                self.remove_deadline(()).await.unwrap();
            }
            purge(&self).await.unwrap();
        }
        if self.mutation != Some(Mutation::NoBlockingRepair) {
            self.remove_deadline(()).await.unwrap();
        }
        self.on_quorum(|owner| owner.added.extend([member])).await;
    }

    async fn read(&self) -> Owner {
        let mut joined = Owner::default();
        self.on_quorum(|owner| joined.join(owner)).await;
        joined
    }

    async fn on_quorum(&self, mut request: impl FnMut(&mut Owner)) {
        let first = self.rng.borrow_mut().random_range(0..3);
        let second = (first + self.rng.borrow_mut().random_range(1..3)) % 3;
        for index in [first, second] {
            let mut state = Poll::Pending;
            poll_fn(|_| std::mem::replace(&mut state, Poll::Ready(()))).await;
            request(&mut self.owners.borrow_mut()[index]);
        }
    }
}

impl ExpiredCollection for ModelClient<'_> {
    type Deadline = ();
    type Row = u8;

    async fn passed_deadline(&self) -> RedisResult<Option<()>> {
        let is_present = match self.mutation {
            Some(Mutation::HeadReadWithEachPage) => self.last_page_had_deadline.get(),
            Some(Mutation::HeadReadOnce | Mutation::DeadlineRemovedFirst) => true,
            _ => !self.read().await.removed.contains(&DEADLINE),
        };
        Ok(is_present.then_some(()))
    }

    fn is_same((): &(), (): &()) -> bool {
        true
    }

    async fn read_page(&self, page: Option<Bytes>) -> RedisResult<(Vec<u8>, Option<Bytes>)> {
        let (Owner { added, removed }, from) = (self.read().await, page.map_or(0, |page| page[0]));
        self.last_page_had_deadline.set(!removed.contains(&DEADLINE));
        let mut rows = added.difference(&removed).copied().filter(|row| *row >= from);
        Ok((rows.by_ref().take(2).collect(), rows.next().map(|next| vec![next].into())))
    }

    async fn delete(&self, rows: Vec<u8>) -> RedisResult<()> {
        self.on_quorum(|owner| owner.removed.extend(&rows)).await;
        Ok(())
    }

    async fn remove_deadline(&self, (): ()) -> RedisResult<()> {
        self.delete(vec![DEADLINE]).await
    }
}

//! When too many owners have lost memory for a quorum: everybody is heard who may hold anything of the key.
//!
//! What nobody holds cannot be known, so their answers together are all there is to know, and the read is good. So a cluster
//! that was restored as a whole serves at once. Owners alone are not everybody: the last copy of a write may be a hint, and would
//! be seen a moment later, when it is handed over.

use std::time::Duration;

use atoll_wire::Outcome as Did;
use futures_util::stream::StreamExt as _;

use super::{Fallbacks, Read, SILENCE_SHARE, Who};

impl Read {
    /// Whether somebody's answer did not count because it has lost memory.
    pub(super) fn has_forgetful(&self) -> bool {
        self.reports.iter().any(|report| report.outcome == Did::InDoubt)
    }

    /// Hears all owners, and then all fallbacks. Whether each has said what it holds, and no record was damaged.
    ///
    /// A sloppy read does not wait for fallbacks that are away: it promises nothing about what they keep.
    pub(super) async fn hears_everybody(&mut self) -> bool {
        self.hear_the_others().await;
        let answered = |owner| self.answers.iter().any(|(who, _)| *who == Who::Owner(owner));
        let owners = self.place.owners(self.place.bucket_n()).all();
        if self.damaged || !owners.into_iter().all(answered) {
            return false;
        }
        let (fallbacks, owner) = (Fallbacks::of(&self.place).all(), self.place.first_owner());
        for fallback in &fallbacks {
            if self.outcome_of(Who::StandIn(*fallback, owner)).is_none() {
                self.report_fallback(*fallback, owner);
                self.ask(Who::StandIn(*fallback, owner));
            }
        }
        self.hear_the_asked(self.patience()).await;
        let is_sloppy = self.reader.quorum.sloppy();
        let has_said = |fallback| match self.outcome_of(Who::StandIn(fallback, owner)) {
            Some(Did::Current | Did::KnowsNothing) => true,
            Some(Did::Down) => is_sloppy,
            _ => false,
        };
        !self.damaged && fallbacks.into_iter().all(has_said)
    }

    /// Asks the owners that were not needed, and waits for them a little.
    pub(super) async fn hear_the_others(&mut self) {
        self.stand_ins = Fallbacks::none();
        while let Some(owner) = self.reserve.pop_front() {
            self.ask(Who::Owner(owner));
        }
        self.hear_the_asked(self.patience()).await;
    }

    fn patience(&self) -> Duration {
        self.due.deadline.saturating_duration_since(self.coordinator.clock.now()) / SILENCE_SHARE
    }

    /// Waits so long for answers that are on their way.
    pub(super) async fn hear_the_asked(&mut self, patience: Duration) {
        let now = self.coordinator.clock.now();
        while let Ok(Some((who, fetched))) =
            tokio::time::timeout_at(now + patience, self.asked.next()).await
        {
            self.count(who, fetched);
        }
    }
}

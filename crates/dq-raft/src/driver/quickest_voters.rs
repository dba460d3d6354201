//! Which voters a leader asks to confirm a read.
//!
//! On a fast network, the heartbeats and their acknowledgements cost more CPU time than a lone read itself. So a round of
//! heartbeats to all voters is a *race*, and the following rounds go only to its winners, who are just enough for a quorum.
//! If those are late, the leader starts another race. A silent follower loses that one, and so it delays reads only once.
//!
//! A race that takes as long as that delay has no winners. On such a network, asking everybody is the quickest way.
//!
//! This only affects speed: an acknowledgement counts in the same way whoever else was asked.

use super::Driver;
use crate::membership::voters;

/// How long the winners may take. The clock counts whole milliseconds, so this is between 1 and 2 ms.
const DELAY_MS: u64 = 2;

/// How long a race counts. A voter may have won only because a nearer one was busy.
const RESULT_MS: u64 = 100;

/// The races of one leadership. Times are in ms.
#[derive(Debug, Default)]
pub(super) struct QuickestVoters {
    /// The oldest round to all voters that no quorum has acknowledged yet.
    race: Option<Race>,
    winners: Vec<u64>,
    winners_until: u64,
    /// When the winners are late with a round that only they have got.
    late_at: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct Race {
    /// The last sequence number before it.
    after: u32,
    began: u64,
}

impl Driver {
    /// Sends a round of heartbeats for reads, to the winners if they are still a quorum, or else to all voters.
    pub(super) fn ask_quickest_voters(&mut self) {
        let now = self.clock.now();
        let quickest = &self.read_index.quickest;
        let can_confirm = |id| quickest.winners.contains(&id) && self.numbers_heartbeats(id);
        if now >= quickest.winners_until || !self.majority(can_confirm) {
            return self.start_race();
        }
        let quickest = &mut self.read_index.quickest;
        quickest.late_at.get_or_insert(now + DELAY_MS);
        let winners = quickest.winners.clone();
        self.send_numbered_heartbeats_to(|id| winners.contains(&id));
    }

    fn start_race(&mut self) {
        let race = Race {
            after: self.last_sequence(),
            began: self.clock.now(),
        };
        let quickest = &mut self.read_index.quickest;
        *quickest = QuickestVoters {
            race: quickest.race.or(Some(race)),
            ..QuickestVoters::default()
        };
        self.send_numbered_heartbeats();
    }

    /// Notes that a voter's acknowledgement has been recorded.
    pub(super) fn update_quickest_voters(&mut self) {
        let now = self.clock.now();
        if let Some(race) = self.read_index.quickest.race
            && self.has_majority_acknowledged(race.after)
        {
            let is_quick = now < race.began + DELAY_MS;
            let heartbeats = &self.read_index.heartbeats;
            let has_won = |id: &u64| is_quick && heartbeats.has_acknowledged(*id, race.after);
            self.read_index.quickest = QuickestVoters {
                winners: voters(self.configuration()).filter(has_won).collect(),
                winners_until: now + RESULT_MS,
                ..QuickestVoters::default()
            };
        }
        if self.read_index.quickest.late_at.is_some() {
            // Rounds overlap, so a later one may still be open.
            let oldest = self.oldest_unconfirmed_heartbeat();
            self.read_index.quickest.late_at = oldest.map(|sent| sent + DELAY_MS);
        }
    }

    /// Returns the time at which [`Driver::ask_all_voters_if_late`] has something to do.
    pub(super) fn quickest_voters_deadline(&self) -> u64 {
        let late_at = self.leadership.and(self.read_index.quickest.late_at);
        late_at.unwrap_or(u64::MAX)
    }

    pub(super) fn ask_all_voters_if_late(&mut self) {
        if self.quickest_voters_deadline() <= self.clock.now() {
            self.start_race();
        }
    }
}

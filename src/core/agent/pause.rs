//! The agent's side of the maintenance pause rule (E5). While a service is paused, the primary's
//! fencer (the process that kills PostgreSQL at a deadline) has no deadline, so the primary
//! survives the expiry of its lease and the exit of its agent.
//!
//! ```text
//! pause p begins ──> lease renewals report p ──> one is committed ──> remove the deadline
//! pause p ends   ──> set a deadline ──> the fencer confirms it ──> renewals report no pause
//! ```
//!
//! Safety depends on this order. The coordinators accept a lease expiry as proof that the primary
//! has stopped only if the last *committed* renewal reports no pause. So the fencer must have a
//! deadline whenever such a renewal could be the last one: whether it was still in flight when the
//! pause began, or is sent before the deadline is restored. Otherwise a standby could be promoted
//! while the old primary is still running.

use crate::id::Revision;
use crate::mutant::{Mutant, is_rule_disabled};

/// The state of a maintenance pause at one instant, as the primary's agent knows it. Each pause is
/// identified by a revision number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PauseState {
    /// The pause that the coordinators have announced to this agent, or `None` if the fencer should
    /// keep its deadline.
    pub announced: Option<Revision>,
    /// The pause reported by the newest lease renewal that is known to be committed to the Raft
    /// log.
    pub committed: Option<Revision>,
    /// The pause for which the agent has asked the fencer to drop its deadline, with no answer yet.
    /// The fencer may already have dropped it.
    pub disarm_requested: Option<Revision>,
    /// True if a server is running under the fencer, and the fencer has no deadline at which to
    /// kill it.
    pub runs_without_deadline: bool,
    /// The newest pause for which the fencer dropped its deadline, or 0 if it never has.
    pub last_disarmed_for: Revision,
}

impl PauseState {
    /// Returns the pause that lease renewals must report. They keep reporting a pause after it has
    /// ended, for as long as the fencer may still be without a deadline.
    pub fn pause_to_report(&self) -> Option<Revision> {
        let still = (self.runs_without_deadline && self.last_disarmed_for.0 > 0)
            .then_some(self.last_disarmed_for);
        self.announced.or(self.disarm_requested).or(still)
    }

    /// Returns the current pause once a committed lease renewal has reported it. From then on the
    /// fencer may drop its deadline, and must not be given a new one.
    pub fn pause_allowing_fencer_disarm(&self) -> Option<Revision> {
        let any = is_rule_disabled(Mutant::PauseCommitted);
        self.announced.filter(|pause| any || self.committed == Some(*pause))
    }

    /// Returns true if the fencer has dropped its deadline for the current pause, so that the
    /// server may keep running without a lease.
    pub fn is_in_effect(&self) -> bool {
        self.runs_without_deadline && self.announced == Some(self.last_disarmed_for)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_way_into_a_pause_and_out_of_it() {
        let pause = Some(Revision(7));
        let reported = PauseState { announced: pause, ..PauseState::default() };
        assert_eq!(
            (
                reported.pause_to_report(),
                reported.pause_allowing_fencer_disarm(),
                reported.is_in_effect()
            ),
            (pause, None, false)
        );
        let committed = PauseState { committed: pause, ..reported };
        assert_eq!(
            (committed.pause_allowing_fencer_disarm(), committed.is_in_effect()),
            (pause, false)
        );
        let unanswered = PauseState { announced: None, disarm_requested: pause, ..committed };
        assert_eq!(
            (unanswered.pause_to_report(), unanswered.pause_allowing_fencer_disarm()),
            (pause, None)
        );
        let free =
            PauseState { runs_without_deadline: true, last_disarmed_for: Revision(7), ..committed };
        assert_eq!((free.pause_to_report(), free.is_in_effect()), (pause, true));
        let over = PauseState { announced: None, ..free };
        assert_eq!(
            (over.pause_to_report(), over.pause_allowing_fencer_disarm(), over.is_in_effect()),
            (pause, None, false)
        );
        let armed = PauseState { runs_without_deadline: false, ..over };
        assert_eq!(armed.pause_to_report(), None);
        let again = PauseState { announced: Some(Revision(9)), ..over };
        assert_eq!(
            (again.pause_to_report(), again.pause_allowing_fencer_disarm()),
            (Some(Revision(9)), None)
        );
    }

    /// Agent, fencer and log, with every renewal and every message as late as they please.
    #[derive(Default)]
    struct World {
        reported: Option<Revision>,
        sent: Vec<(u64, Option<Revision>)>,
        log: Option<(u64, Option<Revision>)>,
        heard: Option<(u64, Option<Revision>)>,
        number: u64,
        posted: Option<Revision>,
        /// On their way to the fencer, in order: to disarm for a pause, or to arm.
        posts: std::collections::VecDeque<Option<Revision>>,
        /// Whether the fencer is without a deadline, and by which pause it was last; then what it is
        /// taken for.
        fencer: (bool, Revision),
        status: (bool, Revision),
    }

    impl World {
        fn pausing(&self) -> PauseState {
            let committed = self.heard.and_then(|(_, pause)| pause);
            let (announced, disarm_requested, (runs_without_deadline, last_disarmed_for)) =
                (self.reported, self.posted, self.status);
            PauseState {
                announced,
                committed,
                disarm_requested,
                runs_without_deadline,
                last_disarmed_for,
            }
        }

        fn step(&mut self, what: u8, at: u64) {
            let pausing = self.pausing();
            match what {
                0 => self.reported = Some(Revision(at)),
                1 => self.reported = None,
                2 => {
                    self.number += 1;
                    self.sent.push((self.number, pausing.pause_to_report()));
                }
                3 if !self.sent.is_empty() => {
                    let one = self.sent.remove(at as usize % self.sent.len());
                    self.log = self.log.max(Some(one));
                }
                4 => self.heard = self.log,
                5 => {
                    if let Some(pause) = pausing.pause_allowing_fencer_disarm() {
                        self.posted = Some(pause);
                        self.posts.push_back(self.posted);
                    }
                }
                6 if pausing.pause_allowing_fencer_disarm().is_none() => self.posts.push_back(None),
                7 => match self.posts.pop_front() {
                    Some(Some(pause)) => self.fencer = (true, pause),
                    Some(None) => self.fencer.0 = false,
                    None => {}
                },
                8 => {
                    self.status = self.fencer;
                    self.posted = self.posted.filter(|pause| *pause > self.status.1);
                }
                _ => {}
            }
        }
    }

    proptest! {
        #[test]
        fn a_fencer_without_a_deadline_never_stands_behind_a_renewal_that_names_no_pause(
            steps in proptest::collection::vec(0..9u8, 1..200),
        ) {
            let mut world = World { log: Some((0, None)), heard: Some((0, None)), ..World::default() };
            for (at, what) in (1u64..).zip(steps) {
                world.step(what, at);
                let named = world.log.and_then(|(_, pause)| pause);
                prop_assert!(!world.fencer.0 || named.is_some(), "step {}", at);
            }
        }
    }
}

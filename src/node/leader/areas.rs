//! The Raft leader's background work for zones and regions. It carries out moves, protects the
//! voters' survival goal, and transfers Raft leadership to a better placed voter.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use regent_core::authz::{Permission, Principal};
use regent_core::decide::moves::MoveDecider;
use regent_core::decide::voters::{
    ColocatedPrimaries, LeaderPlacement, Voter, best_raft_leader_successor, check_majority_survives,
};
use regent_core::id::NodeId;
use regent_core::role::RoleChangePhase;

use crate::aligned_sleep;
use crate::context::NodeContext;

/// Interval between polls. No client waits for this work.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The primaries near each voter are recounted once in this many polls.
const POLLS_PER_RECOUNT: u64 = 20;

impl NodeContext {
    /// Returns the voters with their localities. Only the Raft leader knows which of them are up to
    /// date.
    pub(crate) fn placed_voters(&self) -> Vec<Voter> {
        let status = self.leadership.status();
        let voters = status.members.iter().filter(|(_, _, votes)| *votes);
        let voters = voters.map(|(node, member, _)| Voter {
            node: *node,
            locality: member.locality.clone(),
            is_leader: status.leader == Some(*node),
            is_current: self.consensus.is_caught_up(*node),
        });
        voters.collect()
    }

    /// Returns the reason why the voters would miss `coordinators_survive` after adding `comes` and
    /// removing `goes`.
    fn survival_goal_violation(
        &self,
        comes: Option<NodeId>,
        goes: Option<NodeId>,
    ) -> Option<String> {
        let goal = self.config.coordinators_survive?;
        let status = self.consensus.fresh_status();
        let voters = status
            .members
            .iter()
            .filter(|(id, _, votes)| (*votes || Some(*id) == comes) && Some(*id) != goes);
        check_majority_survives(goal.into(), voters.map(|(_, member, _)| &member.locality)).err()
    }

    /// Refuses a membership change that would break the survival goal. If the goal is already
    /// missed, any change is allowed, because the voters could otherwise never reach it.
    pub(crate) fn check_survival_goal(
        &self,
        comes: Option<NodeId>,
        goes: Option<NodeId>,
    ) -> Result<(), String> {
        // Skip the check for a non-member, because the membership change itself refuses it with a
        // clearer error.
        let is_member = |node| self.consensus.fresh_status().members.iter().any(|it| it.0 == node);
        if comes.is_some_and(|node| !is_member(node)) {
            return Ok(());
        }
        match (self.survival_goal_violation(None, None), self.survival_goal_violation(comes, goes))
        {
            (None, Some(why)) => Err(format!(
                "the setting coordinators_survive forbids this change, because afterwards {why}; \
                 to replace a voter, add the new vote and remove the old one in a single step \
                 with `regent members make-voter NEW --replaces OLD`"
            )),
            _ => Ok(()),
        }
    }

    /// Carries out moves and leader placement whenever this coordinator is the Raft leader, until
    /// it stops.
    pub async fn run_moves_and_placement_forever(self: Arc<Self>) {
        let (mut moves, mut placement, mut missed) =
            (MoveDecider::default(), LeaderPlacement::default(), None);
        loop {
            self.leadership.wait_for_term_change(None).await;
            let term = self.leadership.status().term;
            let poll_loop = async {
                let mut stakes = BTreeMap::new();
                for poll_count in 0..=u64::MAX {
                    if poll_count % POLLS_PER_RECOUNT == 0 {
                        stakes = self.stakes();
                    }
                    self.step_moves(&mut moves, term).await;
                    self.rebalance_leader(&mut placement, &stakes).await;
                    let before =
                        std::mem::replace(&mut missed, self.survival_goal_violation(None, None));
                    if let Some(why) = missed.as_ref().filter(|_| missed != before) {
                        tracing::warn!(
                            why,
                            "the voting coordinators are not spread widely enough to survive the \
                             failure that coordinators_survive specifies; place voting \
                             coordinators in more locations"
                        );
                    }
                    aligned_sleep::sleep_aligned(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = poll_loop => {}
                () = self.leadership.wait_for_term_change(Some(term)) => {}
            }
            // Reset the placement's timer, because time spent as a follower does not count as idle
            // time.
            placement.decide(&[], &[], |_| false, self.clock.now());
        }
    }

    async fn step_moves(&self, moves: &mut MoveDecider, term: u64) {
        let decision = self.with_view(term, |view| moves.decide(view));
        for line in &decision.report {
            tracing::info!("{line}");
        }
        join_all(decision.commands.iter().map(|command| self.propose_as_cluster(command))).await;
    }

    /// Returns each voter's stake, which reflects the primaries near it. Empty during a cutover's
    /// write stop, a drill or a role change, even one that waits for approval, because a new Raft
    /// leader would restart the wait for failsafe mode to end.
    fn stakes(&self) -> BTreeMap<NodeId, ColocatedPrimaries> {
        let (voters, state) = (self.placed_voters(), self.state.read());
        let is_busy = state.roles().values().any(|role| role.fence.is_some())
            || state.cutovers().values().any(|row| row.stops_writes())
            || state.drills().values().any(|row| row.is_active());
        if is_busy { BTreeMap::new() } else { ColocatedPrimaries::per_voter(&state, &voters) }
    }

    /// Returns the voter to which a stopping leader transfers leadership. `None` selects the voter
    /// with the longest log.
    pub(crate) fn successor(&self) -> Option<NodeId> {
        let (voters, stakes) = (self.placed_voters(), self.stakes());
        let state = self.state.read();
        best_raft_leader_successor(&voters, &stakes, &self.config.leader_regions, |place| {
            state.is_in_evacuated_area(place)
        })
    }

    async fn rebalance_leader(
        &self,
        placement: &mut LeaderPlacement,
        stakes: &BTreeMap<NodeId, ColocatedPrimaries>,
    ) {
        let (preferred, voters) = (&self.config.leader_regions, self.placed_voters());
        let next = {
            let (state, now) = (self.state.read(), self.clock.now());
            let decide = |placement: &mut LeaderPlacement, voters| {
                placement.decide_avoiding_primaries(
                    voters,
                    stakes,
                    preferred,
                    |place| state.is_in_evacuated_area(place),
                    now,
                )
            };
            // Clients are waiting during these phases, and a leader change would prolong that.
            let is_urgent = |phase| {
                matches!(
                    phase,
                    RoleChangePhase::Drain | RoleChangePhase::Fence | RoleChangePhase::Promote
                )
            };
            // Decide on a copy first, so that the operations are scanned only if a better placed
            // voter exists.
            let mut tentative = *placement;
            let next = decide(&mut tentative, &voters);
            let is_idle = tentative.has_better_voter()
                && state.moves().values().all(|row| row.end.is_some())
                && !state
                    .operations()
                    .values()
                    .any(|row| is_urgent(row.phase) && row.approval.is_none());
            if is_idle {
                *placement = tentative;
                next
            } else {
                decide(placement, &[])
            }
        };
        let Some((to, why)) = next else { return };
        // Write the audit record first, because this task is cancelled when the term ends.
        let (resource, outcome) = (format!("leader to node {to}"), "begun".to_owned());
        self.audit_action(
            &Principal::cluster_identity(),
            Permission::MembersWrite,
            &resource,
            why,
            outcome,
        )
        .await;
        tracing::info!(
            %to,
            why,
            "transferring Raft leadership to a coordinator in a preferred location"
        );
        if let Err(error) = self.consensus.transfer_leader(Some(to)).await {
            tracing::warn!(
                %to,
                %error,
                "could not transfer Raft leadership to a coordinator in a preferred location"
            );
        }
    }
}

//! The leader's duties for zones and regions: it carries out moves, keeps the survival goal of the voters,
//! and hands over to a voter that is better placed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use regent_core::authz::{Permission, Principal};
use regent_core::decide::moves::MoveDecider;
use regent_core::decide::voters::{
    ColocatedPrimaries, LeaderPlacement, Voter, check_majority_survives, successor,
};
use regent_core::id::NodeId;
use regent_core::role::RoleChangePhase;

use crate::aligned_sleep;
use crate::context::NodeContext;

/// Between two looks. No client waits for one.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The primaries beside each voter are counted at each of so many looks.
const POLLS_PER_RECOUNT: u64 = 20;

impl NodeContext {
    /// The voters. Only the leader knows which of them are current.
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

    /// Why the voters would miss `coordinators_survive` after this change.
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

    /// Refuses a change that loses the goal. Voters that miss it already may change, or they could never
    /// reach it.
    pub(crate) fn check_survival_goal(
        &self,
        comes: Option<NodeId>,
        goes: Option<NodeId>,
    ) -> Result<(), String> {
        // The change itself refuses a node that is no member, and says so.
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

    /// Runs the duty until the node stops.
    pub async fn lead_areas_forever(self: Arc<Self>) {
        let (mut moves, mut placement, mut missed) =
            (MoveDecider::default(), LeaderPlacement::default(), None);
        loop {
            self.leadership.wait_for_term_change(None).await;
            let term = self.leadership.status().term;
            let poll_loop = async {
                let mut stakes = BTreeMap::new();
                for poll_count in 0_u64.. {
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
            // The time as a follower is no calm time.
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

    /// None while a role change is open, also one that waits for an approval: a new leader would begin the
    /// wait for a hold's end again.
    fn stakes(&self) -> BTreeMap<NodeId, ColocatedPrimaries> {
        let (voters, state) = (self.placed_voters(), self.state.read());
        let is_busy = state.roles().values().any(|role| role.fence.is_some())
            || state.cutovers().values().any(|row| row.stops_writes())
            || state.drills().values().any(|row| row.is_active());
        if is_busy { BTreeMap::new() } else { ColocatedPrimaries::per_voter(&state, &voters) }
    }

    /// The voter that a leader hands over to when it stops. `None`: the one with the longest log.
    pub(crate) fn successor(&self) -> Option<NodeId> {
        let (voters, stakes) = (self.placed_voters(), self.stakes());
        let state = self.state.read();
        successor(&voters, &stakes, &self.config.leader_regions, |place| {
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
            // Clients wait for these phases, and a change of the leader would make that longer.
            let is_urgent = |phase| {
                matches!(
                    phase,
                    RoleChangePhase::Drain | RoleChangePhase::Fence | RoleChangePhase::Promote
                )
            };
            // The operations are read only if a voter is better placed.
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
        // Recorded first: this duty ends with the term.
        let (resource, outcome) = (format!("leader to node {to}"), "begun".to_owned());
        self.audit_action(&Principal::cluster(), Permission::MembersWrite, &resource, why, outcome)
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

//! The Raft leader's loop for time-driven work: drills, scheduled switchovers, outage records, the
//! deadlines and approval requests of active-active pairs, data verifications, and samples for
//! health summaries.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use regent_core::command::{DrillCommand, StateCommand, WindowCommand};
use regent_core::decide::LeaderDecision;
use regent_core::decide::drills::DrillDecider;
use regent_core::decide::outages::OutageTracker;
use regent_core::decide::pairs::PairDecider;
use regent_core::decide::roles::LeaderView;
use regent_core::decide::schedule::SwitchoverScheduler;
use regent_core::decide::verify::VerificationScheduler;
use regent_core::state::drills::DrillTransition;

use crate::context::NodeContext;

/// Interval between polls. No client waits for this work.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl NodeContext {
    /// Runs the time-driven work whenever this coordinator is the Raft leader, until it stops.
    pub async fn run_scheduled_work_forever(self: Arc<Self>) {
        loop {
            self.leadership.wait_for_term_change(None).await;
            let term = self.leadership.status().term;
            let (mut drills, mut schedule, mut outages, mut pairs) = (
                DrillDecider::default(),
                SwitchoverScheduler::default(),
                OutageTracker::default(),
                PairDecider::default(),
            );
            let mut verifications = VerificationScheduler::default();
            let poll_loop = async {
                loop {
                    let all = self.with_view(term, |view| {
                        self.summaries.lock().sample(view);
                        self.doctor.baselines.lock().sample(view);
                        [
                            drills.decide(view),
                            schedule.decide(view),
                            outages.decide(view),
                            pairs.decide(view),
                            verifications.decide(view),
                        ]
                    });
                    join_all(all.map(|decision| self.propose_decision(decision))).await;
                    self.pause_between_scans(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = poll_loop => {}
                () = self.leadership.wait_for_term_change(Some(term)) => {}
            }
        }
    }

    /// Calls `decide` with the replicated state and the agents' observations locked.
    pub(crate) fn with_view<T>(&self, term: u64, decide: impl FnOnce(&LeaderView<'_>) -> T) -> T {
        let state = self.state.read();
        let facts = self.observations.lock_observations();
        let (skew, now, wall) =
            (self.comparison.clock_skew_verdict(), self.clock.now(), self.clock.wall());
        decide(&LeaderView { state: &state, facts: &facts, term: Some(term), skew, now, wall })
    }

    /// Logs and proposes the commands of a decision: in order within a service, and concurrently
    /// across services.
    async fn propose_decision(&self, decision: LeaderDecision) {
        for (command, line) in decision.commands.iter().zip(&decision.report) {
            match command {
                StateCommand::Drill(DrillCommand::Advance {
                    turn: DrillTransition::Arrive(Some(_)),
                    ..
                }) => {
                    tracing::error!("{line}")
                }
                StateCommand::Drill(DrillCommand::Advance {
                    turn: DrillTransition::Stop(..),
                    ..
                })
                | StateCommand::Window(WindowCommand::End { .. })
                | StateCommand::Pair(..) => {
                    tracing::warn!("{line}")
                }
                _ => tracing::info!("{line}"),
            }
        }
        let runs = decision.commands.chunk_by(|one, next| one.scope() == next.scope());
        join_all(runs.map(|run| async move {
            for command in run {
                self.propose_as_cluster(command).await;
            }
        }))
        .await;
    }
}

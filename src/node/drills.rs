//! The leader's duty for what runs by the clock: drills, scheduled switchovers, the record of outages, the
//! deadlines and approval requests of pairs, verifications, and the samples of health summaries.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use regent_core::command::{Command, DrillCommand, WindowCommand};
use regent_core::decide::Decision;
use regent_core::decide::drills::Drills;
use regent_core::decide::outages::Outages;
use regent_core::decide::pairs::Pairs;
use regent_core::decide::roles::View;
use regent_core::decide::schedule::Schedule;
use regent_core::decide::verify::Verifications;
use regent_core::state::drills::Turn;

use crate::context::NodeContext;

/// Between two looks. No client waits for one.
const LOOK: Duration = Duration::from_millis(250);

impl NodeContext {
    /// Runs the duty until the node stops.
    pub async fn lead_drills_forever(self: Arc<Self>) {
        loop {
            self.leadership.other_than_term(None).await;
            let term = self.leadership.status().term;
            let (mut drills, mut schedule, mut outages, mut pairs) =
                (Drills::default(), Schedule::default(), Outages::default(), Pairs::default());
            let mut verifications = Verifications::default();
            let look = async {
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
                    join_all(all.map(|decision| self.carry_out(decision))).await;
                    self.pause_between_scans(LOOK).await;
                }
            };
            tokio::select! {
                () = look => {}
                () = self.leadership.other_than_term(Some(term)) => {}
            }
        }
    }

    /// Calls `decide` with state and facts locked.
    pub(crate) fn with_view<T>(&self, term: u64, decide: impl FnOnce(&View<'_>) -> T) -> T {
        let state = self.state.read();
        let facts = self.observations.facts();
        let (skew, now, wall) = (self.comparison.skew(), self.clock.now(), self.clock.wall());
        decide(&View { state: &state, facts: &facts, term: Some(term), skew, now, wall })
    }

    /// Proposes the commands of one service in their order, and those of different services side by side.
    async fn carry_out(&self, decision: Decision) {
        for (command, line) in decision.commands.iter().zip(&decision.report) {
            match command {
                Command::Drill(DrillCommand::Advance { turn: Turn::Arrive(Some(_)), .. }) => {
                    tracing::error!("{line}")
                }
                Command::Drill(DrillCommand::Advance { turn: Turn::Stop(..), .. })
                | Command::Window(WindowCommand::End { .. })
                | Command::Pair(..) => {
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

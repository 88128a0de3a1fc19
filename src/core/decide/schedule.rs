//! Starts scheduled switchovers when their time window opens. A switchover that cannot start within
//! its window is dropped, and the reason is recorded.

use super::LeaderDecision;
use super::health::{LeaderTenure, ServiceHealth};
use super::roles::LeaderView;
use crate::calendar::WindowSchedule;
use crate::command::{StateCommand, WindowCommand};
use crate::reason;
use crate::state::windows::WindowKind;

/// Starts or drops scheduled switchovers on the Raft leader.
#[derive(Clone, Debug, Default)]
pub struct SwitchoverScheduler(LeaderTenure);

impl SwitchoverScheduler {
    /// Returns the commands that start or drop scheduled switchovers. The caller waits for their
    /// results before calling again.
    pub fn decide(&mut self, view: &LeaderView<'_>) -> LeaderDecision {
        let mut decision = LeaderDecision::default();
        if !self.0.is_warmed_up(view) {
            return decision;
        }
        for (&id, row) in view.state.windows().iter().filter(|(_, row)| row.end.is_none()) {
            let (
                WindowKind::Switchover { from, to, overrides_freeze },
                WindowSchedule::Once(span),
                [name],
            ) = (&row.spec.kind, &row.spec.when, &row.spec.selector.services[..])
            else {
                continue;
            };
            if view.wall < span.from {
                continue;
            }
            let health = ServiceHealth::of(view, name);
            let other =
                health.as_ref().ok().map(|it| it.primary).filter(|primary| *primary != from);
            let ready = health.and_then(|it| {
                if !overrides_freeze {
                    it.check_not_frozen()?;
                }
                // If no candidate is ready, report the obstacle of the most preferred candidate.
                let best =
                    to.choose(it.spec, from, |one| it.check_switchover_possible(&one.name).is_ok());
                let best = best.or_else(|_| to.choose(it.spec, from, |_| true))?;
                it.check_switchover_possible(&best).map(|()| (best, it.role.epoch))
            });
            let why = match (other, ready, view.wall < span.until) {
                (Some(other), ..) => format!("the primary is {other} now, and was {from}"),
                (None, Ok((to, seen)), true) => {
                    let text = format!("{name}: starting the scheduled switchover {id} to {to}");
                    decision
                        .propose(StateCommand::Window(WindowCommand::Run { id, to, seen }), text);
                    continue;
                }
                (None, Err(_), true) => continue,
                (None, Err(why), false) => format!("its time has passed, and {why}"),
                (None, Ok(_), false) => "its time has passed".to_owned(),
            };
            let text = format!("{name}: dropping the scheduled switchover {id}: {why}");
            decision.propose(
                StateCommand::Window(WindowCommand::End {
                    id,
                    reason: reason!(window_dropped, why),
                }),
                text,
            );
        }
        decision
    }
}

//! The looks at a program, and at a server behind a driver (protocol.md N).

use super::AgentMachine;
use crate::agent::{DataDirState, ServerSnapshot, StartupRole, WalReceiverSnapshot};
use crate::role::DesiredRole;
use crate::role::lineage::DriverDataState;
use crate::role::observe::{ServerRunState, WalSenderStatus};
use crate::spec::EngineKind;
use crate::time::ClockReading;

/// The result of one look.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EnginePollResult {
    /// A program has passed its health check.
    Healthy,
    /// A program has failed it too often.
    Unhealthy,
    /// A server loads its data, and has no position.
    Loading,
    /// A server runs.
    Server {
        /// It takes writes.
        is_primary: bool,
        /// It lets clients in.
        is_open: bool,
        /// Its data.
        holding: DriverDataState,
        /// Its upstream.
        receiver: Option<WalReceiverSnapshot>,
        /// Its standbys.
        senders: Vec<WalSenderStatus>,
    },
}

impl AgentMachine {
    pub(super) fn on_engine_polled(&mut self, polled_at: ClockReading, glimpse: EnginePollResult) {
        self.outbox.has_polled = true;
        // A look from before the end of a step would undo its result.
        if !self.local.running || polled_at.is_before(self.work.last_step_ended_at) {
            return;
        }
        match glimpse {
            EnginePollResult::Healthy => {
                self.record_server_status(polled_at, ServerSnapshot::default(), &[])
            }
            EnginePollResult::Unhealthy => self.local.is_unhealthy = true,
            EnginePollResult::Loading if self.local.run_state() == ServerRunState::Primary => {}
            EnginePollResult::Loading => {
                (self.local.last_poll, self.local.replayed_end) = (None, None)
            }
            EnginePollResult::Server { is_primary, is_open, holding, receiver, senders } => {
                let position = self.agent_state.lineage.position(holding);
                let named = |it: &WalReceiverSnapshot| {
                    self.view.instances_by_address.get(&it.address).cloned()
                };
                let upstream = receiver.as_ref().map(|it| named(it).unwrap_or(self.me().clone()));
                // The first grant compares the positions in the agents' starts.
                if self.order() == Some(&DesiredRole::Wait) && self.local.last_poll.is_none() {
                    self.outbox.has_reported_wal_end = false;
                }
                let local = &mut self.local;
                local.data = DataDirState::Present(StartupRole::Standby(upstream));
                local.replayed_end.take_if(|at| *at != position);
                (local.accepts_clients, local.are_clients_locked_out) =
                    (local.accepts_clients && is_open, local.are_clients_locked_out && !is_open);
                local.history =
                    if let DriverDataState::At(name, _) = holding { Some(name) } else { None };
                let in_recovery = !is_primary;
                self.record_server_status(
                    polled_at,
                    ServerSnapshot {
                        in_recovery,
                        position,
                        receiver,
                        senders,
                        ..ServerSnapshot::default()
                    },
                    &[],
                );
            }
        }
    }

    /// Whether this is the standby of a program, which runs nothing.
    pub(super) fn is_program_standby(&self) -> bool {
        self.local.engine == EngineKind::Exec
            && !self.local.running
            && matches!(
                self.order(),
                Some(DesiredRole::Wait | DesiredRole::Follow { .. } | DesiredRole::Detach { .. })
            )
    }

    /// Such a standby has nothing to restart.
    pub(super) fn skip_program_standby_work(&mut self) {
        let due = self
            .view
            .maintenance_task
            .filter(|(id, _)| self.is_program_standby() && *id > self.local.completed_maintenance);
        if let Some((id, _)) = due {
            self.local.completed_maintenance = id;
            self.outbox.report_now();
        }
    }
}

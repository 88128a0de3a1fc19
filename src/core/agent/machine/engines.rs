//! Handles the results of polling engines other than PostgreSQL (section N of `protocol.md`). There
//! are two kinds: a singleton program without data, which only has a health check, and a database
//! that the agent controls through a driver program.

use super::AgentMachine;
use crate::agent::messages::Instruction;
use crate::agent::{DataDirState, ServerSnapshot, StartupRole, WalReceiverSnapshot};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::DesiredRole;
use crate::role::lineage::DriverDataState;
use crate::role::observe::{ServerRunState, WalSenderStatus};
use crate::spec::EngineKind;
use crate::time::ClockReading;

/// The result of polling a singleton program or a driver-managed database once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EnginePollResult {
    /// The singleton program passed its health check.
    Healthy,
    /// The singleton program has failed its health check too many times.
    Unhealthy,
    /// The database server is loading its data, and has no replication position yet.
    Loading,
    /// The database server is running.
    Server {
        /// True if the server is a primary.
        is_primary: bool,
        /// True if the server accepts client connections.
        is_open: bool,
        /// Which data the server has, including its replication history and position if they are
        /// known.
        holding: DriverDataState,
        /// The server's replication connection to its upstream, if it has one.
        receiver: Option<WalReceiverSnapshot>,
        /// The replication connections from this server to its standbys.
        senders: Vec<WalSenderStatus>,
    },
}

impl AgentMachine {
    /// Applies the result of a poll that began at the given time.
    pub(super) fn on_engine_polled(&mut self, polled_at: ClockReading, glimpse: EnginePollResult) {
        self.outbox.has_polled = true;
        // Ignore a poll that began before the last step ended, because its outdated result would
        // undo that step's changes to the agent's state.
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
                let upstream =
                    receiver.as_ref().map(|it| named(it).unwrap_or(self.instance_name().clone()));
                // The coordinators choose the first primary by comparing the positions in the
                // agents' start messages. Send that message again now that the position is known.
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

    /// Lets a driver's instance obey the desired role `Wait` from restored coordinators, even if
    /// their backup is older than the instance's current directive. This is the outdated wait rule
    /// (N18).
    ///
    /// The agent would otherwise refuse the lower number. It would then neither start a stopped
    /// primary again (N2) nor report the server's position, for which the coordinators wait. The
    /// agent keeps its own number, so it still refuses every other outdated directive.
    pub(super) fn renumber_wait_after_restore(&self, instruction: &mut Instruction) {
        let Some(current) = &self.agent_state.directive else { return };
        let may_wait = match current.order {
            DesiredRole::Lead { .. } => !self.local.running,
            DesiredRole::Quarantined => false,
            _ => true,
        };
        if may_wait
            && !is_rule_disabled(Mutant::OutdatedWait)
            && self.local.engine == EngineKind::Driver
            && instruction.directive.order == DesiredRole::Wait
            && instruction.directive.number() < current.number()
            && instruction.read_at.0.counter > current.epoch.incarnation
        {
            (instruction.directive.epoch, instruction.directive.revision) =
                (current.epoch, current.revision);
        }
    }

    /// Returns true if this instance is a standby for a singleton program. Such a standby runs no
    /// process.
    pub(super) fn is_program_standby(&self) -> bool {
        self.local.engine == EngineKind::Exec
            && !self.local.running
            && matches!(
                self.order(),
                Some(DesiredRole::Wait | DesiredRole::Follow { .. } | DesiredRole::Detach { .. })
            )
    }

    /// Marks an operator's request, such as a restart, as done on the standby of a singleton
    /// program, because that standby has no process to act on.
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

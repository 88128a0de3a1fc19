//! The state machine for one run of the managed program, from its start until the stop record is on
//! disk. Stop requests, timeouts, the lease deadline and process exits drive the transitions.
//!
//! ```text
//!  (idle) --start--> Running --stop request--> Stopping
//!     ^                 |                         |
//!     |                 | deadline or exit        | timeout, deadline or exit
//!     |                 v                         |
//!     |              Killing <--------------------'
//!     |                 | no process remains
//!     |                 v
//!     '-------------- Ended    (write the stop record, then notify the agent)
//! ```

use nix::unistd::Pid;
use regent_core::time::ClockReading;

use super::{InitError, InitProcess};
use crate::receipt::{self, ProgramExit, StopRecord, TerminationProof, TerminationReason};
use crate::wire::{FencerEvent, FencerMessage, ProcessContainment};

/// Microseconds after the first SIGKILL at which a surviving process is considered unkillable, such
/// as a setuid program of another user. The fencer then exits, so that the kernel kills everything
/// in its PID namespace.
const KILL_TIMEOUT_US: u64 = 2_000_000;
/// The kernel's backup deadline while the fencer is killing processes, in microseconds after
/// killing began. It allows for `KILL_TIMEOUT_US` plus the time to write the stop record. If the
/// fencer freezes during the kill, the kernel destroys the namespace after this time.
pub(super) const KERNEL_KILL_TIMEOUT_US: u64 = KILL_TIMEOUT_US + 1_000_000;
/// Microseconds to wait before retrying a failed write of the stop record.
const WRITE_RETRY_INTERVAL_US: u64 = 500_000;

/// One run of the managed program and its child processes, from the start until the stop record is
/// on disk.
pub(super) struct ProgramRun {
    /// The program's main process, or `None` if the lease deadline expired while no program was
    /// running.
    pub(super) program: Option<MainProcess>,
    pub(super) state: ProgramRunState,
    pub(super) exit: Option<ProgramExit>,
    /// True once SIGKILL has been sent to every managed process (in a container, requested from the
    /// supervisor). A killed process can no longer acknowledge commits.
    pub(super) is_kill_sent: bool,
}

#[derive(Clone, Copy)]
pub(super) struct MainProcess {
    pub(super) pid: Pid,
    pub(super) started_at: ClockReading,
}

pub(super) enum ProgramRunState {
    Running,
    /// A stop was requested. Any processes that remain at `kill_at_us` (CLOCK_BOOTTIME, in
    /// microseconds) are killed.
    Stopping {
        reason: TerminationReason,
        kill_at_us: u64,
    },
    Killing {
        reason: TerminationReason,
        since: ClockReading,
    },
    /// All processes have exited, but the stop record is not on disk yet. The next attempt to write
    /// it is due at `retry_at_us` (CLOCK_BOOTTIME, in microseconds).
    Ended {
        receipt: Box<StopRecord>,
        retry_at_us: u64,
        error: Option<String>,
    },
}

impl InitProcess<'_> {
    /// Starts killing all managed processes if the lease deadline has passed, as the fencer
    /// deadline rule (F1) requires. The main loop calls this before any other work.
    pub(super) fn check_deadline(&mut self, now: ClockReading) {
        // If all processes have already exited, the pending stop record has the real reason for the
        // stop, and a deadline that passes afterwards must not replace that reason.
        let ended = matches!(
            &self.current_run,
            Some(ProgramRun { state: ProgramRunState::Ended { .. }, .. })
        );
        if ended || !self.lease.is_deadline_reached(now) {
            return;
        }
        self.lease.mark_expired();
        // Send SIGKILL before doing anything else, including notifying the agent.
        self.kill_all_processes();
        let run = self.current_run.get_or_insert(ProgramRun {
            program: None,
            state: ProgramRunState::Running,
            exit: None,
            is_kill_sent: true,
        });
        let since =
            if let ProgramRunState::Killing { since, .. } = run.state { since } else { now };
        run.state = ProgramRunState::Killing { reason: TerminationReason::Deadline, since };
        let view = self.lease.status();
        self.broadcast_event(&FencerEvent::Fired {
            epoch: view.epoch,
            number: view.number,
            at: now,
        });
    }

    /// Sends one round of SIGKILL to all managed processes. Returns `true` if no process was left
    /// to kill.
    fn kill_all_processes(&mut self) -> bool {
        let is_container = self.is_container();
        let Some(run) = &mut self.current_run else { return true };
        let none_left =
            if is_container { self.supervisor.kill_all() } else { self.processes.kill_all() };
        run.is_kill_sent = true;
        none_left
    }

    /// Checks the lease deadline, reaps exited processes, and performs the next step in stopping
    /// the program, if one is due.
    pub(super) fn advance_lifecycle(&mut self, now: ClockReading) -> Result<(), InitError> {
        self.check_deadline(now);
        self.reap(now);
        let Some(run) = &mut self.current_run else { return Ok(()) };
        match &mut run.state {
            ProgramRunState::Running => {}
            ProgramRunState::Stopping { reason, kill_at_us } => {
                if now.boottime_us >= *kill_at_us {
                    run.state = ProgramRunState::Killing { reason: *reason, since: now };
                }
            }
            ProgramRunState::Killing { reason, since } => {
                let (reason, since) = (*reason, *since);
                // The verified process termination rule (F6) requires two checks: the kill found no
                // process, and no child remains to be reaped. A container needs only the first,
                // because the supervisor always remains as a child, and its kill would have found
                // any other process, even a zombie.
                if self.kill_all_processes() && (self.reap(now) || self.is_container()) {
                    let proof = match self.processes.protection() {
                        ProcessContainment::Namespace => TerminationProof::Namespace,
                        ProcessContainment::Weak { .. } => TerminationProof::Weak,
                    };
                    self.mark_all_exited(reason, since, proof, now);
                } else if now.since(since).0 > KILL_TIMEOUT_US {
                    return self.handle_kill_timeout(reason, since, now);
                }
            }
            ProgramRunState::Ended { retry_at_us, .. } => {
                if now.boottime_us >= *retry_at_us {
                    self.write_stop_record(now);
                }
            }
        }
        Ok(())
    }

    /// Reaps all exited child processes and handles the exit of the main process. Returns `true` if
    /// no child remains.
    fn reap(&mut self, now: ClockReading) -> bool {
        let reaped = self.processes.reap();
        for (pid, exit) in &reaped.exits {
            self.handle_process_exit(*pid, *exit, now);
        }
        reaped.no_children_left
    }

    fn handle_process_exit(&mut self, pid: Pid, exit: ProgramExit, now: ClockReading) {
        let Some(run) = &mut self.current_run else { return };
        if run.program.map(|p| p.pid) != Some(pid) || run.exit.is_some() {
            return;
        }
        run.exit = Some(exit);
        let reason = match &run.state {
            ProgramRunState::Running => Some(TerminationReason::PostmasterExit),
            ProgramRunState::Stopping { reason, .. } => Some(*reason),
            ProgramRunState::Killing { .. } | ProgramRunState::Ended { .. } => None,
        };
        if let Some(reason) = reason {
            run.state = ProgramRunState::Killing { reason, since: now };
        }
        self.broadcast_event(&FencerEvent::Exited { pid: pid.as_raw(), exit, at: now });
    }

    fn build_stop_record(
        &self,
        reason: TerminationReason,
        since: ClockReading,
        proof: TerminationProof,
        now: ClockReading,
    ) -> StopRecord {
        let view = self.lease.status();
        let run = self.current_run.as_ref();
        StopRecord {
            sequence: self.last_stop_record.as_ref().map_or(0, |last| last.sequence) + 1,
            boot_id: self.boot_id.clone(),
            fencer: self.nonce,
            epoch: view.epoch,
            number: view.number,
            reason,
            exit: run.and_then(|run| run.exit),
            protection: self.processes.protection().clone(),
            proof,
            started_at: run.and_then(|run| run.program).map(|program| program.started_at),
            killed_at: since,
            ended_at: now,
        }
    }

    fn mark_all_exited(
        &mut self,
        reason: TerminationReason,
        since: ClockReading,
        proof: TerminationProof,
        now: ClockReading,
    ) {
        let receipt = Box::new(self.build_stop_record(reason, since, proof, now));
        self.lease.clear_deadline();
        if let Some(run) = &mut self.current_run {
            run.state = ProgramRunState::Ended { receipt, retry_at_us: 0, error: None };
        }
    }

    /// Writes the stop record to disk and only then notifies the agent, as the durable fencer
    /// record rule (F3) requires. Otherwise the agent could act on a stop of which no record
    /// survives a crash.
    ///
    /// A failed write, for example on a full disk, is retried indefinitely. Until it succeeds, the
    /// stop record is not reported and no program can start.
    fn write_stop_record(&mut self, now: ClockReading) {
        let Some(ProgramRun {
            state: ProgramRunState::Ended { receipt, retry_at_us, error }, ..
        }) = &mut self.current_run
        else {
            return;
        };
        if let Err(failed) = receipt::write(&self.options.state_dir, receipt) {
            *error = Some(failed.to_string());
            *retry_at_us = now.boottime_us.saturating_add(WRITE_RETRY_INTERVAL_US);
            return;
        }
        let receipt = *receipt.clone();
        self.last_stop_record = Some(receipt.clone());
        self.current_run = None;
        self.broadcast_event(&FencerEvent::Stopped { receipt });
    }

    /// Handles a process that has survived SIGKILL for too long. With a PID namespace, this returns
    /// an error so that the fencer exits and the kernel kills the process. Without a namespace, the
    /// fencer can only keep trying.
    fn handle_kill_timeout(
        &mut self,
        reason: TerminationReason,
        since: ClockReading,
        now: ClockReading,
    ) -> Result<(), InitError> {
        if *self.processes.protection() != ProcessContainment::Namespace {
            return Ok(());
        }
        // In a container, the supervisor may be frozen and may not have killed anything yet. A slow
        // disk must not delay the exit in that case, so the next fencer writes the stop record
        // instead.
        if !self.is_container() {
            let receipt = self.build_stop_record(reason, since, TerminationProof::EndOfInit, now);
            let _ = receipt::write(&self.options.state_dir, &receipt);
        }
        Err(InitError::Unkillable)
    }

    pub(super) fn broadcast_event(&mut self, event: &FencerEvent) {
        let message = FencerMessage::Event(event.clone());
        for peer in self.peers.connections.iter_mut().filter(|peer| peer.is_subscribed) {
            peer.send(&message);
        }
    }
}

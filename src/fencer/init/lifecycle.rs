//! One life of what the fencer runs: from its start, through stop, deadline or exit, to the receipt.
//! What may happen next is decided here, by time and by processes that ended.
//!
//! ```text
//!  (nothing) -start-> Running -stop-> Stopping -its time is over, or exit-> Killing -all is gone->
//!      ^                 '------------- deadline, or exit -------------------^   |
//!      '-- told <- receipt on disk <- Ended <------------------------------------'
//! ```

use nix::unistd::Pid;
use regent_core::time::ClockReading;

use super::{InitError, InitProcess};
use crate::receipt::{self, ProgramExit, StopRecord, TerminationProof, TerminationReason};
use crate::wire::{Containment, FencerEvent, FencerMessage};

/// A process that is still there this long after the first kill cannot be killed from here (another
/// user's set-uid program). The init then ends itself, and the kernel ends the namespace.
const KILL_TIMEOUT_US: u64 = 2_000_000;
/// Includes the time for the receipt of that. If the init is frozen in the middle of killing, the
/// kernel ends the namespace after this time.
pub(super) const KERNEL_KILL_TIMEOUT_US: u64 = KILL_TIMEOUT_US + 1_000_000;
/// Pause before a receipt that could not be written is tried again.
const WRITE_RETRY_INTERVAL_US: u64 = 500_000;

/// Everything that runs, from its start to the receipt.
pub(super) struct ProgramRun {
    /// The program; `None` when a deadline fired over nothing.
    pub(super) program: Option<MainProcess>,
    pub(super) state: ProgramRunState,
    pub(super) exit: Option<ProgramExit>,
    /// Every process was sent SIGKILL: none of them acknowledges anything any more.
    pub(super) is_kill_sent: bool,
}

#[derive(Clone, Copy)]
pub(super) struct MainProcess {
    pub(super) pid: Pid,
    pub(super) started_at: ClockReading,
}

pub(super) enum ProgramRunState {
    Running,
    /// Asked to stop; everything is killed at `kill_at_us` of CLOCK_BOOTTIME.
    Stopping {
        reason: TerminationReason,
        kill_at_us: u64,
    },
    Killing {
        reason: TerminationReason,
        since: ClockReading,
    },
    /// No process is left. The receipt is to be written, again after `again_at_us`.
    Ended {
        receipt: Box<StopRecord>,
        retry_at_us: u64,
        error: Option<String>,
    },
}

impl InitProcess<'_> {
    /// F1: the deadline, checked before anything else is done.
    pub(super) fn check_deadline(&mut self, now: ClockReading) {
        // A receipt that is about to be written says how this life ended; the deadline comes after.
        let ended = matches!(
            &self.current_run,
            Some(ProgramRun { state: ProgramRunState::Ended { .. }, .. })
        );
        if ended || !self.lease.is_due(now) {
            return;
        }
        self.lease.mark_expired();
        // The first blow before anything else, telling included.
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
        let view = self.lease.view();
        self.broadcast_event(&FencerEvent::Fired {
            epoch: view.epoch,
            number: view.number,
            at: now,
        });
    }

    /// Kills every process once; `true` if there was none.
    fn kill_all_processes(&mut self) -> bool {
        let is_container = self.is_container();
        let Some(run) = &mut self.current_run else { return true };
        let none_left =
            if is_container { self.supervisor.kill_all() } else { self.processes.kill_all() };
        run.is_kill_sent = true;
        none_left
    }

    /// Everything that follows from time and from processes that ended.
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
                // F6: there was no process to kill, and then no child to wait for. In a container the
                // keeper stays a child, and its kill would have found any other, dead or alive.
                if self.kill_all_processes() && (self.reap(now) || self.is_container()) {
                    let proof = match self.processes.protection() {
                        Containment::Namespace => TerminationProof::Namespace,
                        Containment::Weak { .. } => TerminationProof::Weak,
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

    /// Reaps; `true` if no child is left.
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
        let view = self.lease.view();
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

    /// F3: first the disk, then the word. A disk that is full is tried for ever; until it takes
    /// the receipt nothing is told and nothing starts.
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

    /// A process cannot be killed from here. In a namespace the kernel kills it when this process
    /// ends. Without a namespace nothing better is known than to go on trying.
    fn handle_kill_timeout(
        &mut self,
        reason: TerminationReason,
        since: ClockReading,
        now: ClockReading,
    ) -> Result<(), InitError> {
        if *self.processes.protection() != Containment::Namespace {
            return Ok(());
        }
        // The keeper of a container may be frozen, and have killed nothing. So no disk may hold up this
        // end, and the next fencer writes the receipt.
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

//! Handles the agent's requests in the fencer's main loop. The lease deadline is checked before and
//! after each command, so that a late renewal cannot revive an expired lease.
//!
//! The handlers do not block, except for short, bounded waits for a program's `exec` and for the
//! supervisor process to confirm a kernel deadline.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use regent_core::time::ClockReading;

use super::InitProcess;
use super::lifecycle::{MainProcess, ProgramRun, ProgramRunState};
use crate::clock;
use crate::receipt::TerminationReason;
use crate::wire::{
    AgentRunId, FencerEvent, FencerMessage, FencerPhase, FencerRefusal, FencerReply, FencerRequest,
    FencerStatus, ProcessContainment, RunningProgram, ServerSignal, SignalTarget, StartCommand,
    StopMode,
};

impl InitProcess<'_> {
    pub(super) fn serve_peers(&mut self) {
        for at in 0..self.peers.connections.len() {
            self.peers.connections[at].flush();
            for line in self.peers.connections[at].read_lines() {
                self.handle_request_line(at, &line);
            }
        }
        self.peers.remove_closed();
    }

    fn handle_request_line(&mut self, at: usize, line: &[u8]) {
        let request = match serde_json::from_slice::<FencerRequest>(line) {
            Ok(request) => request,
            Err(error) => {
                self.peers.connections[at]
                    .refuse_and_close(FencerRefusal::Malformed(error.to_string()));
                return;
            }
        };
        if let FencerRequest::Hello { agent, watch, fence_budget_ms } = request {
            if self.handle_hello(at, agent, watch) {
                self.supervisor.set_fence_budget(fence_budget_ms);
            }
            return;
        }
        let Some(agent) = self.peers.connections[at].agent else {
            self.peers.connections[at].refuse_and_close(FencerRefusal::NoHello);
            return;
        };
        if let Some(current) = self.agent.filter(|current| *current != agent) {
            self.peers.connections[at]
                .refuse_and_close(FencerRefusal::Superseded { have: current });
            return;
        }
        let now = clock::now();
        // Check the deadline again for each request. Several requests are read together, and the
        // deadline may have passed while the earlier ones were handled.
        self.check_deadline(now);
        let reply = match self.execute_request(request, now) {
            Ok(reply) => reply,
            Err(refusal) => FencerReply::Refused(refusal),
        };
        self.peers.connections[at].send(&FencerMessage::Reply(reply));
        // The request may have set a deadline that is already in the past. The agent has its reply,
        // so enforce that deadline now.
        self.check_deadline(clock::now());
    }

    /// Handles `FencerRequest::Hello`. Returns `false` if the agent is refused because another
    /// agent controls the fencer.
    ///
    /// Under the fencer access control rule (F5), an agent with a higher `boot_count` takes control
    /// permanently. Connections of the previous agent receive no more events, and their next
    /// request is refused.
    fn handle_hello(&mut self, at: usize, agent: AgentRunId, watch: bool) -> bool {
        let older =
            |current: &AgentRunId| agent.boot_count <= current.boot_count && agent != *current;
        if let Some(current) = self.agent.filter(older) {
            self.peers.connections[at]
                .refuse_and_close(FencerRefusal::Superseded { have: current });
            return false;
        }
        self.has_stop_signal &= self.agent == Some(agent) || self.is_container();
        self.agent = Some(agent);
        for peer in &mut self.peers.connections {
            peer.is_subscribed &= peer.agent == Some(agent);
        }
        self.peers.connections[at].agent = Some(agent);
        self.peers.connections[at].is_subscribed = watch;
        let status = FencerReply::Status(Box::new(self.status(clock::now())));
        self.peers.connections[at].send(&FencerMessage::Reply(status));
        if watch && self.has_stop_signal && self.is_container() {
            self.peers.connections[at].send(&FencerMessage::Event(FencerEvent::ContainerStops));
        }
        true
    }

    fn execute_request(
        &mut self,
        request: FencerRequest,
        now: ClockReading,
    ) -> Result<FencerReply, FencerRefusal> {
        match request {
            // The caller has already handled `Hello`. `Status` needs no action, because the status
            // is the normal reply.
            FencerRequest::Hello { .. } | FencerRequest::Status => {}
            FencerRequest::Arm(arm) => {
                self.lease.arm(&arm)?;
                // A deadline that has already passed needs no kernel timer, because the fencer
                // enforces it right after sending the reply.
                if !self.lease.is_deadline_reached(now) {
                    let last = self.kernel_deadline_us();
                    self.supervisor.request_deadline(last);
                    // The result is ignored here, because the status in the reply tells the agent
                    // whether the kernel deadline was confirmed.
                    self.supervisor.await_confirmation();
                }
            }
            FencerRequest::Disarm { pause } => self.lease.disarm(pause)?,
            FencerRequest::Start(command) => self.start_program(command, now)?,
            FencerRequest::Stop { mode, kill_after_ms } => {
                self.stop_program(mode, kill_after_ms, now)?
            }
            FencerRequest::Signal { target, notice } => self.send_signal(target, notice)?,
            FencerRequest::Quit => {
                if self.current_run.is_some() {
                    return Err(FencerRefusal::Running);
                }
                // In a container, exit only if the container is being stopped. Otherwise the
                // kubelet would restart the container, with a longer back-off each time.
                self.should_quit = self.has_stop_signal || !self.is_container();
                return Ok(FencerReply::Quitting);
            }
        }
        Ok(FencerReply::Status(Box::new(self.status(clock::now()))))
    }

    fn start_program(
        &mut self,
        command: StartCommand,
        now: ClockReading,
    ) -> Result<(), FencerRefusal> {
        if self.current_run.is_some() || self.should_quit {
            return Err(FencerRefusal::Running);
        }
        let last = self.last_stop_record.as_ref().map_or(0, |receipt| receipt.sequence);
        if command.acknowledges != last {
            return Err(FencerRefusal::Unacknowledged { last });
        }
        let lease = self.lease.after_server_start(&command.bound, now)?;
        let last = self.supervisor.kernel_deadline_for(lease.status().until);
        self.supervisor.request_deadline(last);
        if !self.supervisor.await_confirmation() {
            let why = "the helper process that enforces the fencer's deadline does not respond: it \
                is frozen or CPU-starved";
            return Err(FencerRefusal::CannotStart(why.to_owned()));
        }
        let left_us = lease.remaining_us(now).unwrap_or(u64::MAX);
        let started = self.processes.spawn(self.options, command, left_us);
        let pid = started.map_err(FencerRefusal::CannotStart)?;
        // Store the new lease only after the program has started, so that a failed start leaves an
        // expired lease marked as expired.
        self.lease = lease;
        let program = Some(MainProcess { pid, started_at: now });
        let state = ProgramRunState::Running;
        self.current_run = Some(ProgramRun { program, state, exit: None, is_kill_sent: false });
        Ok(())
    }

    pub(super) fn stop_program(
        &mut self,
        mode: StopMode,
        kill_after_ms: u64,
        now: ClockReading,
    ) -> Result<(), FencerRefusal> {
        let Some(run) = &mut self.current_run else { return Err(FencerRefusal::NotRunning) };
        let signal = match mode {
            StopMode::Fast => Some(Signal::SIGINT),
            StopMode::Immediate => Some(Signal::SIGQUIT),
            StopMode::Terminate => Some(Signal::SIGTERM),
            StopMode::Kill => None,
        };
        let asked_at_us = now.boottime_us.saturating_add(kill_after_ms.saturating_mul(1000));
        let (reason, earlier_us) = match &run.state {
            ProgramRunState::Running => (TerminationReason::Stop(mode), u64::MAX),
            // A second stop request may move the kill time earlier, but never later.
            ProgramRunState::Stopping { kill_at_us, .. } => {
                (TerminationReason::Stop(mode), *kill_at_us)
            }
            ProgramRunState::Killing { .. } | ProgramRunState::Ended { .. } => return Ok(()),
        };
        let kill_at_us = match signal {
            Some(_) => asked_at_us.min(earlier_us),
            None => now.boottime_us,
        };
        run.state = ProgramRunState::Stopping { reason, kill_at_us };
        if let (Some(signal), Some(program)) = (signal, run.program) {
            // Ignore errors: the program may have just exited, which the main loop detects when it
            // next reaps children.
            let _ = kill(program.pid, signal);
        }
        Ok(())
    }

    fn send_signal(&self, target: SignalTarget, notice: ServerSignal) -> Result<(), FencerRefusal> {
        let program = self.current_run.as_ref().and_then(|run| run.program);
        let program = program.ok_or(FencerRefusal::NotRunning)?.pid;
        let pid = match target {
            SignalTarget::Postmaster => program,
            SignalTarget::Inside(pid) => Pid::from_raw(pid),
        };
        let cannot = |why: &str| Err(FencerRefusal::CannotSignal(why.to_owned()));
        // PIDs of zero and below address process groups or all processes, and PID 1 is the fencer
        // itself.
        if pid.as_raw() <= 1 {
            return cannot(
                "the PID must be above 1, to identify a single process of the database \
                server",
            );
        }
        let weak = *self.processes.protection() != ProcessContainment::Namespace;
        if weak && pid != program {
            // Without a PID namespace, the PID could belong to any process on the host, so check
            // that it is a descendant of the fencer.
            let own = crate::descendants::find_descendants(nix::unistd::getpid().as_raw())
                .unwrap_or_default();
            if !own.contains(&pid.as_raw()) {
                return cannot("the PID does not belong to the database server");
            }
        }
        let signal = match notice {
            ServerSignal::Reload => Signal::SIGHUP,
            ServerSignal::Promote => Signal::SIGUSR1,
            ServerSignal::Terminate | ServerSignal::Cancel if pid == program => {
                return cannot("only a stop request may end the database server's main process");
            }
            ServerSignal::Terminate => Signal::SIGTERM,
            ServerSignal::Cancel => Signal::SIGINT,
        };
        kill(pid, signal).map_err(|e| FencerRefusal::CannotSignal(e.desc().to_owned()))
    }

    fn status(&self, now: ClockReading) -> FencerStatus {
        let run = self.current_run.as_ref();
        let (phase, receipt_error) = match run.map(|run| &run.state) {
            None => (FencerPhase::Idle, None),
            Some(ProgramRunState::Running) => (FencerPhase::Running, None),
            Some(ProgramRunState::Stopping { .. }) => (FencerPhase::Stopping, None),
            Some(ProgramRunState::Killing { .. }) => (FencerPhase::Killing, None),
            Some(ProgramRunState::Ended { error, .. }) => (FencerPhase::Receipt, error.clone()),
        };
        let program = run.and_then(|run| run.program);
        FencerStatus {
            fencer: self.nonce,
            boot_id: self.boot_id.clone(),
            protection: match self.trace_failure.clone() {
                Some(reason) => ProcessContainment::Weak { reason },
                None => self.processes.protection().clone(),
            },
            agent: self.agent,
            lease: self.lease.status(),
            phase,
            running: program.map(|p| RunningProgram { pid: p.pid.as_raw(), since: p.started_at }),
            receipt: self.last_stop_record.clone(),
            receipt_error,
            kernel: self.supervisor.deadline_status().filter(|_| self.trace_failure.is_none()),
            version: crate::VERSION.get().copied().unwrap_or_default().to_owned(),
            now,
        }
    }
}

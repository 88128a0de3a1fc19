//! Maintains the kernel's backup deadline, which kills the server shortly after the lease deadline
//! if the fencer itself has stalled. This removes the need for the fencer liveness assumption (A3).
//! The supervisor process owns the kernel timer; this module computes the required deadline and
//! tracks which deadline the supervisor has confirmed.
//!
//! The fencer does not wait when it moves the deadline later, because until the confirmation
//! arrives the earlier deadline stays in force, which is safe. It does wait when it sets a first
//! deadline or an earlier one, because nothing may rely on such a deadline until it is confirmed.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_core::time::ClockReading;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FileType, fstat};
use rustix::process::{Signal, set_parent_process_death_signal};

use super::KILL_RETRY_INTERVAL_US;
use crate::clock;
use crate::container::supervisor::{KILL_ALL, NO_PROCESSES_LEFT};
use crate::supervisor::{NO_DEADLINE, TimerRequest};
use crate::wire::KernelDeadline;

/// Maximum time in microseconds to wait for the supervisor to confirm a kernel deadline, which
/// normally takes two context switches. The fencer cannot reply to the agent meanwhile. This wait
/// plus the wait for a program's start therefore stays below the agent's shortest reply timeout,
/// the minimum fence budget.
const CONFIRM_TIMEOUT_US: u64 = 50_000;
/// The minimum fence budget (the time allowed for killing the server after a lease deadline), in
/// microseconds. It is also the default for an agent that specifies no budget.
const MIN_FENCE_BUDGET_US: u64 = 250_000;

/// Computes how long after the lease deadline the kernel's backup deadline expires: half of the
/// fence budget.
///
/// The early holder expiry rule (C1) requires all managed processes to have exited within one fence
/// budget after the lease deadline. Under the lease timing budget rule (C6), that budget is twice
/// the slowest kill. After half the budget, a working fencer has therefore killed everything, and
/// if it has not, the kernel still has enough time to do so.
#[derive(Clone, Copy, Debug)]
struct KernelDeadlineMargin {
    /// The fence budget that the controlling agent specified, in microseconds.
    agent_budget_us: u64,
    /// The most recent lease deadline, and the fence budget in microseconds that was applied to it.
    last_deadline_and_budget: (Option<ClockReading>, u64),
}

impl KernelDeadlineMargin {
    /// Returns the kernel deadline (CLOCK_BOOTTIME, in microseconds) for the lease deadline
    /// `until`, or `None` if there is no lease deadline.
    ///
    /// A larger fence budget applies only from the next lease deadline on, because the agent
    /// computed the current deadline with the smaller budget.
    fn kernel_deadline_for(&mut self, until: Option<ClockReading>) -> Option<u64> {
        let (last_deadline, last_budget_us) = self.last_deadline_and_budget;
        let budget_us = if last_deadline == until {
            last_budget_us.min(self.agent_budget_us)
        } else {
            self.agent_budget_us
        };
        self.last_deadline_and_budget = (until, budget_us);
        // A lease deadline has values for two clocks, which differ by less than the margin of the
        // early holder expiry rule (C1). Use CLOCK_BOOTTIME, because it keeps counting during a
        // suspend.
        until.map(|until| until.boottime_us.saturating_add(budget_us / 2))
    }
}

/// The state of the latest request for a container's supervisor process to kill all managed
/// processes.
///
/// At most one request is outstanding, and the program counts as stopped only after the reply has
/// arrived. A delayed kill therefore cannot hit the next program.
#[derive(Clone, Copy, Debug)]
enum KillRequestState {
    /// No request is outstanding. The next one may be sent at `at_us` (CLOCK_BOOTTIME, in
    /// microseconds) or later.
    Due {
        at_us: u64,
    },
    Asked,
    FoundNone,
}

/// The fencer's connection to its supervisor process, with the kernel deadlines that have been
/// requested and confirmed over it.
pub(super) struct SupervisorLink {
    /// The socket to the supervisor process, or `None` if there is no supervisor or the connection
    /// has been lost.
    socket: Option<UnixStream>,
    margin: KernelDeadlineMargin,
    desired_deadline_us: u64,
    last_requested: TimerRequest,
    last_confirmed: TimerRequest,
    /// An upper bound on the deadline currently set in the kernel (CLOCK_BOOTTIME, in
    /// microseconds). While requests are unconfirmed, any of them may be in force.
    max_possible_deadline_us: u64,
    kill_state: KillRequestState,
}

impl SupervisorLink {
    /// Takes over the socket that the supervisor process passed as stdin, and asks the kernel to
    /// kill this process when the supervisor dies. If stdin is not a socket, there is no
    /// supervisor.
    ///
    /// Call this after the last change of privileges, because such a change clears the parent-death
    /// signal.
    pub(super) fn from_stdin() -> io::Result<Self> {
        let stdin = io::stdin();
        if FileType::from_raw_mode(fstat(&stdin)?.st_mode) != FileType::Socket {
            return Ok(Self::new(None));
        }
        let supervisor = UnixStream::from(stdin.as_fd().try_clone_to_owned()?);
        rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
        supervisor.set_nonblocking(true)?;
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // If the supervisor died before the parent-death signal was set, that signal will never
        // arrive. `getppid` cannot detect this, because it always returns 0 for PID 1 of a
        // namespace. Check the socket instead: the kernel closes it before it sends the signal.
        let mut fds = [PollFd::new(&supervisor, PollFlags::OUT)];
        poll(&mut fds, Some(&clock::micros_to_timespec(0)))?;
        if fds[0].revents().intersects(PollFlags::HUP | PollFlags::ERR) {
            return Err(io::Error::other("the keeper is gone"));
        }
        Ok(Self::new(Some(supervisor)))
    }

    /// Wraps the socket to the supervisor process of a container, where the supervisor is a child
    /// of this process.
    pub(super) fn for_container(supervisor: UnixStream) -> io::Result<Self> {
        supervisor.set_nonblocking(true)?;
        Ok(Self::new(Some(supervisor)))
    }

    /// Asks the container's supervisor process to kill all managed processes, without waiting for
    /// the reply. Returns `true` once the supervisor has reported that none remains. Call this
    /// repeatedly until then, and reap child processes between the calls.
    pub(super) fn kill_all(&mut self) -> bool {
        self.read_replies();
        match self.kill_state {
            KillRequestState::FoundNone => {
                self.kill_state = KillRequestState::Due { at_us: 0 };
                return true;
            }
            KillRequestState::Due { at_us } if at_us <= clock::now().boottime_us => {
                self.kill_state = KillRequestState::Asked;
                // If the kill request cannot be sent, drop the connection, which makes the fencer
                // exit. Otherwise the fencer could go on to extend the kernel deadline although
                // nothing was killed.
                self.socket.take_if(|supervisor| supervisor.write(&KILL_ALL.encode()).is_err());
            }
            KillRequestState::Asked if is_rule_disabled(Mutant::SupervisorFindsNone) => {
                return true;
            }
            KillRequestState::Due { .. } | KillRequestState::Asked => {}
        }
        false
    }

    fn new(supervisor: Option<UnixStream>) -> Self {
        let none = TimerRequest { sequence: 0, deadline_us: NO_DEADLINE };
        let margin = KernelDeadlineMargin {
            agent_budget_us: MIN_FENCE_BUDGET_US,
            last_deadline_and_budget: (None, MIN_FENCE_BUDGET_US),
        };
        let kill_state = KillRequestState::Due { at_us: 0 };
        Self {
            socket: supervisor,
            margin,
            desired_deadline_us: NO_DEADLINE,
            last_requested: none,
            last_confirmed: none,
            max_possible_deadline_us: NO_DEADLINE,
            kill_state,
        }
    }

    /// Sets the fence budget (the time allowed for killing the server after a lease deadline) that
    /// the controlling agent specified. `None` selects the minimum budget.
    pub(super) fn set_fence_budget(&mut self, budget_ms: Option<u64>) {
        let reported_us = budget_ms.map(|ms| ms.saturating_mul(1_000));
        self.margin.agent_budget_us = reported_us.unwrap_or(MIN_FENCE_BUDGET_US);
    }

    /// Returns the kernel deadline (CLOCK_BOOTTIME, in microseconds) that backs up the lease
    /// deadline `until`, or `None` if there is no lease deadline.
    pub(super) fn kernel_deadline_for(&mut self, until: Option<ClockReading>) -> Option<u64> {
        self.margin.kernel_deadline_for(until)
    }

    /// Asks the supervisor process to set the kernel deadline, or to clear it if `until_us` is
    /// `None`. Does not wait for the confirmation.
    pub(super) fn request_deadline(&mut self, until_us: Option<u64>) {
        self.read_replies();
        self.desired_deadline_us = until_us.unwrap_or(NO_DEADLINE);
        let Some(supervisor) = &mut self.socket else { return };
        if self.desired_deadline_us == self.last_requested.deadline_us {
            return;
        }
        let request = TimerRequest {
            sequence: self.last_requested.sequence + 1,
            deadline_us: self.desired_deadline_us,
        };
        // A message this small is written either completely or not at all. If the supervisor is
        // frozen, the socket buffer eventually fills up and the write fails. The next iteration of
        // the main loop then tries again.
        if supervisor.write(&request.encode()).is_ok() {
            self.last_requested = request;
            self.max_possible_deadline_us = self.max_possible_deadline_us.max(request.deadline_us);
        }
    }

    /// Waits until the supervisor has confirmed a kernel deadline that is no later than the desired
    /// one. Returns `false` on a timeout, in which case the kernel may have a later deadline or
    /// none. Returns `true` immediately if there is no supervisor.
    pub(super) fn await_confirmation(&mut self) -> bool {
        let end_us = clock::now().boottime_us.saturating_add(CONFIRM_TIMEOUT_US);
        loop {
            self.read_replies();
            let left_us = end_us.saturating_sub(clock::now().boottime_us);
            let Some(supervisor) = &self.socket else { return true };
            if !self.is_unconfirmed() {
                return true;
            }
            if left_us == 0 {
                return false;
            }
            let mut fds = [PollFd::new(supervisor, PollFlags::IN)];
            let _ = poll(&mut fds, Some(&clock::micros_to_timespec(left_us)));
        }
    }

    fn is_unconfirmed(&self) -> bool {
        self.max_possible_deadline_us > self.desired_deadline_us
    }

    fn read_replies(&mut self) {
        let mut reply = [0; TimerRequest::ENCODED_BYTES];
        while let Some(supervisor) = &mut self.socket {
            match supervisor.read(&mut reply) {
                Ok(TimerRequest::ENCODED_BYTES)
                    if TimerRequest::decode(reply) == NO_PROCESSES_LEFT =>
                {
                    self.kill_state = KillRequestState::FoundNone
                }
                Ok(TimerRequest::ENCODED_BYTES) if TimerRequest::decode(reply) == KILL_ALL => {
                    self.kill_state = KillRequestState::Due {
                        at_us: clock::now().boottime_us + KILL_RETRY_INTERVAL_US,
                    };
                }
                Ok(TimerRequest::ENCODED_BYTES) => {
                    self.last_confirmed = TimerRequest::decode(reply);
                    if self.last_confirmed.sequence == self.last_requested.sequence {
                        self.max_possible_deadline_us = self.last_confirmed.deadline_us;
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // The supervisor is exiting, which will also terminate this process.
                _ => self.socket = None,
            }
        }
    }

    /// Returns the socket to the supervisor process, which the main loop polls for replies. `None`
    /// if no supervisor is connected.
    pub(super) fn socket_fd(&self) -> Option<BorrowedFd<'_>> {
        self.socket.as_ref().map(AsFd::as_fd)
    }

    /// Returns the state of the kernel deadline to report to the agent, or `None` if no supervisor
    /// is connected.
    pub(super) fn deadline_status(&self) -> Option<KernelDeadline> {
        self.socket.as_ref().map(|_| KernelDeadline {
            until_us: Some(self.last_confirmed.deadline_us)
                .filter(|until_us| *until_us != NO_DEADLINE),
            is_late: self.is_unconfirmed(),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Returns a link and the supervisor's end of its socket, on which the test replies.
    fn kernel() -> (SupervisorLink, UnixStream) {
        let (ours, supervisor) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        (SupervisorLink::new(Some(ours)), supervisor)
    }

    fn answer(supervisor: &mut UnixStream) -> u64 {
        let mut request = [0; TimerRequest::ENCODED_BYTES];
        supervisor.read_exact(&mut request).unwrap();
        supervisor.write_all(&request).unwrap();
        TimerRequest::decode(request).deadline_us
    }

    #[test]
    fn a_first_or_an_earlier_deadline_is_waited_for_and_a_later_one_is_not() {
        let (mut kernel, mut supervisor) = kernel();
        kernel.request_deadline(Some(100));
        assert!(!kernel.await_confirmation(), "nothing is in force yet");
        assert!(kernel.deadline_status().unwrap().is_late);
        assert_eq!(answer(&mut supervisor), 100);
        assert!(kernel.await_confirmation());
        kernel.request_deadline(Some(200));
        assert!(kernel.await_confirmation(), "the earlier one stands until the keeper answers");
        assert_eq!(
            kernel.deadline_status(),
            Some(KernelDeadline { until_us: Some(100), is_late: false })
        );
        kernel.request_deadline(Some(150));
        assert!(!kernel.await_confirmation(), "200 may be in force, or will be");
        assert_eq!(answer(&mut supervisor), 200);
        assert!(!kernel.await_confirmation());
        assert_eq!(answer(&mut supervisor), 150);
        assert!(kernel.await_confirmation());
        kernel.request_deadline(None);
        assert!(kernel.await_confirmation());
        kernel.request_deadline(Some(400));
        assert!(!kernel.await_confirmation(), "it may have been taken away");
    }

    #[test]
    fn what_is_in_force_is_not_asked_for_again() {
        let (mut kernel, mut supervisor) = kernel();
        for _ in 0..3 {
            kernel.request_deadline(Some(100));
        }
        kernel.request_deadline(Some(300));
        assert_eq!([answer(&mut supervisor), answer(&mut supervisor)], [100, 300]);
    }

    #[test]
    fn the_kernel_has_half_of_the_budget_and_a_longer_one_counts_from_the_next_deadline_on() {
        let (mut kernel, _supervisor) = kernel();
        let at = |us| Some(ClockReading::at_us(us));
        assert_eq!(kernel.kernel_deadline_for(None), None);
        assert_eq!(kernel.kernel_deadline_for(at(1_000_000)), Some(1_125_000));
        kernel.set_fence_budget(Some(1_000));
        assert_eq!(kernel.kernel_deadline_for(at(1_000_000)), Some(1_125_000));
        assert_eq!(kernel.kernel_deadline_for(at(2_000_000)), Some(2_500_000));
        kernel.set_fence_budget(None);
        assert_eq!(
            kernel.kernel_deadline_for(at(2_000_000)),
            Some(2_125_000),
            "a shorter one counts at once"
        );
    }
}

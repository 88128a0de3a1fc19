//! The deadline that the kernel holds behind the fencer's own (protocol.md A3): which one it should be,
//! and which one the keeper has confirmed.
//!
//! The init asks for a later deadline without waiting: until it is confirmed the earlier one
//! stands, which is safe. It waits for a first deadline, or an earlier one: nothing may rely on
//! these before they are confirmed.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use regent_core::mutant::{Mutant, leaves_out};
use regent_core::time::ClockReading;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FileType, fstat};
use rustix::process::{Signal, set_parent_process_death_signal};

use super::KILL_RETRY_INTERVAL_US;
use crate::clock;
use crate::container::supervisor::{KILL_ALL, NO_PROCESSES_LEFT};
use crate::supervisor::{NO_DEADLINE, TimerRequest};
use crate::wire::KernelDeadline;

/// Longest wait for a confirmation, which takes two turns of the scheduler. The init answers no
/// agent meanwhile. Together with the start of a program this wait stays below every fence budget.
const CONFIRM_TIMEOUT_US: u64 = 50_000;
/// The least fence budget that an agent may have; that of one that does not name it.
const MIN_FENCE_BUDGET_US: u64 = 250_000;

/// How far the kernel's deadline lies behind the fencer's.
///
/// Everything must have ended one fence budget after the fencer's deadline (protocol.md C1), and
/// the budget is twice the slowest end (C6). So after half of it a fencer that works has ended
/// everything, and the kernel still has the time that it needs.
#[derive(Clone, Copy, Debug)]
struct KernelDeadlineMargin {
    /// What the agent in command names.
    agent_budget_us: u64,
    /// The deadline that was seen last, and the budget by which it was reckoned.
    last_deadline_and_budget: (Option<ClockReading>, u64),
}

impl KernelDeadlineMargin {
    /// A longer budget counts only from the next deadline on: the present one was set without it.
    fn kernel_deadline_for(&mut self, until: Option<ClockReading>) -> Option<u64> {
        let (last, budget_us) = self.last_deadline_and_budget;
        let budget_us =
            if last == until { budget_us.min(self.agent_budget_us) } else { self.agent_budget_us };
        self.last_deadline_and_budget = (until, budget_us);
        // The two clocks of a deadline differ by less than C1 sets aside; this one counts a suspend.
        until.map(|until| until.boottime_us.saturating_add(budget_us / 2))
    }
}

/// The newest kill that the keeper of a container was asked for. At most one is under way, and a life ends
/// only after its answer, so no kill can hit the next program.
#[derive(Clone, Copy, Debug)]
enum KillRequestState {
    /// The next one may be asked for from this instant of CLOCK_BOOTTIME on.
    Due {
        at_us: u64,
    },
    Asked,
    FoundNone,
}

/// The line to the keeper, and what went over it.
pub(super) struct SupervisorLink {
    /// `None`: no keeper holds a deadline for this process.
    socket: Option<UnixStream>,
    margin: KernelDeadlineMargin,
    desired_deadline_us: u64,
    last_requested: TimerRequest,
    last_confirmed: TimerRequest,
    /// The latest deadline that may be in force, as some asks have no answer yet.
    max_possible_deadline_us: u64,
    kill_state: KillRequestState,
}

impl SupervisorLink {
    /// Takes the line that the keeper left in the place of stdin, and makes the kernel end this
    /// process with the keeper. Call this after the last change of rights: such a change would undo
    /// it.
    pub(super) fn from_stdin() -> io::Result<Self> {
        let stdin = io::stdin();
        if FileType::from_raw_mode(fstat(&stdin)?.st_mode) != FileType::Socket {
            return Ok(Self::new(None));
        }
        let supervisor = UnixStream::from(stdin.as_fd().try_clone_to_owned()?);
        rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
        supervisor.set_nonblocking(true)?;
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // A keeper that has ended before this sends no signal any more. Its pid does not show that:
        // in here every parent is 0. The line does, because the kernel closes it before it sends
        // the signal.
        let mut fds = [PollFd::new(&supervisor, PollFlags::OUT)];
        poll(&mut fds, Some(&clock::micros_to_timespec(0)))?;
        if fds[0].revents().intersects(PollFlags::HUP | PollFlags::ERR) {
            return Err(io::Error::other("the keeper is gone"));
        }
        Ok(Self::new(Some(supervisor)))
    }

    /// With the line to a keeper that is the child of this process.
    pub(super) fn for_container(supervisor: UnixStream) -> io::Result<Self> {
        supervisor.set_nonblocking(true)?;
        Ok(Self::new(Some(supervisor)))
    }

    /// Has the keeper of a container kill every other process; `true` if it found none. Call it until then,
    /// and reap in between.
    pub(super) fn kill_all(&mut self) -> bool {
        self.read_replies();
        match self.kill_state {
            KillRequestState::FoundNone => {
                self.kill_state = KillRequestState::Due { at_us: 0 };
                return true;
            }
            KillRequestState::Due { at_us } if at_us <= clock::now().boottime_us => {
                self.kill_state = KillRequestState::Asked;
                // No later deadline may follow a kill that was not sent. The init exits instead.
                self.socket.take_if(|supervisor| supervisor.write(&KILL_ALL.encode()).is_err());
            }
            KillRequestState::Asked if leaves_out(Mutant::SupervisorFindsNone) => return true,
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

    /// The fence budget of the agent in command.
    pub(super) fn set_fence_budget(&mut self, budget_ms: Option<u64>) {
        let reported_us = budget_ms.map(|ms| ms.saturating_mul(1_000));
        self.margin.agent_budget_us = reported_us.unwrap_or(MIN_FENCE_BUDGET_US);
    }

    /// The kernel's deadline behind that of a lease, on CLOCK_BOOTTIME in microseconds.
    pub(super) fn kernel_deadline_for(&mut self, until: Option<ClockReading>) -> Option<u64> {
        self.margin.kernel_deadline_for(until)
    }

    /// Asks for a deadline, or for none.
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
        // So few bytes are written whole or not at all. If the keeper is frozen, the line is full
        // some day. The next turn of the loop then asks again.
        if supervisor.write(&request.encode()).is_ok() {
            self.last_requested = request;
            self.max_possible_deadline_us = self.max_possible_deadline_us.max(request.deadline_us);
        }
    }

    /// Waits until the deadline in force is the one that is wanted, or an earlier one. `false`: it may
    /// be a later one, or none.
    pub(super) fn await_confirmation(&mut self) -> bool {
        let end_us = clock::now().boottime_us.saturating_add(CONFIRM_TIMEOUT_US);
        loop {
            self.read_replies();
            let left_us = end_us.saturating_sub(clock::now().boottime_us);
            let Some(supervisor) = self.socket.as_ref().filter(|_| self.is_unconfirmed()) else {
                return true;
            };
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
                // The keeper ends, and this process ends with it.
                _ => self.socket = None,
            }
        }
    }

    /// What wakes the loop when something was confirmed.
    pub(super) fn socket_fd(&self) -> Option<BorrowedFd<'_>> {
        self.socket.as_ref().map(AsFd::as_fd)
    }

    /// What an agent is told; `None` if no keeper holds a deadline.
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

    /// With the keeper's end in the test's hand.
    fn kernel() -> (SupervisorLink, UnixStream) {
        let (ours, keepers) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        (SupervisorLink::new(Some(ours)), keepers)
    }

    fn answer(keepers: &mut UnixStream) -> u64 {
        let mut request = [0; TimerRequest::ENCODED_BYTES];
        keepers.read_exact(&mut request).unwrap();
        keepers.write_all(&request).unwrap();
        TimerRequest::decode(request).deadline_us
    }

    #[test]
    fn a_first_or_an_earlier_deadline_is_waited_for_and_a_later_one_is_not() {
        let (mut kernel, mut keepers) = kernel();
        kernel.request_deadline(Some(100));
        assert!(!kernel.await_confirmation(), "nothing is in force yet");
        assert!(kernel.deadline_status().unwrap().is_late);
        assert_eq!(answer(&mut keepers), 100);
        assert!(kernel.await_confirmation());
        kernel.request_deadline(Some(200));
        assert!(kernel.await_confirmation(), "the earlier one stands until the keeper answers");
        assert_eq!(
            kernel.deadline_status(),
            Some(KernelDeadline { until_us: Some(100), is_late: false })
        );
        kernel.request_deadline(Some(150));
        assert!(!kernel.await_confirmation(), "200 may be in force, or will be");
        assert_eq!(answer(&mut keepers), 200);
        assert!(!kernel.await_confirmation());
        assert_eq!(answer(&mut keepers), 150);
        assert!(kernel.await_confirmation());
        kernel.request_deadline(None);
        assert!(kernel.await_confirmation());
        kernel.request_deadline(Some(400));
        assert!(!kernel.await_confirmation(), "it may have been taken away");
    }

    #[test]
    fn what_is_in_force_is_not_asked_for_again() {
        let (mut kernel, mut keepers) = kernel();
        for _ in 0..3 {
            kernel.request_deadline(Some(100));
        }
        kernel.request_deadline(Some(300));
        assert_eq!([answer(&mut keepers), answer(&mut keepers)], [100, 300]);
    }

    #[test]
    fn the_kernel_has_half_of_the_budget_and_a_longer_one_counts_from_the_next_deadline_on() {
        let (mut kernel, _keepers) = kernel();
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

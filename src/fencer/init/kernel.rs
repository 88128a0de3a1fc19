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
use regent_core::time::Reading;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FileType, fstat};
use rustix::process::{Signal, set_parent_process_death_signal};

use super::KILL_AGAIN_US;
use crate::clock;
use crate::container::keeper::{KILL_ALL, NONE_LEFT};
use crate::keeper::{Ask, NEVER};
use crate::wire::KernelDeadline;

/// Longest wait for a confirmation, which takes two turns of the scheduler. The init answers no
/// agent meanwhile. Together with the start of a program this wait stays below every fence budget.
const CONFIRM_WITHIN_US: u64 = 50_000;
/// The least fence budget that an agent may have; that of one that does not name it.
const LEAST_BUDGET_US: u64 = 250_000;

/// How far the kernel's deadline lies behind the fencer's.
///
/// Everything must have ended one fence budget after the fencer's deadline (protocol.md C1), and
/// the budget is twice the slowest end (C6). So after half of it a fencer that works has ended
/// everything, and the kernel still has the time that it needs.
#[derive(Clone, Copy, Debug)]
struct Margin {
    /// What the agent in command names.
    said_us: u64,
    /// The deadline that was seen last, and the budget by which it was reckoned.
    of: (Option<Reading>, u64),
}

impl Margin {
    /// A longer budget counts only from the next deadline on: the present one was set without it.
    fn behind(&mut self, until: Option<Reading>) -> Option<u64> {
        let (last, budget_us) = self.of;
        let budget_us = if last == until { budget_us.min(self.said_us) } else { self.said_us };
        self.of = (until, budget_us);
        // The two clocks of a deadline differ by less than C1 sets aside; this one counts a suspend.
        until.map(|until| until.boottime_us.saturating_add(budget_us / 2))
    }
}

/// The newest kill that the keeper of a container was asked for. At most one is under way, and a life ends
/// only after its answer, so no kill can hit the next program.
#[derive(Clone, Copy, Debug)]
enum Kill {
    /// The next one may be asked for from this instant of CLOCK_BOOTTIME on.
    Due {
        at_us: u64,
    },
    Asked,
    FoundNone,
}

/// The line to the keeper, and what went over it.
pub(super) struct Kernel {
    /// `None`: no keeper holds a deadline for this process.
    keeper: Option<UnixStream>,
    margin: Margin,
    wanted_us: u64,
    asked: Ask,
    held: Ask,
    /// The latest deadline that may be in force, as some asks have no answer yet.
    latest_us: u64,
    kill: Kill,
}

impl Kernel {
    /// Takes the line that the keeper left in the place of stdin, and makes the kernel end this
    /// process with the keeper. Call this after the last change of rights: such a change would undo
    /// it.
    pub(super) fn bind() -> io::Result<Self> {
        let stdin = io::stdin();
        if FileType::from_raw_mode(fstat(&stdin)?.st_mode) != FileType::Socket {
            return Ok(Self::new(None));
        }
        let keeper = UnixStream::from(stdin.as_fd().try_clone_to_owned()?);
        rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
        keeper.set_nonblocking(true)?;
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // A keeper that has ended before this sends no signal any more. Its pid does not show that:
        // in here every parent is 0. The line does, because the kernel closes it before it sends
        // the signal.
        let mut fds = [PollFd::new(&keeper, PollFlags::OUT)];
        poll(&mut fds, Some(&clock::timespec(0)))?;
        if fds[0].revents().intersects(PollFlags::HUP | PollFlags::ERR) {
            return Err(io::Error::other("the keeper is gone"));
        }
        Ok(Self::new(Some(keeper)))
    }

    /// With the line to a keeper that is the child of this process.
    pub(super) fn of_container(keeper: UnixStream) -> io::Result<Self> {
        keeper.set_nonblocking(true)?;
        Ok(Self::new(Some(keeper)))
    }

    /// Has the keeper of a container kill every other process; `true` if it found none. Call it until then,
    /// and reap in between.
    pub(super) fn kill_all(&mut self) -> bool {
        self.hear();
        match self.kill {
            Kill::FoundNone => {
                self.kill = Kill::Due { at_us: 0 };
                return true;
            }
            Kill::Due { at_us } if at_us <= clock::now().boottime_us => {
                self.kill = Kill::Asked;
                // No later deadline may follow a kill that was not sent. The init exits instead.
                self.keeper.take_if(|keeper| keeper.write(&KILL_ALL.encode()).is_err());
            }
            Kill::Asked if leaves_out(Mutant::KeeperFindsNone) => return true,
            Kill::Due { .. } | Kill::Asked => {}
        }
        false
    }

    fn new(keeper: Option<UnixStream>) -> Self {
        let none = Ask { number: 0, until_us: NEVER };
        let margin = Margin { said_us: LEAST_BUDGET_US, of: (None, LEAST_BUDGET_US) };
        let kill = Kill::Due { at_us: 0 };
        Self { keeper, margin, wanted_us: NEVER, asked: none, held: none, latest_us: NEVER, kill }
    }

    /// The fence budget of the agent in command.
    pub(super) fn set_budget(&mut self, budget_ms: Option<u64>) {
        let said_us = budget_ms.map(|ms| ms.saturating_mul(1_000));
        self.margin.said_us = said_us.unwrap_or(LEAST_BUDGET_US);
    }

    /// The kernel's deadline behind that of a lease, on CLOCK_BOOTTIME in microseconds.
    pub(super) fn behind(&mut self, until: Option<Reading>) -> Option<u64> {
        self.margin.behind(until)
    }

    /// Asks for a deadline, or for none.
    pub(super) fn want(&mut self, until_us: Option<u64>) {
        self.hear();
        self.wanted_us = until_us.unwrap_or(NEVER);
        let Some(keeper) = &mut self.keeper else { return };
        if self.wanted_us == self.asked.until_us {
            return;
        }
        let ask = Ask { number: self.asked.number + 1, until_us: self.wanted_us };
        // So few bytes are written whole or not at all. If the keeper is frozen, the line is full
        // some day. The next turn of the loop then asks again.
        if keeper.write(&ask.encode()).is_ok() {
            self.asked = ask;
            self.latest_us = self.latest_us.max(ask.until_us);
        }
    }

    /// Waits until the deadline in force is the one that is wanted, or an earlier one. `false`: it may
    /// be a later one, or none.
    pub(super) fn confirms(&mut self) -> bool {
        let end_us = clock::now().boottime_us.saturating_add(CONFIRM_WITHIN_US);
        loop {
            self.hear();
            let left_us = end_us.saturating_sub(clock::now().boottime_us);
            let Some(keeper) = self.keeper.as_ref().filter(|_| self.is_late()) else { return true };
            if left_us == 0 {
                return false;
            }
            let mut fds = [PollFd::new(keeper, PollFlags::IN)];
            let _ = poll(&mut fds, Some(&clock::timespec(left_us)));
        }
    }

    fn is_late(&self) -> bool {
        self.latest_us > self.wanted_us
    }

    fn hear(&mut self) {
        let mut said = [0; Ask::BYTES];
        while let Some(keeper) = &mut self.keeper {
            match keeper.read(&mut said) {
                Ok(Ask::BYTES) if Ask::decode(said) == NONE_LEFT => self.kill = Kill::FoundNone,
                Ok(Ask::BYTES) if Ask::decode(said) == KILL_ALL => {
                    self.kill = Kill::Due { at_us: clock::now().boottime_us + KILL_AGAIN_US };
                }
                Ok(Ask::BYTES) => {
                    self.held = Ask::decode(said);
                    if self.held.number == self.asked.number {
                        self.latest_us = self.held.until_us;
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // The keeper ends, and this process ends with it.
                _ => self.keeper = None,
            }
        }
    }

    /// What wakes the loop when something was confirmed.
    pub(super) fn line(&self) -> Option<BorrowedFd<'_>> {
        self.keeper.as_ref().map(AsFd::as_fd)
    }

    /// What an agent is told; `None` if no keeper holds a deadline.
    pub(super) fn view(&self) -> Option<KernelDeadline> {
        self.keeper.as_ref().map(|_| KernelDeadline {
            until_us: Some(self.held.until_us).filter(|until_us| *until_us != NEVER),
            is_late: self.is_late(),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// With the keeper's end in the test's hand.
    fn kernel() -> (Kernel, UnixStream) {
        let (ours, keepers) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        (Kernel::new(Some(ours)), keepers)
    }

    fn answer(keepers: &mut UnixStream) -> u64 {
        let mut ask = [0; Ask::BYTES];
        keepers.read_exact(&mut ask).unwrap();
        keepers.write_all(&ask).unwrap();
        Ask::decode(ask).until_us
    }

    #[test]
    fn a_first_or_an_earlier_deadline_is_waited_for_and_a_later_one_is_not() {
        let (mut kernel, mut keepers) = kernel();
        kernel.want(Some(100));
        assert!(!kernel.confirms(), "nothing is in force yet");
        assert!(kernel.view().unwrap().is_late);
        assert_eq!(answer(&mut keepers), 100);
        assert!(kernel.confirms());
        kernel.want(Some(200));
        assert!(kernel.confirms(), "the earlier one stands until the keeper answers");
        assert_eq!(kernel.view(), Some(KernelDeadline { until_us: Some(100), is_late: false }));
        kernel.want(Some(150));
        assert!(!kernel.confirms(), "200 may be in force, or will be");
        assert_eq!(answer(&mut keepers), 200);
        assert!(!kernel.confirms());
        assert_eq!(answer(&mut keepers), 150);
        assert!(kernel.confirms());
        kernel.want(None);
        assert!(kernel.confirms());
        kernel.want(Some(400));
        assert!(!kernel.confirms(), "it may have been taken away");
    }

    #[test]
    fn what_is_in_force_is_not_asked_for_again() {
        let (mut kernel, mut keepers) = kernel();
        for _ in 0..3 {
            kernel.want(Some(100));
        }
        kernel.want(Some(300));
        assert_eq!([answer(&mut keepers), answer(&mut keepers)], [100, 300]);
    }

    #[test]
    fn the_kernel_has_half_of_the_budget_and_a_longer_one_counts_from_the_next_deadline_on() {
        let (mut kernel, _keepers) = kernel();
        let at = |us| Some(Reading::at_us(us));
        assert_eq!(kernel.behind(None), None);
        assert_eq!(kernel.behind(at(1_000_000)), Some(1_125_000));
        kernel.set_budget(Some(1_000));
        assert_eq!(kernel.behind(at(1_000_000)), Some(1_125_000));
        assert_eq!(kernel.behind(at(2_000_000)), Some(2_500_000));
        kernel.set_budget(None);
        assert_eq!(kernel.behind(at(2_000_000)), Some(2_125_000), "a shorter one counts at once");
    }
}

//! Kills an unresponsive fencer, or confirms that a fencer has exited, and writes the stop record
//! in its place.
//!
//! With a PID namespace, the agent sends SIGKILL to PID 1 through a pidfd. This kills every process
//! in the namespace, including frozen ones. The kernel reports the exit of PID 1 only after all the
//! others have exited, so observing that exit proves that PostgreSQL has stopped. This is the basis
//! of the process containment rule (E1).

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use regent_core::id::Nonce;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Signal, pidfd_send_signal};

use crate::disk::InitRecord;
use crate::receipt::{self, StopRecord, StopRecordError, TerminationProof, TerminationReason};
use crate::wire::{FencerStatus, ProcessContainment};
use crate::{clock, descendants, disk};

/// Interval between checks for a process's exit, and between rounds of killing descendants when
/// there is no PID namespace.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The reason why the client could not confirm that the fencer and all its processes have exited.
#[derive(Debug, thiserror::Error)]
pub enum TerminationError {
    /// The kill signal could not be sent to the fencer.
    #[error("cannot kill the fencer")]
    Signal(#[source] io::Error),
    /// The fencer did not exit within the given time, for example because a process is stuck in the
    /// kernel. The caller should wait again.
    #[error(
        "Regent's watchdog process (the fencer) and its child processes did not exit within {0:?}; \
         one may be stuck in the kernel"
    )]
    NotSeen(Duration),
    /// A file in the state directory could not be read or written, or the state of a process could
    /// not be queried.
    #[error("the state directory cannot be used")]
    State(#[source] io::Error),
    /// The last stop record is unreadable or damaged.
    #[error(
        "Regent's watchdog process (the fencer) has an unreadable or damaged record of the last \
         server stop"
    )]
    Receipt(#[from] StopRecordError),
    /// The state directory has no process record, so no fencer has been launched with it.
    #[error("Regent's watchdog process (the fencer) has never run with this state directory")]
    NoRecord,
}

/// Waits until the process identified by `pidfd` exits. Returns `false` if it is still running
/// after `within`.
pub(super) fn wait_for_exit(pidfd: &OwnedFd, within: Duration) -> io::Result<bool> {
    let until = Instant::now() + within;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let timeout =
            clock::micros_to_timespec(u64::try_from(left.as_micros()).unwrap_or(u64::MAX));
        let mut fds = [PollFd::from_borrowed_fd(pidfd.as_fd(), PollFlags::IN)];
        match poll(&mut fds, Some(&timeout)) {
            Ok(count) => return Ok(count > 0),
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Kills the fencer and all managed processes, waits for them to exit, and writes the stop record
/// that the fencer could not write itself.
pub(super) fn kill_and_record(
    state_dir: &Path,
    pid: i32,
    pidfd: &OwnedFd,
    last_status: Option<&FencerStatus>,
    within: Duration,
) -> Result<StopRecord, TerminationError> {
    let killed_at = clock::now();
    let record = disk::read_init_record(state_dir)
        .map_err(TerminationError::State)?
        .ok_or(TerminationError::NoRecord)?;
    let until = Instant::now() + within;
    let mut killed = Vec::new();
    if record.protection != ProcessContainment::Namespace {
        // Without a PID namespace, orphaned processes are reparented to the fencer as long as it
        // exists, even if it is frozen. Once it has exited, they can no longer be found. So first
        // suspend the fencer, which keeps it from starting anything new, and kill it only after all
        // its descendants.
        let _ = pidfd_send_signal(pidfd, Signal::STOP);
        loop {
            let found = descendants::kill_descendants_once(pid).map_err(TerminationError::State)?;
            if found.is_empty() {
                break;
            }
            killed.extend(found);
            if Instant::now() > until {
                return Err(TerminationError::NotSeen(within));
            }
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
    }
    match pidfd_send_signal(pidfd, Signal::KILL) {
        Ok(()) | Err(rustix::io::Errno::SRCH) => {}
        Err(error) => return Err(TerminationError::Signal(error.into())),
    }
    let left = until.saturating_duration_since(Instant::now());
    if !wait_for_exit(pidfd, left).map_err(TerminationError::State)? {
        return Err(TerminationError::NotSeen(within));
    }
    // The killed processes remained zombies while their parent was suspended. PostgreSQL would
    // mistake a zombie's PID in its lock file for a running server, so wait until they are reaped.
    // A timeout here is not an error, because a zombie cannot do anything.
    let zombie =
        |pid: &i32| disk::read_proc_stat(&pid.to_string()).is_ok_and(|stat| stat.state == 'Z');
    while killed.iter().any(zombie) && Instant::now() < until {
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
    record_fencer_exit(state_dir, &record, last_status, killed_at)
}

/// Writes a stop record for a fencer whose exit the agent has observed. The epoch and renewal
/// number come from that fencer's last known status, or from the previous stop record if no status
/// is available.
fn record_fencer_exit(
    state_dir: &Path,
    record: &InitRecord,
    last_status: Option<&FencerStatus>,
    killed_at: regent_core::time::ClockReading,
) -> Result<StopRecord, TerminationError> {
    let last = receipt::read_stop_record(state_dir)?;
    let last_status = last_status.filter(|last_status| last_status.fencer == record.fencer);
    let (epoch, number) = last_status.map_or_else(
        || last.as_ref().map(|last| (last.epoch, last.number)).unwrap_or_default(),
        |last_status| (last_status.lease.epoch, last_status.lease.number),
    );
    let proof = match record.protection {
        ProcessContainment::Namespace => TerminationProof::Namespace,
        ProcessContainment::Weak { .. } => TerminationProof::Weak,
    };
    let receipt = StopRecord {
        sequence: last.as_ref().map_or(0, |last| last.sequence) + 1,
        boot_id: record.boot_id.clone(),
        fencer: record.fencer,
        epoch,
        number,
        reason: TerminationReason::NamespaceKilled,
        exit: None,
        protection: record.protection.clone(),
        proof,
        started_at: last_status
            .and_then(|last_status| last_status.running)
            .map(|running| running.since),
        killed_at,
        ended_at: clock::now(),
    };
    receipt::write(state_dir, &receipt).map_err(TerminationError::State)?;
    Ok(receipt)
}

/// Information about a fencer that is confirmed to have exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExitedFencer {
    /// Random identifier of the fencer process that exited.
    pub fencer: Nonce,
    /// How reliably the fencer's exit proves that all the processes it started have exited too.
    pub proof: TerminationProof,
    /// The last stop record in the state directory, which may be from an earlier fencer. `None` if
    /// there is no record.
    pub receipt: Option<StopRecord>,
}

/// Waits until the most recent fencer of `state_dir` has exited, for whatever reason. The agent
/// calls this when nothing listens on the fencer's socket. A closed socket or a released lock is
/// not enough proof, because the fencer's files are closed before the other processes in its
/// namespace have exited.
///
/// If that fencer left no final stop record and the machine has not rebooted, this function writes
/// one. Otherwise the record of an earlier fencer could be mistaken for it, and that fencer may
/// have had a PID namespace while this one did not.
///
/// # Errors
/// `TerminationError::NotSeen` if the fencer still exists after `within`.
/// `TerminationError::NoRecord` if no fencer has been launched with this directory.
pub fn await_fencer_exit(
    state_dir: &Path,
    within: Duration,
) -> Result<ExitedFencer, TerminationError> {
    let record = disk::read_init_record(state_dir)
        .map_err(TerminationError::State)?
        .ok_or(TerminationError::NoRecord)?;
    let until = Instant::now() + within;
    while record.is_process_alive().map_err(TerminationError::State)? {
        if Instant::now() >= until {
            return Err(TerminationError::NotSeen(within));
        }
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
    let rebooted = clock::boot_id().map_err(TerminationError::State)? != record.boot_id;
    let proof = match record.protection {
        ProcessContainment::Weak { .. } if !rebooted => TerminationProof::Weak,
        // A reboot is as conclusive as a PID namespace, because no process survives it.
        _ => TerminationProof::Namespace,
    };
    let last = receipt::read_stop_record(state_dir)?;
    let is_own_record = |it: &StopRecord| {
        it.fencer == record.fencer && !matches!(it.proof, TerminationProof::EndOfInit)
    };
    let receipt = match last {
        // After a reboot, write no new record: its timestamps would have to come from the clocks of
        // the previous boot, which no longer exist.
        last if rebooted || last.as_ref().is_some_and(is_own_record) => last,
        _ => Some(record_fencer_exit(state_dir, &record, None, clock::now())?),
    };
    Ok(ExitedFencer { fencer: record.fencer, proof, receipt })
}

/// Translates a host PID to the same process's PID in its innermost PID namespace. Returns `None`
/// if the process does not exist or its status cannot be read.
pub(super) fn namespace_pid(pid: i32) -> Option<i32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let pids = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    pids.split_whitespace().last()?.parse().ok()
}

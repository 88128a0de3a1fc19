//! The end of a fencer that does not answer, or is gone (protocol.md E1).
//!
//! In a namespace the agent sends SIGKILL to pid 1 through its pidfd. That ends every process in
//! the namespace, frozen ones too. The kernel reports the end of pid 1 only after all the others
//! have ended. So the proof is that this end was seen.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use regent_core::id::Nonce;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Signal, pidfd_send_signal};

use crate::disk::InitRecord;
use crate::receipt::{self, StopRecord, StopRecordError, TerminationProof, TerminationReason};
use crate::wire::{Containment, FencerStatus};
use crate::{clock, descendants, disk};

/// Pause between two rounds of the weak way, or two looks at an end.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Why it is not known that everything ended.
#[derive(Debug, thiserror::Error)]
pub enum TerminationError {
    /// The signal could not be sent.
    #[error("cannot kill the fencer")]
    Signal(#[source] io::Error),
    /// Its end was not seen in time: a process hangs in the kernel. Wait again.
    #[error(
        "Regent's watchdog process (the fencer) and its child processes did not exit within {0:?}; \
         one may be stuck in the kernel"
    )]
    NotSeen(Duration),
    /// A file of the state directory could not be read or written.
    #[error("the state directory cannot be used")]
    State(#[source] io::Error),
    /// The last receipt is damaged.
    #[error(
        "Regent's watchdog process (the fencer) has an unreadable or damaged record of the last \
         server stop"
    )]
    Receipt(#[from] StopRecordError),
    /// No init ever ran there.
    #[error("Regent's watchdog process (the fencer) has never run with this state directory")]
    NoRecord,
}

/// Waits until the process behind `pidfd` has ended; `false` if it had not within `within`.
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

/// Kills, waits, and leaves the receipt that the fencer could not write itself.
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
    if record.protection != Containment::Namespace {
        // Orphans are given to the init as long as it lives, even if it is frozen. Once it is gone
        // they cannot be found. So it is frozen here, and not killed yet: it starts nothing more
        // meanwhile.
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
    // The killed processes were not reaped while their parent was frozen. PostgreSQL takes the
    // number of such a zombie in its lock file for a running server. So this waits for them, but
    // not for longer than `within`: a zombie does nothing.
    let zombie =
        |pid: &i32| disk::read_proc_stat(&pid.to_string()).is_ok_and(|stat| stat.state == 'Z');
    while killed.iter().any(zombie) && Instant::now() < until {
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
    record_fencer_exit(state_dir, &record, last_status, killed_at)
}

/// Writes the receipt of an end that was seen from outside, unless the fencer wrote one for it.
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
        Containment::Namespace => TerminationProof::Namespace,
        Containment::Weak { .. } => TerminationProof::Weak,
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

/// What is known of a fencer that is gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExitedFencer {
    /// Its nonce.
    pub fencer: Nonce,
    /// What its end proves about all it started.
    pub proof: TerminationProof,
    /// The last receipt of this state directory, of this fencer or one before.
    pub receipt: Option<StopRecord>,
}

/// Waits until the last init of `state_dir` has ended, whatever ended it. An agent calls this if no
/// fencer listens at the socket. A closed socket or a free lock proves nothing yet: an init closes
/// its files before its namespace ends.
///
/// If that init had no time for its receipt, this writes one for it. Otherwise the receipt of an
/// earlier run could pass for its own, and that run may have been armed where this one was weak.
///
/// # Errors
/// [`EndError::NotSeen`] if it still exists after `within`; [`EndError::NoRecord`] if none ever was.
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
        Containment::Weak { .. } if !rebooted => TerminationProof::Weak,
        // Nothing outlives a reboot either.
        _ => TerminationProof::Namespace,
    };
    let last = receipt::read_stop_record(state_dir)?;
    let is_own_record = |it: &StopRecord| {
        it.fencer == record.fencer && !matches!(it.proof, TerminationProof::EndOfInit)
    };
    let receipt = match last {
        // After a reboot no receipt is written here: the clocks of that boot are over.
        last if rebooted || last.as_ref().is_some_and(is_own_record) => last,
        _ => Some(record_fencer_exit(state_dir, &record, None, clock::now())?),
    };
    Ok(ExitedFencer { fencer: record.fencer, proof, receipt })
}

/// What `pid` is called in the innermost namespace it lives in.
pub(super) fn namespace_pid(pid: i32) -> Option<i32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let pids = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    pids.split_whitespace().last()?.parse().ok()
}

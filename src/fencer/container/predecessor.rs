//! Determines whether a fencer in a container can prove that the previous fencer and its server
//! have exited. This implements the inherited fencer lock rule (F7).
//!
//! A PID from the previous container is meaningless in the new one. The proof is instead the lock
//! on the state directory, which every process of the previous fencer held. Acquiring the lock
//! counts as proof only for the same file in the same boot. On a volume snapshot, or on a volume
//! detached from a machine that is still running, the lock is free even though the original server
//! may still be running.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use regent_core::id::Nonce;
use regent_core::mutant::{Mutant, is_rule_disabled};
use serde::{Deserialize, Serialize};

use crate::receipt::{self, StopRecord, TerminationProof, TerminationReason};
use crate::wire::{self, ProcessContainment};
use crate::{clock, disk, two_slot};

const RECORD_FILE: &str = "container";

/// Identifies one fencer process and the lock file that its processes hold. It is stored in the
/// state directory, so that the next fencer can check whether it acquired the same lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FencerLockRecord {
    fencer: Nonce,
    boot_id: String,
    /// Device number of the lock file. Together with `inode` it identifies the file, because the
    /// kernel does not reuse the pair while any process has the file open.
    device: u64,
    inode: u64,
}

/// Decides whether acquiring the lock described by `own` proves that the previous fencer's
/// processes have exited.
///
/// The proof is conclusive only if the previous fencer held the same lock in the same boot, and the
/// proof in the last stop record was not weak. Otherwise merely restarting the container would turn
/// an inconclusive proof into a conclusive one.
fn evaluate_lock_proof(
    previous: Option<&FencerLockRecord>,
    own: &FencerLockRecord,
    last: Option<TerminationProof>,
) -> TerminationProof {
    let matches_own_lock = |record: &FencerLockRecord| {
        *record == FencerLockRecord { fencer: record.fencer, ..own.clone() }
    };
    let is_same_lock = previous.is_some_and(matches_own_lock) || is_rule_disabled(Mutant::SameLock);
    let has_doubt =
        last == Some(TerminationProof::Weak) && !is_rule_disabled(Mutant::DoubtPassesOn);
    if is_same_lock && !has_doubt { TerminationProof::Namespace } else { TerminationProof::Weak }
}

/// Ensures that the last stop record describes the previous fencer and has the proof that the lock
/// now provides, and then records the current fencer and its lock. The existing stop record cannot
/// simply be trusted, because the previous fencer may have started another program after writing
/// it.
pub(crate) fn record_predecessor_exit(dir: &Path, lock: &File, fencer: Nonce) -> io::Result<()> {
    let file = lock.metadata()?;
    let own = FencerLockRecord {
        fencer,
        boot_id: clock::boot_id()?,
        device: file.dev(),
        inode: file.ino(),
    };
    let last_stop = receipt::read_stop_record(dir).map_err(io::Error::other)?;
    // If the previous fencer was launched by an agent instead of as a container, its programs did
    // not inherit the lock, so acquiring the lock proves nothing.
    let launched_fencer = disk::read_init_record(dir)?.map(|record| record.fencer);
    let previous_json = two_slot::read(dir, RECORD_FILE)?;
    let previous: Option<FencerLockRecord> = match previous_json {
        Some(json) if launched_fencer.is_none() => Some(serde_json::from_slice(&json)?),
        _ => None,
    };
    let last_proof = last_stop.as_ref().map(|stop| stop.proof);
    let proof = evaluate_lock_proof(previous.as_ref(), &own, last_proof);
    let container_fencer = previous.map(|record| record.fencer);
    let last_stop_fencer = last_stop.as_ref().map(|stop| stop.fencer);
    let predecessor = launched_fencer.or(container_fencer).or(last_stop_fencer);
    if let Some(predecessor) = predecessor {
        if proof == TerminationProof::Weak {
            eprintln!(
                "an earlier fencer ran before a reboot, on another host or on another copy of this \
                 volume; this fencer cannot prove that the database server of the earlier fencer \
                 has stopped"
            );
        }
        let is_recorded = last_stop_fencer == Some(predecessor) && last_proof == Some(proof);
        if !is_recorded {
            let record = predecessor_stop_record(predecessor, proof, &own, last_stop.as_ref());
            receipt::write(dir, &record)?;
        }
    }
    two_slot::write(dir, RECORD_FILE, &wire::encode_line(&own))?;
    if launched_fencer.is_some() {
        disk::remove_init_record(dir)?;
    }
    Ok(())
}

fn predecessor_stop_record(
    fencer: Nonce,
    proof: TerminationProof,
    own: &FencerLockRecord,
    last: Option<&StopRecord>,
) -> StopRecord {
    let (epoch, number) = last.map(|stop| (stop.epoch, stop.number)).unwrap_or_default();
    let now = clock::now();
    StopRecord {
        sequence: last.map_or(0, |stop| stop.sequence) + 1,
        boot_id: own.boot_id.clone(),
        fencer,
        epoch,
        number,
        reason: TerminationReason::NamespaceKilled,
        exit: None,
        protection: ProcessContainment::Namespace,
        proof,
        started_at: None,
        killed_at: now,
        ended_at: now,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_lock_in_the_same_boot_proves_an_end_and_a_doubt_passes_on() {
        let own =
            FencerLockRecord { fencer: Nonce(2), boot_id: "a".to_owned(), device: 3, inode: 4 };
        let same = FencerLockRecord { fencer: Nonce(1), ..own.clone() };
        assert_eq!(evaluate_lock_proof(Some(&same), &own, None), TerminationProof::Namespace);
        assert_eq!(
            evaluate_lock_proof(Some(&same), &own, Some(TerminationProof::Namespace)),
            TerminationProof::Namespace
        );
        assert_eq!(
            evaluate_lock_proof(Some(&same), &own, Some(TerminationProof::Weak)),
            TerminationProof::Weak
        );
        for other in [
            None,
            Some(FencerLockRecord { boot_id: "b".to_owned(), ..same.clone() }),
            Some(FencerLockRecord { device: 5, ..same.clone() }),
            Some(FencerLockRecord { inode: 5, ..same.clone() }),
        ] {
            assert_eq!(
                evaluate_lock_proof(other.as_ref(), &own, Some(TerminationProof::Namespace)),
                TerminationProof::Weak
            );
        }
    }
}

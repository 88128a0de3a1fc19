//! What a container's fencer can prove about the fencer before it (F7).
//!
//! A pid of another container means nothing here. The proof is the lock, which all processes of the
//! predecessor held. It counts only for the same file in the same boot: the lock of a snapshot is free while
//! the original runs, and so is the lock of a volume that was taken from a machine that still runs.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use regent_core::id::Nonce;
use regent_core::mutant::{Mutant, leaves_out};
use serde::{Deserialize, Serialize};

use crate::receipt::{self, Proof, Reason, Receipt};
use crate::wire::{self, Protection};
use crate::{clock, disk, two_slot};

const RECORD_FILE: &str = "container";

/// One run of the fencer, and the lock that its processes hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    fencer: Nonce,
    boot_id: String,
    /// The kernel gives device and inode to no other file while a process has this one open.
    device: u64,
    inode: u64,
}

/// What the lock that `own` has taken proves. A doubt about an earlier fencer passes on, so that a restart
/// of the container does not turn it into a proof.
fn judge(before: Option<&Record>, own: &Record, last: Option<Proof>) -> Proof {
    let is_same_lock = before.is_some_and(|it| *it == Record { fencer: it.fencer, ..own.clone() })
        || leaves_out(Mutant::SameLock);
    let has_doubt = last == Some(Proof::Weak) && !leaves_out(Mutant::DoubtPassesOn);
    if is_same_lock && !has_doubt { Proof::Namespace } else { Proof::Weak }
}

/// Makes the last receipt true for the predecessor, and then records this run. The predecessor may have
/// started a program after its last receipt.
pub(crate) fn settle(dir: &Path, lock: &File, fencer: Nonce) -> io::Result<()> {
    let file = lock.metadata()?;
    let own = Record { fencer, boot_id: clock::boot_id()?, device: file.dev(), inode: file.ino() };
    let last = receipt::last_receipt(dir).map_err(io::Error::other)?;
    // The programs of a fencer that an agent launched do not hold the lock.
    let launched = disk::read_init(dir)?.map(|it| it.fencer);
    let before = two_slot::read(dir, RECORD_FILE)?.filter(|_| launched.is_none());
    let before: Option<Record> = before.map(|it| serde_json::from_slice(&it)).transpose()?;
    let proof = judge(before.as_ref(), &own, last.as_ref().map(|it| it.proof));
    let predecessor = launched.or(before.map(|it| it.fencer)).or(last.as_ref().map(|it| it.fencer));
    if let Some(predecessor) = predecessor {
        if proof == Proof::Weak {
            eprintln!(
                "an earlier fencer ran before a reboot, on another host or on another copy of this \
                 volume; this fencer cannot prove that the database server of the earlier fencer \
                 has stopped"
            );
        }
        if last.as_ref().is_none_or(|it| (it.fencer, it.proof) != (predecessor, proof)) {
            receipt::write(dir, &end_of(predecessor, proof, &own, last.as_ref()))?;
        }
    }
    two_slot::write(dir, RECORD_FILE, &wire::line(&own))?;
    launched.map_or(Ok(()), |_| disk::remove_init(dir))
}

fn end_of(fencer: Nonce, proof: Proof, own: &Record, last: Option<&Receipt>) -> Receipt {
    let (epoch, number) = last.map(|it| (it.epoch, it.number)).unwrap_or_default();
    let now = clock::now();
    Receipt {
        sequence: last.map_or(0, |it| it.sequence) + 1,
        boot_id: own.boot_id.clone(),
        fencer,
        epoch,
        number,
        reason: Reason::NamespaceKilled,
        exit: None,
        protection: Protection::Namespace,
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
        let own = Record { fencer: Nonce(2), boot_id: "a".to_owned(), device: 3, inode: 4 };
        let same = Record { fencer: Nonce(1), ..own.clone() };
        assert_eq!(judge(Some(&same), &own, None), Proof::Namespace);
        assert_eq!(judge(Some(&same), &own, Some(Proof::Namespace)), Proof::Namespace);
        assert_eq!(judge(Some(&same), &own, Some(Proof::Weak)), Proof::Weak);
        for other in [
            None,
            Some(Record { boot_id: "b".to_owned(), ..same.clone() }),
            Some(Record { device: 5, ..same.clone() }),
            Some(Record { inode: 5, ..same.clone() }),
        ] {
            assert_eq!(judge(other.as_ref(), &own, Some(Proof::Namespace)), Proof::Weak);
        }
    }
}

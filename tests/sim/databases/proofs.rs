//! The count of completed role changes, by the proofs that each grant rested on (protocol.md D2, D3).
//!
//! A role change is complete when its new primary has acknowledged a write to a client. The first grant of a
//! service and a grant that was never served under must not count.

use regent_core::role::{CompleteProof, OutProof};

use super::aims::Aim;

/// One kind of proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    Out(OutProof),
    Complete(CompleteProof),
}

/// Each kind that a role change can rest on, with its published name and the aim that brings it about.
pub const PROOFS: [(Proof, &str, Aim); 13] = [
    (Proof::Out(OutProof::Stopped), "out: ended", Aim::Crash),
    (Proof::Out(OutProof::Resigned), "out: resigned", Aim::Switchover),
    (Proof::Out(OutProof::Lapsed), "out: lapsed lease", Aim::Lease),
    (Proof::Out(OutProof::QuorumRevoked), "out: receipts", Aim::Receipts),
    (Proof::Out(OutProof::SwitchedOff), "out: fence hook", Aim::Hook),
    (Proof::Out(OutProof::Approved), "out: approval", Aim::Approval),
    (Proof::Out(OutProof::HoldLapsed), "out: lapsed hold", Aim::Hold),
    (Proof::Out(OutProof::NeverActed), "out: never acted", Aim::Heir),
    (Proof::Complete(CompleteProof::HoldsResign), "complete: resignation", Aim::Switchover),
    (Proof::Complete(CompleteProof::Recruits), "complete: recruits", Aim::Receipts),
    (Proof::Complete(CompleteProof::LastHolder), "complete: last primary", Aim::Return),
    (Proof::Complete(CompleteProof::WithinBound), "complete: loss bound", Aim::Lease),
    (Proof::Complete(CompleteProof::Approved), "complete: approval", Aim::Approval),
];

/// Completed role changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoleChanges {
    pub count: u64,
    /// In the order of [`PROOFS`]. Each role change has one proof of OUT and one of COMPLETE.
    pub by_proof: [u64; PROOFS.len()],
}

impl RoleChanges {
    /// Counts a grant under which a write was acknowledged, unless it is a first grant.
    pub fn completed(&mut self, out: OutProof, complete: CompleteProof) {
        let place = |proof| PROOFS.iter().position(|(kind, ..)| *kind == proof);
        if let Some((out, complete)) = place(Proof::Out(out)).zip(place(Proof::Complete(complete)))
        {
            self.count += 1;
            self.by_proof[out] += 1;
            self.by_proof[complete] += 1;
        }
    }

    /// Adds those of another run.
    pub fn add(&mut self, other: &Self) {
        self.count += other.count;
        for (sum, count) in self.by_proof.iter_mut().zip(other.by_proof) {
            *sum += count;
        }
    }
}

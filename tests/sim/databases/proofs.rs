//! Counts completed role changes by the kind of fencing proof (D2) and candidate completeness proof
//! (D3) behind each grant. A role change is complete once its new primary has acknowledged a client
//! write. A service's first grant, and a grant whose primary never served clients, must not be
//! counted.

use regent_core::role::{CompletenessProof, FencingProof};

use super::aims::Aim;

/// One kind of proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    Out(FencingProof),
    Complete(CompletenessProof),
}

/// Each kind that a role change can rest on, with its published name and the aim that brings it about.
pub const PROOFS: [(Proof, &str, Aim); 13] = [
    (Proof::Out(FencingProof::Stopped), "out: ended", Aim::Crash),
    (Proof::Out(FencingProof::Resigned), "out: resigned", Aim::Switchover),
    (Proof::Out(FencingProof::Lapsed), "out: lapsed lease", Aim::Lease),
    (Proof::Out(FencingProof::QuorumRevoked), "out: receipts", Aim::Receipts),
    (Proof::Out(FencingProof::SwitchedOff), "out: fence hook", Aim::Hook),
    (Proof::Out(FencingProof::Approved), "out: approval", Aim::Approval),
    (Proof::Out(FencingProof::HoldLapsed), "out: lapsed hold", Aim::Hold),
    (Proof::Out(FencingProof::NeverActed), "out: never acted", Aim::Heir),
    (Proof::Complete(CompletenessProof::HoldsResign), "complete: resignation", Aim::Switchover),
    (Proof::Complete(CompletenessProof::Recruits), "complete: recruits", Aim::Receipts),
    (Proof::Complete(CompletenessProof::LastHolder), "complete: last primary", Aim::Return),
    (Proof::Complete(CompletenessProof::WithinBound), "complete: loss bound", Aim::Lease),
    (Proof::Complete(CompletenessProof::Approved), "complete: approval", Aim::Approval),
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
    pub fn completed(&mut self, out: FencingProof, complete: CompletenessProof) {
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

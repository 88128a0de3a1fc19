//! Orders a session's campaigns and resignations within one election.
//!
//! A delayed resignation must not end a lease that a later campaign of the same session has won, or
//! the lease exclusivity rule (S5) would be violated. The resignation of a lease includes its
//! epoch, so the cluster can refuse a stale one, but a queued candidate has no epoch. Campaigns and
//! resignations therefore also share one idempotency slot: once a later request is applied, the
//! cluster refuses earlier ones for as long as it remembers the slot.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use regent_core::id::ElectionName;

use super::idempotency::ClientIdempotencySlot;

/// The state of one session in one election.
#[derive(Debug)]
pub(super) struct Candidacy {
    /// Held during each campaign or resignation, so that they reach the cluster one by one.
    pub idempotency_slot: tokio::sync::Mutex<ClientIdempotencySlot>,
    taken: AtomicBool,
    /// Incremented by each campaign, so that a background resignation can detect that it has been
    /// superseded.
    generation: AtomicU64,
}

/// A session's candidacies, one for each election in which it has ever campaigned.
#[derive(Debug, Default)]
pub(super) struct Candidacies {
    by_election: Mutex<HashMap<ElectionName, Arc<Candidacy>>>,
}

impl Candidacies {
    /// Acquires the candidacy for `election`. Returns `None` if a campaign or lease of this session
    /// already has it.
    pub fn take(&self, election: &ElectionName) -> Option<Arc<Candidacy>> {
        let mut candidacies = self.by_election.lock().unwrap_or_else(PoisonError::into_inner);
        let candidacy = candidacies.entry(election.clone()).or_insert_with(|| {
            Arc::new(Candidacy {
                idempotency_slot: tokio::sync::Mutex::new(ClientIdempotencySlot::fresh()),
                taken: AtomicBool::new(false),
                generation: AtomicU64::new(0),
            })
        });
        if candidacy.taken.swap(true, Ordering::AcqRel) {
            return None;
        }
        candidacy.generation.fetch_add(1, Ordering::AcqRel);
        Some(Arc::clone(candidacy))
    }
}

impl Candidacy {
    /// Releases the candidacy and returns its generation. A resignation is sent only while that
    /// generation is current.
    pub fn free(&self) -> u64 {
        let generation = self.generation();
        self.taken.store(false, Ordering::Release);
        generation
    }

    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }
}

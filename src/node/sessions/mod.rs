//! Serves keep-alive streams, and batches their lease renewals into Raft log entries.
//!
//! ```text
//! client ══ KeepAlive ══► inbox ─┐    half a commit tick                   half a commit tick
//! client ══ KeepAlive ══► inbox ─┼──► RenewalCollector ──► RenewalSink ──► RenewalMerger ──► one entry
//! client ══ KeepAlive ══► inbox ─┘    (checks age, owner)                  (on the Raft leader)
//!        ◄═══ replies, only once the entry is committed ══════════════════════════┘
//! ```
//!
//! Up to 100,000 sessions renew every few seconds, so tasks, awaits and allocations are per batch
//! and not per renewal, and no timer runs while there are no renewals.
//!
//! A renewal is acknowledged only after it is committed, as the logged lease expiry rule (C4)
//! requires. A renewal that was queued for too long extends nothing, by the stale renewal rule
//! (C5).

pub mod clocks;
pub mod collector;
pub mod merger;
pub mod renewals;
mod stream;
#[cfg(test)]
mod tests;
mod tick;

use std::time::Duration;

use futures::future::BoxFuture;
use regent_core::command::{Renewal, RenewalWithReport};
use regent_core::reply::RenewalOutcome;

pub use collector::{CollectorDependencies, RenewalCollector, RenewalCollectorConfig};
pub use merger::{RenewalEntryProposer, RenewalMerger};
pub use stream::KeepAliveStream;

/// The reason why a batch of lease renewals produced no outcomes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RenewError {
    /// The batch is certainly not in the Raft log: there was no leader or quorum, or the leader was
    /// overloaded or unreachable. The batch is retried until the stale renewal rule (C5) discards
    /// it.
    #[error("not submitted to the Raft log: {0}")]
    NotProposed(String),
    /// The batch may or may not be in the Raft log. Clients are asked to resend their renewals.
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
}

/// Delivers a coordinator's batch of renewals to the Raft leader: to the local [`RenewalMerger`] if
/// this coordinator is the leader, and otherwise through `PeerService.Renew`.
pub trait RenewalSink: Send + Sync + 'static {
    /// Returns one outcome per renewal, in order, once the renewals are committed and applied. Must
    /// return within `deadline`, after which the stale renewal rule (C5) forbids them to extend a
    /// lease.
    fn renew_batch(
        &self,
        renewals: Vec<RenewalWithReport>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Vec<RenewalOutcome>, RenewError>>;
}

/// Returns the batching window of both the collector and the merger. Each gets half a commit tick,
/// because the lease timing budget (C6) allows one tick in total.
pub fn renewal_batch_window(commit_tick_ms: u64) -> Duration {
    Duration::from_micros(commit_tick_ms.saturating_mul(1000) / 2).max(Duration::from_millis(1))
}

/// Sorts renewals by session and nonce (which identifies a client process), and keeps only the
/// highest-numbered renewal of each process. Calls `supersede` with each dropped renewal and the
/// renewal that replaces it.
///
/// A superseded renewal must be answered together with its replacement (see
/// [`superseded_outcome`]). An earlier reply would acknowledge an uncommitted renewal, and break
/// the logged lease expiry rule (C4).
///
/// Renewals with different nonces are all kept, so that a stale process with a high number cannot
/// displace the live one. The state machine tells them apart.
fn dedup_renewals<T>(
    mut items: Vec<T>,
    renewal: impl Fn(&T) -> &Renewal,
    mut supersede: impl FnMut(&mut T, &mut T),
) -> Vec<T> {
    items.sort_by(|a, b| {
        let (a, b) = (renewal(a), renewal(b));
        (a.session, a.nonce, b.number).cmp(&(b.session, b.nonce, a.number))
    });
    items.dedup_by(|older, kept| {
        let (old, new) = (renewal(older), renewal(kept));
        let same = (old.session, old.nonce) == (new.session, new.nonce);
        if same {
            supersede(older, kept);
        }
        same
    });
    items
}

/// Derives the outcome of a superseded renewal from the outcome of the committed renewal that
/// replaced it. A lease holder treats [`RenewalOutcome::NumberStale`] as proof that the number in
/// it was applied.
fn superseded_outcome(newest: RenewalOutcome) -> RenewalOutcome {
    match newest {
        RenewalOutcome::Extended { number, .. } => RenewalOutcome::NumberStale { have: number },
        other => other,
    }
}

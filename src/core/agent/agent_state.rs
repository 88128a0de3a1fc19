//! What an agent keeps on its own disk, fsynced before it acts on it (protocol.md B, D).

use serde::{Deserialize, Serialize};

use super::hold_record::HoldRecord;
use super::streams::StreamNames;
use crate::id::{Epoch, Nonce, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::role::lineage::Lineage;
use crate::role::{Directive, DirectiveNumber, FenceAckKind, Position};

/// The agent's memory over restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentState {
    /// Starts of the agent on this disk, heard of or not: orders them before the fencer.
    pub starts: u64,
    /// Counter of the last start that the log accepted.
    pub boot: u64,
    /// The disk it lies on: made once, with the notebook.
    pub disk: u64,
    /// The start whose acceptance was asked for last; written before it is asked.
    pub attempt: Nonce,
    /// The attempt that `boot` was the answer to.
    #[serde(default)]
    pub confirmed: Nonce,
    /// The directive in force here: the highest ever taken.
    pub directive: Option<Directive>,
    /// What was promised under it.
    #[serde(rename = "pledge")]
    pub promise: Option<FencePromise>,
    /// The highest epoch this instance has been primary under, or was about to be.
    pub led: Epoch,
    /// It knows of a fence or a refusal since then: no certificate re-arms it (K).
    pub latched: bool,
    /// Commits may wait for no standby, or may have under a set that the present one does not cover yet
    /// (D, degraded): a certificate proves nothing then, and a lapse does (OUT (b)).
    #[serde(default)]
    pub unprotected: bool,
    /// The names under which the instances stream (D18).
    #[serde(default)]
    pub stream_names: StreamNames,
    /// The epoch in which this instance holds without witnesses under an armed fencer, and its host (K8).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_on: Option<(Epoch, u64)>,
    /// The histories of a database behind a driver. A restored log may know fewer.
    #[serde(default, skip_serializing_if = "Lineage::is_empty")]
    pub lineage: Lineage,
    /// What the next start needs to continue a hold or a pause without the coordinators (K10).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<Box<HoldRecord>>,
}

/// A promise, kept over restarts until a higher directive ends it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencePromise {
    /// To which fence.
    pub fence: Revision,
    /// What is proved.
    pub proof: FenceAckKind,
    /// With which flushed end.
    pub position: Option<Position>,
    /// Whether the end of every process was seen.
    pub is_proven: bool,
}

/// What becomes of a directive that arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectiveOutcome {
    /// It is new: to be persisted before anything else is done.
    New,
    /// It is the one in force, again.
    Same,
    /// It is below the highest ever taken (S4).
    Stale {
        /// What is in force.
        current: DirectiveNumber,
    },
}

impl AgentState {
    /// A start of the agent: the nonce to present, which is `fresh` unless the attempt before was
    /// never answered. The log may have accepted that one, and one behind under another nonce would
    /// be an old disk (docs/adr/0010). To be written before it is presented.
    pub fn begin_start(&mut self, fresh: Nonce) -> Nonce {
        self.starts += 1;
        if self.attempt == self.confirmed || self.attempt == Nonce::default() {
            self.attempt = fresh;
        }
        self.attempt
    }

    /// The log has accepted the start of this nonce.
    pub fn record_start_accepted(&mut self, nonce: Nonce, boot: u64) {
        (self.boot, self.confirmed) = (boot, nonce);
    }

    /// The number of the directive in force.
    pub fn directive_number(&self) -> DirectiveNumber {
        self.directive.as_ref().map(Directive::number).unwrap_or_default()
    }

    /// The highest epoch that the WAL of this instance may carry, whatever this start of the agent
    /// has seen of it: none is written that was not granted, and what was granted comes with a
    /// directive before anything of it can be streamed here.
    pub fn max_possible_wal_epoch(&self) -> Epoch {
        self.led.max(self.directive_number().epoch)
    }

    /// Whether a lease that was given at `mark` is of the directive to lead that is in force (C8). One of
    /// an earlier grant gives no right under this one, however long its session is still believed in.
    pub fn is_lease_of_current_grant(&self, mark: Revision) -> bool {
        let leads = |it: &&Directive| matches!(it.order, crate::role::DesiredRole::Lead { .. });
        let lead = self.directive.as_ref().filter(leads);
        lead.is_some_and(|it| mark >= it.epoch.revision || leaves_out(Mutant::LeaseOfGrant))
    }

    /// Judges a directive; a new one is in force from here on, and the notebook has to be written
    /// before anything is done about it. A higher directive frees a pledge to another fence.
    pub fn accept_directive(&mut self, directive: &Directive) -> DirectiveOutcome {
        let (current, got) = (self.directive_number(), directive.number());
        if got < current {
            return DirectiveOutcome::Stale { current };
        }
        if self.directive.as_ref() == Some(directive) {
            return DirectiveOutcome::Same;
        }
        let fence = directive.order.fence();
        if self.promise.as_ref().is_some_and(|promise| Some(promise.fence) != fence) {
            self.promise = None;
        }
        // A fence of the holder ends what certificates may do, until the next grant to it.
        match &directive.order {
            crate::role::DesiredRole::Lead { set } => {
                self.latched = false;
                // The sets of a new epoch begin with this one.
                let anew = directive.epoch > current.epoch;
                self.unprotected = set.is_degraded() || self.unprotected && !anew;
            }
            _ => self.latched = true,
        }
        self.directive = Some(directive.clone());
        DirectiveOutcome::New
    }

    /// The log knows that `set` is covered, so the sets before it do not matter any more.
    pub fn record_sync_set_covered(&mut self, set: Revision) {
        self.unprotected &= !self.awaits_sync_set_coverage(set);
    }

    /// Whether [`Self::covered`] changes the notebook.
    pub fn awaits_sync_set_coverage(&self, set: Revision) -> bool {
        let order = self.directive.as_ref().map(|directive| &directive.order);
        self.unprotected
            && matches!(order, Some(crate::role::DesiredRole::Lead { set: present })
                if present.revision == set && !present.is_degraded())
    }

    /// A renewal was refused, or something else said that another may be primary: certificates are
    /// renewed no more (K). To be on disk before anything else is done.
    pub fn latch_failsafe_off(&mut self) {
        self.latched = true;
    }

    /// A renewal that names the present grant is in the log: no fence was open there, so what was
    /// refused before is over. The latch of a fence stays until a directive to lead.
    pub fn record_renewal_committed(&mut self) {
        let leads = self
            .directive
            .as_ref()
            .is_some_and(|it| matches!(it.order, crate::role::DesiredRole::Lead { .. }));
        self.latched &= !leads;
    }

    /// Whether certificates may hold the right up (K).
    pub fn allows_failsafe_mode(&self) -> bool {
        !self.latched && !self.unprotected
    }

    /// Promises `proof`, or raises the promise; whether that changed anything.
    pub fn record_promise(&mut self, promise: FencePromise) -> bool {
        let rises = self.promise.as_ref().is_none_or(|old| {
            old.fence != promise.fence
                || (promise.proof, promise.position) > (old.proof, old.position)
        });
        if rises {
            self.promise = Some(promise);
        }
        rises
    }
}

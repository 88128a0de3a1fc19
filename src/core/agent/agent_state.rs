//! The agent state file: everything that an agent must remember across restarts, such as its newest
//! directive (the desired role that the coordinators sent) and its promise to a fence.
//!
//! The agent fsyncs each change before it acts on that change. Otherwise a standby could
//! acknowledge a fence, restart, forget its promise and reconnect to the old primary, which could
//! then complete a commit that the new primary does not have. See the directive ordering rule (B2)
//! and the durable fence acknowledgement rule (D1).

use serde::{Deserialize, Serialize};

use super::hold_record::FailsafeResumeRecord;
use super::streams::ReplicationStreamNames;
use crate::id::{Epoch, Nonce, Revision};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::lineage::Lineage;
use crate::role::{DesiredRole, Directive, DirectiveNumber, FenceAckKind, Position};

/// The contents of the agent state file, which the agent keeps on its own disk across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentState {
    /// Number of times that the agent has started on this disk, whether or not the coordinators
    /// learned of the start. The fencer uses it to recognise the newest agent.
    pub starts: u64,
    /// The Raft log's start counter for the last start that it accepted. A mismatch with the log
    /// reveals that this disk was rolled back.
    pub boot: u64,
    /// Identifies the disk on which this file is stored. Generated once, when the file is created.
    pub disk: u64,
    /// Nonce of the most recent start that the agent asked the Raft log to accept. It is written to
    /// disk before the request is sent.
    pub attempt: Nonce,
    /// Nonce of the last start that the Raft log accepted, the one to which `boot` belongs. If it
    /// differs from `attempt`, the last request was never answered.
    #[serde(default)]
    pub confirmed: Nonce,
    /// The directive (the desired role from the coordinators) that is in effect: the one with the
    /// highest number that this agent has ever accepted.
    pub directive: Option<Directive>,
    /// The promise that this instance made when it acknowledged the fence of the current directive.
    /// `None` if it has made none.
    #[serde(rename = "pledge")]
    pub promise: Option<FencePromise>,
    /// The highest epoch in which this instance has been the primary, or was about to become it.
    pub led: Epoch,
    /// True if the agent has learned of a fence or of a refused lease renewal, so that another
    /// instance may be the primary. Confirmations from standbys then no longer let this primary
    /// continue in failsafe mode (the failsafe latch rule, K2).
    pub latched: bool,
    /// True if commits may currently wait for no standby (degraded replication), or if such commits
    /// may not have reached the current synchronous standbys yet.
    ///
    /// A completed commit then does not show that standbys still follow this primary, so it cannot
    /// justify failsafe mode. Instead, the expiry of the lease counts as proof that the primary is
    /// fenced (the fencing proof rule, D2, case b).
    #[serde(default)]
    pub unprotected: bool,
    /// The name under which each instance streams WAL (the replication stream identity rule, D18).
    #[serde(default)]
    pub stream_names: ReplicationStreamNames,
    /// The epoch in which this primary uses failsafe mode without any witness standby, under a
    /// fencer that is guaranteed to kill it, and the id of the host on which it does so. Only that
    /// same host can later prove that the primary has stopped (the witness fencing rule, K8).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_on: Option<(Epoch, u64)>,
    /// The replication histories of a driver-managed database. The agent keeps its own copy,
    /// because a Raft log that was restored from a backup may know fewer histories.
    #[serde(default, skip_serializing_if = "Lineage::is_empty")]
    pub lineage: Lineage,
    /// The state that a restarted agent needs to continue failsafe mode or a pause without the
    /// coordinators (the failsafe state persistence rule, K10).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<Box<FailsafeResumeRecord>>,
}

/// An instance's durable promise to stay as it reported in its fence acknowledgement, for example
/// stopped or detached from the old primary. The promise survives restarts, and only a newer
/// directive releases it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencePromise {
    /// The id of the fence that the instance has acknowledged.
    pub fence: Revision,
    /// The state that the instance has reached, such as detached or stopped.
    pub proof: FenceAckKind,
    /// The end of the instance's flushed WAL. `None` if the acknowledgement reports no position.
    pub position: Option<Position>,
    /// True if the exit of every server process was confirmed, and not merely assumed because none
    /// was found.
    pub is_proven: bool,
}

/// How a directive from the coordinators compares with the one that the agent has already accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectiveOutcome {
    /// The directive is new. The agent must write its state file before it does anything else.
    New,
    /// The directive repeats the one that is in effect.
    Same,
    /// The directive is older than the one in effect, and is ignored (the stale command rule, S4).
    Stale {
        /// The number of the directive that is in effect.
        current: DirectiveNumber,
    },
}

impl AgentState {
    /// Counts a start of the agent, and returns the nonce to present to the coordinators. The
    /// caller must write the state file before it presents the nonce.
    ///
    /// The nonce is `fresh`, unless the previous attempt was never answered, in which case its
    /// nonce is reused. The Raft log may have accepted that attempt. With a new nonce, the agent's
    /// start counter would then be one behind, and the log would mistake the disk for an old copy
    /// (docs/adr/0010).
    pub fn begin_start(&mut self, fresh: Nonce) -> Nonce {
        self.starts += 1;
        if self.attempt == self.confirmed || self.attempt == Nonce::default() {
            self.attempt = fresh;
        }
        self.attempt
    }

    /// Records that the Raft log has accepted the start with this nonce, and has assigned it the
    /// start counter `boot`.
    pub fn record_start_accepted(&mut self, nonce: Nonce, boot: u64) {
        self.boot = boot;
        self.confirmed = nonce;
    }

    /// Returns the number of the directive that is in effect, or the default (lowest) number if
    /// there is none.
    pub fn directive_number(&self) -> DirectiveNumber {
        self.directive.as_ref().map(Directive::number).unwrap_or_default()
    }

    /// Returns the highest epoch that this instance's WAL may contain, regardless of what this
    /// agent process has observed. The bound is valid because a primary writes only an epoch that
    /// it was granted, and a standby receives a directive with that epoch before it can stream any
    /// WAL of the epoch.
    pub fn max_possible_wal_epoch(&self) -> Epoch {
        self.led.max(self.directive_number().epoch)
    }

    /// True if the current directive makes this instance the primary, and the lease that was given
    /// at the revision `mark` belongs to that epoch (the grant confirmation rule, C8).
    ///
    /// A lease from an earlier epoch must not allow writes, even if its session still appears
    /// valid. Otherwise the instance could act as primary while the Raft log assumes that it never
    /// learned of the new grant.
    pub fn is_lease_of_current_grant(&self, mark: Revision) -> bool {
        let Some(directive) = self.primary_directive() else { return false };
        mark >= directive.epoch.revision || is_rule_disabled(Mutant::LeaseOfGrant)
    }

    /// Returns the directive that is in effect, provided that it makes this instance the primary.
    fn primary_directive(&self) -> Option<&Directive> {
        self.directive
            .as_ref()
            .filter(|directive| matches!(directive.order, DesiredRole::Lead { .. }))
    }

    /// Returns the stored promise, provided that it was made for the given fence.
    pub(super) fn promise_for(&self, fence: Revision) -> Option<&FencePromise> {
        self.promise.as_ref().filter(|promise| promise.fence == fence)
    }

    /// Accepts `directive` unless it is outdated or a repetition. After the result `New`, the
    /// caller must write the state file before it acts on the directive. A new directive releases
    /// the instance's fence promise, unless it belongs to the same fence.
    pub fn accept_directive(&mut self, directive: &Directive) -> DirectiveOutcome {
        let (current, got) = (self.directive_number(), directive.number());
        if got < current {
            return DirectiveOutcome::Stale { current };
        }
        if self.directive.as_ref() == Some(directive) {
            return DirectiveOutcome::Same;
        }
        let fence = directive.order.fence_to_acknowledge();
        if self.promise.as_ref().is_some_and(|promise| Some(promise.fence) != fence) {
            self.promise = None;
        }
        // Any desired role other than primary disables failsafe mode, until a directive makes this
        // instance the primary again.
        match &directive.order {
            DesiredRole::Lead { set } => {
                self.latched = false;
                // In a new epoch, only this set of synchronous standbys matters, so degraded
                // replication in an earlier epoch is forgotten.
                let is_new_epoch = directive.epoch > current.epoch;
                let stays_unprotected = self.unprotected && !is_new_epoch;
                self.unprotected = set.is_degraded() || stays_unprotected;
            }
            _ => self.latched = true,
        }
        self.directive = Some(directive.clone());
        DirectiveOutcome::New
    }

    /// Records that, according to the Raft log, all earlier commits have reached the set of
    /// synchronous standbys with revision `set`. If that set is the current one and is not
    /// degraded, this clears `unprotected`.
    pub fn record_sync_set_covered(&mut self, set: Revision) {
        if self.awaits_sync_set_coverage(set) {
            self.unprotected = false;
        }
    }

    /// True if [`Self::record_sync_set_covered`] would change the state: `unprotected` is set, and
    /// `set` is the revision of this primary's current, non-degraded set of synchronous standbys.
    pub fn awaits_sync_set_coverage(&self, set: Revision) -> bool {
        let desired_role = self.directive.as_ref().map(|directive| &directive.order);
        let Some(DesiredRole::Lead { set: current_set }) = desired_role else { return false };
        self.unprotected && current_set.revision == set && !current_set.is_degraded()
    }

    /// Disables failsafe mode, because a lease renewal was refused or something else suggests that
    /// another instance may be the primary (the failsafe latch rule, K2). The caller must write the
    /// state file before it does anything else, so that a restarted agent cannot resume failsafe
    /// mode.
    pub fn latch_failsafe_off(&mut self) {
        self.latched = true;
    }

    /// Allows failsafe mode again, because the Raft log has committed a lease renewal for the
    /// current epoch. That shows that the primary was not being fenced, so an earlier refusal no
    /// longer matters. Failsafe mode stays disabled if the current directive does not make this
    /// instance the primary.
    pub fn record_renewal_committed(&mut self) {
        if self.primary_directive().is_some() {
            self.latched = false;
        }
    }

    /// True if confirmations from the synchronous standbys may extend the primary's permission to
    /// accept writes beyond its lease (failsafe mode).
    pub fn allows_failsafe_mode(&self) -> bool {
        !self.latched && !self.unprotected
    }

    /// Stores a fence promise, unless the stored promise for the same fence is already as strong,
    /// comparing first the proof and then the WAL position. Returns true if the state changed.
    pub fn record_fence_promise(&mut self, promise: FencePromise) -> bool {
        let must_store = self.promise.as_ref().is_none_or(|stored| {
            stored.fence != promise.fence
                || (promise.proof, promise.position) > (stored.proof, stored.position)
        });
        if must_store {
            self.promise = Some(promise);
        }
        must_store
    }
}

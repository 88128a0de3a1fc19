//! The messages between an agent and a coordinator on which the agent's decisions depend.
//!
//! The agent sends an `AgentLogRequest` to have a fact about its instance recorded in the Raft log.
//! The coordinator sends an `Instruction`, which contains the instance's desired role and
//! everything else that the agent needs to know about the service.

use std::collections::BTreeMap;

use crate::cutover::{CutoverOrder, CutoverReport};
use crate::drill::DrillFault;
use crate::id::{Epoch, Incarnation, InstanceName, Revision};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::lineage::{Lineage, ReplicationHistoryHash};
use crate::role::outside::ExternalPrimaryDirective;
use crate::role::{
    AgentStartReport, DesiredRole, Directive, Lsn, MaintenanceKind, PrimaryStopInstant, Receipt,
    SyncSet,
};
use crate::site::{SiteDirective, SiteReport};
use crate::spec::{ExternalPrimaryPolicy, InstanceSpec, Parameters, ServiceSpec};
use crate::time::WallMs;
use crate::verify::{VerifyInstruction, VerifyReport};

/// The request number that a coordinator uses in its reply to the agent's opening `hello` message.
pub const HELLO_REQUEST_NUMBER: u64 = 0;

/// A request from an agent to record a fact about its instance in the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentLogRequest {
    /// Registers a new session for an agent process that is already running.
    Start(Box<AgentStartReport>),
    /// A fence acknowledgement: the instance's durable statement that it has stopped, or has
    /// detached from the old primary. The agent writes it to disk before sending it. If the server
    /// has stopped, the request includes the instant at which no process was left.
    Receipt(Box<Receipt>, Option<PrimaryStopInstant>),
    /// The new set of synchronous standbys has all earlier commits. The proof is that a transaction
    /// which began after the set took effect has committed under that set.
    Covered {
        /// The primary's epoch.
        epoch: Epoch,
        /// The revision of the set of synchronous standbys.
        set: Revision,
    },
    /// The promotion is complete, as verified by a commit that the agent made on the new primary.
    Promoted {
        /// The new primary's epoch.
        epoch: Epoch,
        /// The timeline that the promotion began.
        timeline: u32,
        /// The LSN at which the new timeline forked from the previous one.
        switch: Lsn,
    },
    /// The promotion of a driver-managed database in this epoch has begun this replication history
    /// (the new replication history rule, N6).
    History(Epoch, ReplicationHistoryHash),
    /// A progress report from the primary of one half of an active-active pair.
    Site(Box<SiteReport>),
    /// The instance's progress in a cutover (a restore or a major upgrade).
    Cutover(Box<CutoverReport>),
    /// The primary's progress in a data verification.
    Verify(Box<VerifyReport>),
}

/// The message in which a coordinator sends an agent its instance's desired role, together with
/// everything that the agent needs to carry it out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instruction {
    /// The cluster incarnation and the revision of the replicated state from which this instruction
    /// was built.
    pub read_at: (Incarnation, Revision),
    /// The instance's desired role, with a number by which the agent recognises outdated
    /// directives.
    pub directive: Directive,
    /// The service's current epoch. The epoch increases each time the Raft log chooses a primary.
    pub epoch: Epoch,
    /// The primary of `epoch`. `None` if the service has no primary.
    pub holder: Option<InstanceName>,
    /// The set of synchronous standbys that the primary must use.
    pub sync_set: Option<SyncSet>,
    /// True if every commit that was acknowledged under earlier sets of synchronous standbys has
    /// been replicated to the current set.
    pub is_sync_set_covered: bool,
    /// The revision at which this agent's session was given the primary's lease. The agent includes
    /// it in its renewals. 0 if the session has no lease.
    pub lease_revision: Revision,
    /// The revision at which an operator paused automatic failover. `None` if the service is not
    /// paused.
    pub paused: Option<Revision>,
    /// The id of the fence, if a failover or switchover is fencing the old primary now.
    pub fence: Option<Revision>,
    /// The id of an announced switchover, for which this primary should run a checkpoint while it
    /// still serves clients.
    pub switchover_to_prepare: Option<Revision>,
    /// True if this instance is likely to be the next primary, so that it may terminate its
    /// read-only sessions early. This is only a guess, and no safety decision depends on it.
    pub is_expected_primary: bool,
    /// True if the Raft log has recorded that the promotion for `epoch` is complete.
    pub promoted: bool,
    /// True if the service's write route is open, so that clients are directed to the primary.
    pub routes_open: bool,
    /// The lowest timeline number that the promotion for `epoch` may use.
    pub timeline: u32,
    /// The service's declaration: the addresses and locations of its instances, and its policy.
    pub spec: ServiceSpec,
    /// The revision of `spec`. The primary includes it in its lease renewals once it obeys that
    /// policy (the safer policy rule, C7).
    pub policy_revision: Revision,
    /// The PostgreSQL settings that are declared for this instance. `None` if the service declares
    /// none.
    pub settings: Option<InstructedSettings>,
    /// The maintenance task (restart, reload or reinit) that this instance must run now, with its
    /// id.
    pub maintenance_task: Option<(Revision, MaintenanceKind)>,
    /// True if the maintenance task runs under the service's only disruption permit, so that no
    /// other instance is taken down at the same time.
    pub has_permit: bool,
    /// A fault that the agent must inject once for a drill, with the id of the drill's step.
    pub drill_fault: Option<(Revision, DrillFault)>,
    /// The desired state of the service as one half of an active-active pair. `None` if it belongs
    /// to no pair.
    pub site: Option<SiteDirective>,
    /// What this instance must do for the service's newest cutover (a restore or a major upgrade).
    pub cutover: Option<CutoverOrder>,
    /// The name under which each instance streams WAL (the replication stream identity rule, D18).
    /// An instance that is not listed uses its own name.
    pub stream_names: BTreeMap<InstanceName, String>,
    /// True if the Raft log lacks this agent's feature level, so that the agent must report its
    /// start again.
    pub must_repeat_start: bool,
    /// The data verification that this primary must run, if any.
    pub verify: Option<VerifyInstruction>,
    /// A description of a difference that a verification found in this instance's data, and of how
    /// to repair it. `None` if no difference is known.
    pub data_difference: Option<String>,
    /// Interval between the agent's reports during idle polling, or 0 if idle polling is not
    /// allowed (the idle polling eligibility rule, Q1).
    pub idle_polling_interval_ms: u64,
    /// True if this standby may renew its session only rarely during idle polling, because its
    /// reports keep the session alive (the standby session keepalive rule, Q6).
    pub renews_rarely: bool,
    /// True if this primary may compare its clock with the coordinators' less often during idle
    /// polling, because the expiry of its lease can never count as proof of fencing (the idle clock
    /// check rule, Q7).
    pub compares_clocks_rarely: bool,
    /// The replication histories that past promotions have begun. Used only for a database that is
    /// managed through a driver.
    pub lineage: Lineage,
    /// True if a failover to another region has suspended the hard RPO, until a lease renewal
    /// promises it again (see the recovery point deadline rule, H7).
    pub is_rpo_lifted: bool,
    /// True if a drill that simulates the loss of a zone or region requires this instance to stay
    /// stopped (the lossless drill rule, V4).
    pub is_kept_down: bool,
    /// True if a pause may disarm the fencer in quorum mode too (the maintenance pause rule, E5).
    /// Below feature level 20, the coordinators would accept detached standbys as proof of fencing
    /// even for a primary whose commits are known to skip them.
    pub may_disarm_in_quorum_mode: bool,
    /// Present if the service follows an external primary that Regent does not manage, or has taken
    /// over from one.
    pub outside: Option<ExternalPrimaryDirective>,
    /// Maps each standby that streams from another standby to that upstream (the cascading
    /// replication rule, D20).
    pub relays: BTreeMap<InstanceName, InstanceName>,
    /// True if a verification has found that the instances' data differ. A clone must then copy the
    /// primary, and not a standby.
    pub has_differences: bool,
    /// Backups that ended at or before this time must not be used for a clone, because they may
    /// contain a data difference that has since been repaired. `None` if no backup is suspect.
    pub backups_suspect_until: Option<WallMs>,
}

/// The declared PostgreSQL configuration that the coordinators send to one agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstructedSettings {
    /// The PostgreSQL configuration parameters for this instance.
    pub parameters: Parameters,
    /// Lines of `pg_hba.conf` for clients. If `None`, the lines in the agent's configuration file
    /// apply.
    pub access: Option<Vec<String>>,
    /// Lines of `pg_ident.conf`.
    pub ident: Vec<String>,
    /// The instances that are declared as sources for a clone. A source is used only while it is
    /// streaming.
    pub clone_sources: Vec<InstanceName>,
}

impl Instruction {
    /// Returns the declaration of the instance `name`, or `None` if the service has no such
    /// instance.
    pub fn instance_spec(&self, name: &InstanceName) -> Option<&InstanceSpec> {
        self.spec.instances.iter().find(|instance| instance.name == *name)
    }

    /// Returns the declaration of the instance from which this instance must stream, or `None` if
    /// it must not stream.
    pub fn upstream(&self) -> Option<&InstanceSpec> {
        match &self.directive.order {
            DesiredRole::Follow { upstream: from } | DesiredRole::Fetch { from, .. } => {
                self.instance_spec(from)
            }
            _ => None,
        }
    }

    /// Returns the declaration of the external primary (not managed by Regent) that the service
    /// follows. Returns `None` if there is none, or if the service has taken over from it.
    pub fn external_primary(&self) -> Option<&ExternalPrimaryPolicy> {
        self.spec
            .policy
            .follow
            .as_deref()
            .filter(|_| self.outside.is_some_and(|it| !it.has_taken_over))
    }

    /// True if the instance `name` is one of the synchronous standbys.
    pub fn is_sync_standby(&self, name: &InstanceName) -> bool {
        self.sync_set.as_ref().is_some_and(|set| set.members.contains(name))
    }

    /// Returns the standbys that the instance `me` may clone without a check of the clone's
    /// position. The list is empty if no source is declared, or if `me` needs all of the primary's
    /// WAL.
    ///
    /// A clone of another standby may lack commits that only `me` had acknowledged, and a failover
    /// could then lose them. The list is therefore empty for a synchronous standby, for a possible
    /// witness of failsafe mode or of a hard RPO, and until the current synchronous standbys have
    /// all earlier commits. It is also empty while a verification has found a difference in the
    /// data.
    pub fn clone_sources(&self, me: &InstanceName) -> &[InstanceName] {
        let policy = &self.spec.policy;
        let may_witness = (policy.uses_witness_failsafe()
            || policy.placement.hard_rpo_ms().is_some())
            && self.instance_spec(me).is_some_and(|one| self.spec.can_be_primary(one));
        let may_lag = self.is_sync_set_covered
            && !self.is_sync_standby(me)
            && !may_witness
            && !self.has_differences;
        let settings = self
            .settings
            .as_ref()
            .filter(|_| may_lag || is_rule_disabled(Mutant::CloneSourceMayLag));
        settings.map_or(&[], |settings| &settings.clone_sources)
    }

    /// Returns the standbys that the instance `me` may clone instead of the primary, provided that
    /// the clone passes the clone freshness check (D21). The declared sources come first, followed
    /// by the other standbys in the same region. Within each group, asynchronous standbys are
    /// preferred, and then standbys in the same zone.
    pub fn nearby_clone_sources(&self, me: &InstanceName) -> Vec<InstanceName> {
        let is_named = |name| self.settings.iter().any(|it| it.clone_sources.contains(name));
        let zone = self.instance_spec(me).map(|one| &one.locality.zone);
        let mut all =
            Vec::from_iter(self.spec.instances.iter().filter(|InstanceSpec { name, .. }| {
                name != me
                    && self.holder.as_ref() != Some(name)
                    && (is_named(name) || self.spec.is_same_region(me, name))
            }));
        all.sort_by_key(|one| {
            (
                !is_named(&one.name),
                self.is_sync_standby(&one.name),
                Some(&one.locality.zone) != zone,
            )
        });
        all.into_iter().map(|one| one.name.clone()).collect()
    }

    /// Returns the instances that `me` probes for failure detection: the primary and its own
    /// upstream. The agent probes no other instance, because each probe can start a process on the
    /// probed host.
    pub fn peers_to_probe(&self, me: &InstanceName) -> impl Iterator<Item = &InstanceSpec> {
        let upstream = self.upstream().map(|one| &one.name);
        self.spec.instances.iter().filter(move |one| {
            one.name != *me && [self.holder.as_ref(), upstream].contains(&Some(&one.name))
        })
    }

    /// Returns the instances from which `me` is likely to stream next. While the old primary is
    /// being fenced, these are the two promotable instances with the highest priority in its
    /// region. Otherwise the result is the primary. It is empty if `me` is the primary or is
    /// expected to become it.
    pub fn likely_next_upstreams(&self, me: &InstanceName) -> impl Iterator<Item = &InstanceName> {
        let holder =
            self.holder.as_ref().filter(|holder| *holder != me && !self.is_expected_primary);
        let is_next = |one: &&InstanceSpec| {
            holder.is_some_and(|holder| match self.fence {
                Some(_) => {
                    one.name != *holder
                        && self.spec.is_same_region(holder, &one.name)
                        && self.spec.can_be_primary(one)
                }
                None => one.name == *holder,
            })
        };
        let mut next = Vec::from_iter(
            self.spec.instances.iter().filter(|one| one.name != *me).filter(is_next),
        );
        next.sort_by_key(|one| std::cmp::Reverse(one.priority));
        next.into_iter().take(2).map(|one| &one.name)
    }
}

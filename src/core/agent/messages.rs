//! The messages between an agent and a node that the agent's decisions depend on.

use std::collections::BTreeMap;

use crate::cutover::{CutoverOrder, CutoverReport};
use crate::drill::DrillFault;
use crate::id::{Epoch, Incarnation, InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::role::lineage::{HistoryName, Lineage};
use crate::role::outside::ExternalSourceDirective;
use crate::role::{
    AgentStart, DesiredRole, Directive, Lsn, MaintenanceKind, Receipt, StopInstant, SyncSet,
};
use crate::site::{SiteOrder, SiteReport};
use crate::spec::{FollowPolicy, InstanceSpec, Parameters, ServiceSpec};
use crate::time::WallMs;
use crate::verify::{VerifyOrder, VerifyReport};

/// The number under which a `hello` is answered.
pub const HELLO_REQUEST_NUMBER: u64 = 0;

/// What an agent wants to have in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentLogRequest {
    /// A new session of the same start.
    Start(Box<AgentStart>),
    /// What the instance has proved about itself. The agent writes it to disk before it sends it.
    /// If everything has stopped, it comes with the moment at which no process was left.
    Receipt(Box<Receipt>, Option<StopInstant>),
    /// A transaction began after the names of `set` were in force, and it returned under this set.
    Covered {
        /// The holder's epoch.
        epoch: Epoch,
        /// The set's revision.
        set: Revision,
    },
    /// The promotion is verified: a commit of the agent's own returned.
    Promoted {
        /// The holder's epoch.
        epoch: Epoch,
        /// The timeline that the promotion began.
        timeline: u32,
        /// Where that timeline left the one before.
        switch: Lsn,
    },
    /// The promotion of this epoch has begun this history (N6).
    History(Epoch, HistoryName),
    /// What the primary of a site has done or found.
    Site(Box<SiteReport>),
    /// What the instance has done in a cutover.
    Cutover(Box<CutoverReport>),
    /// How far the primary is with a verification.
    Verify(Box<VerifyReport>),
}

/// What an instance must be, and what its agent needs to know for that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instruction {
    /// The incarnation and revision of the state it was read from.
    pub read_at: (Incarnation, Revision),
    /// The order, and its number.
    pub directive: Directive,
    /// The epoch of the service's role.
    pub epoch: Epoch,
    /// The instance that was granted that epoch.
    pub holder: Option<InstanceName>,
    /// The sync set that the holder must use.
    pub sync_set: Option<SyncSet>,
    /// Everything that was acknowledged under earlier sync sets is covered.
    pub is_sync_set_covered: bool,
    /// The lease mark of this agent's session; 0: it holds nothing.
    pub lease_revision: Revision,
    /// The revision of the pause; `None`: the service is not paused.
    pub paused: Option<Revision>,
    /// The open fence.
    pub fence: Option<Revision>,
    /// The announced switchover for which the primary makes a checkpoint while it serves.
    pub switchover_to_prepare: Option<Revision>,
    /// This instance is likely to be the next primary. It may end the sessions of its readers
    /// early. This is only a guess, and no decision depends on it.
    pub is_expected_primary: bool,
    /// The promotion under `epoch` is in the log.
    pub promoted: bool,
    /// Whether the write route is open.
    pub routes_open: bool,
    /// The first timeline that a promotion under `epoch` may begin.
    pub timeline: u32,
    /// The service as declared: addresses, localities, policy.
    pub spec: ServiceSpec,
    /// The revision of `spec`. A holder names it in its renewals once it acts by it (C7).
    pub policy_revision: Revision,
    /// What is declared for the service's PostgreSQL servers; `None`: nothing.
    pub settings: Option<InstructedSettings>,
    /// The work that this instance must do now.
    pub maintenance_task: Option<(Revision, MaintenanceKind)>,
    /// The log has permitted that work, so no other instance does it now.
    pub has_permit: bool,
    /// The fault of a drill that the agent must cause once.
    pub drill_fault: Option<(Revision, DrillFault)>,
    /// The order for the service as a site; `None`: it is none.
    pub site: Option<SiteOrder>,
    /// The order of the newest cutover.
    pub cutover: Option<CutoverOrder>,
    /// The name under which each instance streams (D18). An instance that is not listed uses its own name.
    pub stream_names: BTreeMap<InstanceName, String>,
    /// The log lacks the agent's feature level, so the agent must say its start again.
    pub must_repeat_start: bool,
    /// The verification that this primary must run.
    pub verify: Option<VerifyOrder>,
    /// The known difference of this instance's data, and its repair.
    pub data_difference: Option<String>,
    /// Q1: the time between two reports while the agent rests; 0: it must not rest.
    pub idle_polling_interval_ms: u64,
    /// Q6: the reports of this standby keep its session while it rests.
    pub renews_rarely: bool,
    /// Q7: no lapse of this primary's lease can come to count as a proof.
    pub compares_clocks_rarely: bool,
    /// The histories of a database behind a driver.
    pub lineage: Lineage,
    /// A failover to another region has lifted the hard RPO, until a renewal promises it again (H7).
    pub is_rpo_lifted: bool,
    /// A drill keeps this instance down (V4).
    pub is_kept_down: bool,
    /// The service follows an outside primary, or has taken over from one (O).
    pub outside: Option<ExternalSourceDirective>,
    /// Each standby that streams from a relay, and that relay (D20).
    pub relays: BTreeMap<InstanceName, InstanceName>,
    /// A verification has found instances that differ, so a clone copies the primary itself.
    pub has_differences: bool,
    /// A backup that ended at this time or earlier may contain a difference that has been repaired since, so
    /// no clone uses it.
    pub backups_suspect_until: Option<WallMs>,
}

/// What an agent is told of the settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstructedSettings {
    /// The parameters of this instance.
    pub parameters: Parameters,
    /// Lines of `pg_hba.conf` for clients; `None`: those of the agent's file.
    pub access: Option<Vec<String>>,
    /// Lines of `pg_ident.conf`.
    pub ident: Vec<String>,
    /// The instances from which a new copy is made, if one of them streams.
    pub clone_sources: Vec<InstanceName>,
}

impl Instruction {
    /// An instance as declared.
    pub fn instance_spec(&self, name: &InstanceName) -> Option<&InstanceSpec> {
        self.spec.instances.iter().find(|instance| instance.name == *name)
    }

    /// The declared instance from which this one must stream, if it must stream at all.
    pub fn upstream(&self) -> Option<&InstanceSpec> {
        match &self.directive.order {
            DesiredRole::Follow { upstream: from } | DesiredRole::Fetch { from, .. } => {
                self.instance_spec(from)
            }
            _ => None,
        }
    }

    /// The outside primary that the service follows now.
    pub fn external_primary(&self) -> Option<&FollowPolicy> {
        self.spec
            .policy
            .follow
            .as_deref()
            .filter(|_| self.outside.is_some_and(|it| !it.has_taken_over))
    }

    /// Whether commits wait for this instance, among others.
    pub fn is_sync_standby(&self, name: &InstanceName) -> bool {
        self.sync_set.as_ref().is_some_and(|set| set.members.contains(name))
    }

    /// The standbys that `me` may clone. A clone of a standby may lack commits that `me` alone has
    /// acknowledged, so a member of the sync set clones the primary. So does an instance that may be a
    /// witness, and every instance while a verification knows of a difference.
    pub fn clone_sources(&self, me: &InstanceName) -> &[InstanceName] {
        let policy = &self.spec.policy;
        let may_witness = (policy.uses_witness_failsafe()
            || policy.placement.hard_rpo_ms().is_some())
            && self.instance_spec(me).is_some_and(|one| self.spec.can_be_primary(one));
        let may_lag = self.is_sync_set_covered
            && !self.is_sync_standby(me)
            && !may_witness
            && !self.has_differences;
        let settings =
            self.settings.as_ref().filter(|_| may_lag || leaves_out(Mutant::CloneSourceMayLag));
        settings.map_or(&[], |settings| &settings.clone_sources)
    }

    /// The standbys that `me` clones in the place of the primary, if the clone proves its position (D21):
    /// the declared sources, and then those of its region, the nearest first.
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

    /// The instances whose silence matters to `me`: the primary and its upstream. A probe can cost the other
    /// host a process, so the agent probes no others.
    pub fn peers_to_probe(&self, me: &InstanceName) -> impl Iterator<Item = &InstanceSpec> {
        let upstream = self.upstream().map(|one| &one.name);
        self.spec.instances.iter().filter(move |one| {
            one.name != *me && [self.holder.as_ref(), upstream].contains(&Some(&one.name))
        })
    }

    /// The instances that `me` is likely to follow next: under a fence the first two of the primary's region
    /// that may be promoted, and otherwise the primary.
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

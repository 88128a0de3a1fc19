//! Metrics that count services and agents by state. Service and instance names are not used as
//! labels here; `regent status` and `regent explain` show those.

use std::collections::{BTreeMap, BTreeSet};

use prometheus_client::metrics::family::Family;
use regent_core::decide::roles::verdict::{self, PrimaryHealthVerdict};
use regent_core::role::condition::ConditionKind;
use regent_core::role::{FencerGuarantee, SyncSet};
use regent_core::state::ReplicatedState;
use regent_core::state::role::row::ServiceRole;

use super::gauge;
use crate::context::NodeContext;
use crate::http::Metrics;
use crate::http::metrics::{Gauge, KindLabel};

const ROLE_LABELS: [&str; 7] =
    ["with_primary", "without_primary", "held", "fenced", "paused", "unprotected", "asking"];
const AGENT_LABELS: [&str; 5] = ["heard", "silent", "armed", "weak", "quarantined"];
/// Verdict label for a service that has no primary.
const NO_PRIMARY_LABEL: &str = "NoPrimary";
/// Counts by label value.
#[derive(Default)]
struct LabelCounts(BTreeMap<&'static str, u64>);

impl LabelCounts {
    fn add(&mut self, kind: &'static str, counts: bool) {
        *self.0.entry(kind).or_default() += u64::from(counts);
    }

    /// Sets the gauge of every label in `kinds`, so that a count that dropped to zero is exported
    /// as zero.
    fn export(&self, family: &Family<KindLabel, Gauge>, kinds: &[&'static str]) {
        for kind in kinds {
            let count = self.0.get(kind).copied().unwrap_or(0);
            family.get_or_create(&KindLabel { kind }).set(gauge(count));
        }
    }
}

/// Updates the role and agent metrics. Only the leader has the agents' reports, so values based on
/// them are zero elsewhere.
pub(super) fn fill(metrics: &Metrics, context: &NodeContext, state: &ReplicatedState) {
    let (mut roles, mut agents) = (LabelCounts::default(), LabelCounts::default());
    let mut conditions = LabelCounts::default();
    let (mut without, mut lag) = (0, 0);
    let leads = context.leadership.is_leader();
    let (facts, now) = (context.observations.lock_observations(), context.clock.now());
    for (name, role) in state.roles() {
        if !state.services().contains_key(name) {
            continue;
        }
        let live = |role: &ServiceRole| {
            role.lease.as_ref().is_some_and(|lease| context.clocks.believed_live(lease.session))
        };
        let follows = state.external_primary(name).is_some_and(|it| it.begun.is_none());
        if !follows {
            count_role(&mut roles, role, live(role));
        }
        if !leads {
            continue;
        }
        without += u64::from(role.holder.is_none() && !follows);
        for (instance, row) in &role.instances {
            let fact = facts.latest_report(name, instance);
            let heard = fact.is_some_and(|fact| verdict::is_report_fresh(fact, now));
            agents.add("heard", heard);
            agents.add("silent", !heard);
            agents.add("armed", row.fencer == FencerGuarantee::Armed);
            agents.add("weak", row.fencer != FencerGuarantee::Armed);
            agents.add("quarantined", row.quarantined.is_some());
            for held in fact.filter(|_| heard).iter().flat_map(|it| &it.observation.conditions) {
                conditions.add(held.kind.as_str(), true);
            }
            lag = lag.max(fact.map_or(0, |fact| fact.observation.total_lag_bytes()));
        }
    }
    let asking: BTreeSet<_> =
        state.approval_requests().filter(|it| it.is_open).map(|it| it.service).collect();
    asking.iter().for_each(|_| roles.add("asking", true));
    roles.export(&metrics.roles, &ROLE_LABELS);
    metrics.verdicts.get_or_create(&KindLabel { kind: NO_PRIMARY_LABEL }).set(gauge(without));
    let found = context.role_reports.primaries_per_health_verdict();
    for verdict in PrimaryHealthVerdict::ALL {
        let count = found.get(&verdict).copied().unwrap_or(0);
        metrics.verdicts.get_or_create(&KindLabel { kind: verdict.as_str() }).set(gauge(count));
    }
    agents.export(&metrics.agents, &AGENT_LABELS);
    conditions.export(&metrics.conditions, &ConditionKind::ALL.map(ConditionKind::as_str));
    metrics.agent_lag.set(gauge(lag));
}

fn count_role(roles: &mut LabelCounts, role: &ServiceRole, live: bool) {
    let has_primary = role.holder.is_some() && role.fence.is_none();
    let protected = role.set.as_ref().is_some_and(|set| !SyncSet::is_degraded(set));
    roles.add("with_primary", has_primary);
    roles.add("without_primary", role.holder.is_none());
    // Without a live lease, the primary may be in failsafe mode, where it commits while its
    // standbys acknowledge.
    roles.add("held", has_primary && !live && protected);
    roles.add("fenced", role.fence.is_some());
    roles.add("paused", role.paused.is_some());
    roles.add("unprotected", role.set.as_ref().is_some_and(SyncSet::is_degraded));
}

//! Collects agents' reports for the Raft leader's status: the instances' conditions, and the time
//! ranges to which services can be restored.

use std::collections::BTreeMap;

use regent_core::decide::roles::verdict::is_report_fresh;
use regent_core::reason;
use regent_core::reason::Reason;
use regent_rpc::convert::observe::restorable_ranges_to_proto;
use regent_rpc::pb::v1;

use crate::context::NodeContext;

/// Maximum number of conditions to list, to keep the status readable. The metrics have the full
/// count.
const MAX_LINES: usize = 20;

impl NodeContext {
    /// The times to which each service can be restored, as the agent of its primary reports them.
    pub fn restorable_times(&self) -> BTreeMap<String, v1::Restorable> {
        let state = self.state.read();
        let (facts, now) = (self.observations.lock_observations(), self.clock.now());
        let roles = state.roles().iter().filter(|_| self.leadership.is_leader());
        let all = roles.filter_map(|(service, role)| {
            let fact = facts
                .latest_report(service, role.holder.as_ref()?)
                .filter(|it| is_report_fresh(it, now))?;
            Some((
                service.to_string(),
                restorable_ranges_to_proto(fact.observation.restore_windows.as_ref()?),
            ))
        });
        all.collect()
    }

    /// Describes the conditions that agents report, by service and instance. Empty on a follower,
    /// because only the Raft leader has the agents' observations.
    pub fn agent_reported_conditions(&self) -> Vec<String> {
        regent_rpc::convert::reason::render_reasons(&self.condition_reasons())
    }

    pub(crate) fn condition_reasons(&self) -> Vec<Reason> {
        if !self.leadership.is_leader() {
            return Vec::new();
        }
        // Lock order: always lock the state before the observations.
        let state = self.state.read();
        let (facts, now) = (self.observations.lock_observations(), self.clock.now());
        let mut lines = Vec::new();
        for (service, role) in state.roles() {
            for instance in role.instances.keys() {
                let fact = facts
                    .latest_report(service, instance)
                    .filter(|fact| is_report_fresh(fact, now));
                let held = fact.into_iter().flat_map(|fact| &fact.observation.conditions);
                let is_primary = role.holder.as_ref() == Some(instance);
                lines.extend(held.map(|it| {
                    let (kind, detail) = (it.kind.as_str(), &it.detail);
                    match is_primary {
                        true => (
                            false,
                            reason!(warn_primary_condition, service, instance, kind, detail),
                        ),
                        false => (true, reason!(warn_condition, service, instance, kind, detail)),
                    }
                }));
            }
        }
        // List the conditions of primaries first, because they affect clients.
        lines.sort_by_key(|(later, _)| *later);
        let more = lines.len().saturating_sub(MAX_LINES);
        let mut lines: Vec<_> = lines.into_iter().take(MAX_LINES).map(|(_, line)| line).collect();
        if more > 0 {
            lines.push(reason!(warn_more_conditions, count = more));
        }
        lines
    }
}

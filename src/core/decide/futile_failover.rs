//! Refuses a manual failover that could only kill a healthy primary and then make it the primary
//! again.
//!
//! The check must never block a failover that could help. It therefore requires a fresh report from
//! a healthy primary, and a definite reason why each other instance cannot take over.

use super::health::ServiceHealth;
use super::roles::{LeaderView, SimulatedLeader, is_in_scope};
use crate::id::{InstanceName, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::role::observe::ServerRunState;
use crate::spec::InstanceSpec;
use crate::state::role::grant_checks::check_promotable;

/// Returns why a manual failover is refused before fencing starts, or `None` if it may start. `to`
/// is the candidate that the operator specified.
pub fn failover_refusal(
    view: &LeaderView<'_>,
    service: &ServiceName,
    to: Option<&InstanceName>,
) -> Option<Reason> {
    let health = ServiceHealth::of(view, service).ok()?;
    let ServiceHealth { spec, role, primary, .. } = health;
    // The state machine rejects an invalid candidate with a more precise reason.
    let is_misnamed =
        to.is_some_and(|to| to == primary || check_promotable(spec, role, to).is_err());
    if is_misnamed || role.fence.is_some() || !health.is_primary_healthy() {
        return None;
    }
    let standbys = spec.instances.iter().filter(|one| one.name != *primary);
    let reasons: Vec<Reason> =
        standbys.map(|one| can_take_over(&health, one, to).err()).collect::<Option<_>>()?;
    let why = if reasons.is_empty() { reason!(standby_missing) } else { reason!(several, reasons) };
    Some(reason!(failover_in_vain, primary, why))
}

fn can_take_over(
    health: &ServiceHealth<'_>,
    one: &InstanceSpec,
    to: Option<&InstanceName>,
) -> Result<(), Reason> {
    let ServiceHealth { view, spec, role, primary } = *health;
    let name = &one.name;
    check_promotable(spec, role, name)?;
    if !is_in_scope(spec, spec.instance(primary), one)
        && !to.is_some_and(|to| {
            to == name || !spec.is_same_region(primary, to) && spec.is_same_region(to, name)
        })
    {
        return Err(reason!(standby_beyond_scope, name));
    }
    // A new Raft leader may not yet have received a report from a connected agent.
    let is_connected = role
        .instances
        .get(name)
        .is_some_and(|row| view.state.sessions().contains_key(&row.session));
    if is_connected && view.facts.latest_report(&spec.name, name).is_none() {
        return Ok(());
    }
    let seen = health.fresh_report(name).ok_or_else(|| reason!(not_heard, name))?;
    if seen.run_state == ServerRunState::Rebuilding {
        return Err(reason!(standby_is_rebuilt, name));
    }
    match SimulatedLeader::new(None).has_writable_disk(view, &spec.name, name) {
        true => Ok(()),
        false => Err(reason!(standby_cannot_write, name)),
    }
}

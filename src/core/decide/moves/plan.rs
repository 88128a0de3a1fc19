//! Plans an evacuation or failback: which primaries must move, where each goes, and what blocks
//! those that cannot move.

use std::cmp::Reverse;

use crate::decide::facts::is_report_fresh;
use crate::decide::forecast::{CoordinatorForecast, ForecastEvent, Forecaster};
use crate::decide::roles::LeaderView;
use crate::decide::voters::Voter;
use crate::id::{InstanceName, ServiceName};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::spec::{InstanceSpec, ServiceSpec};
use crate::state::ReplicatedState;
use crate::state::moves::{MoveKind, PrimaryMoveRequest, ZoneOrRegion, evacuation_reason_prefix};
use crate::state::role::row::InstanceRow;

/// The facts about one service that are needed to plan a move. Coordinators read them from the
/// replicated state. The CLI builds them from RPC replies for a cluster that does not store moves
/// yet.
#[derive(Clone, Debug)]
pub struct MovePlanInput<'a> {
    /// The service's declaration.
    pub spec: &'a ServiceSpec,
    /// Name of the primary, or empty if there is none.
    pub primary: &'a str,
    /// The instances whose agents are reporting, and that are not quarantined.
    pub live: Vec<&'a str>,
    /// The instances in zones or regions that have been evacuated.
    pub evacuated: Vec<&'a str>,
    /// The whole service is quarantined.
    pub is_quarantined: bool,
    /// Who paused the service and why, if it is paused.
    pub paused: Option<(&'a str, &'a str)>,
    /// The service's newest operation, ignoring those that ended without choosing a primary.
    pub last_operation: Option<LastOperation<'a>>,
}

/// The newest operation of a service.
#[derive(Clone, Debug, Default)]
pub struct LastOperation<'a> {
    /// The operation's kind and id, or `None` if it has ended.
    pub in_progress: Option<(&'a str, u64)>,
    /// True while Regent is fencing the old primary.
    pub is_fenced: bool,
    /// True if the operation has chosen a new primary whose first commit has not yet completed.
    pub awaits_first_commit: bool,
    /// The reason recorded for the operation.
    pub reason: &'a str,
    /// Name of the primary before the operation.
    pub from: &'a str,
    /// Name of the primary after the operation, or empty if none was chosen.
    pub to: &'a str,
}

/// The planned move of one service's primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveStep {
    pub service: ServiceName,
    /// The service's tier, where 0 is the most important.
    pub tier: u32,
    /// The current primary.
    pub from: InstanceName,
    /// The new primary and its host, or the reason why the service cannot move.
    pub to: Result<(InstanceName, String), Reason>,
    /// True if the move needs a failover instead of a switchover. A failover that may lose commits
    /// requires approval.
    pub forced: bool,
}

/// Returns the declared host of an instance, or its address if no host is declared.
pub(super) fn host_of(one: &InstanceSpec) -> &String {
    if one.locality.host.is_empty() { &one.address } else { &one.locality.host }
}

impl<'a> MovePlanInput<'a> {
    /// Builds the planning input for every service that has a role record in `state`.
    pub fn for_all_services(
        state: &'a ReplicatedState,
        is_reporting: impl Fn(&ServiceName, &InstanceName, &InstanceRow) -> bool,
    ) -> Vec<Self> {
        let text = |name: &'a Option<InstanceName>| name.as_ref().map_or("", InstanceName::as_str);
        let known = state.roles().iter().filter_map(|(name, role)| {
            let spec = &state.services().get(name)?.spec;
            let live = role
                .instances
                .iter()
                .filter(|(one, row)| row.quarantined.is_none() && is_reporting(name, one, row));
            let closed =
                spec.instances.iter().filter(|one| state.is_in_evacuated_area(&one.locality));
            let last = state
                .role_operations_of(name)
                .filter(|(_, row)| row.to.is_some() || !row.phase.is_finished())
                .max_by_key(|(id, _)| *id);
            Some(Self {
                spec,
                primary: text(&role.holder),
                live: live.map(|(one, _)| one.as_str()).collect(),
                evacuated: closed.map(|one| one.name.as_str()).collect(),
                is_quarantined: state.services().get(name)?.quarantine.is_some(),
                paused: role
                    .paused
                    .as_ref()
                    .map(|pause| (&*pause.by, pause.reason.as_text().unwrap_or_default())),
                last_operation: last.map(|(id, row)| LastOperation {
                    in_progress: (!row.phase.is_finished()).then_some((row.kind.name(), id.0)),
                    is_fenced: role.fence.is_some(),
                    awaits_first_commit: row.to.is_some() && role.promoted.is_none(),
                    reason: row.reason.as_text().unwrap_or_default(),
                    from: text(&row.from),
                    to: text(&row.to),
                }),
            })
        });
        known.collect()
    }

    fn instance(&self, name: &str) -> Option<&'a InstanceSpec> {
        self.spec.instances.iter().find(|one| one.name.as_str() == name)
    }

    fn can_be_primary(&self, one: &InstanceSpec) -> bool {
        self.spec.can_be_primary(one) && self.live.contains(&one.name.as_str())
    }

    /// Returns why the primary cannot change now, if anything prevents it. A `forced` move (a
    /// failover) needs no running primary, and can replace an operation that is not fencing.
    fn obstacle(&self, forced: bool) -> Option<Reason> {
        if self.is_quarantined {
            return Some(reason!(move_meets_quarantine));
        }
        if let Some((by, reason)) = self.paused {
            return Some(reason!(move_meets_pause, by, reason));
        }
        if !forced && !self.live.contains(&self.primary) {
            return Some(reason!(move_meets_silence, holder = self.primary));
        }
        let (kind, id) =
            self.last_operation.as_ref().filter(|last| !forced || last.is_fenced)?.in_progress?;
        let is_granted = self.last_operation.as_ref().is_some_and(|last| !last.to.is_empty());
        let waits_for_absent = is_granted && self.live.len() < self.spec.instances.len();
        // A new primary that lacks standbys never starts accepting clients, and only a switchover
        // ends that wait.
        let is_unopened = self.last_operation.as_ref().is_some_and(|last| last.awaits_first_commit);
        (!waits_for_absent && !is_unopened).then(|| reason!(work_under_way, kind, id))
    }

    /// Chooses the new primary for an evacuation, or returns `None` if the primary is already
    /// outside the evacuated area.
    fn evacuation_target(
        &self,
        from: &InstanceSpec,
        wish: &PrimaryMoveRequest,
    ) -> Option<Result<&'a InstanceSpec, Reason>> {
        let (area, to) = (&wish.area, wish.to_region.as_str());
        let outside = |one: &&InstanceSpec| {
            !area.contains(&one.locality) && (to.is_empty() || one.locality.region == to)
        };
        let free =
            self.spec.instances.iter().filter(outside).filter(|one| self.can_be_primary(one));
        let closed = free.clone().next().map(|one| &one.name);
        let is_open = |one: &&InstanceSpec| {
            !self.evacuated.contains(&one.name.as_str())
                || is_rule_disabled(Mutant::MoveAvoidsClosed)
        };
        // Prefer the primary's own region, because a failing zone is no reason to move to a distant
        // region.
        let best = free.filter(is_open).max_by_key(|one| {
            let region = &one.locality.region;
            let rank = self.spec.policy.placement.region_rank(region);
            (*region == from.locality.region, Reverse(rank), one.priority, Reverse(&one.name))
        });
        let nowhere = || match (closed, to) {
            (Some(one), _) => {
                reason!(in_closed_area, instance = one)
            }
            (None, "") => reason!(no_primary_outside, area),
            (None, to) => reason!(no_primary_in_region, to),
        };
        area.contains(&from.locality).then(|| best.ok_or_else(nowhere))
    }

    /// Chooses the new primary for a failback, or returns `None` if the primary's last move was not
    /// an evacuation of `area`.
    fn failback_target(&self, area: &ZoneOrRegion) -> Option<Result<&'a InstanceSpec, Reason>> {
        let last = self.last_operation.as_ref().filter(|last| {
            last.reason.starts_with(&evacuation_reason_prefix(area)) && last.to == self.primary
        })?;
        let home = self.instance(last.from).filter(|_| last.from != self.primary)?;
        let ready = || reason!(not_ready_to_lead, name = home.name);
        Some(self.can_be_primary(home).then_some(home).ok_or_else(ready))
    }
}

/// Returns a step for each service that still has to move, most important first.
pub fn remaining_steps(wish: &PrimaryMoveRequest, all: &[MovePlanInput<'_>]) -> Vec<MoveStep> {
    let steps = all.iter().filter_map(|known| {
        let from = known.instance(known.primary)?;
        let to = match wish.kind {
            MoveKind::Failback => known.failback_target(&wish.area)?,
            MoveKind::Planned | MoveKind::Forced => known.evacuation_target(from, wish)?,
        };
        let forced = wish.kind == MoveKind::Forced && !known.live.contains(&known.primary);
        let to =
            known.obstacle(forced).map_or(to, Err).map(|to| (to.name.clone(), host_of(to).clone()));
        let (service, tier) = (known.spec.name.clone(), known.spec.policy.placement.tier);
        Some(MoveStep { service, tier, from: from.name.clone(), to, forced })
    });
    let mut steps: Vec<_> = steps.collect();
    steps.sort_by(|one, other| (one.tier, &one.service).cmp(&(other.tier, &other.service)));
    steps
}

/// Puts the least important movable service first, as a canary that shows whether the move works. A
/// forced move is too urgent for that, and keeps its order.
pub fn move_canary_to_front(wish: &PrimaryMoveRequest, mut steps: Vec<MoveStep>) -> Vec<MoveStep> {
    if let Some(at) =
        steps.iter().rposition(|step| step.to.is_ok() && wish.kind != MoveKind::Forced)
    {
        steps[..=at].rotate_right(1);
    }
    steps
}

/// Describes everything that still depends on `area`, based on a forecast of its loss. If the list
/// is empty, the area can be switched off.
pub fn area_dependencies(
    area: &ZoneOrRegion,
    view: &LeaderView<'_>,
    voters: &[Voter],
) -> Vec<String> {
    let (events, mut left) = ([ForecastEvent::Down(area.clone())], Vec::new());
    // Pass no voters, so that a lost majority is reported once instead of once per service.
    let mut forecaster = Forecaster::new(view, &events, &[], None);
    for spec in view.state.services().values().map(|row| &row.spec) {
        let (name, is_there) = (&spec.name, |one: &InstanceSpec| area.contains(&one.locality));
        let primary = view.state.roles().get(name).and_then(|role| role.holder.as_ref());
        let Some(primary) = primary.filter(|_| spec.instances.iter().any(is_there)) else {
            continue;
        };
        let reports = view
            .facts
            .latest_report(name, primary)
            .is_some_and(|fact| is_report_fresh(fact, view.now));
        let why = if spec.instance(primary).is_some_and(is_there) {
            Some(format!("its primary {primary} is in that area"))
        } else if !reports {
            Some(format!(
                "its primary {primary} is not reporting, so Regent cannot tell whether it depends \
                 on that area"
            ))
        } else {
            let forecast = forecaster.predict(name);
            let is_harmless = forecast.accepts_writes_unattended() && !forecast.degrades_to_async;
            (!is_harmless).then(|| format!("without {area}, {forecast}"))
        };
        left.extend(why.map(|why| format!("service {name}: {why}")));
    }
    left.extend(coordinator_dependencies(area, voters));
    left
}

/// Why the coordinators still depend on an area.
pub fn coordinator_dependencies(area: &ZoneOrRegion, voters: &[Voter]) -> Vec<String> {
    let (after, mut left) = (
        CoordinatorForecast::after_events(&[ForecastEvent::Down(area.clone())], voters),
        Vec::new(),
    );
    if !after.have_majority() {
        let (outside, all) = (after.remaining_count(), after.voter_count);
        left.push(format!(
            "the coordinators: only {outside} of {all} voters are reachable and outside that \
             area, which is not a majority"
        ));
    }
    if let Some(leader) = voters.iter().find(|one| one.is_leader && area.contains(&one.locality)) {
        left.push(format!("coordinator {} is the Raft leader", leader.node));
    }
    left
}

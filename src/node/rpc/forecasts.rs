//! The read-only prediction calls `Simulate`, `PreviewRoleChange` and `CheckShutdown`. They work on
//! copies of the state, so that no lock is held while they compute.

use std::collections::BTreeSet;

use regent_core::authz::Principal;
use regent_core::command::StateCommand;
use regent_core::decide::forecast::{
    ForecastEvent, Forecaster, HostSelector, PrimaryRoleOutcome, may_shut_down,
};
use regent_core::decide::roles::LeaderView;
use regent_core::decide::voters::Voter;
use regent_core::id::{Locality, ServiceName};
use regent_core::spec::ServiceSpec;
use regent_core::state::ReplicatedState;
use regent_rpc::convert::drills::{
    forecast_to_proto, simulated_failures_from_proto, stop_verdict_to_proto,
};
use regent_rpc::convert::{InvalidField, status};
use regent_rpc::pb::v1;
use tonic::Status;

use crate::context::NodeContext;

/// Maximum number of services per `Simulate` call. Each takes up to a few milliseconds.
const FORECASTS_PER_PAGE: usize = 100;
/// An answer lists at most this many hosts, services or instances beside its verdicts.
const MAX_LISTED_NAMES: usize = 10;

impl NodeContext {
    /// Calls `predict` with copies of the state and of the agents' reports, and with the voters.
    fn with_state_copy<T>(&self, predict: impl FnOnce(&LeaderView<'_>, &[Voter]) -> T) -> T {
        let (voters, state) = (self.placed_voters(), self.state.read().clone());
        // The clock is read first, or a slow copy would make the reports look old.
        let (skew, now, wall) =
            (self.comparison.clock_skew_verdict(), self.clock.now(), self.clock.wall());
        let facts = self.observations.lock_observations().clone();
        predict(&LeaderView { state: &state, facts: &facts, term: None, skew, now, wall }, &voters)
    }

    /// The timeout of the fence hook, if there is one.
    pub(super) fn fence_hook_ms(&self) -> Option<u64> {
        let hooks = &self.config.hooks;
        (!hooks.fence.is_empty()).then_some(hooks.timeout_ms)
    }
}

/// Returns the spec of the named service, or of all services if `name` is empty.
pub(super) fn select_services<'s>(
    state: &'s ReplicatedState,
    name: &str,
) -> Result<Vec<&'s ServiceSpec>, Status> {
    match state.services().get(name) {
        Some(row) => Ok(vec![&row.spec]),
        None if name.is_empty() => Ok(state.services().values().map(|row| &row.spec).collect()),
        None => Err(status::not_found("service", name)),
    }
}

pub(super) fn simulate(
    context: &NodeContext,
    request: &v1::SimulateRequest,
) -> Result<v1::SimulateResponse, Status> {
    let named = simulated_failures_from_proto(request)?;
    context.with_state_copy(|view, voters| {
        let specs = select_services(view.state, &request.service)?;
        let hits = |event: &ForecastEvent, spec: &ServiceSpec| {
            spec.instances.iter().any(|one| event.affects_instance(one))
        };
        let mut events = Vec::new();
        for (event, name) in named {
            let has_voter = voters.iter().any(|it| event.stops_coordinator(&it.locality));
            if !has_voter && !specs.iter().any(|spec| hits(&event, spec)) {
                let what = format!("no instance matches {name}");
                return Err(InvalidField::new("faults", what, "see `regent services show`").into());
            }
            // Losing an instance here means losing its whole host, including the coordinators and
            // other services on it.
            let ForecastEvent::Kill(instance) = &event else {
                events.push(event);
                continue;
            };
            for one in specs.iter().filter_map(|spec| spec.instance(instance)) {
                let event = ForecastEvent::HostDown(HostSelector::of_instance(one));
                if !events.contains(&event) {
                    events.push(event);
                }
            }
        }
        let mut forecaster = Forecaster::new(view, &events, voters, context.fence_hook_ms());
        let nodes_keep_majority = forecaster.coordinators().have_majority();
        let mut hit = specs.into_iter().filter(|spec| {
            spec.name.as_str() > request.after.as_str()
                && (!nodes_keep_majority || events.iter().any(|event| hits(event, spec)))
        });
        let page = hit.by_ref().take(FORECASTS_PER_PAGE);
        let forecasts = page
            .map(|spec| forecast_to_proto(&spec.name, forecaster.predict(&spec.name)))
            .collect();
        let (stamp, more) = (Some(context.response_stamp(view.state, 0)), hit.next().is_some());
        Ok(v1::SimulateResponse { stamp, nodes_keep_majority, forecasts, more })
    })
}

pub(super) fn preview(
    context: &NodeContext,
    service: &ServiceName,
    (by, command): (Principal, StateCommand),
) -> v1::PreviewRoleChangeResponse {
    context.with_state_copy(|view, voters| {
        let forecaster = Forecaster::new(view, &[], voters, context.fence_hook_ms());
        let forecast = forecaster.predict_request(service, by, command);
        // The goal of a role change is a new primary that accepts writes.
        let is_in_vain = match forecast.role_outcome {
            PrimaryRoleOutcome::Stays | PrimaryRoleOutcome::Stuck => true,
            PrimaryRoleOutcome::Changes => !forecast.accepts_writes_unattended(),
            PrimaryRoleOutcome::Asks => false,
        };
        let missed = forecast.missed_goal.as_ref().map(ToString::to_string);
        v1::PreviewRoleChangeResponse {
            stamp: Some(context.response_stamp(view.state, 0)),
            missed: missed.or_else(|| is_in_vain.then(|| forecast.to_string())).unwrap_or_default(),
            forecast: Some(forecast_to_proto(service, forecast)),
        }
    })
}

pub(super) fn check_shutdown(
    context: &NodeContext,
    caller: &Principal,
    request: &v1::CheckShutdownRequest,
) -> Result<v1::CheckShutdownResponse, Status> {
    let members = context.leadership.status().members;
    context.with_state_copy(|view, voters| {
        let (all, checked) =
            (select_services(view.state, "")?, select_services(view.state, &request.service)?);
        let (host, name) = match (&request.host, &checked[..]) {
            (None, [spec]) if !request.service.is_empty() => {
                let one = spec.instances.iter().find(|one| one.name.as_str() == request.instance);
                let one = one.ok_or_else(|| status::not_found("instance", &request.instance))?;
                (HostSelector::of_instance(one), one.locality.host.clone())
            }
            (Some(v1::Locality { region, zone, host }), _) if request.service.is_empty() => {
                let place =
                    Locality { region: region.clone(), zone: zone.clone(), host: host.clone() };
                let coordinators = Vec::from_iter(members.iter().map(|(_, it, _)| &it.locality));
                (known_host(place, &all, &coordinators)?, host.clone())
            }
            _ => {
                return Err(InvalidField::new(
                    "host",
                    "specify either a host or an instance",
                    "not both",
                )
                .into());
            }
        };
        let verdicts = may_shut_down(view, &host, voters, checked.iter().copied());
        let reach = view.state.access_scope(caller);
        let others = all.iter().filter(|spec| {
            !checked.iter().any(|it| it.name == spec.name)
                && reach.covers_service(&spec.name)
                && spec.instances.iter().any(|one| host.runs_instance(one))
        });
        Ok(v1::CheckShutdownResponse {
            stamp: Some(context.response_stamp(view.state, 0)),
            verdicts: verdicts.iter().map(stop_verdict_to_proto).collect(),
            host: name,
            unchecked_services: others
                .take(MAX_LISTED_NAMES)
                .map(|spec| spec.name.to_string())
                .collect(),
            unplaced: possibly_on_host(&host, voters, &checked).take(MAX_LISTED_NAMES).collect(),
        })
    })
}

/// Resolves a host on which an instance or coordinator is declared. Any other name is an error, so
/// that a misspelt host is not reported as safe to shut down.
fn known_host(
    place: Locality,
    specs: &[&ServiceSpec],
    coordinators: &[&Locality],
) -> Result<HostSelector, Status> {
    let (host, instances) =
        (HostSelector::from_locality(place), || specs.iter().flat_map(|spec| &spec.instances));
    if instances().any(|one| host.runs_instance(one))
        || coordinators.iter().any(|at| host.matches_locality(at))
    {
        return Ok(host);
    }
    let places = instances().map(|one| &one.locality).chain(coordinators.iter().copied());
    let names = BTreeSet::from_iter(places.map(|at| at.host.as_str()).filter(|it| !it.is_empty()));
    let hint = match Vec::from_iter(names.into_iter().take(MAX_LISTED_NAMES)).join(", ") {
        none if none.is_empty() => {
            "declare locality.host for each instance and coordinator".to_owned()
        }
        some => format!("use a host name that is declared in locality.host, such as {some}"),
    };
    Err(InvalidField::new(
        "host",
        format!("no instance or coordinator is declared on {host}"),
        hint,
    )
    .into())
}

/// The voters and instances that may be on the host, although no declaration says so.
fn possibly_on_host<'a>(
    host: &'a HostSelector,
    voters: &'a [Voter],
    specs: &'a [&ServiceSpec],
) -> impl Iterator<Item = String> + 'a {
    let voters = voters.iter().filter(|it| host.may_match_locality(&it.locality));
    let instances = specs.iter().flat_map(move |spec| {
        let unknown = spec
            .instances
            .iter()
            .filter(|one| host.may_match_locality(&one.locality) && !host.runs_instance(one));
        unknown.map(|one| format!("{}/{}", spec.name, one.name))
    });
    voters.map(|it| format!("coordinator {}", it.node)).chain(instances)
}

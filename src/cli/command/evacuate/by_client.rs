//! Client-side evacuation and failback, for clusters whose feature level is too low for the Raft
//! leader to run them. The command builds the plan from the coordinators' responses and requests
//! each switchover itself.

use futures::future::join_all;
use regent_core::decide::moves::plan::{self, LastOperation, MovePlanInput};
use regent_core::decide::voters::Voter;
use regent_core::id::{Locality, NodeId};
use regent_core::spec::ServiceSpec;
use regent_core::state::moves::{MoveKind, PrimaryMoveRequest, ZoneOrRegion};
use regent_rpc::convert::moves::step_to_proto;
use regent_rpc::convert::topology::service_from_proto;
use regent_rpc::method;
use regent_rpc::pb::v1;

use super::run;
use crate::command::election::ReadOptions;
use crate::command::{role_change, services};
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult, ErrorContext as _};

/// Number of operations fetched concurrently, to hide the latency to distant coordinators.
const FETCH_CONCURRENCY: usize = 32;

/// The declaration, role state and latest operation of one service, as fetched from the
/// coordinators.
struct ServiceSnapshot {
    spec: ServiceSpec,
    role: Option<v1::Role>,
    last_operation: Option<v1::Operation>,
}

fn planner_inputs(all: &[ServiceSnapshot]) -> Vec<MovePlanInput<'_>> {
    let known = all.iter().filter_map(|ServiceSnapshot { spec, role, last_operation }| {
        let role = role.as_ref()?;
        let live = role.instances.iter().filter(|row| row.live && row.quarantined.is_empty());
        Some(MovePlanInput {
            spec,
            primary: &role.holder,
            live: live.map(|row| row.instance.as_str()).collect(),
            evacuated: Vec::new(),
            is_quarantined: false,
            paused: role.paused.as_ref().map(|pause| (&*pause.by, &*pause.reason)),
            last_operation: last_operation.as_ref().map(|row| LastOperation {
                in_progress: (!row.over).then_some((&*row.kind, row.id)),
                is_fenced: role.fence.is_some(),
                // Coordinators this old cannot switch over from a primary that has not yet accepted
                // clients.
                awaits_first_commit: false,
                reason: &row.reason,
                from: &row.from,
                to: &row.to,
            }),
        })
    });
    known.collect()
}

/// Shows the plan and, unless this is a dry run, performs the switchovers from this process.
pub(super) async fn plan_and_run(
    context: &CommandContext,
    cluster: &ClusterClient,
    wish: &PrimaryMoveRequest,
    mode: super::ExecutionMode,
) -> CliResult {
    let all = fetch_services(cluster).await?;
    let places = all.iter().flat_map(|one| &one.spec.instances).map(|one| &one.locality);
    wish.validate(places).map_err(|why| CliError::usage(why.to_string()))?;
    let steps =
        plan::move_canary_to_front(wish, plan::remaining_steps(wish, &planner_inputs(&all)));
    super::show_plan(context, wish, &steps.iter().map(step_to_proto).collect::<Vec<_>>(), mode)?;
    if mode != super::ExecutionMode::Run {
        return Ok(());
    }
    let moved = run::switch_over_all(
        context,
        cluster,
        &steps,
        wish.parallel as usize,
        &wish.operation_reason(),
    )
    .await;
    let (there, outside): (Vec<_>, Vec<_>) =
        fetch_voters(cluster).await?.into_iter().partition(|one| wish.area.contains(&one.locality));
    let must_leave = wish.kind != MoveKind::Failback && there.iter().any(|one| one.is_leader);
    if let Some(next) = outside.first().filter(|_| must_leave) {
        transfer_leadership(context, cluster, next.node.0).await;
    }
    let (all, voters) = (fetch_services(cluster).await?, fetch_voters(cluster).await?);
    let mut left = Vec::from_iter(all.iter().filter_map(|it| area_dependency(&wish.area, it)));
    left.extend(plan::coordinator_dependencies(&wish.area, &voters));
    super::report_area_status(context, cluster, wish, &left, moved).await
}

/// Returns why the service still depends on `area`, or `None` if it does not. Only the primary and
/// the synchronous standbys are checked: coordinators this old cannot simulate the loss of an area,
/// and support no other policy that depends on one.
fn area_dependency(
    area: &ZoneOrRegion,
    ServiceSnapshot { spec, role, .. }: &ServiceSnapshot,
) -> Option<String> {
    let (name, role) = (&spec.name, role.as_ref()?);
    let is_there = |name: &str| {
        spec.instances.iter().any(|one| one.name.as_str() == name && area.contains(&one.locality))
    };
    if is_there(&role.holder) {
        return Some(format!(
            "service {name}: its primary {} is still in this area, which is being \
            evacuated",
            role.holder
        ));
    }
    let v1::SyncSet { members, k, .. } = role.set.as_ref()?;
    let is_short = members.iter().filter(|member| !is_there(member)).count() < *k as usize;
    is_short.then(|| {
        format!(
            "service {name}: its commits wait for {k} of {}, and too few of these standbys are \
             outside this area, so commits would block without the area",
            members.join(", ")
        )
    })
}

/// Transfers the Raft leadership to coordinator `to`. A failure, such as a missing permission, is
/// only printed; the final report then shows that the leader is still in the area.
async fn transfer_leadership(context: &CommandContext, cluster: &ClusterClient, to: u64) {
    let request = v1::TransferLeaderRequest { to };
    let moved = cluster.call_once("transfer the leadership", method::TRANSFER_LEADER, &request);
    match moved.await {
        Ok(answer) => context.out.note(&format!("coordinator {} is now the leader", answer.leader)),
        Err(error) => context.out.note(&error.to_string()),
    }
}

/// Fetches all services with their role state and latest operation.
async fn fetch_services(cluster: &ClusterClient) -> CliResult<Vec<ServiceSnapshot>> {
    let read = ReadOptions { max_age: None };
    // A failure must be fatal here, because without the roles every region would appear to have no
    // primary.
    let roles = role_change::try_fetch_roles(cluster, "", &read).await;
    let mut roles = roles.ok_or_else(|| {
        CliError::unreachable("cannot read which instances are primary")
            .hint("try again, and check that your certificate may read operations")
    })?;
    let mut known = Vec::new();
    for service in services::fetch_all(cluster, &read).await?.services {
        let service = service_from_proto(service)
            .or_internal(|| "cannot decode the coordinator's response".to_owned())?;
        let at = roles.iter().position(|role| role.service == service.spec.name.as_str());
        let role = at.map(|at| roles.swap_remove(at));
        known.push(ServiceSnapshot { spec: service.spec, role, last_operation: None });
    }
    for some in known.chunks_mut(FETCH_CONCURRENCY) {
        let asked: Vec<_> = some
            .iter()
            .map(|known| known.role.as_ref().map(|role| (role.service.clone(), role.operation)))
            .map(|role| async move {
                match role {
                    Some((service, id)) if id > 0 => {
                        run::fetch_operation(cluster, &service, id).await
                    }
                    _ => Ok(None),
                }
            })
            .collect();
        for (known, last) in some.iter_mut().zip(join_all(asked).await) {
            known.last_operation = last?;
        }
    }
    Ok(known)
}

/// Fetches the voting coordinators, sorted so that the one with the least Raft log lag comes first.
pub async fn fetch_voters(cluster: &ClusterClient) -> CliResult<Vec<Voter>> {
    let answer =
        cluster.call("list the coordinators", method::LIST_MEMBERS, &v1::ListMembersRequest {});
    let mut members = answer.await?.members;
    members.sort_by_key(|member| member.behind.unwrap_or(u64::MAX));
    let voters = members.into_iter().filter(|member| member.voter).map(|member| {
        let v1::Locality { region, zone, host } = member.locality.unwrap_or_default();
        Voter {
            node: NodeId(member.id),
            locality: Locality { region, zone, host },
            is_leader: member.leader,
            // Assume that every voter is caught up. Only the leader knows a member's lag, and in
            // older releases any member may have responded.
            is_current: true,
        }
    });
    Ok(voters.collect())
}

//! `regent wait`: blocks until all coordinators, and all instances of the listed services, are
//! ready.
//!
//! Scripts run it before moving to the next host of an installation or a rolling upgrade. It
//! therefore ignores agent reports from before the command started, which could come from an agent
//! that has just been stopped.

use std::time::Duration;

use regent_core::role::condition::ConditionKind;
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::observation::Run;
use serde_json::json;
use tokio::time::Instant;

use super::stall_reporter::StallReporter;
use super::{explanation, stop};
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::duration;
use crate::error::{CliError, CliErrorKind, CliResult};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum interval between two messages about what is not ready yet.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// A service is ready only by reports and test commits that are newer than the command, and an idle
/// agent tests commits only every few seconds. If nothing else is missing, the command waits this
/// long for them, because a shorter `--within` could otherwise never succeed.
const FRESH_REPORT_WAIT: Duration = Duration::from_secs(5);

/// Options of `wait`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The command waits until all coordinators respond, agree on the leader, and have caught up with it.
Every service that you list must also be ready: a test commit has succeeded on its primary, no
operation is in progress, all standbys stream, and all agents have reported since the command
started. A service that replicates from an external primary needs no primary of its own.

With --can-reboot, the command waits only until the host can shut down safely: every service on it
would still accept writes and have a standby, and the coordinators would keep their majority. A
primary on the host is acceptable if its shutdown would cause a switchover without data loss.

--can-stop checks the same for one instance and the coordinator on its host, and fails for a
primary. Neither option takes a lock, so work on one host at a time.

Examples:
  regent wait
  regent wait --can-reboot db2
  regent wait orders --can-stop pg2
  regent wait orders --within 1h   # allow time to clone a new standby
")]
#[command(group = clap::ArgGroup::new("stop").args(["can_stop", "can_reboot"]))]
pub struct WaitArgs {
    /// Services to wait for, in addition to the coordinators
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Stop waiting after this time, with exit code 1. A service that lacks only the agents' next
    /// reports always gets 5s
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = duration::parse)]
    within: Duration,
    /// Wait until this instance can be stopped safely; specify exactly one service
    #[arg(long, value_name = "INSTANCE")]
    can_stop: Option<String>,
    /// Wait until this host (its locality.host) can be rebooted without harming any service
    #[arg(long, value_name = "[[REGION/]ZONE/]HOST", conflicts_with = "services")]
    can_reboot: Option<String>,
    /// With --can-stop or --can-reboot: consider the stop safe despite this impact, if waiting
    /// cannot avoid it (for example, with only two instances)
    #[arg(long, value_name = "IMPACT", requires = "stop")]
    allow: Option<stop::StopImpact>,
}

/// Runs `regent wait`.
pub async fn run(context: &CommandContext, args: WaitArgs) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let target = match (&args.can_stop, &args.services[..]) {
        (None, _) => args.can_reboot.as_deref().map(stop::StopTarget::Host),
        (Some(name), [service]) => Some(stop::StopTarget::Instance { service, name }),
        (Some(_), _) => return Err(CliError::usage("--can-stop needs exactly one service")),
    };
    if let Some(target) = target {
        return stop::wait(context, &cluster, target, args.allow, args.within).await;
    }
    let began = Instant::now();
    let (mut goal, mut printed) = (None, (Vec::new(), began));
    loop {
        let mut missing = cluster_blockers(&cluster, &mut goal).await;
        let mut lacks_only_reports = missing.is_empty();
        for service in args.services.iter().filter(|_| goal.is_some()) {
            let waited = began.elapsed();
            match explanation::fetch(&cluster, service).await {
                Ok(answer) => {
                    missing.extend(service_blockers(service, &answer, waited));
                    lacks_only_reports &=
                        service_blockers(service, &answer, Duration::MAX).is_empty();
                }
                Err(error) if error.kind == CliErrorKind::Unreachable => {
                    missing.push(error.what);
                    lacks_only_reports = false;
                }
                Err(error) => return Err(error),
            }
        }
        if missing.is_empty() {
            context.out.print(|| json!({ "ready": true }), || "ready".to_owned());
            return Ok(());
        }
        let least = if lacks_only_reports { FRESH_REPORT_WAIT } else { Duration::ZERO };
        if began.elapsed() >= args.within.max(least) {
            let error = CliError::refused(format!("not ready after {:?}", args.within));
            let error = CliError { causes: missing, ..error };
            return Err(error.hint("see `regent status` and `regent explain SERVICE` for details"));
        }
        if missing != printed.0 && printed.1.elapsed() >= PROGRESS_INTERVAL {
            context.out.note(&format!("waiting: {}", missing.join("; ")));
            printed = (missing, Instant::now());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a test commit succeeds on the service's primary, and fails after `within`.
pub(super) async fn for_primary(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: &str,
    within: Duration,
) -> CliResult {
    let (began, mut causes) = (Instant::now(), StallReporter::new());
    while began.elapsed() < within {
        let (waited, answer) = (began.elapsed(), explanation::fetch(cluster, service).await);
        if answer.is_ok_and(|answer| explanation::has_recent_commit(&answer, waited)) {
            return Ok(());
        }
        causes.report_if_stalled(context, cluster, service).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(CliError::refused(format!("{service} still does not accept writes after {within:?}"))
        .hint(format!("`regent explain {service}` shows the reason")))
}

async fn fetch_coordinator_status(
    cluster: &ClusterClient,
    address: &str,
) -> Result<v1::StatusResponse, String> {
    let (_, channel) = cluster.coordinator_at(address).map_err(|error| error.what)?;
    let asked = method::STATUS.call(channel, &v1::StatusRequest {});
    match tokio::time::timeout(cluster.settings().timeout, asked).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(format!("{address} does not answer: {}", status.message())),
        Err(_) => Err(format!("{address} does not answer")),
    }
}

/// Returns the reasons why the coordinators are not ready. The first poll that finds a leader sets
/// `goal` to the highest applied log index, which every member must then reach.
async fn cluster_blockers(cluster: &ClusterClient, goal: &mut Option<u64>) -> Vec<String> {
    let given =
        cluster.nodes().iter().map(|(address, _)| fetch_coordinator_status(cluster, address));
    let given = futures::future::join_all(given).await;
    let led = given.iter().flatten().filter(|it| it.leader != 0);
    let Some(newest) = led.max_by_key(|it| it.term) else {
        let silent = given.into_iter().filter_map(Result::err);
        return silent.chain(["no coordinator knows of a leader".to_owned()]).collect();
    };
    let members =
        newest.members.iter().map(|member| fetch_coordinator_status(cluster, &member.address));
    let members = futures::future::join_all(members).await;
    let applied = members.iter().flatten().filter_map(|it| Some(it.node.as_ref()?.applied)).max();
    let goal = *goal.get_or_insert(applied.unwrap_or_default());
    let lacks = |answer: Result<v1::StatusResponse, String>| match answer {
        Ok(answer) => coordinator_blocker(&answer, newest.leader, goal),
        Err(why) => Some(why),
    };
    members.into_iter().filter_map(lacks).collect()
}

fn coordinator_blocker(answer: &v1::StatusResponse, leader: u64, goal: u64) -> Option<String> {
    let v1::NodeStatus { id, applied, storage_problem, .. } = answer.node.clone()?;
    if answer.leader != leader {
        Some(format!("coordinator {id} does not recognize coordinator {leader} as the leader"))
    } else if !storage_problem.is_empty() {
        Some(format!("coordinator {id}: {storage_problem}"))
    } else {
        (applied < goal).then(|| format!("coordinator {id} is still catching up with the leader"))
    }
}

/// Returns the reasons why a service is not ready, using only agent reports that are younger than
/// `waited`.
fn service_blockers(service: &str, answer: &v1::ExplainResponse, waited: Duration) -> Vec<String> {
    let role = answer.role.clone().unwrap_or_default();
    let instances = answer.instances.iter();
    let mut missing: Vec<_> = instances
        .filter_map(|it| {
            Some(format!("{service}/{} {}", it.instance, instance_blocker(it, &role, waited)?))
        })
        .collect();
    let follows = answer.outside.as_ref().is_some_and(|it| !it.taken && it.begun == 0);
    if !follows && (!role.holder_live || !role.routes_open) {
        missing.push(format!("{service} has no primary that accepts writes"));
    } else if !follows && missing.is_empty() && !explanation::has_recent_commit(answer, waited) {
        missing.push(format!("{service}: {}", explanation::no_commit_reason(answer)));
    } else if role.set.is_some() && (role.unprotected || !role.covered) {
        missing.push(format!(
            "not all commits of {service} are protected by synchronous standbys yet"
        ));
    }
    if let Some(open) = answer.operation.as_ref().filter(|it| !it.over) {
        missing.push(format!("a {} of {service} is in progress", open.kind));
    }
    missing
}

fn instance_blocker(view: &v1::InstanceView, role: &v1::Role, waited: Duration) -> Option<String> {
    let is_fresh =
        |it: &&v1::Fact| it.lost_ms.is_none() && u128::from(it.age_ms) < waited.as_millis();
    let Some(seen) = view.fact.as_ref().filter(is_fresh).and_then(|it| it.observation.as_ref())
    else {
        return Some("has not reported".to_owned());
    };
    let (works, lack) = if view.instance == role.holder {
        (seen.run() == Run::Primary && seen.serving == role.epoch, "is not yet serving as primary")
    } else {
        let streams = seen.receiver.as_ref().is_some_and(|it| it.streams);
        let waits =
            seen.conditions.iter().any(|it| it.kind() == Some(ConditionKind::ReplayDelayed));
        (seen.run() == Run::Standby && (streams || waits || seen.has_no_data), "does not stream")
    };
    let source = seen.conditions.iter().filter(|it| it.kind() == Some(ConditionKind::SourceFault));
    let detail =
        source.map(|it| &it.detail).chain([&seen.problem, &seen.doing]).find(|it| !it.is_empty());
    (!works).then(|| detail.map_or(lack.to_owned(), |detail| format!("{lack} ({detail})")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn whole() -> v1::ExplainResponse {
        let instance = |name: &str, run: Run| {
            let receiver = Some(v1::Receiver { streams: true, ..Default::default() });
            let canary = Some(v1::Canary { age_ms: 100, returned: Some(true) });
            let seen = v1::Observation { run: run.into(), receiver, canary, ..Default::default() };
            let fact = Some(v1::Fact { age_ms: 100, lost_ms: None, observation: Some(seen) });
            v1::InstanceView { instance: name.to_owned(), fact, ..Default::default() }
        };
        let (holder, set) = ("a".to_owned(), Some(v1::SyncSet::default()));
        let role = v1::Role { holder, set, covered: true, ..Default::default() };
        v1::ExplainResponse {
            role: Some(v1::Role { holder_live: true, routes_open: true, ..role }),
            instances: vec![instance("a", Run::Primary), instance("b", Run::Standby)],
            ..Default::default()
        }
    }

    #[test]
    fn a_service_is_ready_only_by_new_reports_and_with_all_its_parts() {
        let missing = |change: fn(&mut v1::ExplainResponse) -> Option<()>| {
            let mut answer = whole();
            change(&mut answer).expect("the part is there");
            service_blockers("s", &answer, Duration::from_secs(1)).join("; ")
        };
        assert_eq!(missing(|_| Some(())), "");
        let old = missing(|it| it.instances[0].fact.as_mut().map(|it| it.age_ms = 1_001));
        assert_eq!(old, "s/a has not reported");
        let lost = missing(|it| it.instances[1].fact.as_mut().map(|it| it.lost_ms = Some(0)));
        assert_eq!(lost, "s/b has not reported");
        let alone = missing(|it| {
            it.instances[1].fact.as_mut()?.observation.as_mut()?.receiver.take().map(drop)
        });
        assert_eq!(alone, "s/b does not stream");
        let closed = missing(|it| it.role.as_mut().map(|it| it.routes_open = false));
        assert_eq!(closed, "s has no primary that accepts writes");
        let untested = "s: no test commit has succeeded since this command began";
        fn canary(it: &mut v1::ExplainResponse) -> Option<&mut v1::Canary> {
            it.instances[0].fact.as_mut()?.observation.as_mut()?.canary.as_mut()
        }
        assert_eq!(missing(|it| canary(it).map(|it| it.age_ms = 901)), untested);
        assert_eq!(missing(|it| canary(it).map(|it| it.returned = Some(false))), untested);
        let blocked = missing(|it| {
            it.health = Some(v1::ServiceHealth { writes: "down".into(), ..Default::default() });
            Some(())
        });
        assert_eq!(blocked, untested);
        let bare = missing(|it| it.role.as_mut().map(|it| it.covered = false));
        assert_eq!(bare, "not all commits of s are protected by synchronous standbys yet");
    }

    #[test]
    fn a_node_is_ready_when_it_follows_the_leader_and_has_caught_up() {
        let node = Some(v1::NodeStatus { id: 2, applied: 9, ..Default::default() });
        let answer = v1::StatusResponse { node, leader: 1, ..Default::default() };
        assert_eq!(coordinator_blocker(&answer, 1, 9), None);
        assert_eq!(
            coordinator_blocker(&answer, 1, 10).as_deref(),
            Some("coordinator 2 is still catching up with the leader")
        );
        assert_eq!(
            coordinator_blocker(&answer, 3, 9).as_deref(),
            Some("coordinator 2 does not recognize coordinator 3 as the leader")
        );
    }
}

//! Queries the Raft leader about whether an instance or a host can be stopped safely. This
//! implements `regent wait --can-stop` and `--can-reboot`, and the warnings before a restart or
//! reinit.

use std::time::Duration;

use regent_rpc::convert::string_enums::Stop;
use regent_rpc::method;
use regent_rpc::pb::v1::check_shutdown_response::Verdict;
use regent_rpc::pb::v1::service_health::Instance;
use regent_rpc::pb::v1::{self, CheckShutdownRequest, CheckShutdownResponse, ListHealthRequest};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliErrorKind, CliResult};

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// How long the check must keep passing before the stop is reported as safe. One result is not
/// enough, because a standby on a slow link can briefly appear caught up after a burst of writes.
const CONFIRMATION_PERIOD: Duration = Duration::from_secs(2);

/// The costs of a stop, the lesser one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum StopImpact {
    /// Accept that no standby has the newest commits during the stop, or that no failover is
    /// possible
    Unprotected,
    /// Accept that writes pause during the stop. This includes `unprotected`
    Pause,
}

/// The instance or host that the operator intends to stop.
#[derive(Clone, Copy, Debug)]
pub enum StopTarget<'t> {
    /// One instance, together with a coordinator on its host.
    Instance { service: &'t str, name: &'t str },
    /// Everything on a host, given as `[[REGION/]ZONE/]HOST`.
    Host(&'t str),
}

/// Fetches the instances of a service, each with its verdict on whether it can be stopped, and the
/// name of the primary.
pub async fn fetch_stop_verdicts(
    cluster: &ClusterClient,
    service: &str,
) -> CliResult<(Vec<Instance>, String)> {
    let request = ListHealthRequest { service: service.to_owned(), after: String::new() };
    let answer =
        cluster.call("check whether it is safe to stop", method::LIST_HEALTH, &request).await?;
    let found = answer.services.into_iter().find(|it| it.service == service);
    let unknown = || CliError::refused(format!("there is no service {service:?} with a primary"));
    found.map(|it| (it.instances, it.primary)).ok_or_else(unknown)
}

/// Returns a sentence that describes the impact of stopping the instance, or what prevents the
/// stop.
pub fn verdict_reason(instance: &Instance) -> &str {
    instance.stop_why.as_ref().map_or("", |why| &why.text)
}

/// Waits until `target` can be stopped with at most the `allowed` impact. Fails if waiting cannot
/// help or `within` elapses.
pub async fn wait(
    context: &CommandContext,
    cluster: &ClusterClient,
    target: StopTarget<'_>,
    allowed: Option<StopImpact>,
    within: Duration,
) -> CliResult {
    let (began, mut printed, mut allowed_since) = (Instant::now(), Vec::new(), None);
    loop {
        let since = allowed_since.take().unwrap_or_else(Instant::now);
        let waits_for = match target.check(cluster).await {
            Ok(answer) if is_allowed(&answer, allowed) && since.elapsed() < CONFIRMATION_PERIOD => {
                allowed_since = Some(since);
                printed.clone()
            }
            Ok(answer)
                if began.elapsed() >= within || strictest_verdict(&answer) != Stop::Waits =>
            {
                return target.report_result(context, &answer, allowed);
            }
            Ok(answer) => target.verdict_lines(&answer, |stop| stop == Stop::Waits),
            // The reboot of the previous host may have caused a Raft election, so keep polling.
            Err(error) if error.kind == CliErrorKind::Unreachable && began.elapsed() < within => {
                vec![error.what]
            }
            Err(error) => return Err(error),
        };
        if waits_for != printed {
            context.out.note(&format!("waiting: {}", waits_for.join("; ")));
            printed = waits_for;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the most restrictive verdict in the response. An unknown verdict from a newer release
/// ranks highest.
fn strictest_verdict(answer: &CheckShutdownResponse) -> Stop {
    let order = [Stop::Other, Stop::Waits, Stop::Pauses, Stop::Unprotected];
    let found = order.into_iter().find(|stop| answer.verdicts.iter().any(|it| it.stop() == *stop));
    found.unwrap_or(Stop::Safe)
}

fn is_allowed(answer: &CheckShutdownResponse, allowed: Option<StopImpact>) -> bool {
    match strictest_verdict(answer) {
        Stop::Safe => true,
        Stop::Unprotected => allowed >= Some(StopImpact::Unprotected),
        Stop::Pauses => allowed >= Some(StopImpact::Pause),
        Stop::Waits | Stop::Other => false,
    }
}

fn verdict_text(verdict: &Verdict) -> &str {
    verdict.why.as_ref().map_or("", |why| &why.text)
}

impl StopTarget<'_> {
    async fn check(self, cluster: &ClusterClient) -> CliResult<CheckShutdownResponse> {
        let request = match self {
            Self::Instance { service, name } => {
                CheckShutdownRequest { service: service.into(), instance: name.into(), host: None }
            }
            Self::Host(name) => {
                let mut parts = name.rsplitn(3, '/');
                let [host, zone, region] = [(); 3].map(|()| parts.next().unwrap_or("").to_owned());
                CheckShutdownRequest {
                    host: Some(v1::Locality { region, zone, host }),
                    ..Default::default()
                }
            }
        };
        let answer = cluster
            .call("check whether it is safe to stop", method::CHECK_SHUTDOWN, &request)
            .await;
        let code = answer.as_ref().err().and_then(|error| error.code);
        match (self, code) {
            // An older leader can only check the instance without its host. The older RPC also
            // gives a better error for an unknown name.
            (
                Self::Instance { service, name },
                Some(tonic::Code::Unimplemented | tonic::Code::NotFound),
            ) => check_instance_only(cluster, service, name).await,
            (Self::Host(_), Some(tonic::Code::Unimplemented)) => {
                let error = CliError::refused(
                    "the leading coordinator runs an older release that cannot check a whole host",
                );
                let hint = "until it is upgraded, use `regent wait SERVICE --can-stop INSTANCE`";
                Err(error.hint(hint))
            }
            (Self::Instance { service, name }, None) => {
                assume_no_switchover(answer?, service, name)
            }
            _ => answer,
        }
    }

    /// Formats one line for each verdict that passes the filter.
    fn verdict_lines(
        self,
        answer: &CheckShutdownResponse,
        should_include: impl Fn(Stop) -> bool,
    ) -> Vec<String> {
        let line = |it: &Verdict| match (self, it.service.as_str(), &it.instances[..]) {
            (_, "", _) => format!("coordinators: {}", verdict_text(it)),
            (Self::Instance { .. }, ..) => verdict_text(it).to_owned(),
            (Self::Host(_), service, []) => format!("{service}: {}", verdict_text(it)),
            (Self::Host(_), service, names) => {
                format!("{service}/{}: {}", names.join(","), verdict_text(it))
            }
        };
        answer.verdicts.iter().filter(|it| should_include(it.stop())).map(line).collect()
    }

    fn report_result(
        self,
        context: &CommandContext,
        answer: &CheckShutdownResponse,
        allowed: Option<StopImpact>,
    ) -> CliResult {
        let stop = strictest_verdict(answer);
        if !is_allowed(answer, allowed) {
            return Err(self.unsafe_stop_error(answer));
        }
        let lines = self.verdict_lines(answer, |_| true);
        let word =
            answer.verdicts.iter().find(|it| it.stop() == stop).map_or("safe", |it| &it.stop);
        match self {
            Self::Instance { service, name } => {
                let why = self.verdict_lines(answer, |it| it == stop).pop().unwrap_or_default();
                context.out.print(
                    || json!({ "service": service, "instance": name, "stop": word, "why": why }),
                    || format!("{name} can stop: {why}"),
                );
            }
            Self::Host(host) => context.out.print(
                || as_json(host, word, answer),
                || {
                    [format!("{host} can reboot")]
                        .into_iter()
                        .chain(lines)
                        .collect::<Vec<_>>()
                        .join("\n  ")
                },
            ),
        }
        if !answer.unchecked_services.is_empty() {
            let (host, others) = (&answer.host, answer.unchecked_services.join(", "));
            context.out.note(&format!(
                "warning: {host} also runs instances of {others}, which were not checked; \
                 before a reboot, run `regent wait --can-reboot {host}`"
            ));
        }
        if let (Self::Host(host), false) = (self, answer.unplaced.is_empty()) {
            let names = answer.unplaced.join(", ");
            context.out.note(&format!(
                "warning: these instances declare no locality.host, and are assumed not to run on \
                 {host}: {names}"
            ));
        }
        Ok(())
    }

    fn unsafe_stop_error(self, answer: &CheckShutdownResponse) -> CliError {
        let stop = strictest_verdict(answer);
        let what = match self {
            Self::Instance { name, .. } => format!("{name} cannot be stopped safely"),
            Self::Host(host) => format!("{host} cannot be rebooted safely"),
        };
        let culprit =
            answer.verdicts.iter().find(|it| it.stop() == stop).cloned().unwrap_or_default();
        let service = &culprit.service;
        let could_switch_over = culprit.has_primary
            && culprit.why.as_ref().is_some_and(|why| why.code == "stop_of_primary");
        let hint = match (stop, self) {
            (Stop::Other | Stop::Safe, _) => {
                "upgrade the coordinators and this program to the same release".to_owned()
            }
            (Stop::Waits, _) if service.is_empty() => {
                "start the missing coordinators; `regent status` lists them".to_owned()
            }
            (Stop::Waits, _) => format!("see `regent status {service}` for details"),
            (Stop::Pauses, Self::Instance { .. })
                if could_switch_over && !answer.host.is_empty() =>
            {
                format!(
                    "before a reboot, run `regent wait --can-reboot {}`. For any other stop, run \
                     `regent switchover {service}` first, or add `--allow pause`",
                    answer.host
                )
            }
            (Stop::Pauses, Self::Instance { .. }) if could_switch_over => {
                format!("run `regent switchover {service}` first, or add `--allow pause`")
            }
            (Stop::Pauses, _) => {
                "add `--allow pause` to accept that writes pause during the stop".to_owned()
            }
            (Stop::Unprotected, _) => {
                "add `--allow unprotected` to accept the loss of redundancy during the stop"
                    .to_owned()
            }
        };
        let causes = self.verdict_lines(answer, |it| it == stop);
        CliError { causes, ..CliError::refused(what) }.hint(hint)
    }
}

/// Adjusts the response for `--can-stop`, so that stopping a primary always counts as pausing
/// writes. The command cannot know how the caller will stop the primary, so it does not rely on a
/// switchover.
fn assume_no_switchover(
    mut answer: CheckShutdownResponse,
    service: &str,
    name: &str,
) -> CliResult<CheckShutdownResponse> {
    let Some(own) = answer.verdicts.iter_mut().find(|it| it.service == service) else {
        return Err(CliError::refused(format!("there is no service {service:?} with a primary")));
    };
    if own.has_primary && matches!(own.stop(), Stop::Safe | Stop::Unprotected) {
        let primary = if own.instances.len() == 1 { name } else { "an instance on its host" };
        "pauses".clone_into(&mut own.stop);
        own.why = regent_rpc::convert::reason::reason_to_proto(&regent_core::reason!(
            stop_of_primary,
            primary
        ));
    }
    Ok(answer)
}

async fn check_instance_only(
    cluster: &ClusterClient,
    service: &str,
    name: &str,
) -> CliResult<CheckShutdownResponse> {
    let (instances, primary) = fetch_stop_verdicts(cluster, service).await?;
    let has_primary = name == primary && instances.len() > 1;
    let Some(instance) = instances.into_iter().find(|it| it.name == name) else {
        return Err(CliError::refused(format!("{service} has no instance {name:?}")));
    };
    let (service, instances) = (service.to_owned(), vec![instance.name]);
    let verdict =
        Verdict { service, instances, stop: instance.stop, why: instance.stop_why, has_primary };
    Ok(CheckShutdownResponse { verdicts: vec![verdict], ..Default::default() })
}

fn as_json(host: &str, stop: &str, answer: &CheckShutdownResponse) -> Value {
    let verdict = |it: &Verdict| {
        json!({
            "service": Some(&it.service).filter(|name| !name.is_empty()),
            "instances": it.instances,
            "has_primary": it.has_primary,
            "stop": it.stop,
            "why": verdict_text(it),
        })
    };
    let checks = Value::from_iter(answer.verdicts.iter().map(verdict));
    json!({ "host": host, "stop": stop, "checks": checks, "unplaced": answer.unplaced })
}

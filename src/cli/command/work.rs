//! `regent restart`, `regent reload` and `regent reinit`: start a maintenance operation on the
//! instances of a service, and show its progress. The API calls such an operation `Work`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use regent_core::state::version::DISRUPTION_PERMITS_LEVEL;
use regent_rpc::convert::legacy_text;
use regent_rpc::convert::string_enums::Stop;
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::service_spec::Engine;
use serde_json::json;

use super::stop;
use super::work_progress::ProgressFilter;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::level::require_feature_level;
use crate::render::json;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Kinds of instance condition that show an operation's progress or explain why it is stuck.
const PROGRESS_CONDITIONS: [&str; 3] = ["copying", "copy_failed", "starts_fail"];
const RESTART_PENDING_CONDITION: &str = "restart_pending";
/// Kinds of instance condition that mean that the instance still runs with its previous settings.
const STALE_SETTINGS_CONDITIONS: [&str; 2] = ["config_invalid", "settings_differ"];

/// Options of `restart`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent restart orders --reason 'new max_connections'
  regent restart orders orders-b --reason 'memory leak'

The standbys restart one at a time. Regent then switches over to one of them, and restarts the old
primary as a standby, so clients are interrupted only once. Unlogged tables are empty after that
switchover; use --in-place to keep their contents.

Regent stops an instance only if the service can accept writes without it. Otherwise the restart
waits, and the command shows why.

The command shows the progress until the restart is done. The restart continues if you interrupt
the command. To stop it, run `regent operations abort orders --reason ...`.
")]
pub struct RestartArgs {
    /// Name of the service
    pub service: String,
    /// Instances to restart; default: all
    pub instances: Vec<String>,
    /// Restart the primary without a switchover; clients must wait until it is up again
    #[arg(long)]
    pub in_place: bool,
    /// Restart even if writes may stop, or may not be replicated to any standby
    ///
    /// This override applies only until the primary changes.
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub common: MaintenanceOptions,
}

/// Options of `reload`.
#[derive(Debug, clap::Args)]
pub struct ReloadArgs {
    /// Name of the service
    pub service: String,
    /// Instances to reload; default: all
    pub instances: Vec<String>,
    #[command(flatten)]
    pub common: MaintenanceOptions,
}

/// Options of `reinit`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent reinit orders orders-b --reason 'broken index' --yes

Regent keeps the old data directory until the new clone is complete. If the disk has no room for
both, it deletes the old one first, but only if the primary and another standby have the data.
With --discard, it deletes the old one even without that protection.
")]
pub struct ReinitArgs {
    /// Name of the service
    pub service: String,
    /// The standby to clone again
    pub instance: String,
    /// Allow deleting this standby's data directory before the new clone is made, even if no other
    /// standby has the data
    #[arg(long)]
    pub discard: bool,
    /// Confirm that the data of this standby may be replaced
    #[arg(long)]
    pub yes: bool,
    /// Proceed even if commits may block until the clone is complete
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub common: MaintenanceOptions,
}

/// What all of them have.
#[derive(Debug, clap::Args)]
pub struct MaintenanceOptions {
    /// Reason for this action, which is recorded in the audit log
    #[arg(long)]
    pub reason: String,
    /// Return as soon as the operation is recorded; `regent services show` shows its progress
    #[arg(long)]
    pub no_wait: bool,
}

/// Runs `regent restart`.
pub async fn restart(context: &CommandContext, args: RestartArgs) -> CliResult {
    let request = v1::BeginWorkRequest {
        kind: v1::work::Kind::Restart.into(),
        service: args.service,
        instances: args.instances,
        in_place: args.in_place,
        force: args.force,
        ..Default::default()
    };
    begin(context, request, args.common).await
}

/// Runs `regent reload`.
pub async fn reload(context: &CommandContext, args: ReloadArgs) -> CliResult {
    let request = v1::BeginWorkRequest {
        kind: v1::work::Kind::Reload.into(),
        service: args.service,
        instances: args.instances,
        ..Default::default()
    };
    begin(context, request, args.common).await
}

/// Runs `regent reinit`.
pub async fn reinit(context: &CommandContext, args: ReinitArgs) -> CliResult {
    if !args.yes {
        return Err(CliError::usage(format!("{} was not cloned again", args.instance))
            .with_cause_text(
                "a reinit needs confirmation, because it replaces the standby's data with a new \
                 clone",
            )
            .hint("add --yes to confirm"));
    }
    let request = v1::BeginWorkRequest {
        kind: v1::work::Kind::Reinit.into(),
        service: args.service,
        instances: vec![args.instance],
        discard: args.discard,
        force: args.force,
        ..Default::default()
    };
    begin(context, request, args.common).await
}

fn kind_name(kind: i32) -> &'static str {
    match v1::work::Kind::try_from(kind) {
        Ok(v1::work::Kind::Restart) => "restart",
        Ok(v1::work::Kind::Reload) => "reload",
        _ => "reinit",
    }
}

async fn begin(
    context: &CommandContext,
    request: v1::BeginWorkRequest,
    common: MaintenanceOptions,
) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let request = v1::BeginWorkRequest {
        request: cluster.next_request_id(),
        reason: common.reason,
        ..request
    };
    let what = format!("{} {}", kind_name(request.kind), request.service);
    if request.kind() != v1::work::Kind::Reload {
        announce_impact(context, &cluster, &request).await?;
    }
    let before = fetch_latest(&cluster, &request.service).await.unwrap_or_default();
    let answer = cluster.call_write(&what, method::BEGIN_WORK, &request).await?;
    if let Some(old) = before.filter(|old| old.end.is_empty() && !old.waits_for.is_empty()) {
        let (kind, id) = (kind_name(old.kind), old.id);
        context.out.note(&format!(
            "note: this replaces {kind} {id}, which was waiting; run that operation again later"
        ));
    }
    let (service, id) = (request.service.as_str(), answer.work);
    if common.no_wait {
        context.out.print(
            || json!({ "service": service, "work": id, "stamp": json::response_stamp(&answer.stamp) }),
            || {
                format!(
                    "{} {id} has started; see `regent services show {service}`",
                    kind_name(request.kind)
                )
            },
        );
        return Ok(());
    }
    let work = wait_for_result(context, &cluster, service, id).await?;
    if !legacy_text::maintenance_succeeded(&work) {
        return Err(CliError::refused(format!("{what} did not complete successfully"))
            .with_cause_text(work.end));
    }
    for warning in settings_warnings(explain(&cluster, service).await.ok().as_ref(), &work) {
        context.out.note(&format!("warning: {warning}"));
    }
    context.out.print(
        || json!({ "service": service, "work": json::maintenance_task(&work) }),
        || format!("{} {id} is done: {}", kind_name(work.kind), work.done.join(", ")),
    );
    Ok(())
}

/// Prints the expected impact of a restart or reinit, and what it will wait for. Without `--force`,
/// it rejects a reinit that would block commits. The coordinators still validate the request and
/// recheck each step.
async fn announce_impact(
    context: &CommandContext,
    cluster: &ClusterClient,
    request: &v1::BeginWorkRequest,
) -> CliResult {
    if request.force {
        require_feature_level(cluster, "--force", DISRUPTION_PERMITS_LEVEL).await?;
    }
    let (instances, primary) =
        stop::fetch_stop_verdicts(cluster, &request.service).await.unwrap_or_default();
    let is_named = |name| request.instances.is_empty() || request.instances.contains(name);
    let is_clone = request.kind() == v1::work::Kind::Reinit;
    for one in instances.iter().filter(|it| is_named(&it.name)) {
        let (why, is_primary) = (stop::verdict_reason(one), one.name == primary);
        if is_primary
            && !is_clone
            && !request.in_place
            && instances.len() > 1
            && may_have_unlogged(cluster, &request.service).await
        {
            context.out.note(&format!("{UNLOGGED_TABLES_NOTE}; --in-place keeps them"));
        }
        match one.stop() {
            Stop::Safe | Stop::Other => {}
            _ if is_primary && is_clone => {}
            Stop::Pauses if is_clone && !request.force => {
                return Err(CliError::refused(format!(
                    "commits would block while {} is cloned",
                    one.name
                ))
                .with_cause_text(why)
                .hint(
                    "add a standby first, or add --force: writes then pause for the whole clone",
                ));
            }
            Stop::Waits if !request.force => {
                context
                    .out
                    .note(&format!("note: {} must wait: {why}; --force overrides that", one.name));
            }
            Stop::Waits => context.out.note(&format!("note: writes may stop: {why}")),
            _ => context.out.note(&format!("note: {why}")),
        }
    }
    Ok(())
}

/// Aborts the running restart, reload or reinit if its ID is `number`, or if `number` is 0. Returns
/// true if an operation was aborted.
pub async fn abort_running_maintenance(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: &str,
    number: u64,
    reason: &str,
) -> CliResult<bool> {
    let work = fetch_latest(cluster, service).await?.filter(|work| work.end.is_empty());
    let Some(work) = work.filter(|work| number == 0 || work.id == number) else {
        return Ok(false);
    };
    let request = v1::EndWorkRequest {
        request: cluster.next_request_id(),
        service: service.to_owned(),
        work: work.id,
        reason: reason.to_owned(),
    };
    let what = format!("{} {} of {service}", kind_name(work.kind), work.id);
    let answer = cluster.call_write(&format!("abort {what}"), method::END_WORK, &request).await?;
    context.out.print(
        || json!({ "service": service, "work": work.id, "stamp": json::response_stamp(&answer.stamp) }),
        || format!("{what} is aborted; the steps that were already completed are not undone"),
    );
    Ok(true)
}

/// Returns the database engine that the service actually runs. This can differ from the
/// declaration, because earlier releases allowed PostgreSQL under `engine = "exec"`.
pub async fn fetch_engine(cluster: &ClusterClient, service: &str) -> CliResult<Engine> {
    let (what, name) = ("read the service", service.to_owned());
    let request = v1::GetServiceRequest { name: name.clone(), read: None };
    let row = cluster.call(what, method::GET_SERVICE, &request).await?.service;
    let declared = row.and_then(|row| row.spec).unwrap_or_default().engine();
    if declared != Engine::Exec {
        return Ok(declared);
    }
    let request = v1::ListRolesRequest { service: name, ..Default::default() };
    let roles = cluster.call(what, method::LIST_ROLES, &request).await?.roles;
    let mut data = roles.iter().flat_map(|role| &role.instances).filter_map(|it| it.data.as_ref());
    Ok(if data.any(|it| it.system != 0) { Engine::Postgres } else { declared })
}

/// Returns true unless the service is known not to run PostgreSQL, and so has no unlogged tables.
/// The lookup times out quickly, because it only decides whether a note is printed.
pub(super) async fn may_have_unlogged(cluster: &ClusterClient, service: &str) -> bool {
    let engine =
        tokio::time::timeout(std::time::Duration::from_millis(300), fetch_engine(cluster, service));
    !matches!(engine.await, Ok(Ok(Engine::Driver | Engine::Exec)))
}

/// Fetches the service's most recent restart, reload or reinit, if there is one.
async fn fetch_latest(cluster: &ClusterClient, service: &str) -> CliResult<Option<v1::Work>> {
    let request = v1::GetServiceRequest { name: service.to_owned(), read: None };
    let row =
        cluster.call("read the progress of the operation", method::GET_SERVICE, &request).await?;
    Ok(row.service.and_then(|row| row.work))
}

/// Prints the progress of operation `id` until it ends, and returns its final state. The operation
/// continues if this command exits first.
async fn wait_for_result(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: &str,
    id: u64,
) -> CliResult<v1::Work> {
    let (mut done, mut progress) = (BTreeSet::new(), ProgressFilter::default());
    loop {
        let work = fetch_latest(cluster, service).await?.filter(|work| work.id == id);
        let Some(work) = work else {
            return Err(CliError::refused(format!(
                "cannot follow operation {id}, because a newer one has started on this service"
            ))
            .with_cause_text("a new restart, reload or reinit replaces one that is still waiting")
            .hint(format!("`regent operations list {service}` shows how it ended")));
        };
        for instance in work.done.iter().filter(|name| done.insert((*name).clone())) {
            context.out.note(&format!("{instance} is done"));
        }
        if !work.end.is_empty() {
            return Ok(work);
        }
        // Errors, such as during a leader change, are ignored because this output is only
        // informational.
        if let Ok(lines) = fetch_progress_lines(cluster, service, &work).await {
            let is_blocked = !work.waits_for.is_empty();
            for line in progress.lines_to_print(&lines, &work.instances, is_blocked, Instant::now())
            {
                context.out.note(&line);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fetches the progress messages of the Raft leader and of the instances that take part in the
/// operation.
async fn fetch_progress_lines(
    cluster: &ClusterClient,
    service: &str,
    work: &v1::Work,
) -> CliResult<Vec<String>> {
    let answer = explain(cluster, service).await?;
    let mut lines: Vec<_> = answer.report.iter().map(|line| line.text.clone()).collect();
    // The leader's report may describe the underlying fault without mentioning that the operation
    // is waiting.
    if !work.waits_for.is_empty() && !lines.iter().any(|line| line.ends_with(&work.waits_for)) {
        lines.push(format!("{} {} waits: {}", kind_name(work.kind), work.id, work.waits_for));
    }
    lines.extend(condition_lines(&answer, work, &PROGRESS_CONDITIONS));
    Ok(lines)
}

async fn explain(cluster: &ClusterClient, service: &str) -> CliResult<v1::ExplainResponse> {
    let request = v1::ExplainRequest { service: service.to_owned() };
    cluster.call("read the state of the service", method::EXPLAIN, &request).await
}

/// Returns warnings about settings that are not in effect after the operation has finished.
/// `answer` is `None` if the leader did not respond.
fn settings_warnings(answer: Option<&v1::ExplainResponse>, work: &v1::Work) -> Vec<String> {
    let mut warnings = Vec::new();
    let views = answer.map_or(&[][..], |it| &it.instances);
    let has_reported = |name: &str| {
        let view = views.iter().find(|it| it.instance == name);
        view.and_then(|it| it.fact.as_ref()).is_some_and(|fact| fact.observation.is_some())
    };
    let names = work.instances.iter().map(String::as_str);
    let unchecked = names.filter(|name| !has_reported(name)).collect::<Vec<_>>().join(", ");
    if !unchecked.is_empty() {
        warnings.push(format!(
            "it is unknown whether the settings are in effect on {unchecked}; see `regent status`"
        ));
    }
    let Some(answer) = answer else { return warnings };
    if work.kind() == v1::work::Kind::Restart {
        // A standby that starts before its primary keeps a higher value that the primary still has.
        for line in condition_lines(answer, work, &[RESTART_PENDING_CONDITION]) {
            warnings.push(format!("another restart may be needed for {line}"));
        }
    }
    for line in condition_lines(answer, work, &STALE_SETTINGS_CONDITIONS) {
        warnings.push(format!("changed settings are not in effect on {line}"));
    }
    warnings
}

/// Formats the conditions of the given `kinds` that the operation's instances report, one line
/// each.
fn condition_lines(answer: &v1::ExplainResponse, work: &v1::Work, kinds: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for one in answer.instances.iter().filter(|one| work.instances.contains(&one.instance)) {
        let all =
            one.fact.iter().flat_map(|fact| &fact.observation).flat_map(|seen| &seen.conditions);
        let matching = all.filter(|condition| kinds.contains(&condition.kind.as_str()));
        found.extend(matching.map(|condition| format!("{}: {}", one.instance, condition.detail)));
    }
    found
}

/// Note that is printed before a command changes the primary.
pub const UNLOGGED_TABLES_NOTE: &str =
    "note: unlogged tables are empty after a change of the primary";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_could_not_be_checked_do_not_pass_for_settings_in_force() {
        let work = v1::Work { instances: vec!["pg1".into(), "pg2".into()], ..Default::default() };
        let mut reporting = v1::InstanceView { instance: "pg1".into(), ..Default::default() };
        reporting.fact.get_or_insert_default().observation.get_or_insert_default();
        let silent = v1::InstanceView { instance: "pg2".into(), ..Default::default() };
        let answer =
            v1::ExplainResponse { instances: vec![reporting, silent], ..Default::default() };
        for (answer, unchecked) in [(Some(&answer), " on pg2;"), (None, " on pg1, pg2;")] {
            let warnings = settings_warnings(answer, &work);
            assert!(matches!(&warnings[..], [one] if one.contains(unchecked)), "{warnings:?}");
        }
    }
}

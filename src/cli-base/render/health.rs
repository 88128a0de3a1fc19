//! Renders service health summaries as text and JSON. The Raft leader evaluates the health, and
//! this module only formats and sorts the result.

use regent_core::spec::EngineKind;
use regent_rpc::convert::string_enums::{
    ExposureKind, InstanceState, ProblemSeverity, ServerRunState, WriteAvailability,
};
use regent_rpc::pb::v1::ServiceHealth;
use regent_rpc::pb::v1::service_health::{Exposure, Instance, Lag, NextFailover, Problem};
use serde_json::{Value, json};

use super::table::TextTable;
use super::{ids, json, logical_slots, text};

/// The severity names with their Nagios exit codes, most urgent first.
pub const SEVERITIES: [(&str, u8); 4] =
    [("critical", 2), ("unknown", 3), ("warning", 1), ("ok", 0)];
/// Maximum number of services whose problems the overview describes, so that losing a zone does not
/// scroll the table off the screen.
const MAX_DESCRIBED: usize = 10;
/// Indentation of the lines below a service's headline.
const INDENT: &str = "  ";

/// Returns the index of a severity in `SEVERITIES`. An unrecognized severity from a later release
/// ranks as `unknown`.
pub fn severity_rank(severity: &str) -> usize {
    SEVERITIES.iter().position(|(word, _)| *word == severity).unwrap_or(1)
}

/// Returns the service's engine. It defaults to PostgreSQL, because a Raft leader on an older
/// release reports none.
fn engine(it: &ServiceHealth) -> EngineKind {
    let mut others = [EngineKind::Driver, EngineKind::Exec].into_iter();
    others.find(|engine| engine.word() == it.engine).unwrap_or(EngineKind::Postgres)
}

/// True if writes are down or their status is unknown. In that case, the service's first problem is
/// the cause.
fn is_outage(it: &ServiceHealth) -> bool {
    !matches!(it.writes(), Some(WriteAvailability::Ok | WriteAvailability::Follows))
}

/// Renders the status of all services: first the outages with their causes, then a table with one
/// row per service, then the remaining problems.
pub fn overview(all: &[ServiceHealth]) -> String {
    let mut all: Vec<_> = all.iter().collect();
    all.sort_by_key(|it| severity_rank(&it.severity));
    let mut table =
        TextTable::new(["service", "writes", "primary", "replicating", "other region", "backup"])
            .fit_to_screen();
    for it in &all {
        let standbys: Vec<_> = it.instances.iter().filter(|one| one.name != it.primary).collect();
        let count = standbys.iter().filter(|one| one.replicates).count();
        let standbys = format!("{count} of {}", standbys.len());
        table.row([
            it.service.clone(),
            writes_cell(it),
            primary_cell(it),
            standbys,
            worst_region_lag_cell(it),
            backup_cell(it),
        ]);
    }
    all.retain(|it| !it.problems.is_empty());
    all.sort_by_key(|it| !is_outage(it));
    let mut parts =
        Vec::from_iter(all.iter().take(MAX_DESCRIBED).map(|it| render_headline_and_problems(it)));
    let outage_count = all.iter().take(MAX_DESCRIBED).filter(|it| is_outage(it)).count();
    parts.insert(outage_count, table.to_string());
    if let more @ 1.. = all.len().saturating_sub(MAX_DESCRIBED) {
        parts.push(format!(
            "{more} more services have problems or notes; see regent status SERVICE\n"
        ));
    }
    parts.join("\n")
}

/// Renders the health of one service and its instances.
pub fn service(it: &ServiceHealth) -> String {
    format!("{}\n{}", render_headline_and_problems(it), details(it))
}

/// Like `service`, but shows every problem and suggested action even during an outage.
pub fn render_full_service_health(it: &ServiceHealth) -> String {
    format!("{}\n{}", describe_all(it), details(it))
}

/// Renders the table of instances, and the data that a failure would lose.
fn details(it: &ServiceHealth) -> String {
    let table = match engine(it) {
        EngineKind::Postgres => instance_table(
            it,
            ["instance", "zone", "role", "state", "lag", "lag bytes", "to replay"],
        ),
        EngineKind::Driver => {
            instance_table(it, ["instance", "zone", "role", "state", "lag", "lag bytes"])
        }
        EngineKind::Exec => instance_table(it, ["instance", "zone", "role", "state"]),
    };
    if it.writes() == Some(WriteAvailability::Follows) {
        return table.to_string();
    }
    let mut parts = vec![table.to_string()];
    parts.extend(logical_slots::readiness_table(it));
    if engine(it) != EngineKind::Exec {
        let mut losses = TextTable::pairs();
        losses.pair(
            "Data loss if the primary is lost:",
            describe_potential_loss(it, FailureScenario::Primary),
        );
        losses.pair(
            "Data loss if its region is lost:",
            describe_potential_loss(it, FailureScenario::Region),
        );
        parts.push(losses.to_string());
    }
    parts.extend(
        it.next_failover.as_ref().map(|it| format!("{}\n", describe_failover_readiness(it))),
    );
    parts.join("\n")
}

/// Builds the table of instances. Only the first `N` columns are included, because the later ones
/// apply only to PostgreSQL.
fn instance_table<const N: usize>(it: &ServiceHealth, headings: [&'static str; N]) -> TextTable {
    let mut table = TextTable::new(headings).fit_to_screen();
    let behind = |name: &str| Vec::from_iter(it.instances.iter().filter(|one| one.relay == name));
    for one in behind("").into_iter().flat_map(|one| [vec![one], behind(&one.name)].concat()) {
        let is_primary = one.name == it.primary;
        let known = |cell: Option<String>| match is_primary {
            true => String::new(),
            false => cell.unwrap_or_else(|| "unknown".to_owned()),
        };
        let place = one.locality.clone().unwrap_or_default();
        let role = match (one.old_primary, one.sync) {
            (true, _) => "OLD PRIMARY",
            (false, true) => "sync standby",
            (false, false) if !behind(&one.name).is_empty() => "relay",
            (false, false) if !one.relay.is_empty() => &format!("└ standby of {}", one.relay),
            (false, false) => "standby",
        };
        let cells = [
            one.name.clone(),
            format!("{}/{}", place.region, place.zone),
            if is_primary { "primary" } else { role }.to_owned(),
            state_cell(one),
            known(one.lag.and_then(format_lag)),
            known(one.lag.and_then(format_lag_bytes)),
            known(one.replay_bytes.map(format_bytes)),
        ];
        table.row(std::array::from_fn::<_, N, _>(|column| cells[column].clone()));
    }
    table
}

/// Describes what would happen if the primary's host were lost, and how long ago the standbys'
/// readiness was tested.
pub fn describe_failover_readiness(it: &NextFailover) -> String {
    let what = it.what.as_ref().map_or("", |it| &it.text);
    match it.checked_ms {
        Some(ms) => {
            let age = format_duration(ms.next_multiple_of(1_000).max(1_000));
            format!("{what} The standbys' readiness was tested {age} ago.")
        }
        None if it.candidates.is_empty() => what.to_owned(),
        None => {
            format!("{what} Some standbys have not yet tested their login to the other instances.")
        }
    }
}

/// Returns one sentence that states whether the service accepts writes.
pub fn headline(it: &ServiceHealth) -> String {
    let since = match it.since_exact {
        true => format!(
            "{} (since {})",
            format_state_duration(it),
            text::timestamp_to_second(it.since_ms)
        ),
        false => format!("at least {}", format_duration(it.at_ms.saturating_sub(it.since_ms))),
    };
    match it.writes() {
        Some(WriteAvailability::Ok) => format!("{} takes writes.", it.service),
        Some(WriteAvailability::Follows) => {
            format!("{} replicates from an external primary, and takes no writes.", it.service)
        }
        Some(WriteAvailability::Down) => {
            format!("{} is DOWN: no confirmed write for {since}.", it.service)
        }
        _ => format!("{}: writes are UNKNOWN for {since}.", it.service),
    }
}

/// Renders a service's headline and problems. During an outage, the cause and its fix come first,
/// other problems get a suggested action only if they are critical, and minor problems are only
/// counted.
pub fn render_headline_and_problems(it: &ServiceHealth) -> String {
    if !is_outage(it) {
        return describe_all(it);
    }
    let (mut lines, mut steps) = (format!("{}\n", headline(it)), Vec::new());
    for (at, problem) in it.problems.iter().filter(|problem| !problem.minor).enumerate() {
        lines += &format!(
            "{INDENT}{}: {}\n",
            if at == 0 { "Cause" } else { "Also" },
            problem_text(problem)
        );
        let is_needed = steps.is_empty() || problem.severity == "critical";
        if let Some(next) = problem.next.as_ref().filter(|next| is_needed && !steps.contains(next))
        {
            lines += &format!("{INDENT}Next: {}\n", next.text);
            steps.push(next);
        }
    }
    let minor = match it.problems.iter().filter(|problem| problem.minor).count() {
        0 => return lines,
        1 => "1 minor problem or note is".to_owned(),
        count => format!("{count} minor problems or notes are"),
    };
    format!("{lines}{INDENT}{minor} not shown: regent explain {}\n", it.service)
}

/// Renders a service's headline and every problem with its suggested action.
fn describe_all(it: &ServiceHealth) -> String {
    let (mut lines, mut steps) = (format!("{}\n", headline(it)), Vec::new());
    for problem in &it.problems {
        // During an outage the headline already conveys the severity, so the prefix is omitted.
        let is_urgent =
            problem.severity == "critical" && it.writes() == Some(WriteAvailability::Ok);
        lines += &format!(
            "{INDENT}- {}{}\n",
            if is_urgent { "CRITICAL: " } else { "" },
            problem_text(problem)
        );
        if let Some(next) = problem.next.as_ref().filter(|next| !steps.contains(next)) {
            lines += &format!("{INDENT}  Next: {}\n", next.text);
            steps.push(next);
        }
    }
    lines
}

/// Returns a problem's description on one line. The text may quote a server or an operator.
pub fn problem_text(problem: &Problem) -> String {
    problem.what.as_ref().map(|it| it.text.replace('\n', " ")).unwrap_or_default()
}

/// Formats a duration in milliseconds with at most two units, such as `3m 20s`.
pub fn format_duration(ms: u64) -> String {
    match ms / 1_000 {
        _ if ms == 0 => "0s".to_owned(),
        ..10 => format!("{:.1}s", ms.div_ceil(100) as f64 / 10.0),
        s @ 10..60 => format!("{s}s"),
        s @ 60..3_600 => format!("{}m {}s", s / 60, s % 60),
        s @ 3_600..86_400 => format!("{}h {}m", s / 3_600, s / 60 % 60),
        s => format!("{}d {}h", s / 86_400, s / 3_600 % 24),
    }
}

fn format_bounded_duration(is_lower_bound: bool, ms: u64) -> String {
    format!("{}{}", if is_lower_bound { ">" } else { "" }, format_duration(ms))
}

fn format_state_duration(it: &ServiceHealth) -> String {
    format_bounded_duration(!it.since_exact, it.at_ms.saturating_sub(it.since_ms))
}

/// Formats replication lag as a time. Returns `None` for a lower bound of zero, which carries no
/// information and would read as "no lag".
fn format_lag(lag: Lag) -> Option<String> {
    (!lag.lower_bound || lag.ms > 0).then(|| format_bounded_duration(lag.lower_bound, lag.ms))
}

/// Formats replication lag in bytes. Returns `None` for a lower bound of zero.
fn format_lag_bytes(lag: Lag) -> Option<String> {
    match lag.lower_bound {
        true => (lag.bytes > 0).then(|| format!(">{}", format_bytes(lag.bytes))),
        false => Some(format_bytes(lag.bytes)),
    }
}

/// Formats a size with a binary unit, such as `1.50 MiB`.
pub fn format_bytes(count: u64) -> String {
    indicatif::HumanBytes(count).to_string()
}

fn has_problem(it: &ServiceHealth, code: &str) -> bool {
    it.problems.iter().filter_map(|problem| problem.what.as_ref()).any(|what| what.code == code)
}

/// Returns the overview's "writes" cell. It identifies a specific warning only if that warning
/// concerns the writes themselves.
fn writes_cell(it: &ServiceHealth) -> String {
    match it.writes() {
        Some(WriteAvailability::Ok) if has_problem(it, "health_unprotected") => {
            "ok, UNPROTECTED".to_owned()
        }
        Some(WriteAvailability::Ok) if it.severity() == Some(ProblemSeverity::Critical) => {
            "ok, CRITICAL".to_owned()
        }
        Some(WriteAvailability::Ok) if it.severity() != Some(ProblemSeverity::Ok) => {
            "ok, see notes".to_owned()
        }
        Some(WriteAvailability::Ok) => "ok".to_owned(),
        Some(WriteAvailability::Follows) => "follows a source".to_owned(),
        _ => format!("{} {}", it.writes.to_uppercase(), format_state_duration(it)),
    }
}

/// Returns the overview's "primary" cell: the primary's name with its region if it is running, or
/// with its state otherwise.
fn primary_cell(it: &ServiceHealth) -> String {
    let Some(one) = it.instances.iter().find(|one| one.name == it.primary) else {
        return String::new();
    };
    let (name, place) = (&one.name, one.locality.clone().unwrap_or_default());
    match one.state() {
        _ if has_problem(it, "health_host_silent") || has_problem(it, "health_region_silent") => {
            format!("{name}: unreachable")
        }
        Some(InstanceState::Runs(ServerRunState::Primary)) => format!("{name} ({})", place.region),
        Some(InstanceState::Silent) => format!("{name}: no report"),
        Some(InstanceState::Runs(ServerRunState::Standby)) => format!("{name}: in recovery"),
        _ => format!("{name}: {}", one.state),
    }
}

fn worst_region_lag_cell(it: &ServiceHealth) -> String {
    let worst = it.regions.iter().max_by_key(|region| {
        (region.lag.and_then(format_lag).is_none(), region.lag.map(|behind| behind.ms))
    });
    worst.filter(|_| engine(it) != EngineKind::Exec).map_or_else(String::new, |region| match region
        .lag
        .and_then(format_lag)
    {
        Some(behind) => format!("{}: {behind} behind", region.name),
        None => format!("{}: lag unknown", region.name),
    })
}

fn backup_cell(it: &ServiceHealth) -> String {
    match it.restorable.as_ref().map(|known| known.newest_backup_ms) {
        Some(Some(at)) => format!("{} ago", format_duration(it.at_ms.saturating_sub(at))),
        Some(None) => "none".to_owned(),
        // Regent takes backups only of PostgreSQL.
        None if engine(it) != EngineKind::Postgres => String::new(),
        None => "unknown".to_owned(),
    }
}

fn state_cell(one: &Instance) -> String {
    match (one.state(), one.report_age_ms) {
        (Some(InstanceState::Silent), Some(ms)) => format!("no report for {}", format_duration(ms)),
        (Some(InstanceState::Silent), None) => "no report".to_owned(),
        _ => one.state.clone(),
    }
}

/// The hypothetical failure for which data loss is estimated.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FailureScenario {
    Primary,
    Region,
}

fn describe_potential_loss(it: &ServiceHealth, lost: FailureScenario) -> String {
    let loss: Option<&Exposure> = match lost {
        FailureScenario::Primary => it.primary_loss.as_ref(),
        FailureScenario::Region => it.region_loss.as_ref(),
    };
    let unit = if engine(it) == EngineKind::Postgres { "commit" } else { "write" };
    match loss.map(|it| (it.kind(), it.lag)) {
        Some((ExposureKind::Nothing, _)) => {
            format!("none; a standby has every acknowledged {unit}")
        }
        Some((ExposureKind::About, Some(behind))) if behind.lower_bound && behind.ms == 0 => {
            format!("unknown; the primary may have accepted {unit}s since its last report")
        }
        Some((ExposureKind::About, Some(behind))) if behind.lower_bound => {
            format!("more than {} of {unit}s (it may be much more)", format_duration(behind.ms))
        }
        Some((ExposureKind::About, Some(behind))) => {
            format!(
                "about {} of {unit}s ({})",
                format_duration(behind.ms),
                potential_loss_reason(it, lost)
            )
        }
        Some((ExposureKind::NoStandby, _)) => {
            "everything that is not in a backup; no standby would be left".to_owned()
        }
        _ => "unknown".to_owned(),
    }
}

/// Explains why a failure would lose the commits that a standby has not received. It blames
/// asynchronous replication only if no synchronous standby would survive.
fn potential_loss_reason(it: &ServiceHealth, lost: FailureScenario) -> &'static str {
    let region = |one: &Instance| one.locality.as_ref().map(|place| place.region.clone());
    let home = it.instances.iter().find(|one| one.name == it.primary).and_then(region);
    let survives = |one: &Instance| lost == FailureScenario::Primary || region(one) != home;
    if it.problems.iter().any(|problem| problem.code == "commits_unprotected") {
        "commits do not wait for a standby"
    } else if it.instances.iter().any(|one| one.sync && survives(one)) {
        "unless a synchronous standby returns"
    } else if it.instances.iter().any(|one| one.sync) {
        "other regions replicate asynchronously"
    } else {
        "asynchronous replication"
    }
}

/// Returns a problem as JSON. A Raft leader on an older release provides only the severity and the
/// descriptive text.
pub fn problem_as_json(it: &Problem) -> Value {
    let [what, next] = [&it.what, &it.next].map(|reason| reason.as_ref().map(json::reason));
    let [code, instance, runbook] =
        [&it.code, &it.instance, &it.runbook].map(|it| Some(it).filter(|it| !it.is_empty()));
    json!({
        "code": code,
        "severity": it.severity,
        "planned": it.planned,
        "minor": it.minor,
        "instance": instance,
        "operation": it.operation,
        "since_ms": it.since_ms,
        "what": what,
        "next": next,
        "runbook": runbook,
    })
}

/// Returns a service's health summary as JSON.
pub fn as_json(it: &ServiceHealth) -> Value {
    let lag = |it: Lag| json!({ "ms": it.ms, "bytes": it.bytes, "lower_bound": it.lower_bound });
    let exposure = |it: &Exposure| json!({ "kind": it.kind, "lag": it.lag.map(lag) });
    let instance = |it: &Instance| {
        json!({
            "name": it.name,
            "locality": ids::locality_json(&it.locality),
            "sync": it.sync,
            "state": it.state,
            "replicates": it.replicates,
            "report_age_ms": it.report_age_ms,
            "lag": it.lag.map(lag),
            "replay_bytes": it.replay_bytes,
            "logical_slots": logical_slots::as_json(it.logical_slots.as_ref()),
            "old_primary": it.old_primary,
            "relay": Some(&it.relay).filter(|name| !name.is_empty()),
            "agent_version": it.agent_version,
            "fencer_version": it.fencer_version,
            "stop": Some(&it.stop).filter(|word| !word.is_empty()),
        })
    };
    let next = |it: &NextFailover| {
        json!({
            "text": describe_failover_readiness(it),
            "outcome": it.outcome,
            "candidates": it.candidates,
            "loss_ms": it.loss_ms,
            "takes_writes": it.takes_writes,
            "replay_ms": it.replay_ms,
            "checked_ms": it.checked_ms,
            "logical_slots": logical_slots::as_json(it.logical_slots.as_ref()),
        })
    };
    let regions = it.regions.iter().map(|it| json!({ "name": it.name, "lag": it.lag.map(lag) }));
    json!({
        "service": it.service,
        "engine": Some(&it.engine).filter(|word| !word.is_empty()),
        "at_ms": it.at_ms,
        "writes": it.writes,
        "since_ms": it.since_ms,
        "since_exact": it.since_exact,
        "severity": it.severity,
        "primary": it.primary,
        "instances": Value::from_iter(it.instances.iter().map(instance)),
        "regions": Value::from_iter(regions),
        "primary_loss": it.primary_loss.as_ref().map(exposure),
        "region_loss": it.region_loss.as_ref().map(exposure),
        "problems": Value::from_iter(it.problems.iter().map(problem_as_json)),
        "next_failover": it.next_failover.as_ref().map(next),
    })
}

//! `regent verify`: starts a comparison of the data on all instances of a service, or on both sites
//! of an active-active pair, and prints the report.

use std::time::{Duration, Instant};

use regent_core::state::version::DATA_VERIFICATION_LEVEL;
use regent_core::verify::DatabaseAspect;
use regent_rpc::convert::string_enums::VerificationState;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliErrorKind, CliResult};
use crate::level::require_feature_level;
use crate::render::text;

/// Minimum and maximum poll interval. The interval grows with the time already waited.
const POLL_INTERVAL_RANGE: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(250)];
/// The command gives up when no coordinator has responded for this long. The verification itself
/// continues.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);
const NEW_BACKUP_HINT: &str = "the earlier differences are repaired, but existing backups may still contain \
    them: take a new full backup, with `regent database backup SERVICE --type full`";

/// Options of `verify`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent verify orders
  regent verify orders --deep --max-mib-s 50
  regent verify orders --show -o json | jq .differences

The exit code is 0 only if all data was compared and is identical on all instances. Clients can
keep writing during the verification. To stop it, run `regent operations abort`.
")]
pub struct VerifyArgs {
    /// Name of a service, or of an active-active pair of sites
    service: String,
    /// Also check tables and indexes for damage, with amcheck
    #[arg(long)]
    deep: bool,
    /// Limit the read rate on each server to this many MiB per second; default: no limit
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..))]
    max_mib_s: Option<u32>,
    /// Reason for this action, which is recorded in the audit log
    #[arg(long, default_value = "on request", hide_default_value = true)]
    reason: String,
    /// Show the report of the latest verification, waiting for it if necessary, instead of starting
    /// one
    #[arg(long, conflicts_with_all = ["deep", "max_mib_s", "reason"])]
    show: bool,
    /// Return immediately, without waiting for the result
    #[arg(long)]
    no_wait: bool,
}

/// Runs `regent verify`.
pub async fn run(context: &CommandContext, args: VerifyArgs) -> CliResult {
    let (cluster, service) = (ClusterClient::open(&context.globals)?, &args.service);
    require_feature_level(&cluster, "a verification", DATA_VERIFICATION_LEVEL).await?;
    let mut now = match args.show {
        true => fetch_latest(&cluster, service, false).await?,
        false => begin(&cluster, &args).await?,
    };
    if !args.no_wait {
        now = wait_for_result(context, &cluster, service, now).await?;
    }
    // Release 0.2.0 reports the data as equal even if some rows changed too often to be compared.
    if now.state() == VerificationState::Equal
        && now.findings.as_ref().is_some_and(|it| it.busy_row_count > 0)
    {
        now.state = VerificationState::Incomplete.into();
    }
    let mut no_keys = None;
    if now.state() == VerificationState::Differs {
        match fetch_latest(&cluster, service, true).await {
            Ok(with_keys) if with_keys.id == now.id => now = with_keys,
            Ok(_) => {}
            Err(error) => no_keys = error.causes.first().cloned(),
        }
    }
    context.out.print(|| as_json(service, &now), || as_text(service, &now, no_keys.as_deref()));
    let id = now.id;
    match now.state() {
        VerificationState::Open => Ok(()),
        VerificationState::Equal if now.earlier.is_empty() => Ok(()),
        VerificationState::Aborted => {
            Err(CliError::refused(format!("verification {id} was aborted")))
        }
        VerificationState::Incomplete => {
            Err(CliError::refused(format!("some data of {service} was not compared"))
                .hint("fix the causes that the report lists, and verify again"))
        }
        _ => Err(CliError::refused(format!("the copies of {service} differ"))
            .hint("repair them as the report says, verify again, and then take a new full backup")),
    }
}

async fn begin(cluster: &ClusterClient, args: &VerifyArgs) -> CliResult<v1::Verification> {
    let request = v1::BeginVerificationRequest {
        request: cluster.next_request_id(),
        service: args.service.clone(),
        effort: Some(v1::VerifyEffort { deep: args.deep, max_mib_s: args.max_mib_s.unwrap_or(0) }),
        reason: args.reason.clone(),
    };
    let answer = cluster.call_write("start the verification", method::BEGIN_VERIFICATION, &request);
    Ok(answer.await?.verification.unwrap_or_default())
}

async fn fetch_latest(
    cluster: &ClusterClient,
    service: &str,
    with_keys: bool,
) -> CliResult<v1::Verification> {
    let method = if with_keys { method::SHOW_VERIFICATION_KEYS } else { method::SHOW_VERIFICATION };
    let request = v1::ShowVerificationRequest { service: service.to_owned() };
    let answer = cluster.call("show the verification", method, &request);
    answer.await?.verification.ok_or_else(|| {
        CliError::refused(format!("{service} has had no verification"))
            .hint(format!("run `regent verify {service}`"))
    })
}

async fn wait_for_result(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: &str,
    mut now: v1::Verification,
) -> CliResult<v1::Verification> {
    let (id, begun, mut printed) = (now.id, Instant::now(), String::new());
    let mut last_response = begun;
    while now.state() == VerificationState::Open {
        if now.summary != printed {
            printed.clone_from(&now.summary);
            context.out.note(&format!("verification {id}: {printed}"));
        }
        tokio::time::sleep(
            (begun.elapsed() / 20).clamp(POLL_INTERVAL_RANGE[0], POLL_INTERVAL_RANGE[1]),
        )
        .await;
        match fetch_latest(cluster, service, false).await {
            Ok(next) if next.id == id => (now, last_response) = (next, Instant::now()),
            Ok(_) => {
                return Err(CliError::refused(format!(
                    "a newer verification has started since verification {id}"
                ))
                .hint(format!("`regent operations show {service} {id}` has the result")));
            }
            Err(error)
                if error.kind == CliErrorKind::Unreachable
                    && last_response.elapsed() < UNREACHABLE_TIMEOUT => {}
            Err(error) => {
                return Err(error.hint(format!(
                    "the verification continues without this command; follow it with `regent \
                     verify {service} --show`"
                )));
            }
        }
    }
    Ok(now)
}

fn as_json(service: &str, it: &v1::Verification) -> Value {
    let found = it.findings.clone().unwrap_or_default();
    let differences = |all: &[v1::Difference]| {
        let one = |it: &v1::Difference| {
            json!({
                "at": it.at, "aspect": it.aspect, "object": it.object, "detail": it.detail,
                "keys": it.keys, "repair": it.repair,
            })
        };
        all.iter().map(one).collect::<Vec<_>>()
    };
    let omission = |it: &v1::Omission| json!({ "at": it.at, "object": it.object, "why": it.why });
    json!({
        "service": service, "id": it.id, "state": it.state, "summary": it.summary, "by": it.by,
        "reason": it.reason, "primary": it.runner, "deep": it.effort.is_some_and(|it| it.deep),
        "began": text::timestamp(it.began_ms), "took_ms": it.ended_ms.checked_sub(it.began_ms),
        "tables": found.table_count, "rows": found.row_count, "busy_rows": found.busy_row_count,
        "difference_count": found.difference_count, "differences": differences(&found.differences),
        "left_out_count": found.omission_count,
        "left_out": found.omissions.iter().map(omission).collect::<Vec<_>>(),
        "delayed": found.delayed, "earlier_differences": differences(&it.earlier),
        "confirms_repair": it.confirms_repair,
    })
}

/// Formats the verification report. `no_keys` is the reason, if any, why the keys of differing rows
/// could not be fetched.
fn as_text(service: &str, it: &v1::Verification, no_keys: Option<&str>) -> String {
    let took = it.ended_ms.checked_sub(it.began_ms).map(|ms| ms as f64 / 1e3);
    let took = took.map(|seconds| format!(" after {seconds:.1} s")).unwrap_or_default();
    let (id, at, by) = (it.id, text::timestamp_to_second(it.began_ms), &it.by);
    let mut lines = vec![
        format!("verification {id} of {service}, requested by {by} at {at}: {}", it.reason),
        format!("{}{took}: {}", it.state, it.summary).trim_end_matches([':', ' ']).to_owned(),
    ];
    let found = it.findings.clone().unwrap_or_default();
    let listed = found.differences.iter().map(|one| ("", one));
    let all: Vec<_> = listed.chain(it.earlier.iter().map(|one| ("found earlier, ", one))).collect();
    for (at, (when, one)) in all.iter().enumerate() {
        lines.push(format!("{when}{} on {}: {}: {}", one.aspect, one.at, one.object, one.detail));
        lines.extend(one.keys.iter().map(|key| format!("  {key}")));
        if one.aspect() == Some(DatabaseAspect::Rows) && one.keys.is_empty() && when.is_empty() {
            let gone = "the table has no key, or the agent has restarted since";
            lines.push(format!(
                "  cannot list the keys of the differing rows: {}",
                no_keys.unwrap_or(gone)
            ));
        }
        if all.get(at + 1).is_none_or(|(_, next)| next.repair != one.repair) {
            lines.push(format!("  repair: {}", one.repair));
        }
    }
    let more = |count: u64, listed: usize, what: &str| {
        let more = count.saturating_sub(listed as u64);
        (more > 0).then(|| format!("{more} more {what}"))
    };
    lines.extend(more(found.difference_count, found.differences.len(), "differences"));
    for one in &found.omissions {
        let object = if one.object.is_empty() { "everything" } else { &one.object };
        lines.push(format!("not compared on {}: {object}: {}", one.at, one.why));
    }
    lines.extend(more(found.omission_count, found.omissions.len(), "objects were not compared"));
    lines.extend(
        found
            .delayed
            .iter()
            .map(|name| format!("{name} is a delayed standby, and is not compared")),
    );
    if found.busy_row_count > 0 {
        let count = found.busy_row_count;
        lines.push(format!(
            "{count} rows changed during each attempt to compare them, and were not \
            compared"
        ));
    }
    if it.confirms_repair {
        lines.push(NEW_BACKUP_HINT.to_owned());
    }
    lines.join("\n")
}

//! `regent slo`: sets the recovery and availability targets of service tiers, and reports how well
//! each service has met them.

use regent_core::state::recovery::FULL_AVAILABILITY_PPM;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::duration::{format_rounded, parse_ms};
use crate::error::CliResult;
use crate::level::connect_for_drills;
use crate::render::table::TextTable;
use crate::render::text;

/// The verbs of `slo`.
#[derive(Debug, clap::Subcommand)]
pub enum SloCommand {
    /// Show availability, error budget and the last drill; with a service name, also list its
    /// outages
    Report {
        /// The service; default: all
        #[arg(default_value = "", hide_default_value = true)]
        service: String,
        /// Report on this many past days
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=3_660))]
        days: u32,
    },
    /// Set the recovery targets of a service tier. Any target that you omit is removed
    SetTargets {
        /// Service tier, from 0 (most important) to 9
        tier: u32,
        /// Recovery time objective: the longest acceptable outage, such as 10s
        #[arg(long, value_name = "DURATION", value_parser = parse_ms)]
        rto: Option<u64>,
        /// Recovery point objective: the longest acceptable span of lost writes, such as 0s
        #[arg(long, value_name = "DURATION", value_parser = parse_ms)]
        rpo: Option<u64>,
        /// Percentage of the time in which a service must accept writes, such as 99.95
        #[arg(long, value_name = "PERCENT", value_parser = parse_percent_as_ppm)]
        availability: Option<u32>,
        /// Maximum time since the last successful drill, such as 90d
        #[arg(long, value_name = "DURATION", value_parser = parse_ms)]
        max_drill_age: Option<u64>,
    },
}

fn parse_percent_as_ppm(text: &str) -> Result<u32, &'static str> {
    match text.trim_end_matches('%').parse::<f64>() {
        Ok(percent @ 0.0..=100.0) => {
            Ok((percent * f64::from(FULL_AVAILABILITY_PPM / 100)).round() as u32)
        }
        _ => Err("write a percentage from 0 to 100, such as 99.95"),
    }
}

fn ppm_to_percent(ppm: u32) -> f64 {
    f64::from(ppm) / f64::from(FULL_AVAILABILITY_PPM / 100)
}

/// Runs a subcommand of `regent slo`.
pub async fn run(context: &CommandContext, verb: SloCommand) -> CliResult {
    let cluster = connect_for_drills(context, "recovery").await?;
    match verb {
        SloCommand::Report { service, days } => report(context, &cluster, &service, days).await,
        SloCommand::SetTargets { tier, rto, rpo, availability, max_drill_age } => {
            let recovery = Some(v1::RecoveryTargets { rto_ms: rto, rpo_ms: rpo });
            let targets = v1::TierTargets {
                tier,
                recovery,
                availability_ppm: availability,
                max_drill_age_ms: max_drill_age,
            };
            let request = v1::SetTargetsRequest {
                request: cluster.next_request_id(),
                targets: Some(targets),
            };
            cluster.call_write("set the targets", method::SET_TARGETS, &request).await?;
            context.out.table(|| targets_json(targets), || targets_table([targets]));
            Ok(())
        }
    }
}

/// Fetches the outage reports for the last `days` days. An empty `service` selects all services.
pub async fn fetch_outage_reports(
    cluster: &ClusterClient,
    service: &str,
    days: u32,
) -> CliResult<Vec<v1::Recovery>> {
    let request = v1::ShowRecoveryRequest { service: service.into(), days, after: String::new() };
    Ok(cluster.list_all_pages("read the outages", method::SHOW_RECOVERY, request).await?.services)
}

async fn report(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: &str,
    days: u32,
) -> CliResult {
    let all = fetch_outage_reports(cluster, service, days).await?;
    let mut tiers: Vec<_> = all.iter().filter_map(|it| it.targets).collect();
    tiers.sort_by_key(|it| it.tier);
    tiers.dedup();
    let head = format!("{}\n{}", targets_table(tiers), table(&all));
    context.out.print(
        || json!({ "days": days, "services": Value::from_iter(all.iter().map(as_json)) }),
        || match &all[..] {
            [one] if !one.outages.is_empty() => format!("{head}\n{}", outages_table(one)),
            _ => head,
        },
    );
    for it in all.iter().filter(|it| it.partial) {
        context.out.note(&format!(
            "warning: the report on {} is incomplete, because its older outages are no longer \
             stored; use a smaller --days",
            it.service
        ));
    }
    Ok(())
}

fn outage_duration_ms(outage: &v1::recovery::Outage) -> u64 {
    outage.time.map_or(0, |time| time.until_ms.saturating_sub(time.from_ms))
}

fn format_duration(ms: Option<u64>) -> String {
    ms.map(format_rounded).unwrap_or_default()
}

fn targets_json(it: v1::TierTargets) -> Value {
    let recovery = it.recovery.unwrap_or_default();
    json!({
        "tier": it.tier,
        "rto_ms": recovery.rto_ms,
        "rpo_ms": recovery.rpo_ms,
        "availability_percent": it.availability_ppm.map(ppm_to_percent),
        "max_drill_age_ms": it.max_drill_age_ms,
    })
}

fn targets_table(all: impl IntoIterator<Item = v1::TierTargets>) -> TextTable {
    let mut table =
        TextTable::new(["tier", "rto", "rpo", "availability", "max drill age"]).fit_to_screen();
    for it in all {
        let (recovery, share) = (
            it.recovery.unwrap_or_default(),
            it.availability_ppm.map(|ppm| format!("{} %", ppm_to_percent(ppm))),
        );
        table.row([
            it.tier.to_string(),
            format_duration(recovery.rto_ms),
            format_duration(recovery.rpo_ms),
            share.unwrap_or_default(),
            format_duration(it.max_drill_age_ms),
        ]);
    }
    table
}

pub fn as_json(it: &v1::Recovery) -> Value {
    let outage = |it: &v1::recovery::Outage| {
        json!({
            "began_at_ms": it.time.map(|time| time.from_ms),
            "detect_ms": it.detect_ms,
            "recover_ms": outage_duration_ms(it),
            "cause": it.cause,
            "operation": (it.operation > 0).then_some(it.operation),
            "lost_ms": it.lost_ms,
            "discarded_count": it.discarded_count,
            "planned_ms": it.planned_ms,
            "approval_ms": it.approval_ms,
            "missed": it.missed,
        })
    };
    json!({
        "service": it.service,
        "targets": it.targets.map(targets_json),
        "availability_percent": ppm_to_percent(it.availability_ppm),
        "down_ms": it.down_ms,
        "approval_ms": approval_wait_ms(it),
        "observed_ms": it.observed_ms,
        "budget_ms": it.budget_ms,
        "partial": it.partial,
        "drill_age_ms": it.drill_age_ms,
        "drill_due": it.drill_due,
        "outages": Value::from_iter(it.outages.iter().map(outage)),
    })
}

/// Returns the total time, in milliseconds, that the service's outages spent waiting for approval.
fn approval_wait_ms(of: &v1::Recovery) -> u64 {
    of.outages.iter().map(|it| it.approval_ms).sum()
}

fn table(all: &[v1::Recovery]) -> TextTable {
    let mut table = TextTable::new([
        "service",
        "tier",
        "outages",
        "missed",
        "down",
        "approvers",
        "availability",
        "over",
        "budget left",
        "last drill",
    ])
    .fit_to_screen();
    for it in all {
        let left = it
            .budget_ms
            .map(|ms| ms.checked_sub(it.down_ms).map_or("none".to_owned(), format_rounded));
        let drill =
            it.drill_age_ms.map_or("never".to_owned(), |ms| format!("{} ago", format_rounded(ms)));
        table.row([
            it.service.clone(),
            it.targets.unwrap_or_default().tier.to_string(),
            it.outages.len().to_string(),
            it.outages.iter().filter(|it| !it.missed.is_empty()).count().to_string(),
            format_rounded(it.down_ms),
            format_duration(Some(approval_wait_ms(it)).filter(|ms| *ms > 0)),
            match it.observed_ms {
                Some(0) => "unknown".to_owned(),
                _ => format!("{} %", ppm_to_percent(it.availability_ppm)),
            },
            format_duration(it.observed_ms),
            left.unwrap_or_default(),
            drill + if it.drill_due { ": due" } else { "" },
        ]);
    }
    table
}

fn outages_table(of: &v1::Recovery) -> TextTable {
    let mut table = TextTable::new([
        "began",
        "cause",
        "detected",
        "recovered",
        "approvers",
        "lost at most",
        "discarded",
        "maintenance",
        "missed",
    ])
    .fit_to_screen();
    for it in &of.outages {
        table.row([
            text::timestamp_to_second(it.time.unwrap_or_default().from_ms),
            it.cause.clone(),
            // A Raft leader that was elected during the outage did not see it begin, so the
            // detection time is unknown.
            if it.detect_ms == 0 { "unknown".to_owned() } else { format_rounded(it.detect_ms) },
            format_rounded(outage_duration_ms(it)),
            format_duration(Some(it.approval_ms).filter(|ms| *ms > 0)),
            it.lost_ms.map_or("unknown".to_owned(), format_rounded),
            it.discarded_count.map(|count| format!("{count} commits")).unwrap_or_default(),
            format_duration(Some(it.planned_ms).filter(|ms| *ms > 0)),
            it.missed.join("; "),
        ]);
    }
    table
}

//! `regent simulate`: predicts, from the live cluster state, what the Raft leader would do after
//! the given failures. It changes nothing.

use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use crate::context::CommandContext;
use crate::duration;
use crate::error::CliResult;
use crate::level::connect_for_drills;
use crate::render::table::TextTable;
use crate::render::{approval_request, logical_slots};

/// Options of `simulate`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent simulate orders --host-down pg1
  regent simulate orders --host-down pg1 --lag pg2=30s
  regent simulate --zone-down b
  regent simulate --region-down eu -o json

All the failures that you specify happen at the same time. The times in the output are measured
from the moment when the leading coordinator detects them.
")]
#[command(group = clap::ArgGroup::new("faults").required(true).multiple(true))]
pub struct SimulateArgs {
    /// The service; default: all affected services
    #[arg(default_value = "", hide_default_value = true)]
    service: String,
    /// Simulate the loss of this instance's host, including any coordinator and other instances on
    /// it
    #[arg(long = "host-down", alias = "kill")]
    #[arg(value_name = "INSTANCE", value_delimiter = ',', group = "faults")]
    kill: Vec<String>,
    /// Simulate a crash of this instance's postmaster while its agent keeps running
    #[arg(long, value_name = "INSTANCE", value_delimiter = ',', group = "faults")]
    crash: Vec<String>,
    /// Simulate the loss of all instances and coordinators in this zone
    #[arg(long, value_name = "[REGION/]ZONE", value_delimiter = ',', group = "faults")]
    zone_down: Vec<String>,
    /// Simulate the loss of all instances and coordinators in this region
    #[arg(long, value_name = "REGION", value_delimiter = ',', group = "faults")]
    region_down: Vec<String>,
    /// Simulate replication lag on a standby, such as pg2=30s
    #[arg(
        long,
        value_name = "INSTANCE=TIME",
        value_delimiter = ',',
        value_parser = parse_lag,
        group = "faults"
    )]
    lag: Vec<(String, u64)>,
}

fn parse_lag(text: &str) -> Result<(String, u64), String> {
    let (name, time) =
        text.split_once('=').ok_or("write an instance and a time, such as pg2=30s")?;
    Ok((name.to_owned(), duration::parse_ms(time)?))
}

/// Runs `regent simulate`.
pub async fn run(context: &CommandContext, args: SimulateArgs) -> CliResult {
    let cluster = connect_for_drills(context, "simulate").await?;
    let zones = args.zone_down.iter().map(|it| it.split_once('/').unwrap_or(("", it)));
    let areas = zones.chain(args.region_down.iter().map(|it| (it.as_str(), "")));
    let down = areas
        .map(|(region, zone)| v1::Locality {
            region: region.into(),
            zone: zone.into(),
            host: String::new(),
        })
        .collect();
    let SimulateArgs { service, kill, crash, lag, .. } = args;
    let request = v1::SimulateRequest {
        service,
        kill,
        crash,
        down,
        lag_ms: lag.into_iter().collect(),
        after: String::new(),
    };
    let answer = cluster.list_all_pages("simulate", method::SIMULATE, request).await?;
    let (all, has_majority) = (answer.forecasts, answer.nodes_keep_majority);
    let services = || Value::from_iter(all.iter().map(as_json));
    context.out.print(
        || json!({ "nodes_keep_majority": has_majority, "services": services() }),
        || match &all[..] {
            [] => "no service is affected".to_owned(),
            [one] => forecast_text(one),
            all => table(all).to_string(),
        },
    );
    // The table of several services has no column for the slots.
    for it in all.iter().filter(|_| all.len() > 1) {
        if let Some(warning) = slot_warning(it) {
            context.out.note(&format!("warning: {}: {warning}", it.service));
        }
    }
    if !has_majority {
        context.out.note("warning: the coordinators would lose their majority");
    }
    Ok(())
}

/// Describes the logical slots that would not be ready on the new primary.
pub(super) fn slot_warning(it: &v1::Forecast) -> Option<&str> {
    Some(&it.logical_slots.as_ref()?.warning.as_ref()?.text)
}

pub fn as_json(it: &v1::Forecast) -> Value {
    let (loss, terms) =
        (it.loss.unwrap_or_default(), it.question.as_ref().and_then(|asked| asked.terms.as_ref()));
    let approvals = terms.map(|terms| {
        json!({
            "rules": approval_request::rules_json(terms.rules.as_ref()),
            "overrides": terms.overrides,
            "likely_loss_ms": terms.likely_ms,
        })
    });
    let plan = it.plan.iter().map(|line| json!({ "after_ms": line.after_ms, "text": line.text }));
    json!({
        "service": it.service,
        "outcome": it.outcome,
        "summary": it.summary,
        "candidates": it.candidates,
        "loss": { "ms": loss.ms, "bytes": loss.bytes },
        "takes_writes": it.takes_writes,
        "pause_ms": it.pause_ms,
        "blocker": (!it.blocker.is_empty()).then_some(&it.blocker),
        "doubt": (!it.doubt.is_empty()).then_some(&it.doubt),
        "approvals": approvals,
        "logical_slots": logical_slots::as_json(it.logical_slots.as_ref()),
        "plan": Value::from_iter(plan),
    })
}

fn forecast_cells(it: &v1::Forecast) -> [String; 6] {
    let terms = it.question.as_ref().and_then(|asked| asked.terms.as_ref());
    let approvals = terms.map(|terms| {
        format!(
            "{}, overriding {}",
            approval_request::required_approvers(terms),
            terms.overrides.join(", ")
        )
    });
    let loss = if it.candidates.is_empty() {
        String::new()
    } else {
        approval_request::describe_possible_data_loss(it.loss.as_ref())
    };
    let writes = match (it.takes_writes, it.pause_ms) {
        (false, _) => "stop".to_owned(),
        _ if !it.doubt.is_empty() => "uncertain".to_owned(),
        (true, Some(ms @ 1..)) => format!("pause for about {} s", ms.div_ceil(1_000)),
        (true, _) => "continue".to_owned(),
    };
    [
        it.service.clone(),
        it.outcome.clone(),
        it.candidates.join(" or "),
        loss,
        writes,
        approvals.unwrap_or("none".to_owned()),
    ]
}

const COLUMNS: [&str; 6] = ["service", "outcome", "primary", "lost at most", "writes", "approvals"];

fn table(all: &[v1::Forecast]) -> TextTable {
    let mut table = TextTable::new(COLUMNS).fit_to_screen();
    all.iter().for_each(|it| table.row(forecast_cells(it)));
    table
}

pub(super) fn forecast_text(it: &v1::Forecast) -> String {
    let (mut head, mut plan) = (
        TextTable::pairs().fit_to_screen(),
        TextTable::new(["after", "the leader"]).fit_to_screen(),
    );
    for (name, cell) in COLUMNS.into_iter().zip(forecast_cells(it)) {
        head.pair(name, if name == "outcome" { &it.summary } else { &cell });
    }
    logical_slots::add_pair(&mut head, it.logical_slots.as_ref());
    it.plan
        .iter()
        .for_each(|line| plan.row([duration::format_rounded(line.after_ms), line.text.clone()]));
    if it.plan.is_empty() { head.to_string() } else { format!("{head}\n{plan}") }
}

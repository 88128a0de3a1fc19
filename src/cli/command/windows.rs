//! `regent freeze` and `regent maintenance`: add, list and remove time windows for change freezes
//! and planned maintenance. Scheduled switchovers are listed with the maintenance windows.

use regent_rpc::convert::string_enums::WindowKind;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::instant;
use crate::level::connect_for_drills;
use crate::render::table::TextTable;
use crate::render::text;

/// Text appended to the help of `pause`, `freeze` and `maintenance`, because these commands are
/// easy to confuse.
pub(super) const COMPARISON_HELP: &str = "\
How pause, freeze and maintenance differ:
  pause        Turns off automatic failover for one service until `regent resume`. Use it before you
               stop agents or coordinators: the primary keeps running, unless the command warns you.
  freeze       A change freeze. During its time window, an automatic failover waits for approval,
               and a manual switchover or failover needs --override-freeze. Upgrades, drills and
               planned evacuations are refused. It does not make it safe to stop an agent.
  maintenance  Affects only reporting: downtime during its time window does not use up the error
               budget in `regent slo report`. It does not prevent or delay a failover.
";

/// The verbs of `freeze` and of `maintenance`.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = COMPARISON_HELP)]
pub enum TimeWindowsCommand {
    /// Add a one-time or weekly time window
    Add(Box<AddTimeWindowArgs>),
    /// List the current and future windows
    List {
        /// Also list the windows that have ended
        #[arg(long)]
        all: bool,
    },
    /// End a current window now, or cancel a future one
    Remove {
        /// Number of the window, as `list` shows it
        id: u64,
        /// Reason for this action, which is recorded in the audit log
        #[arg(long)]
        reason: String,
    },
}

/// Options of `add`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent freeze add --tier 0 --until +3d --reason sale
  regent freeze add --tag shop --weekdays sat --from 18:00 --until 23:00 --time-zone Asia/Tokyo --reason peak
  regent maintenance add --service orders --from 2027-03-06T02:00Z --until +1h --reason disks

If you combine several options that select services, the window applies only to the services that
match all of them.
")]
#[command(group = clap::ArgGroup::new("selector").required(true).multiple(true))]
pub struct AddTimeWindowArgs {
    /// Apply to these services
    #[arg(long, value_delimiter = ',', group = "selector")]
    service: Vec<String>,
    /// Apply to the services in these tiers
    #[arg(long, value_delimiter = ',', group = "selector")]
    tier: Vec<u32>,
    /// Apply to the services that have one of these tags
    #[arg(long, value_delimiter = ',', group = "selector")]
    tag: Vec<String>,
    /// Apply to the services whose primary is in this region
    #[arg(long, group = "selector", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    region: Option<String>,
    /// Apply to the services whose primary is in this zone
    #[arg(long, group = "selector", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    zone: Option<String>,
    /// Apply to all services
    #[arg(long, group = "selector", conflicts_with_all = ["service", "tier", "tag", "region", "zone"])]
    all: bool,
    /// Start of the window: +2h, 2027-03-06T03:00Z, or a date and time in --time-zone; default: now
    ///
    /// With --weekdays, specify a time of day, such as 03:00.
    #[arg(long, value_name = "TIME")]
    from: Option<String>,
    /// End of the window, in the same format as --from; +2h is relative to the start
    #[arg(long, value_name = "TIME")]
    until: String,
    /// Repeat every week on these days: mon,tue,wed,thu,fri,sat,sun
    #[arg(long = "weekdays", alias = "days")]
    #[arg(value_delimiter = ',', requires_all = ["from", "time_zone"])]
    days: Vec<String>,
    /// Time zone of --from and --until, such as Europe/Berlin or UTC
    #[arg(long, value_name = "NAME")]
    time_zone: Option<String>,
    /// Reason for this action, which is recorded in the audit log
    #[arg(long)]
    reason: String,
}

impl AddTimeWindowArgs {
    fn into_spec(self, kind: &str) -> CliResult<v1::WindowSpec> {
        let (once, weekly) = if self.days.is_empty() {
            let (zone, now_ms) = (self.time_zone.as_deref(), instant::now_ms());
            let from_ms =
                self.from.map_or(Ok(now_ms), |from| instant::parse(&from, zone, now_ms))?;
            (
                Some(v1::TimeSpan {
                    from_ms,
                    until_ms: instant::parse(&self.until, zone, from_ms)?,
                }),
                None,
            )
        } else if self.until.starts_with('+') || self.time_zone.as_deref() == Some("") {
            return Err(CliError::usage(
                "--weekdays needs a time of day in --until, and a --time-zone that is not empty",
            )
            .hint("write --from 02:00 --until 04:00 --time-zone Europe/Berlin"));
        } else {
            let (from, time_zone) =
                (self.from.unwrap_or_default(), self.time_zone.unwrap_or_default());
            (None, Some(v1::Weekly { days: self.days, from, to: self.until, time_zone }))
        };
        Ok(v1::WindowSpec {
            kind: kind.to_owned(),
            services: self.service,
            tiers: self.tier,
            tags: self.tag,
            region: self.region.unwrap_or_default(),
            zone: self.zone.unwrap_or_default(),
            once,
            weekly,
            reason: self.reason,
            ..Default::default()
        })
    }
}

/// Returns the name of the `regent` command that lists and removes windows of this kind.
pub fn command_for_window_kind(window: &v1::Window) -> &'static str {
    match window.spec.as_ref().map(v1::WindowSpec::kind) {
        Some(WindowKind::Freeze) => "freeze",
        Some(WindowKind::Drill) => "drill",
        _ => "maintenance",
    }
}

/// Runs a subcommand of `regent freeze` or `regent maintenance`, as selected by `kind`.
pub async fn run(context: &CommandContext, kind: &str, verb: TimeWindowsCommand) -> CliResult {
    let windows = match verb {
        TimeWindowsCommand::Add(args) => {
            if let Some(warning) = instant::unknown_time_zone_warning(args.time_zone.as_deref()) {
                context.out.note(&warning);
            }
            return add(context, args.into_spec(kind)?).await;
        }
        TimeWindowsCommand::List { all } => {
            let mut windows = list(&connect_for_drills(context, kind).await?, None).await?;
            windows.retain(|it| command_for_window_kind(it) == kind && (all || it.next.is_some()));
            windows
        }
        TimeWindowsCommand::Remove { id, reason } => {
            let cluster = connect_for_drills(context, kind).await?;
            if !list(&cluster, None)
                .await?
                .iter()
                .any(|it| it.id == id && command_for_window_kind(it) == kind)
            {
                return Err(CliError::refused(format!("there is no {kind} {id}"))
                    .hint(format!("see `regent {kind} list`")));
            }
            let request =
                v1::RemoveWindowRequest { request: cluster.next_request_id(), id, reason };
            cluster.call_write("end the window", method::REMOVE_WINDOW, &request).await?.windows
        }
    };
    context.out.table(|| json!({ "windows": as_json(&windows) }), || table(&windows));
    Ok(())
}

/// Creates a time window and prints it.
pub async fn add(context: &CommandContext, spec: v1::WindowSpec) -> CliResult {
    let (cluster, what) =
        (connect_for_drills(context, "a window").await?, format!("add the {}", spec.kind));
    let request = v1::AddWindowRequest { request: cluster.next_request_id(), spec: Some(spec) };
    let windows = cluster.call_write(&what, method::ADD_WINDOW, &request).await?.windows;
    context.out.table(|| json!({ "windows": as_json(&windows) }), || table(&windows));
    for window in &windows {
        context.out.note(&format!(
            "to cancel this, use `regent {} remove {}`",
            command_for_window_kind(window),
            window.id
        ));
    }
    Ok(())
}

/// Fetches all stored windows, including those that have ended.
pub async fn list(cluster: &ClusterClient, read: Option<v1::Read>) -> CliResult<Vec<v1::Window>> {
    let answer =
        cluster.call("list the windows", method::LIST_WINDOWS, &v1::ListWindowsRequest { read });
    Ok(answer.await?.windows)
}

/// Converts the windows to the JSON output format.
pub fn as_json(windows: &[v1::Window]) -> Value {
    let span = |it: v1::TimeSpan| json!({ "from_ms": it.from_ms, "until_ms": it.until_ms });
    let one = |window: &v1::Window| {
        let spec = window.spec.clone().unwrap_or_default();
        json!({
            "id": window.id,
            "kind": spec.kind,
            "services": spec.services,
            "tiers": spec.tiers,
            "tags": spec.tags,
            "region": spec.region,
            "zone": spec.zone,
            "to": spec.to,
            "to_region": spec.to_region,
            "once": spec.once.map(span),
            "weekly": spec.weekly.as_ref().map(text::weekly_window),
            "open": window.open,
            "next": window.next.map(span),
            "by": window.by,
            "reason": spec.reason,
            "end": window.end,
            "drill": spec.drill.as_ref().map(|plan| json!({
                "name": plan.name,
                "steps": crate::render::drill::steps_json(plan),
                "every_days": spec.every_days,
                "ran_at_ms": window.ran_at_ms,
                "missed": window.missed.map(span),
            })),
        })
    };
    windows.iter().map(one).collect()
}

/// Formats the windows as a table, one row each.
pub fn table(windows: &[v1::Window]) -> TextTable {
    let mut table =
        TextTable::new(["window", "kind", "covers", "state", "each week", "by", "reason"])
            .fit_to_screen();
    for window in windows {
        let spec = window.spec.clone().unwrap_or_default();
        let state = match window.next {
            Some(next) if window.open => {
                format!("open until {}", text::timestamp_to_second(next.until_ms))
            }
            Some(next) => {
                format!(
                    "{} to {}",
                    text::timestamp_to_second(next.from_ms),
                    text::timestamp_to_second(next.until_ms)
                )
            }
            None if window.end.is_empty() => "over".to_owned(),
            None => format!("over: {}", window.end),
        };
        let to = spec.to + &spec.to_region;
        let kind = match &spec.drill {
            Some(plan) => format!("drill {}", plan.name),
            None if to.is_empty() => spec.kind,
            None => format!("{} to {to}", spec.kind),
        };
        let missed =
            window.missed.map(|it| format!("; missed {}", text::timestamp_to_second(it.from_ms)));
        let state = state + &missed.unwrap_or_default();
        let weekly = spec.weekly.as_ref().map(text::weekly_window).unwrap_or_default();
        table.row([
            window.id.to_string(),
            kind,
            window.covers.clone(),
            state,
            weekly,
            window.by.clone(),
            spec.reason,
        ]);
    }
    table
}

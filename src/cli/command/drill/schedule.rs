//! Implements `regent drill add`, which schedules a drill, and `regent drill probe`, the daemon
//! that runs each scheduled drill when it is due.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use regent_core::state::version::DISASTER_RECOVERY_LEVEL;
use regent_rpc::convert::string_enums::DrillAction;
use regent_rpc::method;
use regent_rpc::pb::v1;

use super::run::{ProbeHostArgs, read_plan, start_and_measure};
use crate::command::windows;
use crate::connect::ClusterClient;
use crate::context::{CommandContext, ShutdownSignals};
use crate::error::{CliError, CliResult};
use crate::level::{connect_for_drills, require_feature_level};

/// Interval between polls of the drill schedules.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before a drill that did not start is requested again, while its time window is open.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Options of `drill add`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  regent drill add orders.toml --every-days 28 --reason 'monthly rehearsal'

The drill runs in the time window of its plan, but only while `regent drill probe` is running for
its service. A plan with the same name and service replaces the earlier one.
")]
pub struct AddDrillScheduleArgs {
    /// The drill's plan file, which must have a time window; `regent drill template` prints an
    /// example
    file: PathBuf,
    /// Minimum number of days between two runs [default: run in every window]
    #[arg(long, value_name = "DAYS", default_value_t = 0, hide_default_value = true)]
    every_days: u32,
    /// Reason to record in the audit log
    #[arg(long)]
    reason: String,
}

/// Options of `drill probe`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  PGUSER=drill PGPASSWORD=... PGDATABASE=shop regent drill probe orders

The command runs until you stop it. You can run several probes for one service; only one of them
measures each drill.
")]
pub struct DrillProbeArgs {
    /// The service whose scheduled drills to run
    service: String,
    #[command(flatten)]
    host: ProbeHostArgs,
}

pub async fn add(context: &CommandContext, args: AddDrillScheduleArgs) -> CliResult {
    let plan = read_plan(&args.file)?;
    if plan.window.is_none() {
        let error =
            CliError::usage(format!("the plan in {} has no time window", args.file.display()));
        return Err(error.hint(
            "add the days and hours when the drill may run; `regent drill template` shows \
                 an example",
        ));
    }
    require_feature_level(
        &connect_for_drills(context, "drill").await?,
        "scheduling a drill",
        DISASTER_RECOVERY_LEVEL,
    )
    .await?;
    let (service, AddDrillScheduleArgs { every_days, reason, .. }) = (plan.service.clone(), args);
    let spec = v1::WindowSpec {
        kind: "drill".to_owned(),
        drill: Some(plan),
        every_days,
        reason,
        ..Default::default()
    };
    windows::add(context, spec).await?;
    context
        .out
        .note(&format!("the drill runs only while `regent drill probe {service}` is running"));
    Ok(())
}

/// Returns the active drill schedules of `service`, or of all services if `service` is empty.
pub async fn list(cluster: &ClusterClient, service: &str) -> CliResult<Vec<v1::Window>> {
    let mut all = windows::list(cluster, None).await?;
    let is_meant = |plan: &v1::DrillPlan| service.is_empty() || plan.service == service;
    all.retain(|it| it.next.is_some() && plan_of(it).is_some_and(is_meant));
    Ok(all)
}

fn plan_of(window: &v1::Window) -> Option<&v1::DrillPlan> {
    window.spec.as_ref()?.drill.as_ref()
}

pub async fn probe(context: &CommandContext, args: DrillProbeArgs) -> CliResult {
    args.host.login()?;
    let (cluster, mut stop) =
        (connect_for_drills(context, "drill").await?, ShutdownSignals::listen()?);
    // Check that the service exists, because the command would otherwise wait forever on a mistyped
    // name.
    let request =
        v1::ShowRecoveryRequest { service: args.service.clone(), days: 1, ..Default::default() };
    cluster.call("find the service", method::SHOW_RECOVERY, &request).await?;
    let (mut last_attempts, mut said) = (BTreeMap::new(), String::new());
    let mut serve = async || loop {
        let state = match list(&cluster, &args.service).await {
            Ok(all) => {
                run_due(context, &cluster, &args.host, &all, &mut last_attempts).await;
                format!(
                    "{} has {} scheduled drills; waiting for their time windows",
                    args.service,
                    all.len()
                )
            }
            Err(error) => format!("{error}; trying again"),
        };
        if said != state {
            context.out.note(&state);
            said = state;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    tokio::select! {
        () = serve() => {}
        () = stop.recv() => {}
    }
    Ok(())
}

/// Runs each drill whose time window is open. `last_attempts` records when each schedule was last
/// attempted.
async fn run_due(
    context: &CommandContext,
    cluster: &ClusterClient,
    host: &ProbeHostArgs,
    all: &[v1::Window],
    last_attempts: &mut BTreeMap<u64, Instant>,
) {
    last_attempts.retain(|_, at| at.elapsed() < RETRY_INTERVAL);
    for (window, plan) in all.iter().filter_map(|it| Some((it, plan_of(it)?))) {
        let restores = plan.steps.iter().any(|step| step.action() == DrillAction::Restore);
        if !window.open
            || last_attempts.contains_key(&window.id)
            || restores && host.recipes.is_none()
        {
            continue;
        }
        let run = async {
            let means =
                (host.probe_target(cluster, &plan.service).await?, host.load_restore_recipe(plan)?);
            start_and_measure(context, cluster, plan.clone(), means, true).await
        };
        context.out.note(&match run.await {
            Ok(drill) if drill.reason.is_empty() => {
                format!("drill {}: {}", drill.id, drill.outcome)
            }
            Ok(drill) => format!("drill {}: {}: {}", drill.id, drill.outcome, drill.reason),
            Err(error) => format!("cannot run the drill {}: {error}", plan.name),
        });
        last_attempts.insert(window.id, Instant::now());
    }
}

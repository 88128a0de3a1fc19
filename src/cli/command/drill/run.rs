//! Implements `regent drill run`, which requests a drill and acts as its probe, the client that
//! measures downtime and data loss. The Raft leader runs the steps and switches back to the
//! original primary, even if this command dies.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use regent_cli_base::driver;
use regent_core::drill::DrillMeasurements;
use regent_core::state::drills::DrillStage;
use regent_core::state::version::{CUTOVERS_LEVEL, DISASTER_RECOVERY_LEVEL};
use regent_engine::postgres::probe_table::DsnLogin;
use regent_engine::postgres::staging::RestoreDrillSpec;
use regent_rpc::convert::drills::probe_stats_to_proto;
use regent_rpc::convert::string_enums::{DrillAction, DrillOutcome};
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::service_spec::Engine;

use super::probe::DrillProbe;
use super::target::{DriverPool, ProbeTarget};
use super::{check_writable, output_report, restore};
use crate::connect::ClusterClient;
use crate::context::{CommandContext, ShutdownSignals};
use crate::declare;
use crate::error::{CliError, CliErrorKind, CliResult, ErrorContext as _};
use crate::level::{connect_for_drills, require_feature_level};

/// Interval between the probe's reports to the coordinators.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for one report. It is short so that the probe tries another coordinator long before
/// it is considered unresponsive.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The command gives up when no coordinator has responded for this long.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Options of `drill run`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  PGUSER=drill PGPASSWORD=... PGDATABASE=shop regent drill run orders.toml --wait -o json
  regent drill run orders.toml --dsn 'host=haproxy port=5000 user=drill dbname=shop' --page drill.html

The command acts as the drill's probe, the client that measures downtime and data loss, and runs
until the drill ends. If the command dies, the coordinators switch back to the original primary.
Exit codes: 0 passed, 1 any other outcome, 2 invalid plan, 3 no coordinator is reachable.
")]
pub struct DrillRunArgs {
    /// The drill's plan file; `regent drill template` prints an example
    file: PathBuf,
    /// If another drill is running or ended too recently, wait to start until the time window in
    /// the plan closes
    #[arg(long)]
    wait: bool,
    /// Also write the report to this file: HTML if the name ends in .html, otherwise Markdown
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
    #[command(flatten)]
    host: ProbeHostArgs,
}

/// The options of the host that measures.
#[derive(Debug, clap::Args)]
pub struct ProbeHostArgs {
    /// Connection string for the drill's test writes. If it has no host, they go to the current
    /// primary
    #[arg(
        long,
        env = "REGENT_DSN",
        hide_env_values = true,
        default_value = "",
        hide_default_value = true
    )]
    dsn: String,
    /// CA certificate of the database servers; enables TLS
    #[arg(long, env = "PGSSLROOTCERT", value_name = "FILE")]
    dsn_ca: Option<PathBuf>,
    /// Adapter program that makes the test writes to a database other than PostgreSQL [default:
    /// Regent's adapter for Valkey]
    ///
    /// Applies only to a service that is declared with `engine = "driver"`.
    #[arg(long, env = "REGENT_DRIVER", value_name = "COMMAND")]
    driver: Option<String>,
    /// Settings for the --driver program, as a JSON object, including the login for test writes
    #[arg(long, env = "REGENT_DRIVER_SETTINGS", hide_env_values = true, value_name = "JSON",
          default_value = "{}", value_parser = driver::parse_settings)]
    driver_settings: serde_json::Value,
    /// File that describes how to restore and check a backup on this host; needed if the drill
    /// restores a backup
    #[arg(long, value_name = "FILE")]
    pub recipes: Option<PathBuf>,
}

impl ProbeHostArgs {
    pub fn login(&self) -> CliResult<DsnLogin> {
        let login =
            DsnLogin::new(&self.dsn, self.dsn_ca.as_deref(), |name| std::env::var(name).ok());
        let login = login
            .or_usage(|| "cannot use the connection settings for the drill's probe".to_owned());
        login.map_err(|error| {
            error.hint("use --dsn 'user=... dbname=...'; for TLS, add --dsn-ca FILE")
        })
    }

    /// Loads the recipe for the plan's restore step, or returns `None` if the plan has no such
    /// step.
    pub fn load_restore_recipe(&self, plan: &v1::DrillPlan) -> CliResult<Option<RestoreDrillSpec>> {
        let restore = plan.steps.iter().find(|step| step.action() == DrillAction::Restore);
        let recipe = restore.map(|it| {
            restore::load_restore_recipe(self.recipes.as_deref(), &it.recipe, &plan.service)
        });
        recipe.transpose()
    }

    /// Determines how the probe connects to the service, depending on the service's engine.
    pub async fn probe_target(
        &self,
        cluster: &ClusterClient,
        service: &str,
    ) -> CliResult<ProbeTarget> {
        Ok(match crate::command::work::fetch_engine(cluster, service).await? {
            Engine::Exec => ProbeTarget::Port,
            Engine::Driver => {
                let own = regent_lab_cli::lab::current_executable()?.display().to_string();
                let valkey = [&own, "driver", "valkey"].map(str::to_owned).into();
                ProbeTarget::Driver(DriverPool {
                    command: self.driver.as_deref().map_or(valkey, driver::split_command),
                    settings: self.driver_settings.clone(),
                    service: service.to_owned(),
                    clients: Default::default(),
                })
            }
            Engine::Postgres | Engine::Unspecified => {
                ProbeTarget::Postgres(Box::new(self.login()?))
            }
        })
    }
}

pub fn read_plan(file: &Path) -> CliResult<v1::DrillPlan> {
    let name = file.display().to_string();
    let text = regent_rpc::text::read(file).or_usage(|| format!("cannot read {name}"))?;
    declare::drill::parse(&name, &text)
}

pub async fn run(context: &CommandContext, args: DrillRunArgs) -> CliResult {
    let plan = read_plan(&args.file)?;
    let recipe = args.host.load_restore_recipe(&plan)?;
    args.host.login()?;
    args.page.as_deref().map(check_writable).transpose()?;
    let (cluster, service) = (connect_for_drills(context, "drill").await?, plan.service.clone());
    let target = args.host.probe_target(&cluster, &service).await?;
    let moves = plan.steps.iter().any(|step| step.action() != DrillAction::Restore);
    if moves && matches!(target, ProbeTarget::Postgres(_)) {
        context.out.note(crate::command::work::UNLOGGED_TABLES_NOTE);
    }
    for step in &plan.steps {
        let level = match step.action() {
            DrillAction::Restore => CUTOVERS_LEVEL,
            DrillAction::CutReplication | DrillAction::LoseZone | DrillAction::LoseRegion => {
                DISASTER_RECOVERY_LEVEL
            }
            _ => continue,
        };
        require_feature_level(&cluster, &format!("the step {}", step.action), level).await?;
    }
    let drill = start_and_measure(context, &cluster, plan, (target, recipe), args.wait).await?;
    let id = drill.id;
    output_report(context, &cluster, &drill, args.page.as_deref()).await?;
    if drill.outcome() == Some(DrillOutcome::Passed) {
        return Ok(());
    }
    let error =
        CliError::refused(format!("drill {id}: {}", drill.outcome)).with_cause_text(&drill.reason);
    Err(match drill.stranded.as_str() {
        "" => error,
        why => error.with_cause_text(why).hint(format!(
            "the original primary was not restored; to switch back, run `regent switchover \
             {service} --to {}`",
            drill.home
        )),
    })
}

/// Requests the drill and measures it until it ends. If another probe already measures the drill,
/// only follows its progress.
pub async fn start_and_measure(
    context: &CommandContext,
    cluster: &ClusterClient,
    plan: v1::DrillPlan,
    (target, recipe): (ProbeTarget, Option<RestoreDrillSpec>),
    waits: bool,
) -> CliResult<v1::Drill> {
    let (probe, service) = (DrillProbe::new(target), plan.service.clone());
    let request = v1::BeginDrillRequest {
        request: cluster.next_request_id(),
        plan: Some(plan),
        probe: probe.run_id.into(),
        waits,
    };
    let answer = cluster.call_write("start the drill", method::BEGIN_DRILL, &request);
    let drill = answer.await?.drill.unwrap_or_default();
    let (id, counts) = (drill.id, AtomicBool::new(false));
    let is_mine = drill.probe == request.probe;
    let drill = if let Some(recipe) = recipe.filter(|_| is_mine && drill.outcome.is_empty()) {
        let (measured, mut stop) = (parking_lot::Mutex::default(), ShutdownSignals::listen()?);
        let work = futures::future::join(
            restore::run(context, &recipe, &measured),
            std::future::pending::<()>(),
        );
        let figures = || (probe.run_id.into(), DrillMeasurements::clone(&measured.lock()));
        tokio::select! {
            ended = follow(context, cluster, drill, None, Some(&figures)) => ended?,
            _ = work => unreachable!("one of its parts never ends"),
            () = stop.recv() => return Err(CliError::refused("the restore was aborted and cleaned up")),
        }
    } else if is_mine && drill.outcome.is_empty() {
        let figures = || (probe.run_id.into(), probe.measurements());
        context.out.note(&format!(
            "requested drill {id}; to stop it early, run `regent drill abort {id}`"
        ));
        let writes = probe.write_and_count_losses(|| counts.load(Ordering::Relaxed));
        let work = futures::future::join3(
            probe.follow_routes(cluster, &service),
            writes,
            std::future::pending::<()>(),
        );
        let ended = tokio::select! {
            ended = follow(context, cluster, drill, Some((&probe, &counts)), Some(&figures)) => ended?,
            _ = work => unreachable!("one of its parts never ends"),
        };
        probe.delete_rows().await;
        ended
    } else if is_mine {
        drill
    } else {
        context.out.note(&format!(
            "{} has already requested this drill; following it as drill {id}",
            drill.by
        ));
        follow(context, cluster, drill, None, None).await?
    };
    Ok(drill)
}

/// Follows the drill until it ends. What the drill is waiting for is polled concurrently, so that a
/// slow response cannot delay the probe's reports.
async fn follow(
    context: &CommandContext,
    cluster: &ClusterClient,
    drill: v1::Drill,
    probe: Option<(&DrillProbe, &AtomicBool)>,
    figures: Option<&(dyn Fn() -> (u64, DrillMeasurements) + Sync)>,
) -> CliResult<v1::Drill> {
    let id = drill.id;
    tokio::select! {
        ended = follow_steps(context, cluster, drill, probe, figures) => ended,
        () = super::waits::print_wait_reasons(context, cluster, id) => unreachable!("it never returns"),
    }
}

/// Polls the drill until it ends, sending the probe's measurements with each poll if `figures` is
/// given.
async fn follow_steps(
    context: &CommandContext,
    cluster: &ClusterClient,
    mut drill: v1::Drill,
    probe: Option<(&DrillProbe, &AtomicBool)>,
    figures: Option<&(dyn Fn() -> (u64, DrillMeasurements) + Sync)>,
) -> CliResult<v1::Drill> {
    let (id, mut heard) = (drill.id, Instant::now());
    while drill.stage() != Some(DrillStage::Over) {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let sent_ms = probe.map_or(0, |(probe, _)| probe.now_ms());
        let answer = cluster.call_with("follow the drill", |channel| async move {
            let call = match figures.map(|figures| figures()) {
                None => {
                    method::SHOW_DRILL.call(channel, &v1::ShowDrillRequest { id, explains: false })
                }
                Some((probe, measured)) => {
                    let measured = Some(probe_stats_to_proto(measured));
                    method::MEASURE_DRILL
                        .call(channel, &v1::MeasureDrillRequest { id, probe, measured })
                }
            };
            tokio::time::timeout(REPORT_TIMEOUT, call)
                .await
                .map_err(|_| tonic::Status::unavailable("the request timed out"))?
        });
        let now = match answer.await {
            Ok(answer) => answer.drill.unwrap_or_default(),
            Err(error)
                if error.kind == CliErrorKind::Unreachable
                    && heard.elapsed() < UNREACHABLE_TIMEOUT =>
            {
                continue;
            }
            Err(error) => {
                return Err(error.with_cause_text(format!(
                    "the coordinators will switch back to the original primary; see `regent \
                     drill show {id}`"
                )));
            }
        };
        match probe {
            Some((probe, _)) if now.stage() == Some(DrillStage::Waiting) => {
                probe.discard_writes_until(sent_ms)
            }
            Some((_, counts)) => {
                counts.store(now.stage() == Some(DrillStage::Counting), Ordering::Relaxed)
            }
            None => {}
        }
        if now.reason != drill.reason && now.stage() != Some(DrillStage::Over) {
            context.out.note(&format!("the drill is stopping: {}", now.reason));
        }
        for taken in now.taken.iter().skip(drill.taken.len()) {
            context.out.note(&format!("{}; expected: {}", taken.step, taken.forecast));
        }
        (drill, heard) = (now, Instant::now());
    }
    Ok(drill)
}

//! Starts the agent: opens its state and its fencer, spawns the background tasks, and runs the main
//! loop until the agent is asked to stop.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::machine::StepInput;
use regent_core::agent::{AgentState, HealthProbeResult, LocalInstanceState};
use regent_core::role::condition::ConditionKind;
use regent_engine::postgres::Postgres;
use regent_engine::postgres::staging::Staging;
use regent_engine::{DatabaseCapabilities, Engine};
use regent_tasks::box_future;
use tokio::sync::{Notify, mpsc, watch};

use crate::config::AgentConfig;
use crate::config::other::AnyAgentConfig;
use crate::guard::FencerHandle;
use crate::local;
use crate::postgres::catalog;
use crate::postgres::cutover::work::{CutoverReporter, CutoverWorker};
use crate::postgres::cutover::{CutoverHandle, CutoverInput};
use crate::postgres::monitor::{certificates, config_check, probes};
use crate::postgres::options::engine_options;
use crate::postgres::site::SiteMember;
use crate::postgres::steps::StepExecutor;
use crate::postgres::steps::checkpoint;
use crate::postgres::tasks::TaskChannels;
use crate::postgres::tasks::backup_jobs::BackupJobs;
use crate::postgres::tasks::service_settings;
use crate::report::TaskReport;
use crate::runtime::context::AgentRuntime;
use crate::server::{ManagedPostgres, PostgresPeerProber};
use crate::start_error::StartError;
use crate::state::volume;
use crate::ticker::Ticker;

/// Timeout for querying the state of a server that is already running when the agent starts.
const INITIAL_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs the agent until `stop` completes. A running server then continues under the fencer.
///
/// # Errors
/// [`StartError`].
pub async fn run(
    config: impl Into<AnyAgentConfig>,
    program: std::path::PathBuf,
    tls: Arc<regent_rpc::tls::Tls>,
    stop: impl Future<Output = ()>,
) -> Result<(), StartError> {
    let stop_requested = Arc::new(Notify::new());
    let mut running = run_boxed(config.into(), program, tls, Arc::clone(&stop_requested));
    tokio::select! {
        ended = &mut running => return ended,
        () = stop => stop_requested.notify_one(),
    }
    running.await
}

/// Boxes the agent's future, so that its code is compiled in this crate. An `async fn` is compiled
/// in the crate that awaits it.
fn run_boxed(
    config: AnyAgentConfig,
    program: std::path::PathBuf,
    tls: Arc<regent_rpc::tls::Tls>,
    stop: Arc<Notify>,
) -> Pin<Box<dyn Future<Output = Result<(), StartError>> + Send>> {
    match config {
        AnyAgentConfig::Postgres(config) => {
            Box::pin(run_postgres_agent(*config, program, tls, stop))
        }
        AnyAgentConfig::Other(config) => {
            Box::pin(crate::engines::run_agent(*config, program, tls, stop))
        }
    }
}

async fn run_postgres_agent(
    config: AgentConfig,
    program: std::path::PathBuf,
    tls: Arc<regent_rpc::tls::Tls>,
    stop: Arc<Notify>,
) -> Result<(), StartError> {
    volume::repair_modes(&config);
    let mut frame = AgentRuntime::open(config.host(), program).await?;
    let (guard, ticker, reports) =
        (frame.guard.clone(), frame.ticker.clone(), frame.reports.clone());
    let AgentRuntime { notes, poll_now, page, tasks, .. } = &mut frame;
    let postgres = Postgres::new(engine_options(&config))?;
    postgres.programs().untested_version_warning().inspect(|warning| tracing::warn!("{warning}"));
    if let Some(running) = postgres.running_server().await?.filter(|_| !guard.is_server_running()) {
        // Stop the idle fencer, because it would block the `regent agent adopt` that the error
        // recommends.
        let _ = guard.quit().await;
        return Err(StartError::Foreign { pid: running.pid });
    }
    if let Some(source) = &config.postgres.passfile_source {
        postgres.copy_passfile(source).await?;
    }
    let site = postgres.active_active_site();
    let postgres = Arc::new(postgres);
    let engine: Arc<dyn DatabaseCapabilities> = postgres.clone();
    let mut known = LocalInstanceState::new(config.instance.clone());
    known.record_data_directory(local::discovery_to_core(&engine.check().await?));
    adopt_running_server(&mut known, &guard, &notes.state, engine.as_ref()).await;
    let (test_commits, sync_set_revision) = watch::channel(None);
    let (prepare_switchover, announced) = watch::channel(None);
    let (slots, slot_topology) = watch::channel(None);
    let (settings, declared) = watch::channel(None);
    let (pauses, is_paused) = watch::channel(true);
    // Triggers a test write to the WAL disk when another probe is slow.
    let suspect = Arc::new(Notify::new());
    tasks.spawn(box_future(probes::poll_server_state(
        engine.clone(),
        guard.clone(),
        ticker.clone(),
        Arc::clone(poll_now),
        pauses,
        reports.clone(),
    )));
    tasks.spawn(box_future(crate::postgres::monitor::logins::probe_logins(
        engine.clone(),
        guard.clone(),
        ticker.clone(),
        sync_set_revision.clone(),
        Arc::clone(poll_now),
        Arc::clone(&suspect),
        reports.clone(),
    )));
    let sessions = probes::monitor_sync_commit_overrides(
        engine.clone(),
        guard.clone(),
        ticker.clone(),
        sync_set_revision.clone(),
        reports.clone(),
    );
    tasks.spawn(box_future(sessions));
    let host_rules = crate::config::host_rules::HostRules::from_config(&config.postgres);
    let (is_written, has_settings) = watch::channel(false);
    tasks.spawn(box_future(service_settings::reconcile_settings(
        engine.clone(),
        guard.clone(),
        host_rules.clone(),
        declared,
        is_written,
        reports.clone(),
    )));
    tasks.spawn(box_future(config_check::monitor_replay_and_config(
        engine.clone(),
        ticker.clone(),
        is_paused,
        reports.clone(),
    )));
    let server = (engine.clone() as Arc<dyn regent_engine::ServerSettings>, guard.clone());
    let configured = config.postgres.tls.as_ref().map(|files| files.cert.clone());
    if let Some(source) = config.postgres.passfile_source.clone() {
        tasks.spawn(box_future(crate::postgres::passfile::sync_from_source(
            postgres.clone(),
            source,
            ticker.clone(),
        )));
    }
    tasks.spawn(box_future(certificates::watch(
        Arc::clone(&tls),
        Some(server.clone()),
        configured,
        ticker.clone(),
        page.clone(),
        reports.clone(),
    )));
    tasks.spawn(box_future(crate::postgres::old_roles::correct_until_done(
        postgres.clone(),
        guard.clone(),
        ticker.clone(),
    )));
    let (peers, to_try) = watch::channel(None);
    let of_tls = config.postgres.tls.iter().flat_map(|it| [&it.cert, &it.key, &it.ca]);
    let files = of_tls.chain([&config.postgres.passfile]).cloned().collect();
    tasks.spawn(box_future(crate::postgres::monitor::peer_logins::run(
        engine.clone(),
        files,
        ticker.clone(),
        to_try,
        reports.clone(),
    )));
    let (health, checked) = watch::channel(None);
    tasks.spawn(box_future(crate::postgres::monitor::health::watch(
        engine.clone(),
        ticker.clone(),
        checked,
        reports.clone(),
    )));
    let doubts = Arc::clone(&suspect);
    tasks.spawn(box_future(probes::run_test_commits(
        engine.clone(),
        ticker.clone(),
        sync_set_revision,
        doubts,
        reports.clone(),
    )));
    let async_commits = watch::Sender::new(false);
    tasks.spawn(box_future(probes::run_async_commits(
        engine.clone(),
        async_commits.subscribe(),
        reports.clone(),
    )));
    tasks.spawn(box_future(probes::probe_wal_disk(
        engine.clone(),
        guard.clone(),
        ticker.clone(),
        test_commits.subscribe(),
        suspect,
        reports.clone(),
    )));
    let archive = config.backup.is_some().then(|| postgres.clone() as _);
    tasks.spawn(box_future(checkpoint::prepare_switchovers(
        engine.clone(),
        archive,
        announced,
        reports.clone(),
    )));
    tasks.spawn(box_future(crate::postgres::tasks::slots::sync_logical_slots(
        engine.clone(),
        ticker.clone(),
        slot_topology.clone(),
    )));
    tasks.spawn(box_future(crate::postgres::tasks::slots::sample_logical_slots(
        engine.clone(),
        ticker.clone(),
        slot_topology.clone(),
        reports.clone(),
    )));
    let runs = slot_topology.clone();
    tasks.spawn(box_future(crate::postgres::steps::relays::advance_cascaded_slots(
        engine.clone(),
        runs.clone(),
        reports.clone(),
    )));
    tasks.spawn(box_future(crate::postgres::monitor::data_size::monitor_data_size(
        engine.clone(),
        runs.clone(),
        reports.clone(),
    )));
    tasks.spawn(box_future(crate::postgres::tasks::retention::limit_slot_retention(
        engine.clone(),
        ticker.clone(),
        runs,
        reports.clone(),
    )));
    tasks.spawn(box_future(crate::postgres::tasks::slots::maintain_slots(
        engine.clone(),
        ticker.clone(),
        slot_topology,
        reports.clone(),
    )));
    let log_path = config.postgres.data_dir.with_extension("log");
    let member = Arc::new(SiteMember::new(
        Box::new(site),
        config.service.clone(),
        log_path.clone(),
        reports.clone(),
    ));
    tasks.spawn(box_future(Arc::clone(&member).work()));
    let state_dir = config.state_dir.clone();
    tasks.spawn(box_future(crate::postgres::repair::serve(
        state_dir,
        server,
        ticker.clone(),
        Arc::clone(page),
        reports.clone(),
    )));
    let verifications = crate::postgres::tasks::verify::Verifications::default();
    tasks.spawn(box_future(verifications.worker(postgres.clone(), reports.clone())));
    let cutovers = spawn_cutover_tasks(&config, postgres.clone(), &guard, &ticker, &reports, tasks);
    let (backup_jobs, backup_worker) =
        BackupJobs::new(postgres.clone(), cutovers.input.subscribe());
    tasks.spawn(box_future(backup_worker));
    if let Some(source) = &config.postgres.passfile_source {
        let (file, page) = (source.with_file_name(catalog::FILE), Arc::clone(page));
        let (guard, ticker, reports) = (guard.clone(), ticker.clone(), reports.clone());
        let reconciler = catalog::CatalogReconciler {
            postgres: postgres.clone(),
            guard,
            file,
            ticker,
            page,
            reports,
        };
        tasks.spawn(box_future(reconciler.run(cutovers.input.subscribe())));
    }
    let external_primary =
        crate::postgres::tasks::external_primary::start(&engine, &guard, &reports, tasks);
    let (peer_prober, postgres) = (Arc::new(PostgresPeerProber(postgres)), &config.postgres);
    let server = ManagedPostgres {
        executor: StepExecutor {
            engine,
            guard: guard.clone(),
            me: config.instance.clone(),
            input: StepInput::default(),
            host_rules,
            has_settings,
            declared_instances: Vec::new(),
            external_hosts: Vec::new(),
            is_taken_over: false,
            host_shutdown: None,
            may_discard_data: false,
            clone_sources: Vec::new(),
            near_sources: None,
            backups_suspect_until: None,
            reports,
            log_path,
            data_dir: postgres.data_dir.clone(),
            working_dir: postgres.data_dir.parent().map(Into::into).unwrap_or_else(|| "/".into()),
            step_lock: Arc::default(),
            lagging_walsenders: Vec::new(),
            member,
            site: None,
        },
        peer_prober,
        page: Arc::clone(page),
        tasks: TaskChannels {
            test_commits,
            async_commits,
            prepare_switchover,
            slots,
            settings,
            health,
            peers,
            external_primary,
            cutovers,
            backup_jobs,
            verifications,
        },
    };
    frame.run(Box::new(server), known, tls, stop).await
}

/// Starts the tasks for cutovers, for the archive, and for a delayed standby.
fn spawn_cutover_tasks(
    config: &AgentConfig,
    postgres: Arc<Postgres>,
    guard: &FencerHandle,
    ticker: &Ticker,
    reports: &mpsc::UnboundedSender<TaskReport>,
    tasks: &mut tokio::task::JoinSet<()>,
) -> CutoverHandle {
    let (input, heard) = watch::channel(CutoverInput::default());
    let has_program = config.backup.is_some();
    tasks.spawn(box_future(crate::postgres::tasks::backups::maintain_archive(
        postgres.clone(),
        Arc::new(guard.clone()),
        has_program,
        ticker.clone(),
        heard.clone(),
        reports.clone(),
    )));
    if config.backup.as_ref().is_some_and(|it| it.every_ms.is_some()) {
        tasks.spawn(box_future(crate::postgres::backup::schedule(
            postgres.clone(),
            config.postgres.passfile_source.clone(),
            heard.clone(),
        )));
    }
    if config.postgres.restore_command.is_some() {
        tasks.spawn(box_future(crate::postgres::tasks::backups::watch_restores(
            postgres.clone(),
            ticker.clone(),
            heard.clone(),
            reports.clone(),
        )));
    }
    tasks.spawn(box_future(crate::postgres::monitor::delay::watch(
        postgres.clone(),
        ticker.clone(),
        reports.clone(),
    )));
    let outcome = Arc::default();
    let worker = CutoverWorker {
        staging: Box::new(Staging::new(
            postgres.clone(),
            Arc::new(guard.clone()),
            config.instance.clone(),
        )),
        disks: postgres.clone(),
        input: heard,
        reporter: CutoverReporter { outcome: Arc::clone(&outcome), reports: reports.clone() },
        cleanup_marker_path: config.state_dir.join("unpublished"),
    };
    tasks.spawn(box_future(worker.run()));
    CutoverHandle { input, outcome }
}

/// Takes over a server that an earlier agent process left running. The agent takeover rule (E2)
/// allows this because the fencer never stopped.
async fn adopt_running_server(
    known: &mut LocalInstanceState,
    guard: &FencerHandle,
    book: &AgentState,
    engine: &dyn Engine,
) {
    if !guard.is_server_running() {
        // Without the fencer's acknowledgement, the server is not proven to have stopped, because
        // this fencer did not start it.
        known.is_exit_proven = crate::guard::is_stop_proven(&guard.status());
        return;
    }
    known.record_server_adopted();
    let asked = regent_fencer::clock::now();
    match engine.observe(INITIAL_QUERY_TIMEOUT).await {
        // There is no need to check whether clients can connect. Admitting them again is harmless,
        // and so is locking them out again before a promotion.
        Ok(seen) => {
            let own =
                crate::postgres::monitor::streams::classify(&seen.senders, &book.stream_names, &[])
                    .genuine;
            known.record_poll(
                asked,
                local::observation_to_core(seen, own),
                regent_fencer::clock::now(),
            );
        }
        // The server refuses the agent's login, possibly for a long time. A primary that serves
        // clients must still be reported as the primary.
        Err(error) if error.login_rejection().is_some() => {
            let refused =
                HealthProbeResult::Refused(ConditionKind::LoginRefused, error.server_message());
            known.conditions.record_probe(refused, "", asked);
            known.had_clients_at_takeover =
                engine.accepts_clients(INITIAL_QUERY_TIMEOUT).await.unwrap_or(false);
        }
        Err(_) => {}
    }
    tracing::info!(
        led = %book.led,
        "PostgreSQL is already running under Regent's watchdog process (the fencer); the agent \
         resumes supervising it"
    );
}

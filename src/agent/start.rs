//! Puts the agent together and runs it until it is told to end.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::machine::StepInput;
use regent_core::agent::{Feeling, Local, Notebook};
use regent_core::role::condition::ConditionKind;
use regent_engine::postgres::Postgres;
use regent_engine::postgres::staging::Staging;
use regent_engine::{Database, Engine};
use regent_tasks::erased;
use tokio::sync::{Notify, mpsc, watch};

use crate::beat::Beat;
use crate::config::AgentConfig;
use crate::config::other::AgentFile;
use crate::cutover::work::{Voice, Worker};
use crate::cutover::{Cutovers, Situation};
use crate::frame::Frame;
use crate::guard::Guard;
use crate::postgres::catalog;
use crate::postgres::options::engine_options;
use crate::report::Report;
use crate::server::{Managed, Peers};
use crate::site::Member;
use crate::start_error::StartError;
use crate::steps::Tools;
use crate::tasks::Tasks;
use crate::{certificates, local, prepare, probes, service_settings, settings, volume};

/// A server that runs is asked for this long what it is.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);

/// Runs the agent until `stop`. What runs then goes on under the fencer.
///
/// # Errors
/// [`StartError`].
pub async fn run(
    config: impl Into<AgentFile>,
    program: std::path::PathBuf,
    tls: Arc<regent_rpc::tls::Tls>,
    stop: impl Future<Output = ()>,
) -> Result<(), StartError> {
    let told = Arc::new(Notify::new());
    let mut running = boxed(config.into(), program, tls, Arc::clone(&told));
    tokio::select! {
        ended = &mut running => return ended,
        () = stop => told.notify_one(),
    }
    running.await
}

/// With the box, this crate compiles the agent. An `async fn` is compiled in the crate that awaits it.
fn boxed(
    config: AgentFile,
    program: std::path::PathBuf,
    tls: Arc<regent_rpc::tls::Tls>,
    stop: Arc<Notify>,
) -> Pin<Box<dyn Future<Output = Result<(), StartError>> + Send>> {
    match config {
        AgentFile::Postgres(config) => Box::pin(assemble(*config, program, tls, stop)),
        AgentFile::Other(config) => Box::pin(crate::engines::assemble(*config, program, tls, stop)),
    }
}

async fn assemble(
    config: AgentConfig,
    program: std::path::PathBuf,
    tls: Arc<regent_rpc::tls::Tls>,
    stop: Arc<Notify>,
) -> Result<(), StartError> {
    volume::repair_modes(&config);
    let mut frame = Frame::open(config.host(), program).await?;
    let (guard, beat, reports) = (frame.guard.clone(), frame.beat.clone(), frame.reports.clone());
    let Frame { notes, look, page, tasks, .. } = &mut frame;
    let postgres = Postgres::new(engine_options(&config))?;
    postgres.programs().untested().inspect(|warning| tracing::warn!("{warning}"));
    if let Some(running) = postgres.running().await?.filter(|_| !guard.is_running()) {
        // The idle fencer would prevent the adoption that the error asks for.
        let _ = guard.quit().await;
        return Err(StartError::Foreign { pid: running.pid });
    }
    if let Some(source) = &config.postgres.passfile_source {
        postgres.copy_passfile(source).await?;
    }
    let site = postgres.site();
    let postgres = Arc::new(postgres);
    let engine: Arc<dyn Database> = postgres.clone();
    let mut known = Local::new(config.instance.clone());
    known.discovered(local::found(&engine.check().await?));
    adopt(&mut known, &guard, &notes.book, engine.as_ref()).await;
    let (canary, wanted) = watch::channel(None);
    let (prepare, announced) = watch::channel(None);
    let (slots, looked_after) = watch::channel(None);
    let (settings, declared) = watch::channel(None);
    let (pauses, is_paused) = watch::channel(true);
    // Asks for a write to the disk: something is late.
    let suspect = Arc::new(Notify::new());
    tasks.spawn(erased(probes::observe(
        engine.clone(),
        guard.clone(),
        beat.clone(),
        Arc::clone(look),
        pauses,
        reports.clone(),
    )));
    tasks.spawn(erased(crate::logins::probe(
        engine.clone(),
        guard.clone(),
        beat.clone(),
        wanted.clone(),
        Arc::clone(look),
        Arc::clone(&suspect),
        reports.clone(),
    )));
    let sessions = probes::sessions(
        engine.clone(),
        guard.clone(),
        beat.clone(),
        wanted.clone(),
        reports.clone(),
    );
    tasks.spawn(erased(sessions));
    let host_rules = crate::host_rules::HostRules::of(&config.postgres);
    let (is_written, has_settings) = watch::channel(false);
    tasks.spawn(erased(service_settings::keep(
        engine.clone(),
        guard.clone(),
        host_rules.clone(),
        declared,
        is_written,
        reports.clone(),
    )));
    tasks.spawn(erased(settings::watch(engine.clone(), beat.clone(), is_paused, reports.clone())));
    let server = (engine.clone() as Arc<dyn regent_engine::Settings>, guard.clone());
    let configured = config.postgres.tls.as_ref().map(|files| files.cert.clone());
    if let Some(source) = config.postgres.passfile_source.clone() {
        tasks.spawn(erased(crate::postgres::passfile::follow(
            postgres.clone(),
            source,
            beat.clone(),
        )));
    }
    tasks.spawn(erased(certificates::watch(
        Arc::clone(&tls),
        Some(server.clone()),
        configured,
        beat.clone(),
        page.clone(),
        reports.clone(),
    )));
    tasks.spawn(erased(crate::postgres::old_roles::correct(
        postgres.clone(),
        guard.clone(),
        beat.clone(),
    )));
    let (peers, to_try) = watch::channel(None);
    let of_tls = config.postgres.tls.iter().flat_map(|it| [&it.cert, &it.key, &it.ca]);
    let files = of_tls.chain([&config.postgres.passfile]).cloned().collect();
    tasks.spawn(erased(crate::trials::run(
        engine.clone(),
        files,
        beat.clone(),
        to_try,
        reports.clone(),
    )));
    let (health, checked) = watch::channel(None);
    tasks.spawn(erased(crate::health::watch(
        engine.clone(),
        beat.clone(),
        checked,
        reports.clone(),
    )));
    let doubts = Arc::clone(&suspect);
    tasks.spawn(erased(probes::certify(
        engine.clone(),
        beat.clone(),
        wanted,
        doubts,
        reports.clone(),
    )));
    let nudge = watch::Sender::new(false);
    tasks.spawn(erased(probes::nudge(engine.clone(), nudge.subscribe(), reports.clone())));
    tasks.spawn(erased(probes::touch(
        engine.clone(),
        guard.clone(),
        beat.clone(),
        canary.subscribe(),
        suspect,
        reports.clone(),
    )));
    let archive = config.backup.is_some().then(|| postgres.clone() as _);
    tasks.spawn(erased(prepare::checkpoint(engine.clone(), archive, announced, reports.clone())));
    tasks.spawn(erased(crate::slots::copy(engine.clone(), beat.clone(), looked_after.clone())));
    let runs = looked_after.clone();
    tasks.spawn(erased(crate::relays::keep_slots(engine.clone(), runs.clone(), reports.clone())));
    tasks.spawn(erased(crate::data_size::measure(engine.clone(), runs.clone(), reports.clone())));
    tasks.spawn(erased(crate::retention::bound(
        engine.clone(),
        beat.clone(),
        runs,
        reports.clone(),
    )));
    tasks.spawn(erased(crate::slots::keep(
        engine.clone(),
        beat.clone(),
        looked_after,
        reports.clone(),
    )));
    let log = config.postgres.data_dir.with_extension("log");
    let member =
        Arc::new(Member::new(Box::new(site), config.service.clone(), log.clone(), reports.clone()));
    tasks.spawn(erased(Arc::clone(&member).work()));
    let state_dir = config.state_dir.clone();
    tasks.spawn(erased(crate::repair::serve(
        state_dir,
        server,
        beat.clone(),
        Arc::clone(page),
        reports.clone(),
    )));
    let verifications = crate::verify::Verifications::default();
    tasks.spawn(erased(verifications.work(postgres.clone(), reports.clone())));
    let cutovers = cutovers(&config, postgres.clone(), &guard, &beat, &reports, tasks);
    if let Some(source) = &config.postgres.passfile_source {
        let (file, page) = (source.with_file_name(catalog::FILE), Arc::clone(page));
        let (guard, beat, reports) = (guard.clone(), beat.clone(), reports.clone());
        let keeper =
            catalog::Keeper { postgres: postgres.clone(), guard, file, beat, page, reports };
        tasks.spawn(erased(keeper.run(cutovers.situation.subscribe())));
    }
    let outside = crate::outside::start(&engine, &guard, &reports, tasks);
    let (knocker, postgres) = (Arc::new(Peers(postgres)), &config.postgres);
    let server = Managed {
        tools: Tools {
            engine,
            guard: guard.clone(),
            me: config.instance.clone(),
            input: StepInput::default(),
            host_rules,
            has_settings,
            declared: Vec::new(),
            sources: Vec::new(),
            is_taken_over: false,
            host_stops: false,
            discard: false,
            clone_sources: Vec::new(),
            near_sources: None,
            backups_suspect_until: None,
            reports,
            log,
            data_dir: postgres.data_dir.clone(),
            dir: postgres.data_dir.parent().map(Into::into).unwrap_or_else(|| "/".into()),
            turn: Arc::default(),
            laggards: Vec::new(),
            member,
            site: None,
        },
        knocker,
        page: Arc::clone(page),
        tasks: Tasks {
            canary,
            nudge,
            prepare,
            slots,
            settings,
            health,
            peers,
            outside,
            cutovers,
            verifications,
        },
    };
    frame.run(Box::new(server), known, tls, stop).await
}

/// Starts the tasks for cutovers, for the archive, and for a delayed standby.
fn cutovers(
    config: &AgentConfig,
    postgres: Arc<Postgres>,
    guard: &Guard,
    beat: &Beat,
    reports: &mpsc::UnboundedSender<Report>,
    tasks: &mut tokio::task::JoinSet<()>,
) -> Cutovers {
    let (situation, heard) = watch::channel(Situation::default());
    let has_program = config.backup.is_some();
    tasks.spawn(erased(crate::backups::keep(
        postgres.clone(),
        Arc::new(guard.clone()),
        has_program,
        beat.clone(),
        heard.clone(),
        reports.clone(),
    )));
    if let Some(every_ms) = config.backup.as_ref().and_then(|it| it.every_ms) {
        tasks.spawn(erased(crate::postgres::backup::schedule(
            postgres.clone(),
            (every_ms, config.postgres.passfile_source.clone()),
            heard.clone(),
        )));
    }
    if config.postgres.restore_command.is_some() {
        tasks.spawn(erased(crate::backups::watch_restores(
            postgres.clone(),
            beat.clone(),
            heard.clone(),
            reports.clone(),
        )));
    }
    tasks.spawn(erased(crate::delay::watch(postgres.clone(), beat.clone(), reports.clone())));
    let outcome = Arc::default();
    let worker = Worker {
        staging: Box::new(Staging::new(
            postgres.clone(),
            Arc::new(guard.clone()),
            config.instance.clone(),
        )),
        disks: postgres.clone(),
        situation: heard,
        voice: Voice { outcome: Arc::clone(&outcome), reports: reports.clone() },
        unpublished: config.state_dir.join("unpublished"),
    };
    tasks.spawn(erased(worker.run()));
    Cutovers { situation, outcome }
}

/// What a former start of the agent left running is taken over (E2): the fencer never stopped.
async fn adopt(known: &mut Local, guard: &Guard, book: &Notebook, engine: &dyn Engine) {
    if !guard.is_running() {
        // Without a receipt the end is not proven: this fencer did not start what ran before.
        known.proven = crate::guard::is_proof(&guard.status());
        return;
    }
    known.adopted();
    let asked = regent_fencer::clock::now();
    match engine.observe(ANSWERS_WITHIN).await {
        // Whether clients may connect is not asked: letting them in again does no harm, nor does
        // shutting them out once more before a promotion.
        Ok(seen) => {
            let own = crate::streams::sort(&seen.senders, &book.stream_names, &[]).own;
            known.observed(asked, local::seen(seen, own), regent_fencer::clock::now());
        }
        // Nothing can be done there for a while: a primary that serves is to go on being called one.
        Err(error) if error.answer().is_some() => {
            let refused = Feeling::Refused(ConditionKind::LoginRefused, error.words());
            known.conditions.feel(refused, "", asked);
            known.found_open = engine.is_open(ANSWERS_WITHIN).await.unwrap_or(false);
        }
        Err(_) => {}
    }
    tracing::info!(
        led = %book.led,
        "PostgreSQL is already running under Regent's watchdog process (the fencer); the agent \
         resumes supervising it"
    );
}

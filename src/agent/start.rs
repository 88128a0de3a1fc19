//! Puts the agent together and runs it until it is told to end.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::agent::machine::{Facts, Machine, Setup, StepInput};
use regent_core::agent::{Feeling, Local, Notebook};
use regent_core::id::Nonce;
use regent_core::role::condition::ConditionKind;
use regent_engine::postgres::Postgres;
use regent_engine::postgres::staging::Staging;
use regent_engine::{Database, Engine};
use regent_fencer::AgentId;
use regent_rpc::client::Client;
use regent_tasks::erased;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc, watch};

use crate::beat::Beat;
use crate::config::AgentConfig;
use crate::cutover::work::{Voice, Worker};
use crate::cutover::{Cutovers, Situation};
use crate::guard::{Guard, guard_options};
use crate::link::{self, Speaker};
use crate::notes::Notes;
use crate::peer_probe::Sights;
use crate::postgres::catalog;
use crate::postgres::options::engine_options;
use crate::report::Report;
use crate::roster::Roster;
use crate::run::{Agent, Link};
use crate::site::Member;
use crate::start_error::StartError;
use crate::status::{Page, Status};
use crate::steps::Tools;
use crate::tasks::Tasks;
use crate::{certificates, http, local, prepare, probes, service_settings, settings, volume};

/// Messages from the coordinators that wait for the loop: a handful are ever under way.
const HEARD: usize = 64;

/// The agent holds up to 512 connections of load balancers, and some tens of files.
const ENOUGH_FILES: u64 = 16_384;

/// A server that runs is asked for this long what it is.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);

/// Runs the agent until `stop`. What runs then goes on under the fencer.
///
/// # Errors
/// [`StartError`].
pub async fn run(
    config: AgentConfig,
    program: std::path::PathBuf,
    tls: Arc<regent_rpc::tls::Tls>,
    stop: impl Future<Output = ()>,
) -> Result<(), StartError> {
    let told = Arc::new(Notify::new());
    let mut running = boxed(config, program, tls, Arc::clone(&told));
    tokio::select! {
        ended = &mut running => return ended,
        () = stop => told.notify_one(),
    }
    running.await
}

/// With the box, this crate compiles the agent. An `async fn` is compiled in the crate that awaits it.
fn boxed(
    config: AgentConfig,
    program: std::path::PathBuf,
    tls: Arc<regent_rpc::tls::Tls>,
    stop: Arc<Notify>,
) -> Pin<Box<dyn Future<Output = Result<(), StartError>> + Send>> {
    Box::pin(async move { assemble(config, program, tls, stop.notified()).await })
}

async fn assemble(
    config: AgentConfig,
    program: std::path::PathBuf,
    tls: Arc<regent_rpc::tls::Tls>,
    stop: impl Future<Output = ()>,
) -> Result<(), StartError> {
    regent_rpc::files::raise_limit(ENOUGH_FILES);
    let shutdown = signal(SignalKind::user_defined1())
        .map_err(|error| StartError::Client(format!("cannot listen for signals: {error}")))?;
    volume::repair_modes(&config);
    crate::owner::check(&config)?;
    let mut notes = Notes::open(&config.state_dir).map_err(StartError::Notes)?;
    crate::owner::record(&config);
    if let Some(id) = &config.volume_id {
        volume::bind(&config.state_dir, id, &mut notes).map_err(StartError::Notes)?;
    }
    let fresh = Nonce(rand::random_range(1..=u64::MAX));
    let nonce = notes.change(|book| book.begin(fresh)).map_err(StartError::Notes)?;
    let (news_tx, news) = mpsc::unbounded_channel();
    let options = guard_options(&config, program, AgentId { boot_count: notes.book.starts, nonce });
    let opened = regent_tasks::spawn_blocking(move || Guard::open(&options, news_tx)).await;
    let guard = opened.map_err(|error| StartError::Client(error.to_string()))??;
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
    let client = Client::of_agent(&config.nodes, Arc::clone(&tls))
        .map_err(|error| StartError::Client(error.to_string()))?;

    let sources = http::Sources::of(&config, Arc::clone(&tls))
        .map_err(|error| StartError::Client(error.to_string()))?;

    let (heard_tx, heard) = mpsc::channel(HEARD);
    let (reports, done) = mpsc::unbounded_channel();
    if let Some(weakness) = crate::pod_fencer::weakness(&guard) {
        let _ = reports.send(weakness);
    }
    let (canary, wanted) = watch::channel(None);
    let (prepare, announced) = watch::channel(None);
    let (slots, looked_after) = watch::channel(None);
    let (settings, declared) = watch::channel(None);
    let (pauses, is_paused) = watch::channel(true);
    let look = Arc::new(Notify::new());
    let beat = Beat::new(Duration::from_millis(config.report_interval_ms))
        .shared_with(config.service.as_str());
    // The metrics name the service before a node has answered.
    let (service, me) = (config.service.to_string(), config.instance.to_string());
    let roster = Roster { service, me, own_tags: config.http.tags.clone(), ..Roster::default() };
    let page = Arc::new(Mutex::new(Page { roster, ..Page::default() }));
    let speaker = Speaker {
        service: config.service.clone(),
        instance: config.instance.clone(),
        fence_budget: Duration::from_millis(config.fence_budget_ms),
        label: format!("agent of {}", config.instance),
    };
    // Asks for a write to the disk: something is late.
    let suspect = Arc::new(Notify::new());
    let mut tasks = tokio::task::JoinSet::new();
    let (cut, cuts) = watch::channel(tokio::time::Instant::now());
    tasks.spawn(erased(link::run(client, speaker, heard_tx, cuts)));
    tasks.spawn(erased(probes::observe(
        engine.clone(),
        guard.clone(),
        beat.clone(),
        Arc::clone(&look),
        pauses,
        reports.clone(),
    )));
    tasks.spawn(erased(crate::logins::probe(
        engine.clone(),
        guard.clone(),
        beat.clone(),
        wanted.clone(),
        Arc::clone(&look),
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
        tls,
        server.clone(),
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
    tasks.spawn(erased(prepare::checkpoint(engine.clone(), announced, reports.clone())));
    tasks.spawn(erased(crate::slots::copy(engine.clone(), beat.clone(), looked_after.clone())));
    let runs = looked_after.clone();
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
        Arc::clone(&page),
        reports.clone(),
    )));
    let verifications = crate::verify::Verifications::default();
    tasks.spawn(erased(verifications.work(postgres.clone(), reports.clone())));
    let cutovers = cutovers(&config, postgres.clone(), &guard, &beat, &reports, &mut tasks);
    if let Some(source) = &config.postgres.passfile_source {
        let (file, page) = (source.with_file_name(catalog::FILE), Arc::clone(&page));
        let (guard, beat, reports) = (guard.clone(), beat.clone(), reports.clone());
        let keeper = catalog::Keeper { postgres, guard, file, beat, page, reports };
        tasks.spawn(erased(keeper.run(cutovers.situation.subscribe())));
    }
    let outside = crate::outside::start(&engine, &guard, &reports, &mut tasks);
    let status = Status::new(Arc::clone(&page), config.state_dir.join("status.json"));
    if !config.hooks.role.is_empty() {
        let changed = Arc::clone(&status.changed);
        tasks.spawn(erased(crate::role_hook::run(
            config.clone(),
            Arc::clone(&page),
            changed,
            beat.clone(),
        )));
    }
    let address = config.http.address.clone();
    let listener = tokio::net::TcpListener::bind(&address)
        .await
        .map_err(|source| StartError::Http { address: address.clone(), source })?;
    let bound = listener.local_addr().map_err(|source| StartError::Http { address, source })?;
    tasks.spawn(erased(async move {
        if let Err(error) = http::serve(listener, page, sources).await {
            tracing::error!(%error, "the HTTP server failed; health checks get no answer");
        }
    }));

    notes.hurry();
    let postgres = &config.postgres;
    let report_every = local::micros(beat.every());
    let host = crate::owner::host(&config);
    let setup = Setup { nonce, fence_budget_ms: config.fence_budget_ms, report_every, host };
    let facts =
        Facts { now: regent_fencer::clock::now(), fencer: guard.facts(), ..Facts::default() };
    let agent = Agent {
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
            reports,
            log,
            data_dir: postgres.data_dir.clone(),
            dir: postgres.data_dir.parent().map(Into::into).unwrap_or_else(|| "/".into()),
            turn: Arc::default(),
            laggards: Vec::new(),
            member,
            site: None,
        },
        machine: Machine::new(setup, notes.book.clone(), known, facts),
        guard,
        notes,
        sights: Sights::default(),
        gauges: Default::default(),
        tried_at: None,
        status,
        tasks: Tasks {
            beat,
            look,
            canary,
            nudge,
            prepare,
            slots,
            settings,
            health,
            peers,
            cut,
            outside,
            cutovers,
            verifications,
        },
        link: Link::default(),
        check: config.http.told_on(bound.port()),
        step: None,
        wake: Some(tokio::time::Instant::now()),
    };
    let (service, instance) = (&config.service, &config.instance);
    tracing::info!(%service, %instance, version = regent_rpc::release::version(), "the agent runs");
    regent_rpc::notify::ready();
    let ended = agent.run(heard, news, done, stop, shutdown).await;
    tasks.abort_all();
    ended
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
        "PostgreSQL already runs under the fencer; the agent supervises it again"
    );
}

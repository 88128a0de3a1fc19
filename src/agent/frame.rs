//! The parts of an agent that all engines share: notebook, fencer, link, pages and role hook.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::agent::Local;
use regent_core::agent::machine::{Facts, Machine, Setup};
use regent_core::id::Nonce;
use regent_fencer::AgentId;
use regent_rpc::client::Client;
use regent_rpc::tls::Tls;
use regent_tasks::erased;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;

use crate::beat::Beat;
use crate::config::Host;
use crate::guard::{Guard, News, guard_options};
use crate::link::{self, Speaker};
use crate::notes::Notes;
use crate::peer_probe::Sights;
use crate::report::Report;
use crate::roster::Roster;
use crate::run::{Agent, Link};
use crate::server::Server;
use crate::start_error::StartError;
use crate::status::{Page, Status};
use crate::{http, local, owner, volume};

/// Messages from the coordinators that wait for the loop: a handful are ever under way.
const HEARD: usize = 64;

/// The agent holds up to 512 connections of load balancers, and some tens of files.
const ENOUGH_FILES: u64 = 16_384;

/// An agent without its engine.
pub(crate) struct Frame {
    pub host: Host,
    pub notes: Notes,
    pub guard: Guard,
    pub beat: Beat,
    /// Asks for a query of the server's state now.
    pub look: Arc<Notify>,
    pub page: Arc<Mutex<Page>>,
    pub reports: mpsc::UnboundedSender<Report>,
    /// These end with the agent.
    pub tasks: JoinSet<()>,
    nonce: Nonce,
    done: mpsc::UnboundedReceiver<Report>,
    news: mpsc::UnboundedReceiver<News>,
    shutdown: Signal,
}

impl Frame {
    /// Records this start, and finds or launches the fencer.
    pub async fn open(host: Host, program: PathBuf) -> Result<Self, StartError> {
        let config = &host.config;
        regent_rpc::files::raise_limit(ENOUGH_FILES);
        let shutdown = signal(SignalKind::user_defined1())
            .map_err(|error| StartError::Client(format!("cannot listen for signals: {error}")))?;
        owner::check(&host)?;
        let mut notes = Notes::open(&config.state_dir).map_err(StartError::Notes)?;
        owner::record(&host);
        if let Some(id) = &config.volume_id {
            volume::bind(&config.state_dir, id, &mut notes).map_err(StartError::Notes)?;
        }
        let fresh = Nonce(rand::random_range(1..=u64::MAX));
        let nonce = notes.change(|book| book.begin(fresh)).map_err(StartError::Notes)?;
        let (news_tx, news) = mpsc::unbounded_channel();
        let options =
            guard_options(&host, program, AgentId { boot_count: notes.book.starts, nonce });
        let opened = regent_tasks::spawn_blocking(move || Guard::open(&options, news_tx)).await;
        let guard = opened.map_err(|error| StartError::Client(error.to_string()))??;
        let (reports, done) = mpsc::unbounded_channel();
        if let Some(weakness) = crate::pod_fencer::weakness(&guard) {
            let _ = reports.send(weakness);
        }
        let look = Arc::new(Notify::new());
        let beat = Beat::new(Duration::from_millis(config.report_interval_ms))
            .shared_with(config.service.as_str());
        // The metrics name the service before a node has answered.
        let (service, me) = (config.service.to_string(), config.instance.to_string());
        let roster =
            Roster { service, me, own_tags: config.http.tags.clone(), ..Roster::default() };
        let page = Arc::new(Mutex::new(Page { roster, ..Page::default() }));
        let tasks = JoinSet::new();
        Ok(Self {
            host,
            notes,
            guard,
            beat,
            look,
            page,
            reports,
            tasks,
            nonce,
            done,
            news,
            shutdown,
        })
    }

    /// Runs the agent over `server`, of which it has found `known`.
    pub async fn run(
        mut self,
        server: Box<dyn Server>,
        known: Local,
        tls: Arc<Tls>,
        stop: Arc<Notify>,
    ) -> Result<(), StartError> {
        let (status, check) = self.publish(Arc::clone(&tls)).await?;
        let Self { host, mut notes, guard, beat, look, reports, mut tasks, nonce, .. } = self;
        let config = &host.config;
        let client = Client::of_agent(&config.nodes, tls)
            .map_err(|error| StartError::Client(error.to_string()))?;
        let (heard_tx, heard) = mpsc::channel(HEARD);
        let speaker = Speaker {
            service: config.service.clone(),
            instance: config.instance.clone(),
            engine: host.engine,
            fence_budget: Duration::from_millis(config.fence_budget_ms),
            label: format!("agent of {}", config.instance),
        };
        let (cut, cuts) = watch::channel(tokio::time::Instant::now());
        notes.hurry();
        let (report_every, fence_budget_ms) = (local::micros(beat.every()), config.fence_budget_ms);
        let setup = Setup { nonce, fence_budget_ms, report_every, host: owner::host(&host) };
        let facts =
            Facts { now: regent_fencer::clock::now(), fencer: guard.facts(), ..Facts::default() };
        let machine = Machine::new(setup, notes.book.clone(), known, facts);
        let (least_ttl_ms, least) = watch::channel(machine.least_ttl_ms());
        tasks.spawn(erased(link::run(client, speaker, heard_tx, cuts, least)));
        let agent = Agent {
            machine,
            least_ttl_ms,
            server,
            reports,
            guard,
            notes,
            sights: Sights::default(),
            gauges: Default::default(),
            tried_at: None,
            status,
            beat,
            look,
            cut,
            link: Link::default(),
            check,
            step: None,
            wake: Some(tokio::time::Instant::now()),
        };
        let (service, instance) = (&config.service, &config.instance);
        tracing::info!(
            %service,
            %instance,
            version = regent_rpc::release::version(),
            "the agent has started"
        );
        regent_rpc::notify::ready();
        agent.run(heard, self.news, self.done, stop.notified(), self.shutdown).await
    }

    /// Starts the pages and the role hook. Returns the address at which routers ask, too.
    async fn publish(&mut self, tls: Arc<Tls>) -> Result<(Status, String), StartError> {
        let Self { host, beat, tasks, .. } = self;
        let (config, page) = (&host.config, Arc::clone(&self.page));
        let sources =
            http::Sources::of(host, tls).map_err(|error| StartError::Client(error.to_string()))?;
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
        Ok((status, config.http.told_on(bound.port())))
    }
}

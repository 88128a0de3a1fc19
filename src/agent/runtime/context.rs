//! Starts the parts of an agent that all engines share: the agent state file, the fencer, the
//! connection to the coordinators, the HTTP status pages and the role hook.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::agent::LocalInstanceState;
use regent_core::agent::machine::{AgentFacts, AgentMachine, AgentSetup};
use regent_core::id::Nonce;
use regent_fencer::AgentRunId;
use regent_rpc::client::Client;
use regent_rpc::tls::Tls;
use regent_tasks::box_future;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;

use crate::config::HostConfig;
use crate::guard::{FencerHandle, FencerNotification, fencer_options};
use crate::link::{self, AgentLinkIdentity};
use crate::peer_probe::PeerProbes;
use crate::report::TaskReport;
use crate::roster::Roster;
use crate::runtime::{Agent, CoordinatorLink};
use crate::server::ManagedServer;
use crate::start_error::StartError;
use crate::state::file::AgentStateFile;
use crate::state::{owner, volume};
use crate::status::{StatusPage, StatusPublisher};
use crate::ticker::Ticker;
use crate::{http, local};

/// The capacity of the queue of coordinator messages for the main loop. Only a few are ever
/// pending.
const LINK_QUEUE_CAPACITY: usize = 64;

/// The open file limit that the agent requests. It keeps up to 512 load balancer connections and a
/// few dozen files open.
const OPEN_FILE_LIMIT: u64 = 16_384;

/// The engine-independent parts of an agent, set up before its main loop runs.
pub(crate) struct AgentRuntime {
    pub host: HostConfig,
    pub notes: AgentStateFile,
    pub guard: FencerHandle,
    pub ticker: Ticker,
    /// Triggers an immediate query of the server's state.
    pub poll_now: Arc<Notify>,
    pub page: Arc<Mutex<StatusPage>>,
    pub reports: mpsc::UnboundedSender<TaskReport>,
    /// Background tasks, which end with the agent.
    pub tasks: JoinSet<()>,
    nonce: Nonce,
    report_receiver: mpsc::UnboundedReceiver<TaskReport>,
    fencer_events: mpsc::UnboundedReceiver<FencerNotification>,
    shutdown: Signal,
}

impl AgentRuntime {
    /// Records this agent start in the agent state file, and attaches to or launches the fencer.
    pub async fn open(host: HostConfig, program: PathBuf) -> Result<Self, StartError> {
        let config = &host.config;
        regent_rpc::files::raise_open_file_limit(OPEN_FILE_LIMIT);
        let shutdown = signal(SignalKind::user_defined1())
            .map_err(|error| StartError::Client(format!("cannot listen for signals: {error}")))?;
        owner::check(&host)?;
        let mut notes = AgentStateFile::open(&config.state_dir).map_err(StartError::Notes)?;
        owner::record(&host);
        if let Some(id) = &config.volume_id {
            volume::bind_to_volume(&config.state_dir, id, &mut notes).map_err(StartError::Notes)?;
        }
        let fresh = Nonce(rand::random_range(1..=u64::MAX));
        let nonce =
            notes.update_durably(|book| book.begin_start(fresh)).map_err(StartError::Notes)?;
        let (news_tx, fencer_events) = mpsc::unbounded_channel();
        let options =
            fencer_options(&host, program, AgentRunId { boot_count: notes.state.starts, nonce });
        let opened =
            regent_tasks::spawn_blocking(move || FencerHandle::attach_or_launch(&options, news_tx))
                .await;
        let guard = opened.map_err(|error| StartError::Client(error.to_string()))??;
        let (reports, report_receiver) = mpsc::unbounded_channel();
        if let Some(weakness) = crate::guard::container::weak_fencer_condition(&guard) {
            let _ = reports.send(weakness);
        }
        let poll_now = Arc::new(Notify::new());
        let ticker = Ticker::new(Duration::from_millis(config.report_interval_ms))
            .aligned_with_service(config.service.as_str());
        // Fill in the names now, so that metrics have them before any coordinator has responded.
        let (service, me) = (config.service.to_string(), config.instance.to_string());
        let roster =
            Roster { service, me, configured_tags: config.http.tags.clone(), ..Roster::default() };
        let page = Arc::new(Mutex::new(StatusPage { roster, ..StatusPage::default() }));
        let tasks = JoinSet::new();
        Ok(Self {
            host,
            notes,
            guard,
            ticker,
            poll_now,
            page,
            reports,
            tasks,
            nonce,
            report_receiver,
            fencer_events,
            shutdown,
        })
    }

    /// Runs the agent's main loop for `server`. `known` is the local state found at startup.
    pub async fn run(
        mut self,
        server: Box<dyn ManagedServer>,
        known: LocalInstanceState,
        tls: Arc<Tls>,
        stop: Arc<Notify>,
    ) -> Result<(), StartError> {
        let (status, health_check_address) = self.start_http_and_hook(Arc::clone(&tls)).await?;
        let Self {
            host,
            notes: mut state_file,
            guard,
            ticker,
            poll_now,
            reports,
            mut tasks,
            nonce,
            ..
        } = self;
        let config = &host.config;
        let client = Client::of_agent(&config.nodes, tls)
            .map_err(|error| StartError::Client(error.to_string()))?;
        let (heard_tx, heard) = mpsc::channel(LINK_QUEUE_CAPACITY);
        let speaker = AgentLinkIdentity {
            service: config.service.clone(),
            instance: config.instance.clone(),
            engine: host.engine,
            fence_budget: Duration::from_millis(config.fence_budget_ms),
            label: format!("agent of {}", config.instance),
        };
        let (disconnected_until, cuts) = watch::channel(tokio::time::Instant::now());
        state_file.use_short_timeout();
        let (report_interval, fence_budget_ms) =
            (local::micros(ticker.busy_interval()), config.fence_budget_ms);
        let setup = AgentSetup {
            nonce,
            fence_budget_ms,
            report_interval,
            host_id: owner::host_identity(&host),
        };
        let facts = AgentFacts {
            now: regent_fencer::clock::now(),
            fencer: guard.status_and_timings(),
            ..AgentFacts::default()
        };
        let machine = AgentMachine::new(setup, state_file.state.clone(), known, facts);
        let (least_ttl_ms, least) = watch::channel(machine.min_session_ttl_ms());
        tasks.spawn(box_future(link::run(client, speaker, heard_tx, cuts, least)));
        let agent = Agent {
            machine,
            least_ttl_ms,
            server,
            reports,
            guard,
            state_file,
            peer_probes: PeerProbes::default(),
            gauges: Default::default(),
            logical_slots: None,
            peer_logins_tested_at: None,
            status,
            ticker,
            poll_now,
            disconnected_until,
            link: CoordinatorLink::default(),
            health_check_address,
            step: None,
            next_tick_at: Some(tokio::time::Instant::now()),
        };
        let (service, instance) = (&config.service, &config.instance);
        tracing::info!(
            %service,
            %instance,
            version = regent_rpc::release::version(),
            "the agent has started"
        );
        regent_rpc::notify::ready();
        agent
            .run(heard, self.fencer_events, self.report_receiver, stop.notified(), self.shutdown)
            .await
    }

    /// Starts the HTTP server and the role hook. Returns the status handle and the health check
    /// address to advertise to routers.
    async fn start_http_and_hook(
        &mut self,
        tls: Arc<Tls>,
    ) -> Result<(StatusPublisher, String), StartError> {
        let Self { host, ticker, tasks, .. } = self;
        let (config, page) = (&host.config, Arc::clone(&self.page));
        let sources = http::EndpointSources::from_host(host, tls)
            .map_err(|error| StartError::Client(error.to_string()))?;
        let status = StatusPublisher::new(Arc::clone(&page), config.state_dir.join("status.json"));
        if !config.hooks.role.is_empty() {
            let changed = Arc::clone(&status.changed);
            tasks.spawn(box_future(crate::role_hook::run(
                config.clone(),
                Arc::clone(&page),
                changed,
                ticker.clone(),
            )));
        }
        let address = config.http.address.clone();
        let listener = tokio::net::TcpListener::bind(&address)
            .await
            .map_err(|source| StartError::Http { address: address.clone(), source })?;
        let bound = listener.local_addr().map_err(|source| StartError::Http { address, source })?;
        tasks.spawn(box_future(async move {
            if let Err(error) = http::serve(listener, page, sources).await {
                tracing::error!(%error, "the HTTP server failed; health checks get no answer");
            }
        }));
        Ok((status, config.http.advertised_address_for_port(bound.port())))
    }
}

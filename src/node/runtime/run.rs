//! Starts and stops a coordinator in a safe order.
//!
//! ```text
//! identity (boot counter fsynced) → Raft with voting disabled → ports → hello to the peers
//!   → voting enabled → bootstrap (first coordinator only) → start recorded in the Raft log → ready
//! ```
//! Until its peers have admitted it, a coordinator serves and replicates, but neither votes nor
//! campaigns. Shutdown reverses the order: it transfers leadership, rejects new requests, finishes
//! open requests, and then closes the Raft log.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use regent_core::decide::ExpiryDecider;
use regent_core::id::NodeId;
use regent_raft::store::real_disk::RealDisk;
use regent_raft::{Consensus, ConsensusConfig, ConsensusStartError};
use regent_rpc::clock::{Clock, SystemClock};
use regent_rpc::pb::v1::NodeClock;
use regent_rpc::tls::{Tls, TlsError, TlsFiles};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::agents::{AgentReportRelay, DecisionReports, ObservationStore, ServiceRowSubscriptions};
use crate::audit::AuditExportLimiter;
use crate::cluster::admission::VotingAdmission;
use crate::cluster::compare::PeerComparison;
use crate::cluster::identity::{ProcessIdentity, ProcessIdentityError};
use crate::cluster::leadership::Leadership;
use crate::cluster::members::PendingMemberAdditions;
use crate::cluster::peers::PeerConnections;
use crate::cluster::start::CoordinatorStart;
use crate::cluster::transport::GrpcTransport;
use crate::cluster::volume;
use crate::config::{ConfigError, NodeConfig};
use crate::context::NodeContext;
use crate::files;
use crate::history::{History, LocalAuditStoreConfig};
use crate::http::process::register_process_metrics;
use crate::http::server::{
    MutualTlsHandshake, PlaintextExposedError, PlaintextHandshake, refuse_non_loopback_plaintext,
    serve_with_limit,
};
use crate::http::{CoordinatorHealth, Metrics, monitor};
use crate::raft_log::propose::Proposer;
use crate::raft_log::reads::ReadBarrier;
use crate::raft_log::sink::AppliedEntryFanOut;
use crate::refusals::RefusedRequestBuffer;
use crate::routes::RouteHub;
use crate::rpc::guard::InflightRequests;
use crate::runtime::background_tasks::BackgroundTasks;
use crate::runtime::task_list::spawn_background_tasks;
use crate::sessions::clocks::{LeaseClocks, WatchLiveness};
use crate::sessions::renewals::{RenewalForwarder, RenewalProposer};
use crate::sessions::{
    CollectorDependencies, RenewalCollector, RenewalCollectorConfig, RenewalMerger,
    renewal_batch_window,
};
use crate::watch::{WatchHub, WatchHubConfig};

/// Timeout for transferring Raft leadership at shutdown.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that open requests get to finish at shutdown.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections that are still open this long after the servers stop, such as peer and watch
/// streams, are closed.
const CONNECTION_CLOSE_GRACE: Duration = Duration::from_millis(200);

/// Reasons why a coordinator fails to start, or stops by itself.
#[derive(Debug, thiserror::Error)]
pub enum CoordinatorRunError {
    /// The configuration is invalid.
    #[error("configuration: {0}")]
    Config(#[from] ConfigError),
    /// The certificates cannot be loaded.
    #[error("cannot load the certificates")]
    Tls(#[from] TlsError),
    /// The certificate belongs to another identity.
    #[error(
        "the certificate belongs to {found}, but coordinator {node} needs \
         spiffe://{trust}/node/{node}; issue one with `regent pki issue node {node}`"
    )]
    WrongCertificate {
        /// The identity in the certificate.
        found: String,
        /// The configured coordinator id.
        node: NodeId,
        /// The configured trust domain.
        trust: String,
    },
    /// The data directory cannot be used.
    #[error("cannot use the data directory")]
    Identity(#[from] ProcessIdentityError),
    /// A port cannot be opened.
    #[error("cannot listen on {address}")]
    Listen {
        address: String,
        #[source]
        source: std::io::Error,
    },
    /// The HTTP port would serve plaintext on an address other than loopback.
    #[error(transparent)]
    Plaintext(#[from] PlaintextExposedError),
    /// Raft did not start.
    #[error("Raft could not be started")]
    Consensus(#[from] ConsensusStartError),
    /// The coordinator detected a condition under which it must stop.
    #[error("this coordinator stopped: {0}")]
    Fatal(String),
}

/// A running coordinator.
pub struct RunningCoordinator {
    context: Arc<NodeContext>,
    grpc: SocketAddr,
    http: SocketAddr,
    dns: Option<SocketAddr>,
    stop: watch::Sender<bool>,
    fatal: watch::Receiver<Option<String>>,
    server: JoinHandle<()>,
    http_server: JoinHandle<()>,
    _identity: ProcessIdentity,
}

/// Runs a coordinator until `shutdown` completes, then stops it gracefully.
///
/// # Errors
/// Returns [`CoordinatorRunError`] if the coordinator could not start, or had to stop by itself.
pub async fn run(
    config: NodeConfig,
    shutdown: impl Future<Output = ()>,
) -> Result<(), CoordinatorRunError> {
    let mut node = RunningCoordinator::start(config).await?;
    regent_rpc::notify::ready();
    tokio::select! {
        why = node.wait_for_fatal_error() => {
            node.kill().await;
            Err(CoordinatorRunError::Fatal(why))
        }
        () = shutdown => {
            node.drain().await;
            Ok(())
        }
    }
}

impl RunningCoordinator {
    /// Starts a coordinator on its configured ports. Returns once it serves, possibly before a
    /// leader is known; [`RunningCoordinator::wait_until_ready`] waits for that.
    ///
    /// # Errors
    /// Returns [`CoordinatorRunError`] if a startup step fails.
    pub async fn start(config: NodeConfig) -> Result<Self, CoordinatorRunError> {
        config.check()?;
        let grpc = listen(&config.listen.grpc).await?;
        let http = listen(&config.listen.http).await?;
        Self::start_on_listeners(config, grpc, http).await
    }

    /// Starts a coordinator on listeners that are already open.
    ///
    /// # Errors
    /// Returns [`CoordinatorRunError`] if a startup step fails.
    pub fn start_on_listeners(
        config: NodeConfig,
        grpc: TcpListener,
        http: TcpListener,
    ) -> BoxFuture<'static, Result<Self, CoordinatorRunError>> {
        // Boxing compiles the future in this crate. An `async fn` would be compiled in every crate
        // that awaits it.
        Box::pin(Self::begin_serving(config, grpc, http))
    }

    async fn begin_serving(
        config: NodeConfig,
        grpc: TcpListener,
        http: TcpListener,
    ) -> Result<Self, CoordinatorRunError> {
        refuse_non_loopback_plaintext(local_address(&http)?, config.listen.http_plaintext)?;
        let dns = crate::routes::dns::bind_sockets(&config).await?;
        let sentinel = open_sentinel(&config).await?;
        let probed = monitor::open(&config).await?;
        let tls = load_tls(&config)?;
        let open = || ProcessIdentity::open(&config.data_dir, config.node_id, &config.cluster);
        let mut identity = volume::bind(&config.data_dir, config.volume_id.as_deref(), open)?;
        tracing::info!(
            node = %config.node_id, cluster = config.cluster, boot = identity.boot,
            disk = format!("{:016x}", identity.disk), version = regent_rpc::release::version(), "starting"
        );
        let quarantined = identity.quarantine_reason()?;
        let context = assemble(config, &identity, tls).await?;
        if let Some(why) = quarantined {
            context.admission.quarantine_disk(why);
        }
        // Voting is still disabled here; `run_startup_sequence` enables it.
        identity.mark_log_created()?;
        let (grpc_addr, http_addr) = (local_address(&grpc)?, local_address(&http)?);
        let (stop, stopped) = watch::channel(false);
        spawn_background_tasks(&context);
        monitor::spawn_server(&context, probed, stopped.clone());
        crate::routes::sentinel::spawn_server(&context, sentinel);
        let dns_addr = dns.as_ref().map(|dns| dns.address);
        if let Some(dns) = dns {
            crate::routes::dns::spawn_server(&context, dns);
        }
        let (metrics, health) = (context.metrics.clone(), context.health.clone());
        let http_stop = stopped.clone();
        let plaintext = context.config.listen.http_plaintext;
        let verified = MutualTlsHandshake(context.tls.clone());
        let most = context.connection_budget.http;
        let http = regent_tasks::spawn(async move {
            let served = if plaintext {
                serve_with_limit(most, http, PlaintextHandshake, metrics, health, http_stop).await
            } else {
                serve_with_limit(most, http, verified, metrics, health, http_stop).await
            };
            if let Err(error) = served {
                tracing::error!(
                    %error,
                    "the HTTP server failed; metrics and health checks get no answer"
                );
            }
        });
        let (reporter, grpc_health) = tonic_health::server::health_reporter();
        let duties = context.background_tasks.clone();
        let watched = context.clone();
        duties.spawn("health", async move { watched.report_health(reporter).await });
        let proving = context.clone();
        duties.spawn("majority", async move { proving.monitor_majority().await });
        let served = crate::runtime::server::serve(context.clone(), grpc_health, grpc, stopped);
        let lost = duties.clone();
        let server = regent_tasks::spawn(duties.supervised("gRPC port", async move {
            if let Err(error) = served.await {
                lost.report_fatal_error(format!("the gRPC server failed: {error}"));
            }
        }));
        duties
            .spawn_finite("coming up", crate::cluster::join::run_startup_sequence(context.clone()));
        Ok(Self {
            context,
            grpc: grpc_addr,
            http: http_addr,
            dns: dns_addr,
            http_server: http,
            stop,
            fatal: duties.watch_fatal_error(),
            server,
            _identity: identity,
        })
    }

    pub fn grpc_addr(&self) -> SocketAddr {
        self.grpc
    }

    pub fn http_addr(&self) -> SocketAddr {
        self.http
    }

    /// Returns the address of the DNS server, or `None` if none is configured.
    pub fn dns_addr(&self) -> Option<SocketAddr> {
        self.dns
    }

    /// Returns the coordinator's components, for tests.
    pub fn context(&self) -> &Arc<NodeContext> {
        &self.context
    }

    /// Waits until the coordinator is ready for requests.
    ///
    /// # Errors
    /// Returns the reasons, one per line, if it is not ready in time.
    pub async fn wait_until_ready(&self, patience: Duration) -> Result<(), String> {
        let until = Instant::now() + patience;
        loop {
            let readiness = self.context.health.readiness();
            if readiness.is_ready() {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(readiness.readyz_body());
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits for a fatal error, and returns its description.
    pub async fn wait_for_fatal_error(&mut self) -> String {
        match self.fatal.wait_for(Option::is_some).await {
            Ok(why) => why.clone().unwrap_or_default(),
            Err(_) => "its tasks have ended".into(),
        }
    }

    /// Stops gracefully: transfers leadership, finishes open requests, and closes the Raft log.
    pub async fn drain(self) {
        let context = self.context.clone();
        tracing::info!(
            "stopping: transferring Raft leadership if held, then finishing open requests"
        );
        let others = context.leadership.status().members.iter().filter(|(_, _, v)| *v).count() > 1;
        if context.leadership.is_leader() && others {
            let handed = context.consensus.transfer_leader(context.successor());
            match tokio::time::timeout(TRANSFER_TIMEOUT, handed).await {
                Ok(Ok(to)) => tracing::info!(%to, "transferred Raft leadership"),
                Ok(Err(error)) => {
                    tracing::warn!(%error, "could not transfer Raft leadership; stopping anyway");
                }
                Err(_) => tracing::warn!("the Raft leadership transfer timed out; stopping anyway"),
            }
        }
        context.stopping.store(true, Ordering::Relaxed);
        context.health.set_unready_reason("stopping", Some("the coordinator is stopping"));
        context.watch_hub.close();
        context.service_rows.close();
        context.routes.close();
        let until = Instant::now() + FINISH_TIMEOUT;
        while context.inflight.count() > 0 && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        context.refusals.flush_last(&context).await;
        self.stop_tasks(CONNECTION_CLOSE_GRACE).await;
        tracing::info!("stopped");
    }

    /// Stops as soon as the Raft log can be closed, without transferring leadership.
    pub async fn kill(self) {
        self.stop_tasks(Duration::ZERO).await;
    }

    async fn stop_tasks(mut self, grace: Duration) {
        self.context.background_tasks.mark_stopping();
        self.stop.send_replace(true);
        // Peer and watch streams never end by themselves.
        let _ = tokio::time::timeout(grace, &mut self.server).await;
        self.server.abort();
        // Let the HTTP server close its own port. If it were aborted, its accept task would keep
        // the listener open.
        let _ = tokio::time::timeout(CONNECTION_CLOSE_GRACE, &mut self.http_server).await;
        self.http_server.abort();
        self.context.background_tasks.abort();
        self.context.consensus.shutdown().await;
        self.context.peers.retain_members(|_| false);
    }
}

pub(crate) async fn listen(address: &str) -> Result<TcpListener, CoordinatorRunError> {
    TcpListener::bind(address)
        .await
        .map_err(|source| CoordinatorRunError::Listen { address: address.to_owned(), source })
}

fn local_address(listener: &TcpListener) -> Result<SocketAddr, CoordinatorRunError> {
    listener
        .local_addr()
        .map_err(|source| CoordinatorRunError::Listen { address: "an open port".into(), source })
}

/// Opens the Redis Sentinel port, if one is configured.
async fn open_sentinel(config: &NodeConfig) -> Result<Option<TcpListener>, CoordinatorRunError> {
    let Some(table) = &config.sentinel else { return Ok(None) };
    let failed = |source| CoordinatorRunError::Listen {
        address: format!("{} (Sentinel)", table.listen),
        source,
    };
    TcpListener::bind(table.listen).await.map(Some).map_err(failed)
}

/// Loads the certificates and checks that they belong to this coordinator.
///
/// # Errors
/// Fails if the files cannot be used, or belong to another identity.
pub fn load_tls(config: &NodeConfig) -> Result<Arc<Tls>, CoordinatorRunError> {
    let tls = Tls::load(TlsFiles {
        cert: config.tls.cert.clone(),
        key: config.tls.key.clone(),
        ca: config.tls.ca.clone(),
        revoked: config.tls.revoked.clone(),
        trust: Some(config.tls.trust_domain.clone()),
    })?;
    let found = tls.principal().to_string();
    if found != format!("node/{}", config.node_id) {
        let trust = config.tls.trust_domain.clone();
        return Err(CoordinatorRunError::WrongCertificate { found, node: config.node_id, trust });
    }
    Ok(tls)
}

/// Builds the coordinator's components and starts Raft with voting disabled.
async fn assemble(
    config: NodeConfig,
    identity: &ProcessIdentity,
    tls: Arc<Tls>,
) -> Result<Arc<NodeContext>, CoordinatorRunError> {
    let node = config.node_id;
    let timing = config.timing();
    let background_tasks = BackgroundTasks::default();
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let start =
        CoordinatorStart { disk: identity.disk, boot: identity.boot, nonce: identity.nonce };
    let metrics = Arc::new(Metrics::new());
    register_process_metrics(&metrics);
    let health = CoordinatorHealth::starting();
    let clocks = Arc::new(LeaseClocks::new(clock.clone()));
    let belief = Arc::new(WatchLiveness { clocks: clocks.clone(), age: Default::default() });
    let watch_hub = WatchHub::start(
        WatchHubConfig::for_node(node),
        belief.clone(),
        metrics.clone(),
        &background_tasks,
    );
    let audit_history = History::open(
        LocalAuditStoreConfig {
            dir: config.audit_store_dir(),
            keep_records: config.audit.keep_records,
        },
        metrics.clone(),
    );
    let comparison = Arc::new(PeerComparison::default());
    let expiry = Arc::new(Mutex::new(ExpiryDecider::new()));
    let peers = Arc::new(PeerConnections::new(tls.clone(), start));
    let admission = Arc::new(VotingAdmission::new(node, start));
    let (service_rows, observations) =
        (Arc::new(ServiceRowSubscriptions::default()), Arc::new(ObservationStore::default()));
    let routes = Arc::new(RouteHub::new(belief.clone()));
    let sink = AppliedEntryFanOut {
        routes: routes.clone(),
        service_rows: service_rows.clone(),
        observations: observations.clone(),
        clock: clock.clone(),
        clocks: clocks.clone(),
        expiry: expiry.clone(),
        comparison: comparison.clone(),
        hub: watch_hub.clone(),
        history: audit_history.clone(),
        peers: peers.clone(),
        admission: admission.clone(),
    };
    if let Err(error) = RealDisk.restrict_to_owner(&config.raft_dir())
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(
            %error,
            "cannot restrict access to the Raft log; other users of this host may read it"
        );
    }
    let mut settings = ConsensusConfig::new(node, config.raft_dir(), timing);
    settings.votes_allowed = false;
    settings.has_log = identity.was_raft_log_created();
    let transport = GrpcTransport::new(peers.clone(), admission.clone());
    let consensus =
        Consensus::start(settings, Arc::new(transport), Arc::new(RealDisk), Arc::new(sink)).await?;
    peers.set_startup_disk_state(consensus.position_at_start());
    let state = consensus.state();

    let patience = Duration::from_millis(timing.max_leaderless_ms());
    let leadership = Leadership::new(node, consensus.subscribe_status(), patience);
    let proposer = Proposer::new(
        consensus.clone(),
        leadership.clone(),
        peers.clone(),
        clock.clone(),
        comparison.disks.clone(),
    );
    let reads = ReadBarrier::start(
        consensus.clone(),
        leadership.clone(),
        peers.clone(),
        clock.clone(),
        (clocks.clone(), observations.clone()),
        metrics.clone(),
        &background_tasks,
    );
    let aged = reads.clone();
    // This is the only place that sets the cell, so it cannot fail.
    let _ = belief.age.set(Box::new(move || aged.age_ms()));
    let entries = RenewalProposer {
        consensus: consensus.clone(),
        clock: clock.clone(),
        state: state.clone(),
    };
    let window = renewal_batch_window(timing.commit_tick_ms);
    let renewal_merger =
        RenewalMerger::start(window, Arc::new(entries), metrics.clone(), &background_tasks);
    let route = RenewalForwarder {
        leadership: leadership.clone(),
        peers: peers.clone(),
        merger: renewal_merger.clone(),
    };
    let refusals = Arc::new(RefusedRequestBuffer::default());
    let refused = refusals.clone();
    let (leadership_view, start) = (leadership.clone(), peers.own_process_start().nonce.0);
    let face = move || {
        let members = leadership_view.status().members;
        let voters = members.iter().filter(|(_, _, voter)| *voter).map(|(id, _, _)| id.0).collect();
        let node = node.0;
        NodeClock { node, nonce: start, voters, ..NodeClock::default() }
    };
    let renewer = RenewalCollector::start(
        RenewalCollectorConfig::for_commit_tick(timing.commit_tick_ms),
        CollectorDependencies {
            state: state.clone(),
            sink: Arc::new(route),
            clock: clock.clone(),
            on_refused: Arc::new(move |who, session| {
                let verb = regent_core::authz::Permission::Sessions;
                let resource = format!("session {session}");
                refused.record_refusal(
                    &who.to_string(),
                    verb,
                    &resource,
                    "it belongs to another client",
                );
            }),
            clock_reply_template: Arc::new(face),
            metrics: metrics.clone(),
        },
        &background_tasks,
    );
    let limit = regent_rpc::files::raise_open_file_limit(files::AMPLE_FILE_LIMIT);
    let desired_connections = config.limits.max_connections as usize;
    let others = config.dns.as_ref().map_or(0, |_| crate::routes::dns::MAX_OPEN_FILES)
        + config
            .sentinel
            .as_ref()
            .map_or(0, |_| crate::routes::sentinel::RESERVED_FILE_DESCRIPTORS)
        + monitor::file_budget(&config);
    let connection_budget = files::connection_budget(limit, desired_connections, others);
    files::warn_if_file_limit_low(limit, desired_connections, connection_budget);
    let context = NodeContext {
        connection_budget,
        node,
        boot: identity.boot,
        started: Instant::now(),
        clock,
        consensus,
        state,
        leadership,
        proposer,
        reads,
        clocks,
        peers,
        admission,
        tls,
        refusals,
        inflight: Arc::new(InflightRequests::new(config.limits.max_inflight as usize)),
        comparison,
        additions: Arc::new(PendingMemberAdditions::default()),
        renewer,
        renewal_merger,
        watch_hub,
        service_rows,
        observation_relay: Arc::new(AgentReportRelay::default()),
        arrivals: Default::default(),
        settings_checks: Arc::default(),
        observations,
        routes,
        routers: Arc::default(),
        role_reports: DecisionReports::default(),
        summaries: Default::default(),
        doctor: Default::default(),
        delivery_problems: Default::default(),
        audit_history,
        audit_exports: AuditExportLimiter::default(),
        expiry,
        metrics,
        health,
        background_tasks,
        stopping: AtomicBool::new(false),
        config,
    };
    let context = Arc::new(context);
    crate::gauges::register_scrape_hook(&context);
    Ok(context)
}

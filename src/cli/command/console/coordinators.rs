//! Polls each coordinator's status in a separate task, so that a dead coordinator never delays the
//! web console.
//!
//! A read goes to the coordinator with the most recent view of the cluster, and restarts as soon as
//! a different coordinator has the most recent view.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use regent_rpc::method;
use regent_rpc::pb::v1;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::command::status::gather::CoordinatorStatusReply;
use crate::connect::{ClusterClient, ConnectionSettings, error_from_status};
use crate::error::{CliError, CliResult};

/// Interval between status polls of a coordinator while no read is waiting.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between status polls while a read is waiting. A leader election takes a few such
/// intervals.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time limit for one call, after which the coordinator counts as unresponsive.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

pub struct CoordinatorMonitor {
    settings: ConnectionSettings,
    /// The monitored coordinators by address: the configured endpoints and the cluster members that
    /// they report.
    known: Mutex<BTreeMap<String, MonitoredCoordinator>>,
    poll_now: Notify,
}

struct MonitoredCoordinator {
    /// A client whose only endpoint is this coordinator.
    client: Arc<ClusterClient>,
    status: CliResult<v1::StatusResponse>,
}

impl MonitoredCoordinator {
    /// Returns a sort key for how current this coordinator's view is. The Raft term comes first,
    /// because a partitioned former leader still considers itself the leader.
    fn rank(&self) -> Option<(u64, bool, bool)> {
        let it = self.status.as_ref().ok()?;
        Some((it.term, it.leader != 0, it.node.as_ref().is_some_and(|node| node.id == it.leader)))
    }
}

/// The coordinator selected for a read, and whether it knows of a Raft leader.
#[derive(Clone)]
pub struct SelectedCoordinator {
    pub cluster: Arc<ClusterClient>,
    pub has_leader: bool,
}

impl SelectedCoordinator {
    /// Returns the client for calls that need a Raft leader, or fails immediately if there is no
    /// leader.
    pub fn require_leader(&self) -> CliResult<&ClusterClient> {
        match self.has_leader {
            true => Ok(&self.cluster),
            false => Err(CliError::unreachable("the coordinators have no leader")),
        }
    }
}

impl CoordinatorMonitor {
    /// Starts a polling task for each configured endpoint. The tasks run until the process exits.
    pub fn start(settings: ConnectionSettings) -> CliResult<Arc<Self>> {
        let nodes = Arc::new(Self { settings, known: Mutex::default(), poll_now: Notify::new() });
        nodes.settings.endpoints.iter().try_for_each(|address| nodes.add(address))?;
        Ok(nodes)
    }

    fn add(self: &Arc<Self>, address: &str) -> CliResult {
        let mut known = self.known.lock();
        if !known.contains_key(address) {
            let endpoints = vec![address.to_owned()];
            let settings =
                ConnectionSettings { endpoints, timeout: CALL_TIMEOUT, ..self.settings.clone() };
            let client = Arc::new(ClusterClient::with_settings(settings)?);
            tokio::spawn(Arc::clone(self).poll_status(Arc::clone(&client)));
            known.insert(
                address.to_owned(),
                MonitoredCoordinator { client, status: Err(timeout_error(address)) },
            );
        }
        Ok(())
    }

    async fn poll_status(self: Arc<Self>, alone: Arc<ClusterClient>) {
        let (address, channel) = &alone.nodes()[0];
        loop {
            let asked = method::STATUS.call(channel.clone(), &v1::StatusRequest {});
            let status = match timeout(CALL_TIMEOUT, asked).await {
                // Drop the restorable time ranges, because the health summaries also have them and
                // this status is cloned often.
                Ok(Ok(it)) => {
                    Ok(v1::StatusResponse { restorable: Default::default(), ..it.into_inner() })
                }
                Ok(Err(status)) => Err(error_from_status("get the status", address, &status)),
                Err(_) => Err(timeout_error(address)),
            };
            self.known.lock().entry(address.clone()).and_modify(|node| node.status = status);
            let members = self.newest_status().map(|it| it.members).unwrap_or_default();
            let is_removed = !members.is_empty() && members.iter().all(|it| it.address != *address);
            if is_removed && !self.settings.endpoints.contains(address) {
                self.known.lock().remove(address);
                return;
            }
            for error in members.iter().filter_map(|it| self.add(&it.address).err()) {
                tracing::warn!(%error, "cannot monitor a coordinator");
            }
            let _ = tokio::join!(
                sleep(FAST_POLL_INTERVAL),
                timeout(IDLE_POLL_INTERVAL, self.poll_now.notified())
            );
        }
    }

    /// Returns the last status response of each member. A coordinator that is known under two
    /// addresses appears only once.
    pub fn member_statuses(&self, members: &[v1::Member]) -> Vec<CoordinatorStatusReply> {
        let view = |(address, node): (&String, &MonitoredCoordinator)| CoordinatorStatusReply {
            endpoint: address.clone(),
            answer: node.status.clone(),
        };
        let mut all: Vec<_> = self.known.lock().iter().map(view).collect();
        let of_member = |member: &v1::Member| {
            let at = all.iter().position(|it| it.is_from(member.id));
            let at = at.or_else(|| all.iter().position(|it| it.endpoint == member.address))?;
            Some(all.swap_remove(at))
        };
        members.iter().filter_map(of_member).collect()
    }

    fn with_best<T>(
        &self,
        take: impl FnOnce(&MonitoredCoordinator, &v1::StatusResponse) -> T,
    ) -> CliResult<T> {
        let known = self.known.lock();
        if let Some(node @ MonitoredCoordinator { status: Ok(status), .. }) =
            known.values().max_by_key(|it| it.rank())
        {
            return Ok(take(node, status));
        }
        let causes =
            known.values().filter_map(|it| it.status.as_ref().err()).flat_map(|it| &it.causes);
        Err(causes
            .fold(CliError::unreachable("no coordinator is reachable"), CliError::with_cause_text)
            .hint(
                "check that the coordinators are running, and that --endpoints and your \
                 certificate are correct",
            ))
    }

    /// Returns the status from the coordinator with the most recent view of the cluster.
    pub fn newest_status(&self) -> CliResult<v1::StatusResponse> {
        self.with_best(|_, status| status.clone())
    }

    fn select_coordinator(&self) -> CliResult<SelectedCoordinator> {
        let source = self.with_best(|node, status| SelectedCoordinator {
            cluster: Arc::clone(&node.client),
            has_leader: status.leader != 0,
        });
        if !source.as_ref().is_ok_and(|it| it.has_leader) {
            self.poll_now.notify_waiters();
        }
        source
    }

    /// Runs `call` against the best coordinator, and restarts it if that choice changes. `call`
    /// must therefore be read-only.
    pub async fn read<'c, T>(
        &self,
        call: impl Fn(SelectedCoordinator) -> BoxFuture<'c, CliResult<T>>,
    ) -> CliResult<T> {
        loop {
            let source = self.select_coordinator()?;
            tokio::select! {
                answer = call(source.clone()) => return answer,
                () = self.wait_until_replaced(&source) => {}
            }
        }
    }

    async fn wait_until_replaced(&self, old: &SelectedCoordinator) {
        let is_old = |new: SelectedCoordinator| {
            Arc::ptr_eq(&new.cluster, &old.cluster) && new.has_leader == old.has_leader
        };
        while self.select_coordinator().is_ok_and(is_old) {
            sleep(FAST_POLL_INTERVAL).await;
            self.poll_now.notify_waiters();
        }
    }

    /// Creates a client for one action, which tries the Raft leader first. Each action needs its
    /// own client, so that it gets its own sequence of request IDs.
    pub fn client_for_action(&self) -> CliResult<ClusterClient> {
        let mut ranked: Vec<_> =
            self.known.lock().iter().map(|(address, it)| (it.rank(), address.clone())).collect();
        ranked.sort();
        let endpoints = ranked.into_iter().rev().map(|(_, address)| address).collect();
        ClusterClient::with_settings(ConnectionSettings { endpoints, ..self.settings.clone() })
    }
}

fn timeout_error(address: &str) -> CliError {
    CliError::unreachable("cannot get the status")
        .with_cause_text(format!("{address}: the request timed out"))
}

//! Watches the routes of a service, and switches to another coordinator when the stream breaks.
//! Routes that are older than those already seen are ignored, so a lagging coordinator cannot send
//! clients back to an old primary.

use std::time::Duration;

use regent_rpc::method;
use regent_rpc::pb::v1;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::connect::ClusterClient;
use crate::error::CliResult;

/// Delay before reconnecting, which avoids a busy loop if a coordinator closes every stream
/// immediately.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Delay before reconnecting after leaving a coordinator that cannot confirm the write route.
const SWITCH_COORDINATOR_DELAY: Duration = Duration::from_millis(300);

/// Returns `VERB-PID@HOST`, so that two routers that share a certificate get different names.
pub fn default_router_name(verb: &str) -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{verb}-{}@{}", std::process::id(), host.trim())
}

/// The cluster incarnation and the revision, which together order routes by age.
type RoutesVersion = (u64, u64);

/// Parameters of a watch on a service's routes.
#[derive(Clone, Debug)]
pub struct RouteSubscription {
    pub service: String,
    /// Location of the client, used to order the read endpoints by distance.
    pub client: Option<v1::Locality>,
    /// Name under which a router acknowledges the routes that it has applied. `None` for a watcher
    /// that is not a router.
    pub router: Option<String>,
}

/// A watch on a service's routes that continues on another coordinator when its stream breaks.
pub struct RouteFollower<'a> {
    cluster: &'a ClusterClient,
    subscription: RouteSubscription,
    connection: Option<(Streaming<v1::WatchRoutesResponse>, Channel)>,
    last: Option<v1::Routes>,
    newest_version: RoutesVersion,
    /// True until routes from the current stream have been returned. A router must acknowledge them
    /// again, because this coordinator has not seen the acknowledgements sent to others.
    is_new_stream: bool,
}

impl<'a> RouteFollower<'a> {
    /// Creates a follower, without connecting yet.
    pub fn new(cluster: &'a ClusterClient, subscription: RouteSubscription) -> Self {
        Self {
            cluster,
            subscription,
            connection: None,
            last: None,
            newest_version: RoutesVersion::default(),
            is_new_stream: true,
        }
    }

    /// Waits for routes that differ from the previous ones, ignoring outdated routes. A router also
    /// receives the first routes of each new stream, even if they are unchanged.
    ///
    /// # Errors
    /// Fails if no coordinator is reachable, or if a coordinator refuses the watch.
    pub async fn next(&mut self) -> CliResult<(v1::Stamp, v1::Routes)> {
        loop {
            if self.connection.is_none() {
                self.connection = Some(self.open().await?);
                self.is_new_stream = true;
            }
            let Some((stream, _)) = &mut self.connection else { continue };
            let Ok(Some(message)) = stream.message().await else {
                self.connection = None;
                self.cluster.prefer_next_endpoint();
                tokio::time::sleep(RECONNECT_DELAY).await;
                continue;
            };
            let Some(routes) = message.routes else { continue };
            let stamp = message.stamp.unwrap_or_default();
            let place = (stamp.incarnation, routes.revision);
            let again = self.is_new_stream && self.subscription.router.is_some();
            if place >= self.newest_version && (again || self.last.as_ref() != Some(&routes)) {
                self.is_new_stream = false;
                (self.last, self.newest_version) = (Some(routes.clone()), place);
                return Ok((stamp, routes));
            }
        }
    }

    async fn open(&self) -> CliResult<(Streaming<v1::WatchRoutesResponse>, Channel)> {
        let what = format!("watch the routes of {:?}", self.subscription.service);
        let RouteSubscription { service, client, router } = self.subscription.clone();
        let request =
            v1::WatchRoutesRequest { service, client, router: router.unwrap_or_default() };
        let ask = |channel: Channel| {
            let stream = method::WATCH.open(channel.clone(), &request);
            async { Ok(stream.await?.map(|stream| (stream, channel))) }
        };
        self.cluster.call_with(&what, ask).await
    }

    /// Drops the stream and prefers the next coordinator. Call this when the current coordinator
    /// cannot confirm the write route.
    pub async fn switch_coordinator(&mut self) {
        self.connection = None;
        self.cluster.prefer_next_endpoint();
        tokio::time::sleep(SWITCH_COORDINATOR_DELAY).await;
    }

    /// Tells the coordinator that `routes` have been applied. A failure only means that this router
    /// is not counted as up to date.
    pub async fn acknowledge(&mut self, routes: &v1::Routes) {
        let Some((_, channel)) = &self.connection else { return };
        let RouteSubscription { service, router, .. } = self.subscription.clone();
        let (router, epoch) = (router.unwrap_or_default(), routes.epoch);
        let ack = v1::AckRoutesRequest { service, router, epoch, revision: routes.revision };
        if let Err(status) = method::ACK.call(channel.clone(), &ack).await {
            tracing::debug!(%status,
                "applied the routes, but could not report that to the coordinator");
        }
    }
}

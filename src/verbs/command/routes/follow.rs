//! Following the routes of a service at whichever node answers, never back.

use std::time::Duration;

use regent_rpc::method;
use regent_rpc::pb::v1;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::connect::ClusterClient;
use crate::error::CliResult;

/// A node that ends each watch at once must not be asked in a hot loop.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// The same pause after a node that cannot prove anything.
const SWITCH_COORDINATOR_DELAY: Duration = Duration::from_millis(300);

/// The default name of a router. Two routers with one certificate get different names.
pub fn default_router_name(verb: &str) -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{verb}-{}@{}", std::process::id(), host.trim())
}

/// Which of two tables is newer: the life of the cluster, and the revision in it.
type RoutesVersion = (u64, u64);

/// What is followed.
#[derive(Clone, Debug)]
pub struct RouteSubscription {
    /// The service.
    pub service: String,
    /// Where the client is.
    pub client: Option<v1::Locality>,
    /// What the router calls itself; it acknowledges what it applied.
    pub router: Option<String>,
}

/// A watch of routes that goes on at another node when one breaks.
pub struct RouteFollower<'a> {
    cluster: &'a ClusterClient,
    subscription: RouteSubscription,
    connection: Option<(Streaming<v1::WatchRoutesResponse>, Channel)>,
    last: Option<v1::Routes>,
    newest_version: RoutesVersion,
    /// Nothing has come over this stream yet. Its node does not know what other nodes got
    /// acknowledged.
    is_new_stream: bool,
}

impl<'a> RouteFollower<'a> {
    /// Nothing is asked yet.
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

    /// The next table that differs from the one before. A router also gets the first table of each
    /// node. A table that is older than the newest one seen is ignored.
    ///
    /// # Errors
    /// No node answers, or the first refusal.
    pub async fn next(&mut self) -> CliResult<(v1::Stamp, v1::Routes)> {
        loop {
            if self.connection.is_none() {
                self.connection = Some(self.open().await?);
                self.is_new_stream = true;
            }
            let Some((stream, _)) = &mut self.connection else { continue };
            let Ok(Some(message)) = stream.message().await else {
                self.connection = None;
                self.cluster.prefer_next();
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

    /// Asks another node from now on: this one cannot prove anything.
    pub async fn switch_coordinator(&mut self) {
        self.connection = None;
        self.cluster.prefer_next();
        tokio::time::sleep(SWITCH_COORDINATOR_DELAY).await;
    }

    /// Acknowledges that these routes were applied. If that fails, the router is only not counted.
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

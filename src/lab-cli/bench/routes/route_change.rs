//! Changes the primary once, and measures how fast the proxy or the watchers follow the write
//! route.

use std::time::{Duration, Instant};

use regent_lab::Lab;
use regent_lab::databases::{REDUNDANCY_TIMEOUT, wait_for_primary_and_standbys};
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::super::failover::fault::FailoverFault;
use super::super::report::micros_to_ms;
use super::BenchRoutesArgs;
use super::log_times::{CoordinatorLogs, RouteChangeTimes};
use super::probe::{self, ProxyProber};
use super::watchers::RouteWatchers;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::lab::from_lab_error;

/// A route change that takes longer than this counts as failed.
const ROUTE_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before the coordinators' logs are read, because their last line may not have been written
/// yet.
const LOG_FLUSH_DELAY: Duration = Duration::from_millis(300);
/// Maximum time to wait for the session on the old primary to be disconnected after the route
/// change.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Timings of one change of the write route.
pub struct RouteChangeTiming {
    /// Time from the opening of the route to the first new session, or until the last watcher was
    /// notified.
    pub time_to_follow: Duration,
    /// Time from the closing of the route to the end of the old session. `None` if no proxy is
    /// measured.
    pub time_to_disconnect: Option<Duration>,
    /// Time from the closing of the route to its reopening.
    closed_for: Duration,
    old_primary: String,
}

impl RouteChangeTiming {
    pub fn to_json(&self) -> Value {
        let us = |time: Duration| micros_to_ms(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
        json!({
            "from": self.old_primary,
            "moved_ms": us(self.time_to_follow),
            "closed_ms": us(self.closed_for),
            "cut_ms": self.time_to_disconnect.map(us),
        })
    }
}

/// State that the benchmark keeps across a series of route changes.
pub struct RouteBenchmark<'a> {
    lab: Lab,
    args: &'a BenchRoutesArgs,
    watchers: RouteWatchers,
}

impl<'a> RouteBenchmark<'a> {
    /// Waits until the lab is healthy, and starts the route watchers.
    ///
    /// # Errors
    /// The lab is unhealthy, or some watchers get no response.
    pub async fn begin(
        context: &CommandContext,
        lab: Lab,
        args: &'a BenchRoutesArgs,
    ) -> CliResult<Self> {
        or_unhealthy_error(
            wait_for_primary_and_standbys(&lab, REDUNDANCY_TIMEOUT, &|_| {})
                .await
                .map_err(Into::into),
        )?;
        let cluster =
            ClusterClient::with_settings(super::super::target::lab_admin_settings(&lab, context))?;
        let endpoints = lab.endpoints();
        let connections = args.watchers.map_or(endpoints.len(), |_| args.connections as usize);
        let channels: Vec<Channel> = (0..connections)
            .map(|at| cluster.connect(&endpoints[at % endpoints.len()]))
            .collect::<CliResult<_>>()?;
        let count = args.watchers.map_or(channels.len(), |count| count as usize);
        let service = lab.databases.as_ref().map_or("", |all| all.service.as_str());
        let watchers = RouteWatchers::begin(service, &channels, count).await?;
        Ok(Self { lab, args, watchers })
    }

    /// Changes the primary once and returns the timings. The inner error explains why the change
    /// could not be measured.
    ///
    /// # Errors
    /// The lab is unhealthy, or the primary cannot be changed.
    pub async fn measure_change(&mut self) -> CliResult<Result<RouteChangeTiming, String>> {
        let view = or_unhealthy_error(
            wait_for_primary_and_standbys(&self.lab, REDUNDANCY_TIMEOUT, &|_| {})
                .await
                .map_err(Into::into),
        )?;
        let databases = self.lab.databases.clone();
        let primary = view.primary().and_then(|seen| databases.as_ref()?.instance(&seen.id));
        let primary =
            primary.ok_or_else(|| CliError::internal("the test cluster has no primary"))?.clone();
        let (mut prober, mut old) = (None, None);
        if let Some(address) = &self.args.address {
            let stream =
                retry_within(Duration::from_secs(10), || probe::connect_to_postgres(address)).await;
            let stream = stream.ok_or_else(|| {
                CliError::unreachable(format!("cannot reach the primary through {address}"))
            })?;
            old = Some(probe::watch_for_disconnect(stream));
            prober = Some(ProxyProber::start(address.clone()));
        }
        let logs = CoordinatorLogs::from_current_end(&self.lab);
        self.args.fault.inject(&self.lab, &primary).await?;
        let (applied, moved) = self.wait_for_new_route(&logs, &primary.id, prober.as_ref()).await;
        let cut = match old {
            Some(old) => {
                tokio::time::timeout(DISCONNECT_TIMEOUT, old).await.ok().and_then(Result::ok)
            }
            None => None,
        };
        if self.args.fault != FailoverFault::Switchover {
            let (lab, ..) = or_unhealthy_error(regent_lab::heal(&self.args.dir).await)?;
            self.lab = lab;
        }
        let (Some(closed), Some(opened)) = (applied.closed, applied.opened) else {
            return Ok(Err(
                "no coordinator logged that the write route was closed and reopened, so the route \
                 change cannot be timed"
                    .to_owned(),
            ));
        };
        let Some(moved) = moved else {
            return Ok(Err(format!(
                "the proxy or the watchers did not reach the new primary within {ROUTE_CHANGE_TIMEOUT:?}"
            )));
        };
        if self.args.address.is_some() && cut.is_none() {
            return Ok(Err(format!(
                "a session to the old primary was still open {DISCONNECT_TIMEOUT:?} after the route changed"
            )));
        }
        Ok(Ok(RouteChangeTiming {
            time_to_follow: moved.saturating_duration_since(opened),
            time_to_disconnect: cut.map(|at| at.saturating_duration_since(closed)),
            closed_for: opened.saturating_duration_since(closed),
            old_primary: primary.id,
        }))
    }

    /// Waits until the write route has reopened, and until a new session succeeds or all watchers
    /// know the new primary.
    async fn wait_for_new_route(
        &self,
        logs: &CoordinatorLogs,
        old: &str,
        prober: Option<&ProxyProber>,
    ) -> (RouteChangeTimes, Option<Instant>) {
        let deadline = Instant::now() + ROUTE_CHANGE_TIMEOUT;
        while !self.watchers.any_sees_write_route_closed() && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        if let Some(prober) = prober {
            prober.set_fast_probing(true);
        }
        let mut notified_at = None;
        while notified_at.is_none() && Instant::now() < deadline {
            notified_at = self.watchers.all_saw_new_primary_at(old);
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let Some(prober) = prober else {
            tokio::time::sleep(LOG_FLUSH_DELAY).await;
            return (logs.route_change_times(), notified_at);
        };
        tokio::time::sleep(LOG_FLUSH_DELAY).await;
        prober.set_fast_probing(false);
        let applied = logs.route_change_times();
        let mut first = None;
        while first.is_none() && Instant::now() < deadline {
            first = applied.opened.and_then(|opened| prober.first_response_after(opened));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        (applied, first)
    }
}

fn or_unhealthy_error<T>(result: Result<T, regent_lab::LabError>) -> CliResult<T> {
    result.map_err(|error| from_lab_error("the lab is not healthy", error))
}

/// Retries an operation until it succeeds. Returns `None` if it still fails after `limit`.
async fn retry_within<T, F>(limit: Duration, mut attempt: impl FnMut() -> F) -> Option<T>
where
    F: Future<Output = std::io::Result<T>>,
{
    let deadline = Instant::now() + limit;
    loop {
        if let Ok(answer) = attempt().await {
            return Some(answer);
        }
        if Instant::now() >= deadline {
            return None;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

//! One flip of the routes.

use std::time::{Duration, Instant};

use regent_lab::Lab;
use regent_lab::databases::{REDUNDANCY_TIMEOUT, wait_redundant};
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::super::failover::fault::FailoverFault;
use super::super::report::micros_to_ms;
use super::Args;
use super::log_times::{CoordinatorLogs, RouteChangeTimes};
use super::probe::{self, ProxyProber};
use super::watchers::RouteWatchers;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::lab::from_lab_error;

/// A flip that takes longer has failed.
const ROUTE_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// The last line of a log may be on its way.
const LOG_FLUSH_DELAY: Duration = Duration::from_millis(300);
/// A session that is open for so long after the routes closed is not cut.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long it took.
pub struct RouteChangeTiming {
    /// From the opening to the first session, or to the last watch.
    pub time_to_follow: Duration,
    /// From the closing to the end of the old session.
    pub time_to_disconnect: Option<Duration>,
    /// From the closing to the opening.
    closed_for: Duration,
    old_primary: String,
}

impl RouteChangeTiming {
    /// For programs.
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

/// Flip after flip.
pub struct RouteBenchmark<'a> {
    lab: Lab,
    args: &'a Args,
    watchers: RouteWatchers,
}

impl<'a> RouteBenchmark<'a> {
    /// Watches begin.
    ///
    /// # Errors
    /// They are not served.
    pub async fn begin(context: &CommandContext, lab: Lab, args: &'a Args) -> CliResult<Self> {
        or_unhealthy_error(
            wait_redundant(&lab, REDUNDANCY_TIMEOUT, &|_| {}).await.map_err(Into::into),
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

    /// Once; the inner error is why it was none.
    ///
    /// # Errors
    /// The lab is not well, or the primary cannot be changed.
    pub async fn measure_change(&mut self) -> CliResult<Result<RouteChangeTiming, String>> {
        let view = or_unhealthy_error(
            wait_redundant(&self.lab, REDUNDANCY_TIMEOUT, &|_| {}).await.map_err(Into::into),
        )?;
        let databases = self.lab.databases.clone();
        let primary = view.primary().and_then(|seen| databases.as_ref()?.instance(&seen.id));
        let primary =
            primary.ok_or_else(|| CliError::internal("the test cluster has no primary"))?.clone();
        let (mut prober, mut old) = (None, None);
        if let Some(address) = &self.args.address {
            let stream = retry_within(Duration::from_secs(10), || probe::open(address)).await;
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

    /// Waits until the routes are open again, and until a new session or all watches have moved.
    async fn wait_for_new_route(
        &self,
        logs: &CoordinatorLogs,
        old: &str,
        prober: Option<&ProxyProber>,
    ) -> (RouteChangeTimes, Option<Instant>) {
        let deadline = Instant::now() + ROUTE_CHANGE_TIMEOUT;
        while !self.watchers.any_closed() && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        if let Some(prober) = prober {
            prober.set_fast_probing(true);
        }
        let mut notified_at = None;
        while notified_at.is_none() && Instant::now() < deadline {
            notified_at = self.watchers.all_moved_from(old);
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

/// The first success within that time.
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

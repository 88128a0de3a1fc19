//! Every constant that a router is told, and every bound of a stream, each with its reason.

use std::time::Duration;

use regent_core::route::distance::{self, RoundTrip};

use crate::names::RouteSide;

/// How Envoy asks the agents of a cluster whether they still serve. These must be active checks:
/// when a primary goes, EDS alone does not cut the sessions that are open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthCheckSettings {
    /// The path that the agent is asked for.
    pub path: &'static str,
    /// Time between two checks of a host that is healthy, or changes its state.
    pub interval: Duration,
    /// Time between two checks of an unhealthy host.
    pub unhealthy_interval: Duration,
    /// A check without an answer in this time has failed.
    pub timeout: Duration,
    /// Number of checks without an answer that take a host out. One answer that says no is enough.
    pub unhealthy_threshold: u32,
    /// Number of good checks that bring a host back.
    pub healthy_threshold: u32,
}

impl HealthCheckSettings {
    /// The checks of the cluster of a side, by an Envoy at this distance.
    pub fn for_side(side: RouteSide, round_trip: RoundTrip) -> Self {
        let timeout = Duration::from_millis(round_trip.check_timeout_ms());
        match side {
            // Sessions to an old primary are cut after one interval, because its agent says no at
            // once. Silence cuts them after three checks. So a lost packet cuts nothing, nor does an
            // agent that is back within two checks. A host that stands still for longer is fenced by
            // then, or soon.
            RouteSide::Write => Self {
                path: "/primary",
                interval: Duration::from_millis(100),
                // A former primary that leads again is used this much later.
                unhealthy_interval: Duration::from_millis(20),
                timeout,
                unhealthy_threshold: 3,
                healthy_threshold: 1,
            },
            // A read at the wrong host does no harm, and lost packets must not cut a report that ran
            // for an hour.
            RouteSide::Read => Self {
                // This asks only whether the host answers. EDS says whether it should take reads,
                // with hysteresis. In a failover no standby streams for a moment, and an answer
                // that says no would cut every report at once.
                path: "/health",
                interval: Duration::from_millis(500),
                unhealthy_interval: Duration::from_millis(500),
                timeout,
                unhealthy_threshold: 3,
                healthy_threshold: 1,
            },
        }
    }
}

/// Envoy's panic threshold in percent. Writes never go to an unhealthy host. For reads: if fewer
/// than half of a tier's hosts are healthy, it is more likely that the checks fail.
pub const fn panic_threshold(side: RouteSide) -> f64 {
    match side {
        RouteSide::Write => 0.0,
        RouteSide::Read => 50.0,
    }
}

/// Envoy gives up connecting to an instance after this.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(distance::CONNECT_TIMEOUT_MS);
/// Sessions, and sessions that wait for a connection, that Envoy allows for each cluster. Envoy's default is
/// 1,024. The instance has its own limit, and says so to the client.
pub const MAX_SESSIONS: u32 = u32::MAX;
/// Seconds without traffic until the kernel asks whether the other end of a session still lives. Many
/// firewalls forget a silent session after five minutes.
pub const KEEPALIVE_IDLE_S: u32 = 60;
/// Seconds between two such questions.
pub const KEEPALIVE_INTERVAL_S: u32 = 10;
/// Unanswered questions that end a session.
pub const KEEPALIVE_PROBES: u32 = 3;
/// How long Envoy gathers the results of its checks before it acts on them: not at all. With its
/// default of a second, every new primary would be without sessions for that second.
pub const UPDATE_MERGE_WINDOW: Duration = Duration::ZERO;
/// Envoy closes a session without traffic after this time. Pools keep their sessions over a quiet
/// night.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
/// Sessions to a host that failed its checks are closed, because draining would never end them.
pub const CLOSE_ON_FAILED_CHECK: bool = true;
/// A host that EDS leaves out is removed at once, not only when its checks fail. Otherwise a host
/// whose agent is wrong would still be sent sessions.
pub const IGNORE_HEALTH_ON_REMOVAL: bool = true;

/// The greatest weight of an endpoint, in percent of one that is up to date.
pub const MAX_WEIGHT: u32 = 100;

/// Resources that one stream may ask for per kind, and services in an Envoy's metadata: far above
/// what one router serves, and their answer is below half of gRPC's usual bound of 4 MiB.
pub const MAX_NAMES: usize = 1_000;
/// The longest name that is remembered; a valid one is below 140 bytes.
pub const MAX_NAME_BYTES: usize = 1_024;
/// Most responses of one kind that wait for their ACK. If a client sends no ACK, the oldest
/// response is forgotten.
pub const MAX_IN_FLIGHT: usize = 64;
/// Unknown kinds that are noted per stream; a client has a handful.
pub const MAX_REPORTED_UNKNOWN_TYPES: usize = 8;
/// The length of a client's text in a note.
pub const MAX_EVENT_TEXT_BYTES: usize = 1_024;
/// The largest request, encoded: [`MAX_NAMES`] long names, each with the version that it has.
pub const MAX_REQUEST_BYTES: usize = 512 * 1024;
/// Responses that wait for a client to read them; more make the stream's task wait, and what
/// changes meanwhile is sent once, in its newest form.
pub const OUTBOX_CAPACITY: usize = 16;

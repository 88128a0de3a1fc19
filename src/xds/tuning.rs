//! The settings that are sent to xDS clients and the limits of a stream, each with the reason for
//! its value.

use std::time::Duration;

use regent_core::route::distance::{self, RouterRoundTripTime};

use crate::names::RouteSide;

/// Settings of Envoy's active health checks against the agents. Active checks are required, because
/// an EDS update alone does not close the open sessions to an old primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthCheckSettings {
    /// HTTP path to request from the agent.
    pub path: &'static str,
    /// Interval between checks of a host that is healthy or is changing state.
    pub interval: Duration,
    /// Time between two checks of an unhealthy host.
    pub unhealthy_interval: Duration,
    /// Time after which an unanswered check fails.
    pub timeout: Duration,
    /// Number of unanswered checks that mark a host unhealthy. A single negative response is always
    /// enough.
    pub unhealthy_threshold: u32,
    /// Number of successful checks that mark a host healthy again.
    pub healthy_threshold: u32,
}

impl HealthCheckSettings {
    /// Returns the settings for the write or read cluster, given Envoy's round-trip time to the
    /// farthest agent.
    pub fn for_side(side: RouteSide, round_trip: RouterRoundTripTime) -> Self {
        let timeout = Duration::from_millis(round_trip.health_check_timeout_ms());
        match side {
            // Sessions to an old primary are closed within one interval, because its agent fails
            // the check immediately. Timeouts close them only after three checks, which tolerates a
            // lost packet or an agent that returns within two checks. A host that stalls for longer
            // is fenced by then, or soon after.
            RouteSide::Write => Self {
                path: "/primary",
                interval: Duration::from_millis(100),
                // This is the delay before Envoy uses a former primary that has become primary
                // again.
                unhealthy_interval: Duration::from_millis(20),
                timeout,
                unhealthy_threshold: 3,
                healthy_threshold: 1,
            },
            // Reads are checked more leniently: a read on the wrong host is harmless, and lost
            // packets must not abort an hour-long query.
            RouteSide::Read => Self {
                // Check only that the host responds. EDS decides, with hysteresis, whether it
                // should serve reads. During a failover all standbys briefly stop streaming, so a
                // stricter check would abort every running query.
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

/// Returns Envoy's panic threshold, in percent. Writes never go to an unhealthy host. Reads ignore
/// health if fewer than half of a tier's hosts are healthy, because the checks themselves are then
/// more likely at fault.
pub const fn panic_threshold(side: RouteSide) -> f64 {
    match side {
        RouteSide::Write => 0.0,
        RouteSide::Read => 50.0,
    }
}

/// Timeout for Envoy's connection attempts to an instance.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(distance::CONNECT_TIMEOUT_MS);
/// Envoy's per-cluster limit on open sessions and on pending sessions. Envoy's default of 1,024 is
/// lifted, because the instance enforces its own limit and reports it to the client.
pub const MAX_SESSIONS: u32 = u32::MAX;
/// Idle time in seconds before the first TCP keepalive probe. Many firewalls drop a connection that
/// has been idle for five minutes.
pub const KEEPALIVE_IDLE_S: u32 = 60;
/// Seconds between TCP keepalive probes.
pub const KEEPALIVE_INTERVAL_S: u32 = 10;
/// Number of unanswered TCP keepalive probes after which a session is closed.
pub const KEEPALIVE_PROBES: u32 = 3;
/// Time for which Envoy batches health check results before it acts on them. With Envoy's default
/// of one second, every new primary would get its first sessions a second late.
pub const HEALTH_UPDATE_MERGE_WINDOW: Duration = Duration::ZERO;
/// Time after which Envoy closes an idle session. It is long enough for connection pools to keep
/// their sessions overnight.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
/// Makes Envoy close the sessions to a host that fails its health checks, because draining would
/// never end them.
pub const CLOSE_ON_FAILED_CHECK: bool = true;
/// Makes Envoy remove a host as soon as EDS omits it. Otherwise the host would keep receiving
/// sessions while its agent wrongly passes the health checks.
pub const IGNORE_HEALTH_ON_REMOVAL: bool = true;

/// Maximum load balancing weight of an endpoint, as a percentage of the weight of an instance
/// without lag.
pub const MAX_ENDPOINT_WEIGHT_PERCENT: u32 = 100;

/// Maximum number of resources per type on one stream, and of services in an Envoy's metadata. It
/// is far above what one router needs, and keeps a response below half of gRPC's usual 4 MiB limit.
pub const MAX_RESOURCE_NAMES: usize = 1_000;
/// Maximum length of a name that a client sends. Valid resource names are shorter than 140 bytes.
pub const MAX_NAME_BYTES: usize = 1_024;
/// Maximum number of unacknowledged responses that are tracked per resource type. Beyond it, the
/// oldest is forgotten.
pub const MAX_UNACKED_RESPONSES: usize = 64;
/// Maximum number of unknown resource types that are reported per stream. A real client requests
/// only a few.
pub const MAX_REPORTED_UNKNOWN_TYPES: usize = 8;
/// Maximum length of client-supplied text in a reported stream event.
pub const MAX_EVENT_TEXT_BYTES: usize = 1_024;
/// Maximum encoded size of a request. It fits [`MAX_RESOURCE_NAMES`] long names, each with its version.
pub const MAX_REQUEST_BYTES: usize = 512 * 1024;
/// Number of responses that can be queued for a client. When the queue is full, the stream's task
/// waits, and later sends only the latest state.
pub const RESPONSE_QUEUE_CAPACITY: usize = 16;

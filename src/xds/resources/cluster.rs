//! Builds xDS clusters, which define load balancing and health checks for a service's write or read
//! endpoints.

use envoy_types::pb::envoy::config::cluster::v3 as cds;
use envoy_types::pb::envoy::config::core::v3 as base;
use envoy_types::pb::envoy::r#type::v3::Percent;
use regent_core::id::PartitionName;
use regent_core::route::distance::RouterRoundTripTime;
use regent_core::route::partition::health_check_path;

use super::{Resource, ads_config_source, duration_to_proto, keepalive, u32_to_proto};
use crate::client::{ClientKind, XdsClient};
use crate::names::{ResourceKind, ResourceName, RouteSide};
use crate::tuning::{
    CLOSE_ON_FAILED_CHECK, CONNECT_TIMEOUT, HEALTH_UPDATE_MERGE_WINDOW, HealthCheckSettings,
    IGNORE_HEALTH_ON_REMOVAL, MAX_SESSIONS, panic_threshold,
};

/// Builds the cluster called `name`. Its endpoints are delivered by EDS on the same stream.
pub(super) fn cluster(
    name: &ResourceName,
    partition: Option<&PartitionName>,
    client: &XdsClient,
) -> Resource {
    let plain = message!(cds::Cluster {
        name: name.to_string(),
        cluster_discovery_type: Some(cds::cluster::ClusterDiscoveryType::Type(
            cds::cluster::DiscoveryType::Eds as i32,
        )),
        eds_cluster_config: Some(message!(cds::cluster::EdsClusterConfig {
            eds_config: Some(ads_config_source()),
            service_name: String::new(),
        })),
        lb_policy: cds::cluster::LbPolicy::RoundRobin as i32
    });
    let cluster = match client.kind {
        ClientKind::Grpc => plain,
        ClientKind::Envoy => message!(cds::Cluster {
            connect_timeout: Some(duration_to_proto(CONNECT_TIMEOUT)),
            common_lb_config: Some(message!(cds::cluster::CommonLbConfig {
                healthy_panic_threshold: Some(message!(Percent {
                    value: panic_threshold(name.side)
                })),
                update_merge_window: Some(duration_to_proto(HEALTH_UPDATE_MERGE_WINDOW))
            })),
            health_checks: vec![health_check(name.side, partition, client.round_trip)],
            circuit_breakers: Some(unlimited_circuit_breakers()),
            upstream_connection_options: Some(message!(cds::UpstreamConnectionOptions {
                tcp_keepalive: Some(keepalive())
            })),
            close_connections_on_host_health_failure: CLOSE_ON_FAILED_CHECK,
            ignore_health_on_host_removal: IGNORE_HEALTH_ON_REMOVAL,
            ..plain
        }),
    };
    Resource::new(ResourceKind::Cluster, name.to_string(), None, &cluster)
}

/// Returns circuit breakers without a practical limit. By default, Envoy refuses a cluster's
/// 1,025th session.
fn unlimited_circuit_breakers() -> cds::CircuitBreakers {
    let most = Some(u32_to_proto(MAX_SESSIONS));
    message!(cds::CircuitBreakers {
        thresholds: vec![message!(cds::circuit_breakers::Thresholds {
            max_connections: most,
            max_pending_requests: most
        })]
    })
}

fn health_check(
    side: RouteSide,
    partition: Option<&PartitionName>,
    round_trip: RouterRoundTripTime,
) -> base::HealthCheck {
    use base::health_check::{HealthChecker, HttpHealthCheck};
    let check = HealthCheckSettings::for_side(side, round_trip);
    let interval = Some(duration_to_proto(check.interval));
    let path = health_check_path(check.path, partition.filter(|_| side == RouteSide::Write));
    let http = message!(HttpHealthCheck { path });
    message!(base::HealthCheck {
        timeout: Some(duration_to_proto(check.timeout)),
        // Use the same interval without traffic. With Envoy's default of one minute, a fenced
        // primary could go unnoticed for that long.
        interval,
        no_traffic_interval: interval,
        unhealthy_interval: Some(duration_to_proto(check.unhealthy_interval)),
        unhealthy_edge_interval: interval,
        healthy_edge_interval: interval,
        unhealthy_threshold: Some(u32_to_proto(check.unhealthy_threshold)),
        healthy_threshold: Some(u32_to_proto(check.healthy_threshold)),
        health_checker: Some(HealthChecker::HttpHealthCheck(http))
    })
}

//! Clusters: how the endpoints of a side are used.

use envoy_types::pb::envoy::config::cluster::v3 as cds;
use envoy_types::pb::envoy::config::core::v3 as base;
use envoy_types::pb::envoy::r#type::v3::Percent;
use regent_core::id::PartitionName;
use regent_core::route::distance::RoundTrip;
use regent_core::route::partition::check_path;

use super::{Resource, here, keepalive, lasts, number};
use crate::client::{Client, Flavour};
use crate::names::{Kind, Name, Side};
use crate::tuning::{
    CLOSE_ON_FAILED_CHECK, CONNECT_TIMEOUT, Check, IGNORE_HEALTH_ON_REMOVAL, MAX_SESSIONS,
    UPDATE_MERGE_WINDOW, panic_threshold,
};

/// The cluster; its endpoints come on the same stream.
pub(super) fn cluster(name: &Name, partition: Option<&PartitionName>, client: &Client) -> Resource {
    let plain = cds::Cluster {
        name: name.to_string(),
        cluster_discovery_type: Some(cds::cluster::ClusterDiscoveryType::Type(
            cds::cluster::DiscoveryType::Eds as i32,
        )),
        eds_cluster_config: Some(cds::cluster::EdsClusterConfig {
            eds_config: Some(here()),
            service_name: String::new(),
        }),
        lb_policy: cds::cluster::LbPolicy::RoundRobin as i32,
        ..Default::default()
    };
    let cluster = match client.flavour {
        Flavour::Grpc => plain,
        Flavour::Envoy => cds::Cluster {
            connect_timeout: Some(lasts(CONNECT_TIMEOUT)),
            common_lb_config: Some(cds::cluster::CommonLbConfig {
                healthy_panic_threshold: Some(Percent { value: panic_threshold(name.side) }),
                update_merge_window: Some(lasts(UPDATE_MERGE_WINDOW)),
                ..Default::default()
            }),
            health_checks: vec![check(name.side, partition, client.round_trip)],
            circuit_breakers: Some(no_limit()),
            upstream_connection_options: Some(cds::UpstreamConnectionOptions {
                tcp_keepalive: Some(keepalive()),
                ..Default::default()
            }),
            close_connections_on_host_health_failure: CLOSE_ON_FAILED_CHECK,
            ignore_health_on_host_removal: IGNORE_HEALTH_ON_REMOVAL,
            ..plain
        },
    };
    Resource::new(Kind::Cluster, name.to_string(), None, &cluster)
}

/// Without this, Envoy refuses a cluster's 1,025th session.
fn no_limit() -> cds::CircuitBreakers {
    let most = Some(number(MAX_SESSIONS));
    cds::CircuitBreakers {
        thresholds: vec![cds::circuit_breakers::Thresholds {
            max_connections: most,
            max_pending_requests: most,
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn check(side: Side, partition: Option<&PartitionName>, far: RoundTrip) -> base::HealthCheck {
    use base::health_check::{HealthChecker, HttpHealthCheck};
    let check = Check::of(side, far);
    let interval = Some(lasts(check.interval));
    let path = check_path(check.path, partition.filter(|_| side == Side::Write));
    let http = HttpHealthCheck { path, ..Default::default() };
    base::HealthCheck {
        timeout: Some(lasts(check.timeout)),
        // Envoy's default without traffic is a minute, in which a fence would not be noticed.
        interval,
        no_traffic_interval: interval,
        unhealthy_interval: Some(lasts(check.unhealthy_interval)),
        unhealthy_edge_interval: interval,
        healthy_edge_interval: interval,
        unhealthy_threshold: Some(number(check.unhealthy_threshold)),
        healthy_threshold: Some(number(check.healthy_threshold)),
        health_checker: Some(HealthChecker::HttpHealthCheck(http)),
        ..Default::default()
    }
}

//! Builds xDS listeners and route configurations, which direct clients to the cluster of the same
//! name.

use envoy_types::pb::envoy::config::listener::v3 as lds;
use envoy_types::pb::envoy::config::route::v3 as rds;
use envoy_types::pb::envoy::extensions::filters::http::router::v3::Router;
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3 as hcm;
use envoy_types::pb::envoy::extensions::filters::network::tcp_proxy::v3 as tcp;
use hcm::http_connection_manager::RouteSpecifier;

use super::{Resource, address_to_proto, ads_config_source, duration_to_proto, keepalive, to_any};
use crate::client::{ClientKind, XdsClient};
use crate::names::{ResourceKind, ResourceName};
use crate::tuning::IDLE_TIMEOUT;

/// Builds the listener called `name`. Returns `None` for an Envoy whose metadata has no listen
/// address for that name.
pub(super) fn listener(name: &ResourceName, client: &XdsClient) -> Option<Resource> {
    let listener = match client.kind {
        ClientKind::Grpc => grpc_listener(name),
        ClientKind::Envoy => message!(lds::Listener {
            name: name.to_string(),
            address: Some(address_to_proto(*client.listen_addresses.get(name)?)),
            tcp_keepalive: Some(keepalive()),
            filter_chains: vec![message!(lds::FilterChain { filters: vec![tcp_proxy(name)] })]
        }),
    };
    Some(Resource::new(ResourceKind::Listener, name.to_string(), None, &listener))
}

/// Builds a placeholder listener that has no routes.
pub(super) fn placeholder(name: &str) -> Resource {
    let nothing = message!(rds::RouteConfiguration { name: format!("there is no {name}") });
    let listener = api_listener(name, RouteSpecifier::RouteConfig(nothing));
    Resource::new(ResourceKind::Listener, name.to_owned(), None, &listener)
}

fn tcp_proxy(name: &ResourceName) -> lds::Filter {
    let proxy = message!(tcp::TcpProxy {
        stat_prefix: name.to_string(),
        idle_timeout: Some(duration_to_proto(IDLE_TIMEOUT)),
        cluster_specifier: Some(tcp::tcp_proxy::ClusterSpecifier::Cluster(name.to_string()))
    });
    message!(lds::Filter {
        name: "envoy.filters.network.tcp_proxy".into(),
        config_type: Some(lds::filter::ConfigType::TypedConfig(to_any(&proxy))),
    })
}

fn grpc_listener(name: &ResourceName) -> lds::Listener {
    let name = name.to_string();
    let routes = message!(hcm::Rds {
        config_source: Some(ads_config_source()),
        route_config_name: name.clone()
    });
    api_listener(&name, RouteSpecifier::Rds(routes))
}

fn api_listener(name: &str, routes: RouteSpecifier) -> lds::Listener {
    let router = message!(hcm::HttpFilter {
        name: "router".into(),
        config_type: Some(hcm::http_filter::ConfigType::TypedConfig(to_any(&Router::default())))
    });
    let manager = message!(hcm::HttpConnectionManager {
        stat_prefix: name.to_owned(),
        route_specifier: Some(routes),
        http_filters: vec![router]
    });
    message!(lds::Listener {
        name: name.to_owned(),
        api_listener: Some(message!(lds::ApiListener { api_listener: Some(to_any(&manager)) }))
    })
}

/// Builds a route configuration that sends every request to the cluster of the same name.
pub(super) fn route(name: &ResourceName) -> Resource {
    let to_cluster = message!(rds::RouteAction {
        cluster_specifier: Some(rds::route_action::ClusterSpecifier::Cluster(name.to_string()))
    });
    let any_path = message!(rds::RouteMatch {
        path_specifier: Some(rds::route_match::PathSpecifier::Prefix(String::new()))
    });
    let route = message!(rds::RouteConfiguration {
        name: name.to_string(),
        virtual_hosts: vec![message!(rds::VirtualHost {
            name: name.to_string(),
            domains: vec!["*".into()],
            routes: vec![message!(rds::Route {
                r#match: Some(any_path),
                action: Some(rds::route::Action::Route(to_cluster))
            })]
        })]
    });
    Resource::new(ResourceKind::Route, name.to_string(), None, &route)
}

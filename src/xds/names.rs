//! Names and types of xDS resources. Resources of every type are named `<service>.write` or
//! `<service>.read`.

use std::fmt;

use regent_core::id::ServiceName;

/// Selects the write route or the read route of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RouteSide {
    /// The route to the primary.
    Write,
    /// The route to the instances that serve reads, nearest first.
    Read,
}

impl RouteSide {
    pub const ALL: [Self; 2] = [Self::Write, Self::Read];

    /// Returns the suffix of the resource name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read",
        }
    }
}

/// Name of an xDS resource: `<service>.write` or `<service>.read`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceName {
    pub service: ServiceName,
    /// Whether the resource routes writes or reads.
    pub side: RouteSide,
}

impl ResourceName {
    /// Parses a resource name, or returns `None` if it is invalid. The service name may itself
    /// contain dots.
    pub fn parse(text: &str) -> Option<Self> {
        let (service, side) = text.rsplit_once('.')?;
        let side = RouteSide::ALL.into_iter().find(|one| one.as_str() == side)?;
        Some(Self { service: ServiceName::parse(service).ok()?, side })
    }
}

impl fmt::Display for ResourceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.service, self.side.as_str())
    }
}

/// The type of an xDS resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ResourceKind {
    /// A cluster, served by the Cluster Discovery Service (CDS).
    Cluster,
    /// A cluster's endpoints, served by the Endpoint Discovery Service (EDS).
    Endpoints,
    /// A listener, served by the Listener Discovery Service (LDS).
    Listener,
    /// A route configuration, served by the Route Discovery Service (RDS).
    Route,
}

impl ResourceKind {
    /// The order in which new resources are sent, so that a cluster exists before anything routes
    /// to it ("make before break").
    pub const ADD_ORDER: [Self; 4] = [Self::Cluster, Self::Endpoints, Self::Listener, Self::Route];
    /// The order in which removals of resources are sent.
    pub const REMOVE_ORDER: [Self; 4] =
        [Self::Listener, Self::Route, Self::Cluster, Self::Endpoints];

    /// Returns the type URL that identifies this resource type in xDS messages.
    pub const fn type_url(self) -> &'static str {
        match self {
            Self::Cluster => "type.googleapis.com/envoy.config.cluster.v3.Cluster",
            Self::Endpoints => "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
            Self::Listener => "type.googleapis.com/envoy.config.listener.v3.Listener",
            Self::Route => "type.googleapis.com/envoy.config.route.v3.RouteConfiguration",
        }
    }

    /// Returns the resource type with this type URL, or `None` if it is not supported.
    pub fn from_type_url(url: &str) -> Option<Self> {
        Self::ADD_ORDER.into_iter().find(|kind| kind.type_url() == url)
    }

    /// Returns the value to use in metric labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Cluster => "cds",
            Self::Endpoints => "eds",
            Self::Listener => "lds",
            Self::Route => "rds",
        }
    }

    /// True if a client may subscribe to all resources of this type. A state-of-the-world response
    /// must then be complete, because the client deletes any resource that it omits.
    pub const fn supports_wildcard(self) -> bool {
        matches!(self, Self::Cluster | Self::Listener)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_a_service_and_a_side_and_services_may_have_dots() {
        for text in ["orders.write", "team/orders.eu.read"] {
            assert_eq!(
                ResourceName::parse(text).map(|name| name.to_string()).as_deref(),
                Some(text)
            );
        }
        for text in ["", "orders", ".write", "orders.Write", "orders.writer", "o rders.read", "*"] {
            assert_eq!(ResourceName::parse(text), None, "{text:?}");
        }
    }

    #[test]
    fn kinds_are_found_by_their_url() {
        for kind in ResourceKind::ADD_ORDER {
            assert_eq!(ResourceKind::from_type_url(kind.type_url()), Some(kind));
            assert!(ResourceKind::REMOVE_ORDER.contains(&kind));
        }
        assert_eq!(
            ResourceKind::from_type_url("type.googleapis.com/envoy.config.core.v3.Node"),
            None
        );
    }
}

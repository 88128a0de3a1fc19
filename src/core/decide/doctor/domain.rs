//! Failure domains: groups of machines that can fail together.

use std::fmt;

use crate::id::{InstanceName, Locality};
use crate::state::moves::ZoneOrRegion;

/// An instance, host, zone or region whose failure `regent doctor` simulates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailureDomain {
    /// One instance with its agent.
    Instance(InstanceName),
    Host(Locality),
    Zone(ZoneOrRegion),
    Region(ZoneOrRegion),
}

impl FailureDomain {
    /// Returns the distinct failure domains of `places`: first the hosts that occur more than once,
    /// then the zones, then the regions.
    pub(super) fn from_localities(places: &[&Locality]) -> Vec<Self> {
        let area = |at: &Locality, zone: &str| ZoneOrRegion {
            region: at.region.clone(),
            zone: zone.into(),
        };
        let is_shared = |at: &Locality| places.iter().filter(|it| **it == at).count() > 1;
        let hosts = places.iter().filter(|at| !at.host.is_empty() && is_shared(at));
        let zones = places.iter().filter(|at| !at.zone.is_empty());
        let regions = places.iter().filter(|at| !at.region.is_empty());
        let named = (hosts.map(|at| Self::Host((*at).clone())))
            .chain(zones.map(|at| Self::Zone(area(at, &at.zone))))
            .chain(regions.map(|at| Self::Region(area(at, ""))));
        let mut all = Vec::new();
        for domain in named {
            if !all.contains(&domain) {
                all.push(domain);
            }
        }
        all
    }

    /// True if a failure of this domain stops everything at the location `at`.
    pub(super) fn contains(&self, at: &Locality) -> bool {
        match self {
            Self::Instance(_) => false,
            Self::Host(host) => host == at,
            Self::Zone(area) | Self::Region(area) => area.contains(at),
        }
    }
}

impl fmt::Display for FailureDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Instance(name) => write!(f, "{name}"),
            Self::Host(at) => write!(f, "host {}", at.host),
            Self::Zone(area) | Self::Region(area) => write!(f, "{area}"),
        }
    }
}

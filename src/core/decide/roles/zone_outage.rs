//! Detects that the silent host of a primary is part of a zone or region outage, by counting the
//! instances of all services that still report from there. Operators can then read a hundred
//! simultaneous failovers as one incident.
//!
//! This only changes the name and the explanation of the verdict. It never decides whether to fail
//! over.

use std::collections::BTreeMap;

use super::candidates::primary_spec;
use super::verdict::{PrimaryDiagnosis, PrimaryHealthVerdict, is_report_fresh};
use super::{LeaderView, ReconcilePass};
use crate::id::Locality;
use crate::reason;
use crate::reason::Reason;

/// Numbers of instances in one zone whose agents have, and have not, reported recently.
#[derive(Clone, Copy, Debug, Default)]
struct ZoneReportCounts {
    reporting: usize,
    silent: usize,
}

/// Numbers of reporting and silent instances across all services, by region and zone. Used to
/// recognise a zone or region that is entirely unreachable.
#[derive(Clone, Debug, Default)]
pub struct ZoneReachability {
    /// The counts, keyed by region name and then by zone name.
    zones: BTreeMap<String, BTreeMap<String, ZoneReportCounts>>,
}

impl ZoneReachability {
    /// Counts the reporting and the silent instances of all services. Instances whose agents have
    /// never started are left out.
    pub fn from_view(view: &LeaderView<'_>) -> Self {
        let mut reachability = Self::default();
        for (name, role) in view.state.roles() {
            let Some(service) = view.state.services().get(name) else { continue };
            for one in &service.spec.instances {
                if !role.instances.contains_key(&one.name) {
                    continue;
                }
                let fact = view.facts.latest_report(name, &one.name);
                let heard = fact.is_some_and(|fact| is_report_fresh(fact, view.now));
                let region = reachability.zones.entry(one.locality.region.clone()).or_default();
                let count = region.entry(one.locality.zone.clone()).or_default();
                *(if heard { &mut count.reporting } else { &mut count.silent }) += 1;
            }
        }
        reachability
    }

    /// Returns `RegionDown` or `ZoneDown`, with an explanation, if no instance in the region or the
    /// zone of `at` reports. Returns `None` otherwise. A zone outage requires more than one
    /// instance in the zone, and a region outage more than one zone in the region.
    fn outage_at(&self, at: &Locality) -> Option<(PrimaryHealthVerdict, Reason)> {
        let region = self.zones.get(&at.region)?;
        if region.len() > 1 && region.values().all(|zone| zone.reporting == 0) {
            let all: usize = region.values().map(|zone| zone.silent).sum();
            let (zones, name) = (region.len(), &at.region);
            let text =
                reason!(region_silent, instance_count = all, zone_count = zones, region = name);
            return Some((PrimaryHealthVerdict::RegionDown, text));
        }
        let zone = region.get(&at.zone).filter(|zone| zone.reporting == 0 && zone.silent > 1)?;
        let text =
            reason!(zone_silent, instance_count = zone.silent, region = at.region, zone = at.zone);
        Some((PrimaryHealthVerdict::ZoneDown, text))
    }
}

impl ReconcilePass<'_> {
    /// Changes the verdict `PrimaryHostSilent` to `ZoneDown` or `RegionDown` if the primary's whole
    /// zone or region has stopped reporting.
    pub(super) fn check_zone_outage(&self, finding: PrimaryDiagnosis) -> PrimaryDiagnosis {
        let home = primary_spec(self.spec, self.role);
        let (true, Some(home)) = (finding.verdict == PrimaryHealthVerdict::PrimaryHostSilent, home)
        else {
            return finding;
        };
        let reachability =
            self.unreachable_zones.get_or_init(|| ZoneReachability::from_view(self.view));
        match reachability.outage_at(&home.locality) {
            Some((verdict, text)) => {
                PrimaryDiagnosis::new(verdict, format!("{text}; {}", finding.reason))
            }
            None => finding,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn at(region: &str, zone: &str) -> Locality {
        Locality { region: region.into(), zone: zone.into(), host: String::new() }
    }

    #[test]
    fn one_silent_host_is_no_zone_and_one_silent_zone_no_region() {
        let count = |reporting, silent| ZoneReportCounts { reporting, silent };
        let zones = |all: [(&str, ZoneReportCounts); 3]| {
            all.into_iter().map(|(zone, count)| (zone.to_owned(), count)).collect()
        };
        let mut reachability = ZoneReachability::default();
        reachability.zones.insert(
            "eu".into(),
            zones([("a", count(0, 2)), ("b", count(0, 1)), ("c", count(1, 5))]),
        );
        reachability.zones.insert(
            "us".into(),
            zones([("a", count(0, 1)), ("b", count(0, 1)), ("c", count(0, 1))]),
        );
        reachability.zones.insert("lone".into(), [("a".to_owned(), count(0, 1))].into());
        let found =
            |region, zone| reachability.outage_at(&at(region, zone)).map(|(verdict, _)| verdict);
        assert_eq!(found("eu", "a"), Some(PrimaryHealthVerdict::ZoneDown));
        assert_eq!(found("eu", "b"), None);
        assert_eq!(found("eu", "c"), None, "somebody is heard there");
        assert_eq!(found("us", "a"), Some(PrimaryHealthVerdict::RegionDown));
        assert_eq!(found("lone", "a"), None);
        assert_eq!(found("eu", "d"), None);
    }
}

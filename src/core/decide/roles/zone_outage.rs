//! Whether a silent host is alone with that: when all of a zone or region is silent, that is said, so
//! that a hundred failovers of one night are read as the one incident that they are.
//!
//! It never decides whether to fail over; it only names.

use std::collections::BTreeMap;

use super::candidates::primary_spec;
use super::verdict::{PrimaryDiagnosis, PrimaryVerdict, is_fresh};
use super::{LeaderView, ReconcilePass};
use crate::id::Locality;
use crate::reason;
use crate::reason::Reason;

/// Instances that were heard of since this leader began, and that were not.
#[derive(Clone, Copy, Debug, Default)]
struct ZoneReportCounts {
    reporting: usize,
    silent: usize,
}

/// What is silent, by region and zone.
#[derive(Clone, Debug, Default)]
pub struct ZoneReachability {
    zones: BTreeMap<String, BTreeMap<String, ZoneReportCounts>>,
}

impl ZoneReachability {
    /// Counts all declared instances whose agents have ever started.
    pub fn from_view(view: &LeaderView<'_>) -> Self {
        let mut reachability = Self::default();
        for (name, role) in view.state.roles() {
            let Some(service) = view.state.services().get(name) else { continue };
            for one in &service.spec.instances {
                if !role.instances.contains_key(&one.name) {
                    continue;
                }
                let fact = view.facts.latest_report(name, &one.name);
                let heard = fact.is_some_and(|fact| is_fresh(fact, view.now));
                let region = reachability.zones.entry(one.locality.region.clone()).or_default();
                let count = region.entry(one.locality.zone.clone()).or_default();
                *(if heard { &mut count.reporting } else { &mut count.silent }) += 1;
            }
        }
        reachability
    }

    /// What of the surroundings of a silent host is silent with it. One host is no zone, and one zone
    /// no region.
    fn outage_at(&self, at: &Locality) -> Option<(PrimaryVerdict, Reason)> {
        let region = self.zones.get(&at.region)?;
        if region.len() > 1 && region.values().all(|zone| zone.reporting == 0) {
            let all: usize = region.values().map(|zone| zone.silent).sum();
            let (zones, name) = (region.len(), &at.region);
            let text =
                reason!(region_silent, instance_count = all, zone_count = zones, region = name);
            return Some((PrimaryVerdict::RegionDown, text));
        }
        let zone = region.get(&at.zone).filter(|zone| zone.reporting == 0 && zone.silent > 1)?;
        let text =
            reason!(zone_silent, instance_count = zone.silent, region = at.region, zone = at.zone);
        Some((PrimaryVerdict::ZoneDown, text))
    }
}

impl ReconcilePass<'_> {
    /// A silent host in a silent zone is called by the greater thing.
    pub(super) fn check_zone_outage(&self, finding: PrimaryDiagnosis) -> PrimaryDiagnosis {
        let home = primary_spec(self.spec, self.role);
        let (true, Some(home)) = (finding.verdict == PrimaryVerdict::PrimaryHostSilent, home)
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
        assert_eq!(found("eu", "a"), Some(PrimaryVerdict::ZoneDown));
        assert_eq!(found("eu", "b"), None);
        assert_eq!(found("eu", "c"), None, "somebody is heard there");
        assert_eq!(found("us", "a"), Some(PrimaryVerdict::RegionDown));
        assert_eq!(found("lone", "a"), None);
        assert_eq!(found("eu", "d"), None);
    }
}

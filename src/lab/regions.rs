//! Assigns a lab's coordinators and instances to regions, and computes the simulated latencies
//! between the regions.
//!
//! Each region has one link to a central hub, so the latency between two regions is the sum of
//! their two links.

use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Name of the region in a single-region lab.
pub const DEFAULT_REGION: &str = "lab";
/// Maximum length of a region name, which is limited because it becomes part of network interface
/// names.
const MAX_NAME_LEN: usize = 8;

/// Number of coordinators or instances per region, parsed from text such as `eu:3,us:2`. A plain
/// number means a single region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MembersPerRegion {
    /// Total count over all regions.
    pub total: u64,
    /// Name and count of each region. Empty if there is only one region.
    pub regions: Vec<(String, u64)>,
}

impl MembersPerRegion {
    /// Places all `total` members in a single region.
    pub const fn single_region(total: u64) -> Self {
        Self { total, regions: Vec::new() }
    }

    /// Returns the region and zone of each member, in order. Zones are letters, prefixed with the
    /// region name if regions were specified.
    pub fn localities(&self) -> Vec<(String, String)> {
        let letter = |at: u64| char::from(b'a' + u8::try_from(at % 26).unwrap_or(0));
        if self.regions.is_empty() {
            return (0..self.total)
                .map(|at| (DEFAULT_REGION.to_owned(), letter(at).to_string()))
                .collect();
        }
        let of = |(region, count): &(String, u64)| {
            let region = region.clone();
            (0..*count).map(move |at| (region.clone(), format!("{region}-{}", letter(at))))
        };
        self.regions.iter().flat_map(of).collect()
    }
}

impl From<u64> for MembersPerRegion {
    fn from(total: u64) -> Self {
        Self::single_region(total)
    }
}

impl FromStr for MembersPerRegion {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(total) = text.parse() {
            return Ok(Self::single_region(total));
        }
        let mut regions: Vec<(String, u64)> = Vec::new();
        for part in text.split(',') {
            let shape = || format!("{part:?} is not REGION:COUNT (1 or more), such as eu:3");
            let (name, count) = part.split_once(':').ok_or_else(shape)?;
            let count = count.parse().ok().filter(|count| *count > 0).ok_or_else(shape)?;
            let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
            if name.is_empty() || name.len() > MAX_NAME_LEN || !name.chars().all(is_plain) {
                return Err(format!(
                    "{name:?}: use up to {MAX_NAME_LEN} lowercase letters and digits"
                ));
            }
            if regions.iter().any(|(known, _)| known == name) {
                return Err(format!("{name} is listed twice"));
            }
            regions.push((name.to_owned(), count));
        }
        Ok(Self { total: regions.iter().map(|(_, count)| count).sum(), regions })
    }
}

/// Network latency between two regions, written as `eu-us=40ms`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterRegionLatency {
    /// Names of the two regions.
    pub between: (String, String),
    /// Latency in one direction.
    pub one_way: Duration,
}

/// A region of a lab's network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Region {
    pub name: String,
    /// One-way latency from the region's machines to the central hub, in milliseconds.
    pub to_hub_ms: u64,
}

/// Computes each region's latency to the central hub, so that the latencies between regions match
/// `delays`. A region that `delays` does not mention gets the highest of the computed latencies.
///
/// # Errors
/// Fails if a delay refers to an unknown region or to the same region twice, or if a single hub
/// cannot produce the delays.
pub fn compute_hub_latencies(
    names: &[String],
    delays: &[InterRegionLatency],
) -> Result<Vec<Region>, String> {
    let at = |name: &String| {
        let known = names.iter().position(|one| one == name);
        known
            .ok_or_else(|| format!("there is no region {name}; choose one of {}", names.join(", ")))
    };
    let mut pairs: Vec<(usize, usize, u64)> = Vec::new();
    for InterRegionLatency { between: (one, other), one_way } in delays {
        let (one, other) = (at(one)?, at(other)?);
        if one == other {
            return Err(format!(
                "a delay needs two different regions, but both are {}",
                names[one]
            ));
        }
        let ms = u64::try_from(one_way.as_millis()).unwrap_or(u64::MAX);
        pairs.push((one.min(other), one.max(other), ms));
    }
    let between = |one: usize, other: usize| {
        pairs
            .iter()
            .find(|pair| (pair.0, pair.1) == (one.min(other), one.max(other)))
            .map(|it| it.2)
    };
    let mut lines: Vec<Option<u64>> = vec![None; names.len()];
    // The three pairwise latencies among three regions determine each region's latency to the hub.
    for &(a, b, ab) in &pairs {
        let third = (0..names.len()).filter(|c| *c != a && *c != b);
        for (ac, bc) in third.filter_map(|c| Some((between(a, c)?, between(b, c)?))) {
            lines[a] = Some((ab + ac).saturating_sub(bc) / 2);
        }
    }
    for &(a, b, ab) in pairs.iter().chain(&pairs) {
        match (lines[a], lines[b]) {
            (None, None) => (lines[a], lines[b]) = (Some(ab / 2), Some(ab - ab / 2)),
            (Some(a), None) => lines[b] = Some(ab.saturating_sub(a)),
            (None, Some(b)) => lines[a] = Some(ab.saturating_sub(b)),
            (Some(_), Some(_)) => {}
        }
    }
    let farthest = lines.iter().flatten().max().copied().unwrap_or(0);
    let lines: Vec<u64> = lines.into_iter().map(|line| line.unwrap_or(farthest)).collect();
    if let Some(&(a, b, ab)) =
        pairs.iter().find(|pair| (lines[pair.0] + lines[pair.1]).abs_diff(pair.2) > 1)
    {
        let (a, b, have) = (&names[a], &names[b], lines[a] + lines[b]);
        return Err(format!(
            "the delay between {a} and {b} cannot be {ab} ms, because the other delays imply \
             {have} ms (the lab gives each region one link to a central hub)"
        ));
    }
    let region = |(name, to_hub_ms): (&String, u64)| Region { name: name.clone(), to_hub_ms };
    Ok(names.iter().zip(lines).map(region).collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn delay(one: &str, other: &str, ms: u64) -> InterRegionLatency {
        InterRegionLatency {
            between: (one.into(), other.into()),
            one_way: Duration::from_millis(ms),
        }
    }

    fn lines(delays: &[InterRegionLatency]) -> Result<Vec<u64>, String> {
        let names = ["eu", "us", "ap"].map(str::to_owned);
        Ok(compute_hub_latencies(&names, delays)?.iter().map(|region| region.to_hub_ms).collect())
    }

    #[test]
    fn each_two_regions_are_as_far_apart_as_was_said() {
        assert_eq!(lines(&[]), Ok(vec![0, 0, 0]));
        assert_eq!(lines(&[delay("eu", "us", 40)]), Ok(vec![20, 20, 20]));
        let all = [delay("eu", "us", 40), delay("ap", "eu", 90), delay("us", "ap", 70)];
        assert_eq!(lines(&all), Ok(vec![30, 10, 60]));
        assert_eq!(lines(&[all[0].clone(), all[1].clone()]), Ok(vec![20, 20, 70]));
    }

    #[test]
    fn what_cannot_be_is_refused_with_the_reason() {
        assert!(lines(&[delay("eu", "mars", 4)]).unwrap_err().contains("eu, us, ap"));
        assert!(lines(&[delay("eu", "eu", 4)]).is_err());
        let far = [delay("eu", "us", 10), delay("ap", "eu", 10), delay("us", "ap", 70)];
        assert!(lines(&far).unwrap_err().contains("cannot be"), "no straight line is so bent");
    }

    #[test]
    fn counts_are_read_with_and_without_regions() {
        let counts: MembersPerRegion = "eu:2,us:1".parse().unwrap();
        assert_eq!(counts.total, 3);
        let zones: Vec<_> = counts.localities().into_iter().map(|(_, zone)| zone).collect();
        assert_eq!(zones, ["eu-a", "eu-b", "us-a"]);
        let one: MembersPerRegion = "2".parse().unwrap();
        assert_eq!(one.localities()[1], ("lab".to_owned(), "b".to_owned()));
        for wrong in ["", "eu", "eu:0", "eu:x", "EU:1", "eu:1,eu:2", "eu:1,"] {
            assert!(wrong.parse::<MembersPerRegion>().is_err(), "{wrong}");
        }
    }
}

//! Where the voters are: whether they survive the loss of a zone or a region, and which of them should lead.

use std::collections::BTreeMap;

use crate::id::{Locality, NodeId};
use crate::mutant::{Mutant, leaves_out};
use crate::spec::Survive;
use crate::time::{Micros, Reading};

/// A preferred voter takes over after it has been up to date for this long, without a role change.
const CALM: Micros = Micros::from_ms(30_000);
/// The same where the leader's area is evacuated.
const CALM_TO_LEAVE: Micros = Micros::from_ms(500);
/// A node hands over for a preference at most this often, so a weak region cannot make the leadership swing.
const AGAIN_AFTER: Micros = Micros::from_ms(600_000);
/// The same where its area is evacuated.
const LEAVE_AGAIN_AFTER: Micros = Micros::from_ms(10_000);

/// One voter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voter {
    /// Its id.
    pub node: NodeId,
    /// Where it is.
    pub place: Locality,
    /// It is the leader.
    pub leads: bool,
    /// It answers, and has the log.
    pub is_current: bool,
}

/// Whether the voters outside of each zone or region are a majority.
///
/// # Errors
/// The area whose loss would end all decisions.
pub fn survive<'a>(
    goal: Survive,
    places: impl Iterator<Item = &'a Locality>,
) -> Result<(), String> {
    let (mut areas, mut all) = (BTreeMap::<String, usize>::new(), 0_usize);
    for Locality { region, zone, .. } in places {
        let area = match goal {
            Survive::Instance => return Ok(()),
            Survive::Zone if zone.is_empty() => return Err("a voter names no zone".to_owned()),
            Survive::Region if region.is_empty() => {
                return Err("a voter names no region".to_owned());
            }
            Survive::Zone => format!("zone {region}/{zone}"),
            Survive::Region => format!("region {region}"),
        };
        *areas.entry(area).or_default() += 1;
        all += 1;
    }
    let too_many = if leaves_out(Mutant::MajorityOutside) { all / 2 + 1 } else { all.div_ceil(2) };
    match areas.into_iter().find(|(_, there)| *there >= too_many) {
        Some((area, there)) => {
            Err(format!("{area} has {there} of {all} voters, so the others are no majority"))
        }
        None => Ok(()),
    }
}

/// When the leader hands over by itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct Seat {
    /// The voter that is better placed, and since when it is ready.
    better: Option<(NodeId, Reading)>,
    handed_over: Option<Reading>,
}

impl Seat {
    /// The voter to hand over to now, and why. `voters` is empty while this node does not lead, or a role
    /// change needs it. `preferred` has regions, the best first.
    pub fn decide(
        &mut self,
        voters: &[Voter],
        preferred: &[String],
        is_closed: impl Fn(&Locality) -> bool,
        now: Reading,
    ) -> Option<(NodeId, &'static str)> {
        let before = self.better.take();
        let rank = |one: &Voter| {
            let rank = preferred.iter().position(|region| *region == one.place.region);
            (is_closed(&one.place), rank.unwrap_or(usize::MAX))
        };
        let leader = voters.iter().find(|one| one.leads)?;
        let better = voters
            .iter()
            .filter(|one| one.is_current && !is_closed(&one.place) && rank(one) < rank(leader));
        let best = better.min_by_key(|one| (rank(one), one.node))?.node;
        let since = before.filter(|(node, _)| *node == best).map_or(now, |(_, since)| since);
        self.better = Some((best, since));
        let (calm, again, why) = match is_closed(&leader.place) {
            true => (CALM_TO_LEAVE, LEAVE_AGAIN_AFTER, "the leader's area is evacuated"),
            false => (CALM, AGAIN_AFTER, "leader_regions prefers another region"),
        };
        let is_calm = now.since(since) >= calm || leaves_out(Mutant::SeatAfterCalm);
        if !is_calm || self.handed_over.is_some_and(|at| now.since(at) < again) {
            return None;
        }
        self.handed_over = Some(now);
        Some((best, why))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Voters in these regions, each in a zone of its own. The first one leads.
    pub fn voters(regions: &str) -> Vec<Voter> {
        let voter = |(id, region): (u64, &str)| Voter {
            node: NodeId(id),
            place: Locality { region: region.into(), zone: format!("z{id}"), host: String::new() },
            leads: id == 1,
            is_current: true,
        };
        (1..).zip(regions.split(' ')).map(voter).collect()
    }

    #[test]
    pub fn only_three_regions_of_which_none_has_half_survive_a_region() {
        let meets = |goal, regions| survive(goal, voters(regions).iter().map(|one| &one.place));
        for regions in ["eu us ap", "eu eu us us ap"] {
            assert_eq!(meets(Survive::Region, regions), Ok(()));
        }
        for regions in ["eu eu us", "eu eu us us", "eu eu us ap", "eu eu eu us ap", "eu  us"] {
            assert!(meets(Survive::Region, regions).is_err(), "{regions}");
            assert_eq!(meets(Survive::Zone, regions), Ok(()));
        }
    }

    #[test]
    pub fn the_leader_goes_to_a_preferred_region_after_a_calm_time_unless_it_is_closed() {
        let (mut seat, all, eu) = (Seat::default(), voters("us eu ap"), ["eu".to_owned()]);
        let mut at = |s: u64, voters: &[Voter], closed: &str| {
            let to =
                seat.decide(voters, &eu, |it| it.region == closed, Reading::at_us(s * 1_000_000));
            to.map(|(node, _)| node.0)
        };
        assert_eq!([at(0, &all, ""), at(29, &[], ""), at(30, &all, "")], [None; 3]);
        assert_eq!([at(59, &all, ""), at(60, &all, "")], [None, Some(2)]);
        assert_eq!([at(659, &all, ""), at(660, &all, "")], [None, Some(2)]);
        assert_eq!([at(2_000, &all, "eu"), at(3_000, &all, "eu")], [None; 2]);
        let home = voters("eu us ap");
        assert_eq!([at(3_001, &home, "eu"), at(3_002, &home, "eu")], [None, Some(2)]);
    }
}

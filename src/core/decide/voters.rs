//! Placement of the voting coordinators. Checks that a majority survives the loss of a zone or
//! region, and decides when Raft leadership should move to a better-placed voter.

use std::collections::BTreeMap;

use super::roles::preferred_successor;
use crate::id::{Locality, NodeId, Shared};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::spec::SurvivalTarget;
use crate::state::ReplicatedState;
use crate::time::{ClockReading, Micros};

/// How long a better-placed voter must be up to date, with no failover or switchover in progress,
/// before it receives the Raft leadership.
const TRANSFER_DELAY: Micros = Micros::from_ms(30_000);
/// The shorter delay before a leadership transfer when the leader's zone or region is being
/// evacuated.
const EVACUATION_TRANSFER_DELAY: Micros = Micros::from_ms(500);
/// Minimum interval between a coordinator's leadership transfers to a better-placed voter, so that
/// an unstable region cannot make the leadership flap.
const TRANSFER_INTERVAL: Micros = Micros::from_ms(600_000);
/// Minimum interval between leadership transfers when the leader's zone or region is being
/// evacuated.
const EVACUATION_TRANSFER_INTERVAL: Micros = Micros::from_ms(10_000);

/// The location and Raft status of one voting coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voter {
    pub node: NodeId,
    /// The region, zone and host of this coordinator.
    pub locality: Locality,
    /// True if this coordinator is the Raft leader.
    pub is_leader: bool,
    /// True if this coordinator is reachable and its Raft log is up to date.
    pub is_current: bool,
}

/// Checks that a majority of the voters remains after the loss of any one zone or region, as `goal`
/// requires.
///
/// # Errors
/// Describes the zone or region whose loss would end the majority, or reports that a voter has no
/// zone or region configured.
pub fn check_majority_survives<'a>(
    goal: SurvivalTarget,
    places: impl Iterator<Item = &'a Locality>,
) -> Result<(), String> {
    let (mut areas, mut all) = (BTreeMap::<String, usize>::new(), 0_usize);
    for Locality { region, zone, .. } in places {
        let area = match goal {
            SurvivalTarget::Instance => return Ok(()),
            SurvivalTarget::Zone if zone.is_empty() => {
                return Err("a voting coordinator has no zone configured".to_owned());
            }
            SurvivalTarget::Region if region.is_empty() => {
                return Err("a voting coordinator has no region configured".to_owned());
            }
            SurvivalTarget::Zone => format!("zone {region}/{zone}"),
            SurvivalTarget::Region => format!("region {region}"),
        };
        *areas.entry(area).or_default() += 1;
        all += 1;
    }
    let too_many =
        if is_rule_disabled(Mutant::MajorityOutside) { all / 2 + 1 } else { all.div_ceil(2) };
    match areas.into_iter().find(|(_, there)| *there >= too_many) {
        Some((area, there)) => Err(format!(
            "{area} has {there} of {all} voters, so the coordinators would lose their \
                majority if it failed"
        )),
        None => Ok(()),
    }
}

/// Counts the services that would need a failover if a voter's host or zone failed. If that voter
/// were the Raft leader, an election would delay each of those failovers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ColocatedPrimaries {
    /// Number of primaries on the voter's host.
    pub host: usize,
    /// Number of primaries in the voter's zone.
    pub zone: usize,
    /// Number of standbys in the voter's zone that a failover would promote. Used only to break
    /// ties.
    pub candidates: usize,
}

impl ColocatedPrimaries {
    /// Computes the counts for each voter.
    pub fn per_voter(state: &ReplicatedState, voters: &[Voter]) -> BTreeMap<NodeId, Self> {
        let mut all = BTreeMap::<_, Self>::new();
        for (name, role) in state.roles() {
            let Some(spec) = state.services().get(name).map(|row| &row.spec) else { continue };
            let Some(primary) = role.holder.as_ref().and_then(|it| spec.instance(it)) else {
                continue;
            };
            let heir = preferred_successor(spec, role);
            for Voter { node, locality, .. } in voters {
                let (stake, shared) =
                    (all.entry(*node).or_default(), locality.shares(&primary.locality));
                stake.host += usize::from(shared == Shared::Host);
                stake.zone += usize::from(shared >= Shared::Zone);
                stake.candidates += usize::from(
                    heir.is_some_and(|it| locality.shares(&it.locality) >= Shared::Zone),
                );
            }
        }
        all
    }

    /// True if the host or zone count is at most half of that in `other`. With many services, a
    /// smaller difference comes and goes with each switchover.
    fn is_far_below(self, other: Self) -> bool {
        let halves = |own: usize, others: usize| others > 0 && 2 * own <= others;
        halves(self.host, other.host) || self.host <= other.host && halves(self.zone, other.zone)
    }
}

/// Returns a sort key in which the best-placed voter is smallest: first those outside evacuated
/// areas, then by the order of the `preferred` regions.
fn placement_rank(
    one: &Voter,
    preferred: &[String],
    is_closed: impl Fn(&Locality) -> bool,
) -> (bool, usize) {
    let rank = preferred.iter().position(|region| *region == one.locality.region);
    (is_closed(&one.locality), rank.unwrap_or(usize::MAX))
}

/// Returns the up-to-date voter that is best placed to succeed a Raft leader that is stopping, or
/// `None` if no voter is better placed than another.
pub fn best_raft_leader_successor(
    voters: &[Voter],
    colocated: &BTreeMap<NodeId, ColocatedPrimaries>,
    preferred: &[String],
    is_closed: impl Fn(&Locality) -> bool,
) -> Option<NodeId> {
    let place =
        |one: &&Voter| (placement_rank(one, preferred, &is_closed), colocated.get(&one.node));
    let current = voters.iter().filter(|one| one.is_current && !one.is_leader);
    let (best, worst) = current.clone().min_by_key(place).zip(current.max_by_key(place))?;
    (place(&best) < place(&worst)).then_some(best.node)
}

/// Decides when the Raft leader transfers its leadership to a better-placed voter.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaderPlacement {
    /// The better-placed voter, and the time since which it has been ready to lead.
    better_voter: Option<(NodeId, ClockReading)>,
    last_transfer_at: Option<ClockReading>,
}

impl LeaderPlacement {
    /// True if the last decision found a voter that is better placed than the leader.
    pub fn has_better_voter(&self) -> bool {
        self.better_voter.is_some()
    }

    /// Returns the voter that should receive the Raft leadership now, with the reason. `voters` is
    /// empty while this coordinator is not the leader, or while a failover or switchover needs it.
    /// `preferred` lists regions, best first.
    pub fn decide(
        &mut self,
        voters: &[Voter],
        preferred: &[String],
        is_closed: impl Fn(&Locality) -> bool,
        now: ClockReading,
    ) -> Option<(NodeId, &'static str)> {
        self.decide_avoiding_primaries(voters, &BTreeMap::new(), preferred, is_closed, now)
    }

    /// Like `decide`, but also moves the leadership away from primaries, to a voter in the same
    /// region. That happens only while all voters are up to date: without a spare voter, losing any
    /// voter stops all failovers.
    pub fn decide_avoiding_primaries(
        &mut self,
        voters: &[Voter],
        colocated: &BTreeMap<NodeId, ColocatedPrimaries>,
        preferred: &[String],
        is_closed: impl Fn(&Locality) -> bool,
        now: ClockReading,
    ) -> Option<(NodeId, &'static str)> {
        let before = self.better_voter.take();
        let rank = |one: &Voter| placement_rank(one, preferred, &is_closed);
        let stake = |one: &Voter| colocated.get(&one.node).copied().unwrap_or_default();
        let leader = voters.iter().find(|one| one.is_leader)?;
        let is_apart = |one: &Voter| {
            one.locality.region == leader.locality.region
                && stake(one).is_far_below(stake(leader))
                && voters.iter().all(|it| it.is_leader || it.is_current)
        };
        let better = voters.iter().filter(|one| {
            one.is_current
                && !is_closed(&one.locality)
                && (rank(one) < rank(leader) || is_apart(one))
        });
        let best = better.min_by_key(|one| (rank(one), stake(one), one.node))?;
        let (delay, again, why) = if is_closed(&leader.locality) {
            (
                EVACUATION_TRANSFER_DELAY,
                EVACUATION_TRANSFER_INTERVAL,
                "the leader's zone or region is evacuated",
            )
        } else if rank(best) < rank(leader) {
            (TRANSFER_DELAY, TRANSFER_INTERVAL, "leader_regions prefers another region")
        } else {
            (
                TRANSFER_DELAY,
                TRANSFER_INTERVAL,
                "the leader shares a host or a zone with primaries, so one failure \
                could stop both",
            )
        };
        let best = best.node;
        let since = before.filter(|(node, _)| *node == best).map_or(now, |(_, since)| since);
        self.better_voter = Some((best, since));
        let has_waited = now.since(since) >= delay || is_rule_disabled(Mutant::LeaderMovesWhenIdle);
        if !has_waited || self.last_transfer_at.is_some_and(|at| now.since(at) < again) {
            return None;
        }
        self.last_transfer_at = Some(now);
        Some((best, why))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Voters in these regions, each in a zone of its own. The first one leads.
    pub fn voters_in_regions(regions: &str) -> Vec<Voter> {
        let voter = |(id, region): (u64, &str)| Voter {
            node: NodeId(id),
            locality: Locality {
                region: region.into(),
                zone: format!("z{id}"),
                host: String::new(),
            },
            is_leader: id == 1,
            is_current: true,
        };
        (1..).zip(regions.split(' ')).map(voter).collect()
    }

    #[test]
    pub fn only_three_regions_of_which_none_has_half_survive_a_region() {
        let meets = |goal, regions| {
            check_majority_survives(
                goal,
                voters_in_regions(regions).iter().map(|one| &one.locality),
            )
        };
        for regions in ["eu us ap", "eu eu us us ap"] {
            assert_eq!(meets(SurvivalTarget::Region, regions), Ok(()));
        }
        for regions in ["eu eu us", "eu eu us us", "eu eu us ap", "eu eu eu us ap", "eu  us"] {
            assert!(meets(SurvivalTarget::Region, regions).is_err(), "{regions}");
            assert_eq!(meets(SurvivalTarget::Zone, regions), Ok(()));
        }
    }

    #[test]
    pub fn leadership_moves_to_a_preferred_region_after_a_stable_period_unless_it_is_closed() {
        let (mut placement, all, eu) =
            (LeaderPlacement::default(), voters_in_regions("us eu ap"), ["eu".to_owned()]);
        let mut at = |s: u64, voters: &[Voter], closed: &str| {
            let to = placement.decide(
                voters,
                &eu,
                |it| it.region == closed,
                ClockReading::at_us(s * 1_000_000),
            );
            to.map(|(node, _)| node.0)
        };
        assert_eq!([at(0, &all, ""), at(29, &[], ""), at(30, &all, "")], [None; 3]);
        assert_eq!([at(59, &all, ""), at(60, &all, "")], [None, Some(2)]);
        assert_eq!([at(659, &all, ""), at(660, &all, "")], [None, Some(2)]);
        assert_eq!([at(2_000, &all, "eu"), at(3_000, &all, "eu")], [None; 2]);
        let home = voters_in_regions("eu us ap");
        assert_eq!([at(3_001, &home, "eu"), at(3_002, &home, "eu")], [None, Some(2)]);
    }

    /// Where the first voter hands over to, if each has these primaries on its host and in its zone.
    fn leaves(voters: &[Voter], counts: [(usize, usize); 3], preferred: &str) -> Option<u64> {
        let stake = |(id, (host, zone))| {
            (NodeId(id), ColocatedPrimaries { host, zone, candidates: usize::from(id == 2) })
        };
        let (mut placement, colocated) =
            (LeaderPlacement::default(), (1..).zip(counts).map(stake).collect());
        let mut at = |s: u64| {
            let now = ClockReading::at_us(s * 1_000_000);
            placement.decide_avoiding_primaries(
                voters,
                &colocated,
                &[preferred.to_owned()],
                |_| false,
                now,
            )
        };
        assert_eq!([at(0), at(29)], [None; 2]);
        at(30).map(|(node, _)| node.0)
    }

    #[test]
    fn a_leader_that_stops_hands_over_to_the_voter_that_is_best_placed() {
        let beside = ColocatedPrimaries { host: 1, zone: 1, candidates: 0 };
        let colocated = [(NodeId(2), beside), (NodeId(3), ColocatedPrimaries::default())].into();
        let next = |regions, colocated| {
            best_raft_leader_successor(
                &voters_in_regions(regions),
                colocated,
                &["eu".into()],
                |_| false,
            )
        };
        assert_eq!(next("eu eu eu", &colocated), Some(NodeId(3)));
        assert_eq!(next("eu eu us", &colocated), Some(NodeId(2)));
        assert_eq!(next("eu eu eu", &BTreeMap::new()), None);
    }

    #[test]
    fn the_leader_leaves_primaries_for_a_voter_of_its_region_that_has_at_most_half_of_them() {
        let (near, one) = (voters_in_regions("eu eu eu"), [(1, 1), (0, 0), (0, 0)]);
        assert_eq!(leaves(&near, one, ""), Some(3), "the second one is beside the heir");
        assert_eq!(
            leaves(&near, [(1, 1), (0, 1), (1, 1)], ""),
            Some(2),
            "another host of the zone"
        );
        assert_eq!(leaves(&near, [(0, 1), (0, 0), (0, 1)], ""), Some(2));
        assert_eq!(leaves(&near, [(0, 4), (1, 1), (0, 3)], ""), None, "a host fails more often");
        assert_eq!(leaves(&near, [(0, 0); 3], ""), None);
        assert_eq!(leaves(&near, [(340, 340), (330, 330), (171, 171)], ""), None);
        assert_eq!(leaves(&voters_in_regions("eu us ap"), one, ""), None);
        assert_eq!(leaves(&voters_in_regions("eu eu us"), one, "eu"), Some(2));
        assert_eq!(leaves(&voters_in_regions("us eu eu"), [(0, 0), (1, 1), (0, 0)], "eu"), Some(3));
        let mut short = near.clone();
        short[1].is_current = false;
        assert_eq!(leaves(&short, one, ""), None);
    }
}

//! Tests network partitions between instances that can all still reach the coordinators. A failover
//! must start only if it would help.

use std::sync::mpsc::channel;

use regent_core::spec::ReplicationMode;

use super::net::End;
use super::plan::Plan;
use super::world::{Place, World};
use super::{Options, Profile};
use crate::agents::machine::{MS, SECOND, Time};

const SEEDS: usize = 2;
/// Longer than two attempts of a promotion.
const CUT_FOR: Time = 40 * SECOND;

/// The service at the end of a cut.
#[derive(Debug, PartialEq, Eq)]
struct Seen {
    grant_count: u64,
    /// The first primary lets clients in.
    stays_open: bool,
    /// Commits have returned in the last seconds.
    writes: bool,
}

/// Cuts the links between the instances for which `is_cut` holds, given the primary.
fn assert_after_cut(
    is_match: fn(&Plan) -> bool,
    is_cut: fn(usize, [usize; 2]) -> bool,
    want: &Seen,
) {
    let (profile, mode) = (Profile::Quiet, Some(ReplicationMode::Quorum));
    let options = Options { profile, mode, ..Options::default() };
    let worlds = (1..).map(|seed| (seed, World::new(seed, &options)));
    let worlds = worlds.filter(|(_, it)| it.plan.far == 0 && is_match(&it.plan));
    for (seed, mut world) in worlds.take(SEEDS) {
        world.plan.between = 0;
        let (result, results) = channel();
        world.later(9 * SECOND + seed % 27 * 37 * MS, Place::World, move |world| {
            let (primary, grants) =
                (world.holder().expect("it has begun"), world.check.stats.grants);
            let all = 0..world.plan.instances;
            let links = all.clone().flat_map(|from| all.clone().map(move |to| [from, to]));
            let cuts = links.filter(|link| link[0] != link[1] && is_cut(primary, *link));
            let cuts = cuts.map(|[from, to]| (End::Instance(from), End::Instance(to))).collect();
            world.cut_for(cuts, CUT_FOR);
            world.later(CUT_FOR - 4 * SECOND, Place::World, move |world| {
                let acked = world.check.stats.acked;
                world.later(3 * SECOND, Place::World, move |world| {
                    let seen = Seen {
                        grant_count: world.check.stats.grants - grants,
                        stays_open: world
                            .agent(primary)
                            .machine
                            .local_status()
                            .summary
                            .accepts_writes,
                        writes: world.check.stats.acked > acked,
                    };
                    result.send(seen).expect("the test listens");
                });
            });
        });
        assert_eq!(world.run().violations, [""; 0], "seed {seed}");
        assert_eq!(results.try_recv().as_ref(), Ok(want), "seed {seed}");
    }
}

#[test]
fn a_primary_stays_where_no_instance_reaches_another() {
    let want = Seen { grant_count: 0, stays_open: true, writes: false };
    assert_after_cut(|plan| plan.instances == 2 && !plan.degrade, |_, _| true, &want);
    assert_after_cut(|plan| plan.instances > 2 && !plan.degrade, |_, _| true, &want);
}

#[test]
fn with_degrade_a_cut_between_two_instances_stops_no_writes() {
    let want = Seen { grant_count: 0, stays_open: true, writes: true };
    assert_after_cut(|plan| plan.instances == 2 && plan.degrade, |_, _| true, &want);
}

#[test]
fn a_primary_that_is_cut_off_from_standbys_which_reach_each_other_is_replaced() {
    let want = Seen { grant_count: 1, stays_open: false, writes: true };
    let is_match = |plan: &Plan| plan.instances > 2 && !plan.degrade;
    assert_after_cut(is_match, |primary, link| link.contains(&primary), &want);
}

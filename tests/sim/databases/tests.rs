//! Tests the failover simulator itself: runs are reproducible, reach the interesting situations,
//! and detect disabled safety rules.

use super::*;

fn sum(options: &Options, seeds: u64) -> Stats {
    let mut stats = Stats::default();
    for seed in 1..=seeds {
        let outcome = run(seed, options);
        assert_eq!(outcome.violations, [""; 0], "seed {seed}, {}", options.profile);
        stats.add(&outcome.stats);
    }
    stats
}

#[test]
fn the_same_seed_gives_the_same_trace_and_another_seed_another() {
    for class in [Class::Within, Class::Beyond] {
        let options = Options { class, ..Options::default() };
        let (once, twice) = (run(7, &options), run(7, &options));
        assert_eq!((once.hash, once.stats), (twice.hash, twice.stats));
        assert_ne!(once.hash, run(8, &options).hash);
    }
}

#[test]
fn where_only_primaries_die_each_is_replaced_and_nothing_is_lost() {
    let quorum = Options {
        profile: Profile::Quiet,
        mode: Some(ReplicationMode::Quorum),
        ..Options::default()
    };
    let stats = sum(&quorum, 5);
    assert!(stats.acked > 1_000 && stats.grants > 20 && stats.certificates > 200, "{stats:?}");
    assert_eq!((stats.lost, stats.excused, stats.fired), (0, 0, 0), "{stats:?}");
    let stats = sum(&Options { mode: Some(ReplicationMode::Lease), ..quorum }, 5);
    assert!(stats.acked > 1_000 && stats.grants > 20, "{stats:?}");
}

#[test]
fn without_a_clock_nothing_acknowledged_is_lost_in_quorum_mode() {
    let (class, mode) = (Class::Beyond, Some(ReplicationMode::Quorum));
    let clocks =
        Options { class, mode, liveness: false, profile: Profile::Clocks, ..Options::default() };
    let stats = sum(&clocks, 10);
    assert!(stats.acked > 1_000 && stats.grants > 10, "{stats:?}");
}

/// How long faults go on where a rule is left out, in milliseconds.
const HUNT_MS: u64 = 40_000;
/// Seeds within which each is noticed, with room for twice as many.
const ENOUGH: u64 = 1_000;

/// Seeds that notice a rule late in the search. They are tried first, and only save time.
const LATE: [(Mutant, u64); 5] = [
    (Mutant::SuccessorIsEmpty, 412),
    (Mutant::NamesThroughNobody, 159),
    (Mutant::RenewalAfterStop, 182),
    (Mutant::ProofOfThisBoot, 632),
    (Mutant::BelievedFromRound, 326),
];

/// Each rule that is left out, where that is looked for, and what it breaks.
type Hunt = (Mutant, Profile, ReplicationMode, &'static str);

/// What a role change rests on.
const PROOFS: [Hunt; 8] = [
    (Mutant::OutCounts, Profile::Splits, ReplicationMode::Quorum, "S"),
    (Mutant::CompleteOverSets, Profile::Crashes, ReplicationMode::Quorum, "S2"),
    (Mutant::UncoveredKept, Profile::Crashes, ReplicationMode::Quorum, "S2"),
    (Mutant::LossKept, Profile::Approvals, ReplicationMode::Quorum, "S2"),
    (Mutant::SuccessorIsEmpty, Profile::Lost, ReplicationMode::Quorum, "S2"),
    (Mutant::CoveredByNewTransaction, Profile::Detaches, ReplicationMode::Quorum, "S2"),
    (Mutant::NamesThroughNobody, Profile::Flaps, ReplicationMode::Quorum, "S2"),
    (Mutant::LossBound, Profile::Mixed, ReplicationMode::Lease, "S7"),
];

/// The order of its steps, and what lies on disks.
const ORDER: [Hunt; 14] = [
    (Mutant::StopChecked, Profile::RoutineMaintenance, ReplicationMode::Quorum, "V"),
    (Mutant::PromiseSynced, Profile::Detaches, ReplicationMode::Quorum, "S4"),
    (Mutant::LowerDirectiveRefused, Profile::Clocks, ReplicationMode::Lease, "S4"),
    (Mutant::StartsJudged, Profile::Crashes, ReplicationMode::Quorum, "S2"),
    (Mutant::DetachedOnDisk, Profile::Detaches, ReplicationMode::Quorum, "S2"),
    (Mutant::ClosedOnDisk, Profile::Mixed, ReplicationMode::Lease, "S1"),
    (Mutant::RenewalAfterCrash, Profile::Crashes, ReplicationMode::Quorum, "E4"),
    (Mutant::FenceRefusesRenewals, Profile::Detaches, ReplicationMode::Quorum, "D"),
    (Mutant::CutAfterResign, Profile::Switchovers, ReplicationMode::Quorum, "D"),
    (Mutant::RenewalAfterStop, Profile::Switchovers, ReplicationMode::Quorum, "E4"),
    (Mutant::EndCarriesDirective, Profile::Heirs, ReplicationMode::Quorum, "S2"),
    (Mutant::ReadersShut, Profile::Switchovers, ReplicationMode::Quorum, "D"),
    (Mutant::FollowCompares, Profile::Detaches, ReplicationMode::Quorum, "S2"),
    (Mutant::RoutesFirst, Profile::Switchovers, ReplicationMode::Quorum, "S8"),
];

/// Leases, clocks and pauses.
const LEASES: [Hunt; 16] = [
    (Mutant::EachWitness, Profile::Splits, ReplicationMode::Lease, "S1"),
    (Mutant::HoldNeedsWitness, Profile::Splits, ReplicationMode::Lease, "S1"),
    (Mutant::WitnessAwaited, Profile::Splits, ReplicationMode::Lease, "S1"),
    (Mutant::CertificatesEnd, Profile::Regions, ReplicationMode::Quorum, "S7"),
    (Mutant::HoldWaited, Profile::Regions, ReplicationMode::Quorum, "S1"),
    (Mutant::GrantRenewed, Profile::Crashes, ReplicationMode::Quorum, "C8"),
    (Mutant::ShutKeepsDeadline, Profile::Pauses, ReplicationMode::Lease, "S1"),
    (Mutant::PauseCommitted, Profile::Pauses, ReplicationMode::Lease, "S1"),
    (Mutant::LapseUnpaused, Profile::Pauses, ReplicationMode::Lease, "S1"),
    (Mutant::PauseNeedsLevel, Profile::Upgrades, ReplicationMode::Lease, "S1"),
    (Mutant::StrangerWaits, Profile::Twins, ReplicationMode::Lease, "S1"),
    (Mutant::ProofOfThisBoot, Profile::Twins, ReplicationMode::Lease, "S1"),
    (Mutant::WeakProvesNothing, Profile::Weak, ReplicationMode::Lease, "S1"),
    (Mutant::NamingEnds, Profile::Clocks, ReplicationMode::Lease, "S8"),
    (Mutant::BelievedFromRound, Profile::Splits, ReplicationMode::Lease, "S8"),
    (Mutant::RoutesBelieve, Profile::Splits, ReplicationMode::Lease, "S8"),
];

/// Long leases, over long runs.
const RATES: [Hunt; 3] = [
    (Mutant::HolderMargin, Profile::Rates, ReplicationMode::Lease, "S1"),
    (Mutant::FenceBudget, Profile::Rates, ReplicationMode::Lease, "S1"),
    (Mutant::LaterClock, Profile::Rates, ReplicationMode::Lease, "S1"),
];

/// Rules without which nothing breaks, because another rule stands behind them: `Mutant` says which.
const SECOND: [Mutant; 4] = [
    Mutant::FreeReceipt,
    Mutant::NamesBeforePromotion,
    Mutant::CertificatesLatched,
    Mutant::LeaseOfGrant,
];

fn hunt(hunts: &[Hunt], duration_ms: u64) {
    for (mutant, profile, mode, rule) in hunts {
        let options = Options {
            duration_ms,
            profile: *profile,
            mode: Some(*mode),
            liveness: false,
            mutant: Some(*mutant),
            // A run ends with the first violation that is seen. A wrong name on a page is seen before a
            // write is answered, so pages count only where S8 is sought.
            pages: *rule == "S8",
            ..Options::default()
        };
        let known = LATE.iter().filter(|(of, _)| of == mutant).map(|(_, seed)| *seed);
        let noticed = known.chain(1..=ENOUGH).find(|seed| {
            run(*seed, &options).violations.iter().any(|violation| violation.starts_with(rule))
        });
        println!("{mutant:?}: {noticed:?}");
        assert!(noticed.is_some(), "{mutant:?} was not noticed");
    }
}

#[test]
fn each_proof_left_out_is_noticed() {
    hunt(&PROOFS, HUNT_MS);
}

#[test]
fn each_step_out_of_order_is_noticed() {
    hunt(&ORDER, HUNT_MS);
}

#[test]
fn each_rule_of_leases_and_pauses_left_out_is_noticed() {
    hunt(&LEASES, HUNT_MS);
}

#[test]
fn each_margin_left_out_is_noticed() {
    hunt(&RATES, 4 * HUNT_MS);
}

#[test]
fn every_rule_is_hunted_or_said_to_have_a_second_one_behind_it() {
    let hunted = [&PROOFS[..], &ORDER, &LEASES, &RATES].concat();
    let timeline = Mutant::TimelineSetAside;
    for (mutant, name) in Mutant::ALL {
        let times = hunted.iter().filter(|(it, ..)| *it == mutant).count()
            + SECOND
                .iter()
                .chain([&timeline])
                .chain(&Mutant::CORE_MUTANTS)
                .filter(|it| **it == mutant)
                .count();
        assert_eq!(times, 1, "{name}");
    }
}

#[test]
fn witnesses_bound_the_loss_of_a_hold_in_lease_mode_and_of_a_hard_rpo() {
    let options = |profile, mode| Options { profile, mode: Some(mode), ..Options::default() };
    let stats = sum(&options(Profile::Splits, ReplicationMode::Lease), 20);
    assert!(stats.nudges > 100 && stats.grants > 20, "{stats:?}");
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        let stats = sum(&options(Profile::Regions, mode), 20);
        assert!(stats.blocks > 10 && stats.lost > 0, "{stats:?}");
        assert!(stats.relayed > 30 && stats.toggled > 2, "{stats:?}");
    }
}

#[test]
fn holds_and_pauses_outlive_the_agent_and_break_no_promise() {
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        let options =
            Options { profile: Profile::Maintenance, mode: Some(mode), ..Options::default() };
        let stats = sum(&options, 40);
        assert!(stats.continued > 500 && stats.paused > 10 && stats.grants > 60, "{stats:?}");
        assert_eq!(stats.graces > 0, mode == ReplicationMode::Quorum, "{stats:?}");
    }
}

#[test]
fn readers_are_sent_away_before_their_standby_is_promoted() {
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        let options =
            Options { profile: Profile::Switchovers, mode: Some(mode), ..Options::default() };
        let stats = sum(&options, 20);
        assert!(stats.reads > 5_000 && stats.stubborn > 0 && stats.resigned > 10, "{stats:?}");
    }
}

#[test]
fn whoever_is_named_the_primary_may_be_also_while_its_agent_waits_for_a_disk() {
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        let options = Options { profile: Profile::Clocks, mode: Some(mode), ..Options::default() };
        let stats = sum(&options, 50);
        assert!(stats.named > 5_000 && stats.held_up > 100, "{stats:?}");
    }
}

/// Nodes apply late, ask for read indexes, and name no instance whose session was taken.
#[test]
fn no_node_sends_anybody_to_a_primary_whose_time_was_over() {
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        let options = Options { profile: Profile::Splits, mode: Some(mode), ..Options::default() };
        let stats = sum(&options, 50);
        assert!(stats.routed > 10_000 && stats.routed_late > 500, "{stats:?}");
    }
}

#[test]
fn the_route_of_a_primary_that_holds_ends_in_time() {
    for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
        let options =
            Options { profile: Profile::HeldRoutes, mode: Some(mode), ..Options::default() };
        let stats = sum(&options, 30);
        assert!(stats.routed_held > 100 && stats.grants > 40, "{stats:?}");
    }
}

#[test]
fn somebody_serves_in_the_end_whatever_broke() {
    for (profile, name) in Profile::ALL {
        for mode in [ReplicationMode::Quorum, ReplicationMode::Lease] {
            let options = Options { profile, mode: Some(mode), ..Options::default() };
            let stats = sum(&options, 6);
            assert!(stats.acked > 100, "{name}: {stats:?}");
        }
    }
}

#[test]
fn the_primary_is_changed_in_every_way_that_there_is() {
    let of = |profile, seeds| sum(&Options { profile, ..Options::default() }, seeds);
    let stats = of(Profile::Switchovers, 120);
    assert!(stats.announced > 50 && stats.resigned > 20 && stats.taken_over > 10, "{stats:?}");
    assert!(stats.fetches > 3 && stats.fetched > 0, "{stats:?}");
    assert!(stats.left > 10 && stats.drained > stats.left, "{stats:?}");
    let stats = of(Profile::Twins, 30);
    assert!(stats.twins > 5 && stats.grants > 50, "{stats:?}");
    let stats = of(Profile::Lost, 30);
    assert!(stats.replaced > 20 && stats.grants > 50, "{stats:?}");
    let stats = of(Profile::Weak, 30);
    assert!(stats.outlived > 20 && stats.grants > 50, "{stats:?}");
}

#[test]
fn no_restart_reinit_or_rename_stops_writes_beyond_its_announced_pause() {
    let options = Options {
        profile: Profile::RoutineMaintenance,
        duration_ms: 150_000,
        ..Options::default()
    };
    let it = sum(&options, 60).routine_maintenance;
    assert!(it.episodes > 50 && it.done > 30 && it.waits > 50, "{it:?}");
    assert!(it.revoked > 5 && it.renames > 20, "{it:?}");
}

#[test]
fn regions_that_are_cut_off_are_left_within_the_loss_that_was_shown() {
    let options = Options {
        profile: Profile::Regions,
        mode: Some(ReplicationMode::Quorum),
        ..Options::default()
    };
    let stats = sum(&options, 40);
    assert!(stats.holds_lapsed > 10 && stats.lost > 100 && stats.moved > 3, "{stats:?}");
}

#[test]
fn a_timeline_number_that_repeats_is_noticed() {
    let mutant = Some(Mutant::TimelineSetAside);
    let options = Options { mutant, liveness: false, ..Options::default() };
    // About one seed in a hundred shows the fault, and every change of timing draws other seeds.
    let noticed = (1..=1_000).any(|seed| {
        let violations = run(seed, &options).violations;
        violations.iter().any(|violation| violation.contains("records that are not its own"))
    });
    assert!(noticed);
}

#[test]
fn a_fence_hook_that_failed_and_counts_as_a_proof_is_noticed() {
    let (aim, mutant) = (Some(Aim::Hook), Some(Mutant::HookVerified));
    let options =
        Options { profile: Profile::Proofs, aim, mutant, pages: false, ..Options::default() };
    let breaks = |seed| run(seed, &options).violations.iter().any(|it| it.starts_with("S1"));
    assert!((1..=100).any(breaks));
}

//! Tests freeze windows, scheduled switchovers, and the accounting of outages that overlap a
//! maintenance window.

use super::bench::*;
use super::cross_region::refusal;
use super::drills::Site;
use crate::calendar::{TimeSpan, WindowSchedule};
use crate::command::{ClusterCommand, ExpiredSession, SessionCommand, StateCommand, WindowCommand};
use crate::drill::SwitchoverDestination;
use crate::id::Revision;
use crate::role::observe::ServerRunState;
use crate::role::{FencingProof, RoleChangePhase};
use crate::spec::{OnLossBoundViolation, ReplicationMode};
use crate::state::moves::ZoneOrRegion;
use crate::state::recovery::TierRecoveryTargets;
use crate::state::role::approval_request::VoteChoice;
use crate::state::windows::{WindowKind, WindowSelector, WindowSpec};
use crate::time::WallMs;

impl Bench {
    fn add(
        &mut self,
        kind: WindowKind,
        selector: WindowSelector,
        after_ms: u64,
        for_ms: u64,
    ) -> String {
        let when = WindowSchedule::Once(TimeSpan::starting_at(WallMs(self.now + after_ms), for_ms));
        refusal(self.apply(StateCommand::Window(WindowCommand::Add {
            spec: Box::new(WindowSpec { kind, selector, when, reason: "sale".into() }),
        })))
    }

    pub fn window(&mut self, kind: WindowKind, after_ms: u64, for_ms: u64) -> Revision {
        assert_eq!(
            self.add(
                kind,
                WindowSelector { services: vec![service()], ..WindowSelector::default() },
                after_ms,
                for_ms
            ),
            ""
        );
        self.state.revision()
    }
}

/// The primary's host is lost, 17 s before a freeze ends.
fn held_back() -> Bench {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.loss_bound.on_violation = OnLossBoundViolation::Refuse;
    let mut bench = Bench::established(spec);
    bench.window(WindowKind::Freeze, 0, 20_000);
    bench.cut(&["a"], true, 3_000);
    assert_eq!(bench.proposals(), ["HoldBack"]);
    assert!(
        bench.role().fence.is_none()
            && bench.lines.iter().any(|it| it.contains("would have failed over to b"))
    );
    bench
}

#[test]
pub fn a_yes_in_a_freeze_opens_the_fence_and_allows_nothing_else() {
    let mut bench = held_back();
    let id = bench.asked().id;
    assert_eq!(bench.vote("bob", VoteChoice::YesUnproven), "");
    assert!(bench.role().fence.is_some() && bench.operation().approval.is_none());
    assert!(
        bench.vote_on(id, "bob", VoteChoice::YesUnproven).contains("not an open approval request")
    );
    bench.run(1_000);
    assert_eq!((bench.holder(), bench.operation().out), ("b", Some(FencingProof::QuorumRevoked)));
}

#[test]
fn the_end_of_a_freeze_lets_the_failover_run_unless_it_was_denied() {
    for (is_denied, holder) in [(false, "b"), (true, "a")] {
        let mut bench = held_back();
        if is_denied {
            assert_eq!(bench.vote("bob", VoteChoice::No), "");
        }
        bench.run(20_000);
        assert_eq!(bench.holder(), holder);
        bench.cut(&["a"], false, 5_000);
        assert!(bench.operation().phase.is_finished() && bench.open() == [holder]);
    }
}

#[test]
fn the_renewals_of_a_dead_servers_agent_do_not_withdraw_the_question() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.window(WindowKind::Freeze, 0, 60_000);
    let world = &mut bench.agents.get_mut("a").unwrap().world;
    (world.run, world.accepts_clients, world.is_start_accepted) =
        (ServerRunState::Down, false, false);
    bench.run(10_000);
    assert_eq!(bench.proposals(), ["HoldBack"]);
    bench.agents.get_mut("a").unwrap().world.is_start_accepted = true;
    bench.run(1_000);
    assert_eq!(
        (bench.operation().phase, &*bench.terms().withdrawn.recorded()),
        (RoleChangePhase::GivenUp, "the primary is back")
    );
}

#[test]
fn a_freeze_covers_what_matches_all_its_parts_and_a_mistyped_one_is_refused() {
    let of = |tier, tag: &str, zone: &str| WindowSelector {
        tiers: vec![tier],
        tags: vec![tag.into()],
        area: ZoneOrRegion { zone: zone.into(), ..ZoneOrRegion::default() },
        ..WindowSelector::default()
    };
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.tags = vec!["shop".into()];
    let mut bench = Bench::established(spec);
    for wrong in [of(0, "shop", "z0"), of(1, "shpo", "z0"), of(1, "shop", "z9")] {
        assert!(bench.add(WindowKind::Freeze, wrong, 0, 1_000).contains("no service matches"));
    }
    assert!(
        bench.add(WindowKind::Freeze, WindowSelector::default(), 0, 0).contains("would never open")
    );
    for (zone, covers) in [("z1", false), ("z0", true)] {
        assert_eq!(bench.add(WindowKind::Freeze, of(1, "shop", zone), 0, 1_000), "");
        assert_eq!(bench.state.active_freeze(&service(), WallMs(bench.now)).is_some(), covers);
    }
}

#[test]
fn a_scheduled_switchover_begins_once_in_its_time_or_is_dropped_with_the_reason() {
    type Case = (fn(&mut Bench), &'static str, &'static str);
    let cases: [Case; 4] = [
        (|_| {}, "c", "it began as operation"),
        (|it| it.cut(&["c"], true, 0), "a", "its time has passed, and c is not reporting"),
        (|it| _ = it.window(WindowKind::Freeze, 0, 60_000), "a", "(sale) is in force"),
        (|it| it.switchover(Some("b")), "b", "the primary is b now"),
    ];
    for (happens, holder, said) in cases {
        let mut site = Site::new(spec(ReplicationMode::Quorum));
        let kind = WindowKind::Switchover {
            from: name("a"),
            to: SwitchoverDestination::Instance(name("c")),
            overrides_freeze: false,
        };
        let id = site.bench.window(kind, 5_000, 10_000);
        site.run(2_000);
        assert_eq!(site.bench.holder(), "a");
        happens(&mut site.bench);
        site.run(15_000);
        let (_, why) = site.bench.state.windows()[&id].end.as_ref().unwrap();
        assert!(why.contains(said) && site.bench.holder() == holder, "{why}");
    }
}

#[test]
fn an_outage_counts_from_the_last_good_report_once_and_without_its_maintenance() {
    let mut site = Site::new(spec(ReplicationMode::Quorum));
    site.bench.apply(StateCommand::Cluster(ClusterCommand::SetTargets {
        tier: 1,
        targets: TierRecoveryTargets {
            availability_ppm: Some(990_000),
            ..TierRecoveryTargets::default()
        },
    }));
    site.bench.window(WindowKind::Freeze, 0, 10_000);
    site.bench.window(WindowKind::Maintenance, 2_000, 3_000);
    let lost_at = WallMs(site.bench.now);
    site.bench.cut(&["a"], true, 0);
    site.run(15_000);
    site.term += 1;
    site.run(5_000);
    let summary = site.bench.state.availability_summary(
        &spec(ReplicationMode::Quorum),
        TimeSpan::starting_at(WallMs(0), 100_000),
    );
    let [outage] = summary.outages[..] else { panic!("{summary:?}") };
    assert_eq!(
        (outage.span.from, outage.planned_ms, outage.cause.as_str()),
        (lost_at, 3_000, "PrimaryHostSilent")
    );
    assert!(
        (600..900).contains(&(outage.detected_at.0 - lost_at.0))
            && (7_000..8_000).contains(&summary.down_ms),
        "{summary:?}"
    );
    assert_eq!((summary.budget_ms, summary.availability_ppm / 10_000), (Some(1_000), 92));
}

#[test]
fn in_lease_mode_the_question_shows_the_bound_and_a_primary_that_returns_is_granted_again() {
    let mut bench = Bench::established(spec(ReplicationMode::Lease));
    bench.window(WindowKind::Freeze, 0, 60_000);
    bench.cut(&["a"], true, 3_000);
    assert_eq!(bench.asked().loss.ms, Some(3_600));
    assert_eq!(bench.vote("bob", VoteChoice::No), "");
    let (epoch, session) = (bench.role().epoch, bench.role().lease.as_ref().unwrap().session);
    let lapsed = vec![ExpiredSession { session, seen: bench.state.sessions()[&session].renewed }];
    bench.apply_as(
        &crate::authz::Principal::cluster_identity(),
        StateCommand::Session(SessionCommand::Expire { lapsed }),
    );
    bench.cut(&["a"], false, 3_000);
    assert!(bench.open() == ["a"] && bench.role().epoch > epoch, "{:#?}", bench.lines);
}

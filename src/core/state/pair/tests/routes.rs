//! Tests the routes of the partition `shop/emea` in each phase of a handover, takeover or reload.

use super::bench::{Bench, EU, US, done, name, site};
use crate::route::table::{
    LeaseAdvertisability, NoWriteRouteReason, ReadFitnessByInstance, ReceivedReadFitness,
    RouteEndpoint, Routes, WriteRoute,
};
use crate::site::{PairSide, SiteReplicationState, SiteReportItem};
use crate::state::pair::PairChange;
use crate::state::role::approval_request::VoteChoice;

const HAND_OVER: WriteRoute = WriteRoute::Nobody(NoWriteRouteReason::Fenced { kind: "hand-over" });
const TAKEOVER: WriteRoute = WriteRoute::Nobody(NoWriteRouteReason::Fenced { kind: "takeover" });

/// In each site, instance `c` takes reads.
fn routes(bench: &Bench) -> Routes {
    let state = &bench.state;
    let sites = PairSide::BOTH.map(|side| {
        let (at, heard) = (
            (state.incarnation(), state.revision()),
            ReceivedReadFitness { rows: &ReadFitnessByInstance::new(), settled: true },
        );
        let (service, role) = (&state.services()[&site(side)], bench.role(side));
        let routes =
            Routes::build(at, service, Some(&role), None, heard, |_| LeaseAdvertisability::Live);
        Routes { reads: routes.all[2..].to_vec(), ..routes }
    });
    Routes::for_partition(&name("shop/emea"), bench.pair(), &name("emea"), &sites)
}

fn names<'a>(all: impl IntoIterator<Item = &'a RouteEndpoint>) -> Vec<String> {
    all.into_iter().map(|it| it.instance.to_string()).collect()
}

fn writes(bench: &Bench) -> Vec<String> {
    names(routes(bench).write.primary())
}

#[test]
fn a_partition_without_an_owner_has_no_route_for_writes() {
    assert_eq!(
        routes(&Bench::surveying()).write,
        WriteRoute::Nobody(NoWriteRouteReason::NoPrimary)
    );
}

#[test]
fn writes_go_to_the_primary_of_the_owner_and_follow_a_failover_there() {
    let mut bench = Bench::steady();
    let before = routes(&bench);
    assert_eq!(writes(&bench), ["eu.a"]);
    assert_eq!(names(&before.all), ["eu.a", "eu.b", "eu.c", "us.a", "us.b", "us.c"]);
    bench.fail_over(EU);
    assert_eq!(writes(&bench), ["eu.b"]);
    assert!(routes(&bench).epoch > before.epoch);
}

#[test]
fn a_hand_over_closes_the_route_from_the_shut_until_the_next_owner_has_opened() {
    let mut bench = Bench::steady();
    let before = routes(&bench).epoch;
    done(bench.ask_to_move("emea", US));
    assert_eq!(writes(&bench), ["eu.a"]);
    done(bench.report(EU, SiteReportItem::Ready));
    assert_eq!(
        (routes(&bench).write, names(&routes(&bench).former)),
        (HAND_OVER, vec!["eu.a".into()])
    );
    done(bench.report(EU, SiteReportItem::Shut));
    done(bench.report(US, SiteReportItem::Holds));
    assert_eq!(routes(&bench).write, HAND_OVER);
    done(bench.report(US, SiteReportItem::Confirmed));
    assert_eq!(writes(&bench), ["us.a"]);
    assert!(routes(&bench).epoch > before);
}

#[test]
fn the_route_returns_to_the_owner_when_it_has_opened_after_a_refusal() {
    let mut bench = Bench::shutting();
    done(bench.report(US, SiteReportItem::Refused("no subscription".into())));
    assert_eq!(routes(&bench).write, HAND_OVER);
    done(bench.report(EU, SiteReportItem::Confirmed));
    assert_eq!(writes(&bench), ["eu.a"]);
}

#[test]
fn a_takeover_closes_all_routes_to_the_lost_site_and_opens_one_to_the_heir() {
    let mut bench = Bench::steady().asked();
    done(bench.vote("ann", VoteChoice::YesUnproven));
    assert_eq!((routes(&bench).write, routes(&bench).reads), (TAKEOVER, Vec::new()));
    done(bench.promise_detach());
    assert!(writes(&bench).is_empty());
    done(bench.report(US, SiteReportItem::Confirmed));
    assert_eq!(writes(&bench), ["us.a"]);
    assert_eq!(names(&routes(&bench).reads), ["us.c"]);
}

#[test]
fn reads_leave_the_other_site_while_its_stream_is_stalled_or_it_is_refilled() {
    let mut bench = Bench::steady();
    assert_eq!(names(&routes(&bench).reads), ["eu.c", "us.c"]);
    done(bench.report(
        US,
        SiteReportItem::Stream(SiteReplicationState::Stalled {
            heartbeat: None,
            why: "a lock".into(),
        }),
    ));
    assert_eq!(names(&routes(&bench).reads), ["eu.c"]);
    bench.flows(US);
    done(bench.change(PairChange::Refill { site: site(US), reason: "a test".into() }));
    assert_eq!(names(&routes(&bench).reads), ["eu.c"]);
    bench.refill(US);
    assert_eq!(names(&routes(&bench).reads), ["eu.c", "us.c"]);
}

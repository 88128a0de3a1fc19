//! Tests which declarations of an active-active pair are refused, and which requirements a pair
//! places on its two services.

use super::bench::{Bench, EU, US, done, name, partition, refused, service, shop, site, unchanged};
use crate::command::{Expect, ServiceCommand, StateCommand};
use crate::reply::{Rejection, Reply};
use crate::site::{SiteReportItem, SiteTask};
use crate::spec::{PairSpec, PartitionSpec, Policy, ReplicationMode, ServiceSpec, TopologyKind};
use crate::state::pair::PairChange;
use crate::state::version::PAIRS_LEVEL;

fn of_instances(called: &str) -> ServiceSpec {
    let (topology, partitions) = (TopologyKind::ActiveActive, vec![name("emea")]);
    ServiceSpec {
        topology,
        partitions,
        policy: Policy::default_for(ReplicationMode::Lease),
        ..service(called)
    }
}

fn assign(bench: &mut Bench, service: &str, to: Option<&str>) -> Reply {
    let (service, partition) = (name(service), name("emea"));
    let key = (service, partition);
    let seen = bench.state.partitions()[&key].epoch;
    bench.apply(StateCommand::Service(
        key.0,
        ServiceCommand::AssignPartition { partition: key.1, to: to.map(name), seen },
    ))
}

#[test]
fn a_site_is_a_declared_active_passive_service_in_quorum_mode_with_a_hold_limit() {
    let with = |mode| ServiceSpec { policy: Policy::default_for(mode), ..service("asia") };
    let spec = PairSpec {
        sites: [site(EU), name("asia")],
        partitions: vec![partition("emea", 1, EU)],
        ..shop()
    };
    refused(Bench::undeclared().declare(spec.clone()), "does not exist");
    for (unfit, words) in [
        (of_instances("asia"), "is not an active-passive PostgreSQL service"),
        (with(ReplicationMode::Lease), "mode = \"quorum\""),
        (with(ReplicationMode::Quorum), "hold_limit_ms"),
    ] {
        let mut bench = Bench::undeclared();
        done(bench.put(unfit));
        refused(bench.declare(spec.clone()), words);
    }
}

#[test]
fn a_service_is_a_site_of_one_pair_only() {
    let mut bench = Bench::surveying();
    refused(bench.declare(PairSpec { name: name("bank"), ..shop() }), "it is a site of shop");
}

#[test]
fn a_pair_takes_no_name_of_a_service_and_a_service_none_of_a_pair() {
    for taken in ["shop", "shop/emea"] {
        let mut bench = Bench::undeclared();
        done(bench.put(service(taken)));
        refused(bench.declare(shop()), "a service already has this name");
        refused(
            Bench::surveying().put(service(taken)),
            "pair, or one of its partitions, already has this name",
        );
    }
}

#[test]
fn each_partition_has_its_own_name_and_value_and_a_site_as_its_home() {
    let homeless = PartitionSpec { home: name("asia"), ..partition("apac", 3, EU) };
    for (third, words) in [
        (partition("emea", 3, EU), "declared twice"),
        (partition("apac", 1, EU), "another partition already has this value"),
        (homeless, "asia is not a site"),
    ] {
        let mut spec = shop();
        spec.partitions.push(third);
        refused(Bench::undeclared().declare(spec), words);
    }
}

#[test]
fn sites_database_and_column_are_fixed_once_partitions_have_owners() {
    for (spec, field) in [
        (PairSpec { sites: [site(US), site(EU)], ..shop() }, "sites"),
        (PairSpec { database: "other".into(), ..shop() }, "database"),
        (PairSpec { column: "other".into(), ..shop() }, "column"),
    ] {
        done(Bench::surveying().declare(spec.clone()));
        refused(Bench::steady().declare(spec), &format!("{field}: it cannot change"));
    }
}

#[test]
fn a_partition_with_an_owner_keeps_its_name_and_its_value() {
    for second in [None, Some(partition("amer", 3, US)), Some(partition("west", 2, US))] {
        let partitions = [partition("emea", 1, EU)].into_iter().chain(second).collect();
        refused(
            Bench::steady().declare(PairSpec { partitions, ..shop() }),
            "the rows of amer would have no owner",
        );
    }
}

#[test]
fn a_new_partition_opens_at_its_home_but_not_during_a_hand_over_or_a_refill() {
    let mut spec = shop();
    spec.partitions.push(partition("apac", 3, US));
    refused(Bench::shutting().declare(spec.clone()), "in progress");
    let mut bench = Bench::steady();
    done(bench.change(PairChange::Refill { site: site(EU), reason: "a test".into() }));
    refused(bench.declare(spec.clone()), "in progress");
    bench.refill(EU);
    done(bench.declare(spec.clone()));
    assert_eq!(bench.open(US), ["amer", "apac"]);
    assert_eq!(bench.order(US).task, SiteTask::Confirm);
    unchanged(bench.declare(spec));
}

#[test]
fn no_pair_is_declared_below_its_feature_level() {
    let reply = Bench::at_level(PAIRS_LEVEL - 1).declare(shop());
    assert_eq!(reply, Reply::Rejected(Rejection::FeatureLevel { need: 13, have: 12 }));
}

#[test]
fn a_site_cannot_be_deleted_or_lose_its_hold_limit() {
    let mut bench = Bench::undeclared();
    done(bench.declare(shop()));
    let delete = StateCommand::Service(site(US), ServiceCommand::Delete { expect: Expect::Any });
    refused(bench.apply(delete.clone()), "it is a site of shop");
    let endless =
        ServiceSpec { policy: Policy::default_for(ReplicationMode::Quorum), ..service("us") };
    refused(bench.put(endless), "this site of shop");
    done(bench.change(PairChange::Delete { expect: Expect::Any }));
    done(bench.apply(delete));
}

#[test]
fn a_pair_is_deleted_only_when_one_site_has_opened_all_partitions() {
    let (mut bench, delete) = (Bench::shutting(), PairChange::Delete { expect: Expect::Any });
    refused(bench.change(delete.clone()), "both sites still own partitions");
    done(bench.report(EU, SiteReportItem::Shut));
    done(bench.report(US, SiteReportItem::Holds));
    refused(bench.change(delete.clone()), "in progress");
    done(bench.report(US, SiteReportItem::Confirmed));
    done(bench.change(delete));
    assert_eq!(bench.state.site_primary_instruction(&site(US)), None);
}

#[test]
fn a_service_of_instances_becomes_a_pair_only_when_no_instance_owns_a_partition() {
    let mut bench = Bench::undeclared();
    done(bench.put(of_instances("shop")));
    done(assign(&mut bench, "shop", Some("a")));
    refused(bench.declare(shop()), "instance a owns partition emea");
    done(assign(&mut bench, "shop", None));
    done(bench.declare(shop()));
    assert!(!bench.state.services().contains_key("shop") && bench.state.partitions().is_empty());
}

#[test]
fn a_partition_is_still_assigned_to_an_instance_beside_a_pair() {
    let mut bench = Bench::steady();
    done(bench.put(of_instances("cache")));
    done(assign(&mut bench, "cache", Some("b")));
    assert_eq!(bench.state.partitions()[&(name("cache"), name("emea"))].owner, Some(name("b")));
}

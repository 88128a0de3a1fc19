//! Tests the planning of evacuations and failbacks: which services move, and in which order.

#![allow(clippy::unwrap_used)]

use super::check_approved_data_loss;
use super::plan::*;
use crate::id::Locality;
use crate::role::DataLoss;
use crate::spec::{EngineKind, InstanceSpec, Policy, ReplicationMode, ServiceSpec, TopologyKind};
use crate::state::moves::{MoveKind, PrimaryMoveRequest, ZoneOrRegion, evacuation_reason_prefix};

fn known(name: &str, tier: u32, primary: &'static str) -> MovePlanInput<'static> {
    let instances =
        [("a1", "eu", "a"), ("b1", "eu", "b"), ("c1", "us", "a")].map(|(name, region, zone)| {
            InstanceSpec {
                name: name.parse().unwrap(),
                locality: Locality { region: region.into(), zone: zone.into(), host: name.into() },
                address: format!("{name}:5432"),
                priority: 100,
            }
        });
    let spec = Box::leak(Box::new(ServiceSpec {
        name: name.parse().unwrap(),
        description: String::new(),
        engine: EngineKind::Postgres,
        topology: TopologyKind::ActivePassive,
        instances: instances.into(),
        partitions: Vec::new(),
        policy: Policy::default_for(ReplicationMode::Quorum),
    }));
    spec.policy.placement.tier = tier;
    MovePlanInput {
        spec,
        primary,
        live: vec!["a1", "b1", "c1"],
        evacuated: Vec::new(),
        paused: None,
        is_quarantined: false,
        last_operation: None,
    }
}

fn wish(region: &str, zone: &str) -> PrimaryMoveRequest {
    let area = ZoneOrRegion { region: region.into(), zone: zone.into() };
    PrimaryMoveRequest {
        kind: MoveKind::Planned,
        area,
        to_region: String::new(),
        parallel: 4,
        reason: String::new(),
    }
}

fn moves(wish: &PrimaryMoveRequest, all: &[MovePlanInput<'_>]) -> Vec<String> {
    let text = |step: &MoveStep| match &step.to {
        Ok((to, _)) => format!("{} {}>{to}", step.service, step.from),
        Err(why) => format!("{} stays: {why}", step.service),
    };
    move_canary_to_front(wish, remaining_steps(wish, all)).iter().map(text).collect()
}

#[test]
fn a_canary_of_the_last_tier_goes_first_and_then_the_most_important() {
    let all = [
        known("shop", 0, "a1"),
        known("logs", 5, "a1"),
        known("mail", 1, "b1"),
        known("wiki", 5, "b1"),
        known("far", 0, "c1"),
    ];
    assert_eq!(
        moves(&wish("eu", ""), &all),
        ["wiki b1>c1", "shop a1>c1", "mail b1>c1", "logs a1>c1"]
    );
    assert_eq!(
        moves(&wish("eu", "a"), &all),
        ["logs a1>b1", "shop a1>b1"],
        "they stay in their region"
    );
    let forced =
        PrimaryMoveRequest { kind: MoveKind::Forced, to_region: "us".into(), ..wish("eu", "a") };
    assert_eq!(moves(&forced, &all), ["shop a1>c1", "logs a1>c1"]);
}

#[test]
pub fn a_service_that_cannot_move_says_why() {
    let mut bound = known("bound", 1, "a1").spec.clone();
    bound.policy.placement.primary_regions = vec!["eu".into()];
    let all = [
        MovePlanInput { spec: &bound, ..known("bound", 1, "a1") },
        MovePlanInput { evacuated: vec!["c1"], ..known("shut", 1, "a1") },
        MovePlanInput { live: vec!["a1", "b1"], ..known("dark", 1, "a1") },
        MovePlanInput { paused: Some(("ann", "upgrade")), ..known("paused", 1, "a1") },
        MovePlanInput { is_quarantined: true, ..known("sick", 1, "a1") },
    ];
    let said = moves(&wish("eu", ""), &all);
    assert!(
        said[..2].iter().all(|it| it.ends_with("no instance outside region eu can become primary"))
    );
    assert_eq!(said[2], "paused stays: ann has paused the service: upgrade");
    assert!(
        said[3].contains("c1 is in an evacuated zone or region")
            && said[4].contains("is quarantined")
    );
}

#[test]
fn the_way_back_takes_home_what_the_evacuation_moved_and_nothing_else() {
    let back = |region| PrimaryMoveRequest { kind: MoveKind::Failback, ..wish(region, "") };
    let storm = evacuation_reason_prefix(&back("eu").area) + "storm";
    let all = [("shop", &*storm, "c1"), ("mail", "by hand", "c1"), ("wiki", &storm, "a1")].map(
        |(name, reason, to)| MovePlanInput {
            last_operation: Some(LastOperation {
                reason,
                from: "b1",
                to,
                ..LastOperation::default()
            }),
            ..known(name, 1, "c1")
        },
    );
    assert_eq!(moves(&back("eu"), &all), ["shop c1>b1"]);
    assert!(moves(&back("us"), &all).is_empty());
}

#[test]
pub fn one_yes_covers_only_losses_within_the_ceiling_of_their_tier() {
    let ceilings = [(0, 5_000), (2, u64::MAX)].into();
    let covers =
        |tier, ms| check_approved_data_loss(&ceilings, tier, DataLoss { ms, bytes: None }).is_ok();
    assert!(covers(0, Some(5_000)) && covers(2, None));
    assert!(!covers(0, Some(5_001)) && !covers(0, None) && !covers(1, Some(0)));
}

//! Tests how a failover treats a candidate that could not accept client writes after its promotion.

use super::bench::*;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::{FenceAckKind, FenceKind};
use crate::spec::ReplicationMode;

const OTHERS: [&str; 2] = ["b", "c"];

/// A failover in which these keep clients out, and `b` holds most.
fn failover(barred: &[&str]) -> Bench {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: Some(name("b")) });
    for who in barred {
        let (kind, detail) = (ConditionKind::ClientsShutOut, "no rules".to_owned());
        bench.says(who, |seen| seen.conditions = vec![InstanceCondition::new(kind, 1, detail)]);
    }
    for who in OTHERS {
        bench.receipt(who, FenceAckKind::Recruited, Some(100_000), true);
    }
    bench.decide_for(&OTHERS, TICK);
    bench
}

#[test]
fn an_instance_that_keeps_clients_out_is_the_last_choice() {
    assert_eq!(failover(&[]).holder(), "b");
    assert_eq!(failover(&["b"]).holder(), "c", "though b was asked for");
    assert_eq!(failover(&["b", "c"]).holder(), "b", "one has to keep the data");
}

#[test]
fn an_instance_without_the_slot_for_the_other_site_is_the_last_choice() {
    for (lacks, holder) in [("b", "c"), ("c", "b")] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: None });
        bench.says(lacks, |seen| seen.lacks_site_slot = true);
        for who in OTHERS {
            bench.receipt(who, FenceAckKind::Recruited, Some(100_000), true);
        }
        bench.decide_for(&OTHERS, TICK);
        assert_eq!(bench.holder(), holder);
    }
}

#[test]
fn a_host_that_would_fail_the_application_is_passed_over_and_its_receipt_counts() {
    for (kind, asked, holder) in [
        (ConditionKind::ApplicationRefused, None, "c"),
        (ConditionKind::ApplicationRefused, Some("b"), "c"),
        (ConditionKind::HostDiffers, None, "c"),
        (ConditionKind::HostDiffers, Some("b"), "b"),
    ] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        bench.open_fence(FenceKind::Failover { verdict: "operator".into(), to: asked.map(name) });
        let detail = "no locale".to_owned();
        bench.says("b", |seen| seen.conditions = vec![InstanceCondition::new(kind, 1, detail)]);
        for who in OTHERS {
            bench.receipt(who, FenceAckKind::Recruited, Some(100_000), true);
        }
        bench.decide_for(&OTHERS, TICK);
        assert_eq!(bench.holder(), holder, "{kind} {asked:?}");
    }
}

#[test]
fn a_primary_whose_host_shuts_down_hands_over_unless_all_hosts_do() {
    for (stopping, hands_over) in [(&["a"][..], true), (&["a", "b", "c"], false), (&["b"], false)] {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        for who in stopping {
            let stops = InstanceCondition::new(ConditionKind::HostStops, 1, "");
            bench.says(who, |seen| seen.conditions = vec![stops]);
        }
        bench.proposals();
        bench.decide_for(&["a", "b", "c"], 1_000);
        let want: &[&str] = if hands_over { &["PlanSwitchover"] } else { &[] };
        assert_eq!(bench.proposals(), want, "{stopping:?}");
    }
}

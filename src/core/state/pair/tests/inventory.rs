//! Tests the partition ownership recovery rule (P4). An active-active pair that is new, or restored
//! from a coordinator backup, learns the owners of its partitions from the databases of its two
//! halves.

use super::bench::{Bench, EU, HEARD, US, done, refused, unchanged};
use crate::id::{Epoch, Revision};
use crate::site::{
    PairSide, RecordedPartitionAssignment, SiteRecordedState, SiteReportItem, SiteTask,
    SubscriptionState,
};

/// The records of a whole site: value, revision, and whether the partition went to that site.
fn records(grants: &[(u32, u64, bool)]) -> SiteReportItem {
    let recorded = |&(value, at, is_own): &(u32, u64, bool)| RecordedPartitionAssignment {
        value,
        epoch: Epoch { incarnation: 1, revision: Revision(at) },
        is_own,
    };
    SiteReportItem::Inventoried(SiteRecordedState {
        grants: grants.iter().map(recorded).collect(),
        is_whole: true,
        detached_at: None,
    })
}

fn restored() -> Bench {
    let mut bench = Bench::steady();
    bench.restore();
    PairSide::BOTH.into_iter().for_each(|side| bench.adopt(side));
    bench
}

#[test]
fn no_gate_opens_and_no_site_is_heard_before_both_sites_have_reported() {
    let mut bench = restored();
    done(bench.report(EU, records(&[(1, 30, true), (2, 30, true)])));
    assert_eq!((bench.order(EU).task, bench.order(US).task), (SiteTask::Rest, SiteTask::Inventory));
    for side in PairSide::BOTH {
        assert!(
            bench.open(side).is_empty()
                && bench.order(side).subscription == SubscriptionState::Nothing
        );
    }
    refused(bench.ask_to_move("emea", US), "have not yet reported");
}

#[test]
fn the_highest_recorded_epoch_names_the_owner_whichever_site_has_it() {
    let mut bench = restored();
    done(bench.report(EU, records(&[(1, 900, false), (2, 30, false)])));
    done(bench.report(US, records(&[(1, 30, false), (2, 800, false)])));
    assert_eq!((bench.owner("emea"), bench.owner("amer")), (US, EU));
    assert!(bench.pair().grants.values().all(|it| it.epoch.incarnation == 2 && !it.is_confirmed));
}

#[test]
fn a_site_without_a_copy_gets_no_partition_and_loads_everything() {
    let mut bench = Bench::surveying();
    done(bench.report(US, SiteReportItem::Inventoried(SiteRecordedState::default())));
    done(bench.report(EU, records(&[])));
    assert_eq!(bench.open(EU), ["emea", "amer"]);
    assert!(!bench.order(US).is_current);
    assert_eq!(bench.refill(US), None);
    assert!(
        bench.order(US).is_current
            && matches!(bench.order(US).subscription, SubscriptionState::From(_))
    );
}

#[test]
fn an_inventory_with_a_partition_that_the_backup_lacks_is_refused() {
    refused(restored().report(EU, records(&[(3, 900, true)])), "is not declared");
}

#[test]
fn an_inventory_is_accepted_only_while_the_coordinators_wait_for_it() {
    unchanged(Bench::steady().report(EU, records(&[(2, 900, true)])));
}

#[test]
fn a_recorded_detach_promise_resumes_the_takeover_without_the_lost_site() {
    let mut bench = Bench::steady();
    bench.restore();
    bench.adopt(US);
    done(bench.report(
        US,
        SiteReportItem::Inventoried(SiteRecordedState {
            is_whole: true,
            detached_at: Some(HEARD),
            grants: Vec::new(),
        }),
    ));
    assert_eq!(bench.open(US), ["emea", "amer"]);
    assert_eq!(
        (bench.order(EU).task, bench.order(EU).is_closed),
        (SiteTask::Export { after: HEARD }, true)
    );
}

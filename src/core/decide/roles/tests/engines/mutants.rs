//! Mutation tests for engines other than PostgreSQL: each of their safety rules in this crate is
//! disabled in turn, and the test of that rule must then fail.

use super::{requests, stalls};
use crate::mutant::{Mutant, with_rule_disabled};
use crate::role::lineage::tests as lineage;

fn test_of(mutant: Mutant) -> fn() {
    match mutant {
        Mutant::BetterCandidateReplaces => {
            requests::a_server_with_more_data_replaces_an_open_a_denied_and_a_granted_request
        }
        Mutant::ChangedDataReplaces => {
            requests::a_request_is_replaced_and_says_so_when_its_candidate_restarts_empty
        }
        Mutant::UnknownByLastSeen => {
            requests::servers_without_a_position_rank_by_what_the_coordinators_saw_last
        }
        Mutant::UnknownFirstAsks => {
            requests::after_a_restore_of_the_coordinators_unknown_positions_need_an_approval
        }
        Mutant::OutdatedWait => {
            requests::a_stopped_primary_that_the_restored_log_does_not_know_reports_its_position
        }
        Mutant::HistoryKept => {
            super::a_primary_whose_history_changes_is_killed_and_the_log_takes_no_history_twice
        }
        Mutant::PromotesAtLeast => {
            super::a_candidate_that_restarts_between_its_receipt_and_its_grant_is_not_promoted
        }
        Mutant::HolderCompetes | Mutant::EmptyAsks => {
            super::a_primary_that_restarts_empty_or_old_waits_for_slow_standbys_and_kills_none
        }
        Mutant::EndByResignation => super::the_snapshot_of_a_restarted_primary_hides_no_lost_bytes,
        Mutant::BelowFork => lineage::an_end_below_a_fork_belongs_to_the_history_before,
        Mutant::SparesCandidate => super::a_second_fence_spares_a_candidate_with_the_last_copy,
        Mutant::SparesUntold => stalls::a_fence_spares_a_candidate_whose_promotion_was_never_sent,
        Mutant::KillsPromotingCandidate => {
            stalls::a_fence_kills_a_candidate_that_was_ordered_to_promote
        }
        Mutant::RunningPrimaryAsks => {
            stalls::a_busy_primary_is_not_fenced_and_its_recovery_withdraws_the_request
        }
        Mutant::SwitchoverHoldsEnd => super::a_switchover_loses_nothing_or_asks,
        Mutant::ProgramConfirmed => {
            super::a_program_that_has_not_confirmed_its_grant_does_not_start
        }
        other => panic!("{other:?} has no test"),
    }
}

#[test]
fn each_rule_of_other_engines_left_out_fails_its_test() {
    let passes = |mutant: &Mutant| {
        let test = test_of(*mutant);
        with_rule_disabled(Some(*mutant), || std::panic::catch_unwind(test)).is_ok()
    };
    assert_eq!(Vec::from_iter(Mutant::OTHER_ENGINE_MUTANTS.into_iter().filter(passes)), []);
}

//! Takes out the reads that cannot change the search's answer.
//!
//! The search tries each subset of the reads that overlap. Twelve readers can keep it from refuting a history
//! in time. But no value is sent twice, so the states that explain one answer follow each other directly.
//! If the read that ends first and the read that begins last have a place there, each equal read has one.
//! The read that begins first stays too, because it may stand for a silent grant.

use std::collections::{BTreeSet, HashMap};

use super::model::{Step, Timed};

/// The steps with at most three reads for each answer. They are linearizable exactly if `steps` are.
/// No two campaigns or proclamations of the election may have sent the same value.
pub(super) fn without_implied_reads(steps: &[Timed]) -> Vec<Timed> {
    let mut kept = BTreeSet::new();
    let mut equal_reads: HashMap<_, Vec<usize>> = HashMap::new();
    for (at, timed) in steps.iter().enumerate() {
        if let Step::Read { epoch, value, may_be_grant } = timed.step {
            equal_reads.entry((epoch, value, may_be_grant)).or_default().push(at);
        } else {
            kept.insert(at);
        }
    }
    for reads in equal_reads.values() {
        kept.extend(reads.iter().min_by_key(|at| steps[**at].from_ns));
        kept.extend(reads.iter().min_by_key(|at| steps[**at].until_ns));
        kept.extend(reads.iter().max_by_key(|at| steps[**at].from_ns));
    }
    kept.into_iter().map(|at| steps[at]).collect()
}

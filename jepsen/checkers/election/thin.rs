//! Removes reads that cannot change the result of the linearizability search, which tries every
//! subset of overlapping reads and can time out with just twelve readers. No value is sent twice,
//! so the states that explain one answer are consecutive, and all equal reads fit if the one that
//! ends first and the one that begins last do. The read that begins first is also kept, because it
//! may represent a grant that no campaign reported.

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

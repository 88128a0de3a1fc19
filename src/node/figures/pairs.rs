//! Figures of pairs.

use std::collections::BTreeMap;

use regent_core::site::Side;
use regent_core::state::State;
use regent_rpc::convert::pairs::site_out;

use super::gauge;
use crate::http::Metrics;
use crate::http::metrics::Kind;

/// Each kind has a series, also while no site is of it.
const KINDS: [&str; 9] = [
    "alone",
    "asked",
    "attaching",
    "lost",
    "problem",
    "refilling",
    "stalled",
    "streaming",
    "unreported",
];

pub(super) fn fill(metrics: &Metrics, state: &State) {
    let mut counts = BTreeMap::<String, u64>::new();
    for pair in state.pairs().values() {
        for side in Side::BOTH {
            let site = site_out(state, pair, side);
            let is_asked =
                pair.question().is_some_and(|it| it.lost == side && it.asked.answer.is_none());
            *counts.entry("problem".to_owned()).or_default() += u64::from(!site.problem.is_empty());
            *counts.entry("asked".to_owned()).or_default() += u64::from(is_asked);
            *counts.entry(site.state).or_default() += 1;
        }
    }
    for kind in KINDS {
        metrics
            .sites
            .get_or_create(&Kind { kind })
            .set(gauge(counts.get(kind).copied().unwrap_or(0)));
    }
}

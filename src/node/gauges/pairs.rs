//! Metrics that count the sites (the two halves) of active-active pairs by state.

use std::collections::BTreeMap;

use regent_core::site::PairSide;
use regent_core::state::ReplicatedState;
use regent_rpc::convert::pairs::site_to_proto;

use super::gauge;
use crate::http::Metrics;
use crate::http::metrics::KindLabel;

/// Label values of the site metric. Each has a series even while its count is zero.
const SITE_LABELS: [&str; 9] = [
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

pub(super) fn fill(metrics: &Metrics, state: &ReplicatedState) {
    let mut counts = BTreeMap::<String, u64>::new();
    for pair in state.pairs().values() {
        for side in PairSide::BOTH {
            let site = site_to_proto(state, pair, side);
            let is_asked = pair
                .requested_takeover()
                .is_some_and(|it| it.lost == side && it.asked.answer.is_none());
            *counts.entry("problem".to_owned()).or_default() += u64::from(!site.problem.is_empty());
            *counts.entry("asked".to_owned()).or_default() += u64::from(is_asked);
            *counts.entry(site.state).or_default() += 1;
        }
    }
    for kind in SITE_LABELS {
        metrics
            .sites
            .get_or_create(&KindLabel { kind })
            .set(gauge(counts.get(kind).copied().unwrap_or(0)));
    }
}

//! Maps metric names that break Prometheus naming conventions to their replacements.

use regent_rpc::metrics::MetricReplacement;

/// Returns the replacement for a declared metric name, or `None` if the name already follows the
/// conventions.
pub(crate) fn successor(old: &str) -> Option<MetricReplacement> {
    let name = match old {
        "regent_wal_appends_count" => "regent_raft_log_appends",
        "regent_wal_written_bytes" => "regent_raft_log_written_bytes",
        "regent_wal_fsync_latency_seconds" => "regent_raft_log_fsync_latency_seconds",
        "regent_clock_rate_difference_ppm" => "regent_clock_rate_difference_ratio",
        // A histogram's own `_count` sample must not have the old name.
        "regent_lease_renewals_per_tick_count" => "regent_lease_tick_renewals",
        "regent_lease_renewals_per_entry_count" => "regent_lease_entry_renewals",
        // Prometheus reserves this suffix for histograms and summaries.
        _ => old.strip_suffix("_count")?,
    };
    let divisor = old.ends_with("_ppm").then_some(1e6);
    Some(MetricReplacement { name: name.to_owned(), divisor, label: None })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::http::metrics::metric_table;

    /// Types and units that `promtool` refuses in a name, and `ppm`, which is no base unit.
    const REFUSED: &str = "counter gauge histogram summary s ms us ns sec b kb mb gb m h d \
        milliseconds microseconds minutes hours days bits kilobytes megabytes ppm";

    #[test]
    fn each_current_name_is_unique_and_follows_the_rules_of_promtool() {
        let mut seen = BTreeSet::new();
        for row in metric_table() {
            let name = successor(row.name).map_or_else(|| row.name.to_owned(), |new| new.name);
            for suffix in ["_count", "_sum", "_bucket", "_total"] {
                assert!(!name.ends_with(suffix), "{name}");
            }
            for word in REFUSED.split(' ') {
                assert!(name.split('_').all(|part| part != word), "{name}");
            }
            assert!(seen.insert(name), "{}", row.name);
        }
    }
}

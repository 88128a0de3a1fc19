//! Records benchmark latencies, and prints a benchmark's result as one JSON object or as a short
//! table.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};

use crate::context::CommandContext;
use crate::render::table::TextTable;

/// A histogram of latencies in microseconds.
pub type LatencyHistogram = Histogram<u64>;

/// Largest latency that the histogram can distinguish: ten minutes. The bound is fixed because
/// `saturating_record` does not grow a histogram; it silently records the largest value that fits.
const MAX_LATENCY_US: u64 = 600_000_000;

/// Returns an empty histogram with three significant digits, for latencies of up to ten minutes.
pub fn new_histogram() -> LatencyHistogram {
    Histogram::new_with_bounds(1, MAX_LATENCY_US, 3).expect("the bounds are in order")
}

pub fn record_latency(latencies: &mut LatencyHistogram, took: Duration) {
    latencies.saturating_record(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
}

/// Converts microseconds to fractional milliseconds.
pub fn micros_to_ms(us: u64) -> f64 {
    us as f64 / 1_000.0
}

/// The result of one benchmark.
pub struct BenchReport {
    /// Name of the benchmark.
    pub name: &'static str,
    /// Operations per second.
    pub ops_s: f64,
    /// Latencies of the measured operations.
    pub latencies: LatencyHistogram,
    /// Number of operations that failed.
    pub errors: u64,
    /// Message of one failed operation, shown to the user as an example.
    pub sample_error: Option<String>,
    /// Additional output fields that are specific to this benchmark.
    pub extra: Map<String, Value>,
}

impl BenchReport {
    /// Prints the report as JSON or as a table, depending on the output format.
    pub fn print(&self, context: &CommandContext) {
        let at = |quantile: f64| micros_to_ms(self.latencies.value_at_quantile(quantile));
        let mut object = Map::new();
        object.insert("bench".into(), json!(self.name));
        object.insert("ops_s".into(), json!((self.ops_s * 10.0).round() / 10.0));
        for (name, quantile) in
            [("p50_ms", 0.5), ("p90_ms", 0.9), ("p99_ms", 0.99), ("max_ms", 1.0)]
        {
            object.insert(name.into(), json!(at(quantile)));
        }
        object.insert("errors".into(), json!(self.errors));
        if let Some(error) = &self.sample_error {
            object.insert("sample_error".into(), json!(error));
        }
        object.extend(self.extra.clone());
        context.out.print(
            || Value::Object(object.clone()),
            || {
                let mut table = TextTable::pairs();
                for (name, value) in &object {
                    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                    table.pair(name, text);
                }
                table.to_string()
            },
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_latency_of_a_minute_is_kept_as_a_minute() {
        let mut latencies = new_histogram();
        record_latency(&mut latencies, Duration::from_secs(60));
        assert!(latencies.equivalent(latencies.max(), 60_000_000));
    }
}

//! Prints and records the demo's events and check results. Times are in milliseconds since the demo
//! began.

use std::sync::Mutex;
use std::time::Instant;

use serde_json::{Value, json};

use crate::error::{CliError, CliResult};
use crate::render::Output;

/// The demo's events and check results, in the order in which they were recorded.
pub struct DemoTimeline {
    out: Output,
    start: Instant,
    records: Mutex<TimelineRecords>,
}

#[derive(Default)]
struct TimelineRecords {
    lines: Vec<Value>,
    checks: Vec<(&'static str, bool)>,
    report: Value,
}

impl DemoTimeline {
    /// A timeline that begins now.
    pub fn new(out: Output) -> Self {
        Self { out, start: Instant::now(), records: Mutex::default() }
    }

    /// Records an event that happens now.
    pub fn record(&self, what: impl Into<String>) {
        self.record_at(Instant::now(), what);
    }

    /// Records an event that happened at the given time.
    pub fn record_at(&self, at: Instant, what: impl Into<String>) {
        let (what, ms) = (what.into(), self.ms_since_start(at));
        self.print(&format!("{ms:>6} ms  {what}"));
        self.lock_records().lines.push(json!({ "ms": ms, "what": what }));
    }

    /// Records a change that was seen by the client that watches the election.
    pub fn record_observation(&self, what: &str, detail: Value) {
        let ms = self.ms_since_start(Instant::now());
        self.print(&format!("{ms:>6} ms      observer: {what}"));
        self.lock_records().lines.push(json!({ "ms": ms, "observer": detail }));
    }

    /// Records the result of a check. `holds` is true if the check passed.
    pub fn record_check(&self, what: &'static str, holds: bool) {
        let ms = self.ms_since_start(Instant::now());
        self.print(&format!("{ms:>6} ms  {} {what}", if holds { "✓" } else { "✗ CHECK FAILED:" }));
        self.lock_records().checks.push((what, holds));
    }

    /// Records the demo's summary: `text` is for the text output, and `value` for the JSON output.
    pub fn record_summary(&self, value: Value, text: &str) {
        self.print(text);
        self.lock_records().report = value;
    }

    /// Prints the whole timeline as one JSON value. Does nothing with text output.
    pub fn print_if_json(&self) {
        if !self.out.is_json() {
            return;
        }
        let kept = self.lock_records();
        let claims: Vec<Value> = kept
            .checks
            .iter()
            .map(|(what, holds)| json!({ "claim": what, "holds": holds }))
            .collect();
        let value = json!({ "timeline": kept.lines, "report": kept.report, "claims": claims });
        self.out.print(|| value, String::new);
    }

    /// Succeeds if at least one check was recorded and all checks passed.
    ///
    /// # Errors
    /// Lists the checks that failed.
    pub fn require_checks_passed(&self) -> CliResult {
        let kept = self.lock_records();
        let broken: Vec<_> = kept.checks.iter().filter(|(_, holds)| !holds).collect();
        if broken.is_empty() && !kept.checks.is_empty() {
            return Ok(());
        }
        let error = CliError::internal("the demo did not pass its checks");
        Err(broken
            .into_iter()
            .fold(error, |error, (what, _)| error.with_cause_text(format!("check failed: {what}"))))
    }

    fn print(&self, line: &str) {
        if !self.out.is_json() {
            self.out.print(|| Value::Null, || line.to_owned());
        }
    }

    fn ms_since_start(&self, at: Instant) -> u64 {
        u64::try_from(at.saturating_duration_since(self.start).as_millis()).unwrap_or(u64::MAX)
    }

    fn lock_records(&self) -> std::sync::MutexGuard<'_, TimelineRecords> {
        self.records.lock().expect("nobody panics while holding it")
    }
}

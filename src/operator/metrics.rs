//! The operator's own Prometheus metrics, which are listed in docs/kubernetes.md.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;

use crate::object::{array_at, name, string_at};

/// A resource that has not been reconciled for this long is assumed to be deleted, and its metrics
/// are dropped.
const FORGET_AFTER: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Metrics {
    pub is_leader: AtomicBool,
    /// Number and total duration of reconciliations, keyed by metric labels.
    reconciliations: Mutex<BTreeMap<String, (u64, Duration)>>,
    /// Each resource's status conditions and when they were recorded, keyed by metric labels.
    conditions: Mutex<BTreeMap<String, (Instant, Value)>>,
}

impl Metrics {
    pub fn record_reconciliation(&self, resource: &Value, took: Duration, is_ok: bool) {
        let (kind, result) = (string_at(resource, "/kind"), if is_ok { "ok" } else { "error" });
        let mut passes = self.reconciliations.lock();
        let (count, time) =
            passes.entry(format!(r#"kind="{kind}",result="{result}""#)).or_default();
        (*count, *time) = (*count + 1, *time + took);
        let (namespace, name) = (string_at(resource, "/metadata/namespace"), name(resource));
        let labels = format!(r#"kind="{kind}",resource_namespace="{namespace}",name="{name}""#);
        let mut all = self.conditions.lock();
        all.retain(|_, it| it.0.elapsed() < FORGET_AFTER);
        all.insert(labels, (Instant::now(), resource["status"]["conditions"].clone()));
    }

    pub fn render(&self) -> String {
        let mut page = String::new();
        let mut family = |name: &str, kind: &str, help: &str, samples: Vec<(String, f64)>| {
            let _ = writeln!(
                page,
                "# HELP regent_operator_{name} {help}\n# TYPE regent_operator_{name} {kind}"
            );
            for (labels, value) in samples {
                let _ = writeln!(page, "regent_operator_{name}{{{labels}}} {value}");
            }
        };
        let leads = vec![(String::new(), u8::from(self.is_leader.load(Relaxed)).into())];
        family(
            "leader_flag",
            "gauge",
            "1 while this process holds the leader election Lease",
            leads,
        );
        let passes = self.reconciliations.lock().clone();
        let counts = passes.iter().map(|(labels, it)| (labels.clone(), it.0 as f64)).collect();
        family("reconciliations_total", "counter", "Number of finished reconciliations", counts);
        let times =
            passes.iter().map(|(labels, it)| (labels.clone(), it.1.as_secs_f64())).collect();
        family(
            "reconciliation_seconds_total",
            "counter",
            "Total time spent in finished reconciliations, in seconds",
            times,
        );
        let mut flags = Vec::new();
        for (labels, (_, all)) in
            self.conditions.lock().iter().filter(|it| it.1.0.elapsed() < FORGET_AFTER)
        {
            for it in array_at(all, "") {
                let labels = format!(r#"{labels},condition="{}""#, string_at(it, "/type"));
                flags.push((labels, u8::from(it["status"] == "True").into()));
            }
        }
        family("condition_flag", "gauge", "1 while this condition of a resource is true", flags);
        page
    }
}

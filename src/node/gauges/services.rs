//! Exports each service's health summary as metrics on the Raft leader. An unknown value has no
//! series.

use std::collections::BTreeMap;

use prometheus_client::metrics::family::Family;
use regent_core::decide::summary::{
    DataLossExposure, ProblemSeverity, ServiceSummary, WriteAvailability,
};
use regent_core::id::ServiceName;
use regent_core::time::WallMs;

use crate::context::NodeContext;
use crate::http::Metrics;
use crate::http::metrics::{FloatGauge, ProblemLabels, ServiceLabel};

pub(super) fn fill(metrics: &Metrics, context: &NodeContext, leads: bool) {
    let (mut all, mut rpos_ms) = (Vec::new(), BTreeMap::new());
    if leads {
        context.with_view(context.leadership.status().term, |view| {
            let services = view.state.services().values().map(AsRef::as_ref);
            let started = services.filter(|it| view.state.roles().contains_key(&it.spec.name));
            all.extend(context.summaries.lock().summarize_all(view, started));
            for (name, row) in view.state.services() {
                rpos_ms.insert(name.clone(), row.spec.policy.placement.rpo_ms);
            }
        });
    }
    export_summaries(metrics, &all, &rpos_ms, context.clock.wall());
}

/// Returns the lag of the region that is furthest behind. Returns `None` if only a lower bound
/// within the RPO is known, because a new leader counts that bound from zero however large the real
/// lag is.
fn region_lag_ms(summary: &ServiceSummary, rpo_ms: u64) -> Option<u64> {
    let worst_ms = summary.regions.values().flatten().map(|lag| lag.ms).max()?;
    let are_exact = summary.regions.values().all(|lag| lag.is_some_and(|it| !it.is_lower_bound));
    (are_exact || rpo_ms > 0 && worst_ms > rpo_ms).then_some(worst_ms)
}

fn export_summaries(
    metrics: &Metrics,
    all: &[ServiceSummary],
    rpos_ms: &BTreeMap<ServiceName, u64>,
    now: WallMs,
) {
    let set = |family: &Family<ServiceLabel, FloatGauge>,
               value: &dyn Fn(&ServiceSummary) -> Option<f64>| {
        family.clear();
        for (it, value) in all.iter().filter_map(|it| Some((it, value(it)?))) {
            family.get_or_create(&ServiceLabel { service: it.service.to_string() }).set(value);
        }
    };
    let seconds = |ms: u64| ms as f64 / 1_000.0;
    let loss = |exposure: DataLossExposure| exposure.known_ms().map(seconds);
    set(&metrics.service_writable, &|it| Some(f64::from(it.writes == WriteAvailability::Ok)));
    set(&metrics.service_unwritable, &|it| match it.writes {
        WriteAvailability::Ok | WriteAvailability::Follows => Some(0.0),
        WriteAvailability::Down | WriteAvailability::Unknown => {
            Some(seconds(now.0.saturating_sub(it.since.0)))
        }
    });
    set(&metrics.service_status, &|it| match it.severity() {
        ProblemSeverity::Ok => Some(0.0),
        ProblemSeverity::Warning => Some(1.0),
        ProblemSeverity::Critical => Some(2.0),
        ProblemSeverity::Unknown => Some(3.0),
    });
    metrics.service_problem.clear();
    for (service, it) in
        all.iter().flat_map(|one| one.problems.iter().map(move |it| (&one.service, it)))
    {
        let labels = ProblemLabels {
            service: service.to_string(),
            code: it.code.as_str(),
            severity: it.severity.as_str(),
            subject: it.instance.as_ref().map(ToString::to_string).unwrap_or_default(),
            planned: if it.is_planned { "true" } else { "false" },
        };
        metrics.service_problem.get_or_create(&labels).set(1.0);
    }
    set(&metrics.service_primary_loss, &|it| loss(it.primary_loss));
    set(&metrics.service_region_loss, &|it| loss(it.region_loss));
    let rpo_ms = |it: &ServiceSummary| rpos_ms.get(&it.service).copied().unwrap_or(0);
    set(&metrics.service_region_lag, &|it| region_lag_ms(it, rpo_ms(it)).map(seconds));
    set(&metrics.service_rpo, &|it| {
        (rpo_ms(it) > 0 && !it.regions.is_empty()).then(|| seconds(rpo_ms(it)))
    });
}

#[cfg(test)]
mod tests {
    use regent_core::decide::summary::{Code, HealthProblem, StandbyReceiveLag};

    use super::*;

    fn orders() -> ServiceSummary {
        let lag =
            |ms| DataLossExposure::About(StandbyReceiveLag { ms, ..StandbyReceiveLag::default() });
        ServiceSummary {
            service: "orders".parse().expect("a name"),
            engine: regent_core::spec::EngineKind::Postgres,
            writes: WriteAvailability::Ok,
            since: WallMs(1_000),
            is_since_exact: true,
            primary: None,
            instances: Vec::new(),
            regions: Default::default(),
            primary_loss: lag(500),
            region_loss: lag(3_600),
            restorable: None,
            problems: Vec::new(),
        }
    }

    #[test]
    fn the_lag_of_regions_is_within_the_rpo_only_if_each_one_is_known() {
        let exact = |ms| Some(StandbyReceiveLag { ms, ..StandbyReceiveLag::default() });
        let at_least = |ms| {
            Some(StandbyReceiveLag { ms, is_lower_bound: true, ..StandbyReceiveLag::default() })
        };
        let worst = |us, ap| {
            let regions = [("us".to_owned(), us), ("ap".to_owned(), ap)].into();
            region_lag_ms(&ServiceSummary { regions, ..orders() }, 5_000)
        };
        assert_eq!(worst(exact(100), exact(900)), Some(900));
        assert_eq!(worst(exact(100), None), None);
        assert_eq!(worst(exact(100), at_least(900)), None);
        assert_eq!(worst(None, at_least(6_000)), Some(6_000));
        assert_eq!(region_lag_ms(&orders(), 5_000), None);
    }

    #[test]
    fn each_problem_code_has_a_series_with_its_severity_while_it_is_open() {
        let metrics = Metrics::new();
        for code in Code::all() {
            let problems = vec![HealthProblem::new(code, "the fact".into(), "the step".into())];
            export_summaries(
                &metrics,
                &[ServiceSummary { problems, ..orders() }],
                &BTreeMap::new(),
                WallMs(0),
            );
            let page = metrics.render();
            let series = Vec::from_iter(
                page.lines().filter(|it| it.starts_with("regent_service_problem_flag{")),
            );
            let labels = format!(
                "service=\"orders\",code=\"{}\",severity=\"{}\"",
                code.as_str(),
                code.severity()
            );
            assert!(matches!(series[..], [one] if one.contains(&labels)), "{labels}: {series:?}");
        }
    }

    #[test]
    fn a_loss_that_becomes_unknown_has_no_series_and_an_outage_has_its_length() {
        let mut orders = [orders()];
        let metrics = Metrics::new();
        let values = |all: &[ServiceSummary]| {
            export_summaries(&metrics, all, &BTreeMap::new(), WallMs(8_000));
            let page = metrics.render();
            ["writable_flag", "unwritable_seconds", "primary_loss_seconds", "region_loss_seconds"]
                .map(|name| {
                    let series = format!("regent_service_{name}{{service=\"orders\"}} ");
                    page.lines().find_map(|line| line.strip_prefix(&series)?.parse::<f64>().ok())
                })
        };
        assert_eq!(values(&orders), [1.0, 0.0, 0.5, 3.6].map(Some));
        (orders[0].writes, orders[0].region_loss) =
            (WriteAvailability::Down, DataLossExposure::Unknown);
        assert_eq!(values(&orders), [Some(0.0), Some(7.0), Some(0.5), None]);
    }
}

//! The health summary of each service as metrics, on the leader. An unknown value has no series.

use prometheus_client::metrics::family::Family;
use regent_core::decide::summary::{Exposure, ServiceSummary, Severity, Writes};
use regent_core::time::WallMs;

use crate::context::NodeContext;
use crate::http::Metrics;
use crate::http::metrics::{GaugeF, OfService};

pub(super) fn fill(metrics: &Metrics, context: &NodeContext) {
    let mut all = Vec::new();
    if context.leadership.is_here() && !context.is_alone() {
        context.with_view(context.leadership.status().term, |view| {
            let services = view.state.services().values().map(AsRef::as_ref);
            let started = services.filter(|it| view.state.roles().contains_key(&it.spec.name));
            all.extend(context.summaries.lock().of(view, started));
        });
    }
    show(metrics, &all, context.clock.wall());
}

fn show(metrics: &Metrics, all: &[ServiceSummary], now: WallMs) {
    let set = |family: &Family<OfService, GaugeF>,
               value: &dyn Fn(&ServiceSummary) -> Option<f64>| {
        family.clear();
        for (it, value) in all.iter().filter_map(|it| Some((it, value(it)?))) {
            family.get_or_create(&OfService { service: it.service.to_string() }).set(value);
        }
    };
    let seconds = |ms: u64| ms as f64 / 1_000.0;
    let loss = |exposure| match exposure {
        Exposure::Nothing => Some(0.0),
        Exposure::About(lag) => Some(seconds(lag.ms)),
        Exposure::Unknown | Exposure::NoStandby => None,
    };
    set(&metrics.service_writable, &|it| Some(f64::from(it.writes == Writes::Ok)));
    set(&metrics.service_unwritable, &|it| match it.writes {
        Writes::Ok => Some(0.0),
        Writes::Down | Writes::Unknown => Some(seconds(now.0.saturating_sub(it.since.0))),
    });
    set(&metrics.service_status, &|it| match it.severity() {
        Severity::Ok => Some(0.0),
        Severity::Warning => Some(1.0),
        Severity::Critical => Some(2.0),
        Severity::Unknown => Some(3.0),
    });
    set(&metrics.service_primary_loss, &|it| loss(it.primary_loss));
    set(&metrics.service_region_loss, &|it| loss(it.region_loss));
}

#[cfg(test)]
mod tests {
    use regent_core::decide::summary::Lag;

    use super::*;

    #[test]
    fn a_loss_that_becomes_unknown_has_no_series_and_an_outage_has_its_length() {
        let lag = |ms| Exposure::About(Lag { ms, ..Lag::default() });
        let mut orders = [ServiceSummary {
            service: "orders".parse().expect("a name"),
            writes: Writes::Ok,
            since: WallMs(1_000),
            is_since_exact: true,
            primary: None,
            instances: Vec::new(),
            regions: Default::default(),
            primary_loss: lag(500),
            region_loss: lag(3_600),
            restorable: None,
            problems: Vec::new(),
        }];
        let metrics = Metrics::new();
        let values = |all: &[ServiceSummary]| {
            show(&metrics, all, WallMs(8_000));
            let page = metrics.render();
            ["writable_flag", "unwritable_seconds", "primary_loss_seconds", "region_loss_seconds"]
                .map(|name| {
                    let series = format!("regent_service_{name}{{service=\"orders\"}} ");
                    page.lines().find_map(|line| line.strip_prefix(&series)?.parse::<f64>().ok())
                })
        };
        assert_eq!(values(&orders), [1.0, 0.0, 0.5, 3.6].map(Some));
        (orders[0].writes, orders[0].region_loss) = (Writes::Down, Exposure::Unknown);
        assert_eq!(values(&orders), [Some(0.0), Some(7.0), Some(0.5), None]);
    }
}

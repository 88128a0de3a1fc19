//! The Prometheus metrics that the agent serves for its instance.

use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use regent_core::role::condition::ConditionKind;
use regent_core::role::observe::RestorableRanges;
use regent_core::time::WallMs;
use regent_rpc::metrics::MetricReplacement;

use crate::status::{PublishedStatus, StatusPage};

type LabelledGauge = Family<Vec<(&'static str, String)>, Gauge>;

/// Renders the instance's metrics in the Prometheus text format.
pub fn render(
    service: &str,
    now: &PublishedStatus,
    restorable: Option<&RestorableRanges>,
) -> String {
    let mut registry = Registry::default();
    let help = "Always 1; the labels give the instance, its role and the last epoch in which it \
        was primary";
    registry.register("regent_agent_role_info", help, role_info(service, now));
    let build = LabelledGauge::default();
    build.get_or_create(&vec![("version", regent_rpc::release::version().to_owned())]).set(1);
    registry.register("regent_agent_build_info", "Always 1; the label identifies the build", build);
    let help = "1 while this condition impairs the instance";
    registry.register("regent_agent_condition_flag", help, conditions(now));
    let mut say = |name: &str, help: &str, value: u64| {
        registry.register(name, help, ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX)));
    };
    for (name, help, on) in [
        ("regent_agent_open_flag", "1 while the instance accepts writes from clients", now.open),
        ("regent_agent_reads_flag", "1 while this standby accepts reads from clients", now.reads),
        (
            "regent_agent_held_flag",
            "1 while the instance keeps serving although no coordinator has renewed its lease",
            now.held,
        ),
        ("regent_agent_answers_flag", "1 while PostgreSQL answers new connections", now.answers),
        ("regent_agent_streams_flag", "1 while the instance streams from upstream", now.streams),
        ("regent_agent_attached_flag", "1 while connected to a coordinator", now.attached),
        (
            "regent_agent_armed_flag",
            "1 if PostgreSQL is certain to be killed when Regent's \
            watchdog process (the fencer) exits",
            now.armed,
        ),
        (
            "regent_agent_problem_flag",
            "1 while the agent cannot carry out the coordinators' orders",
            !now.problem.is_empty(),
        ),
        ("regent_agent_watchdog_flag", "1 if the fencer feeds a watchdog", now.watchdog_ms > 0),
        (
            "regent_agent_kernel_deadline_flag",
            "1 if the kernel kills PostgreSQL at its deadline even when the agent and the fencer \
             hang",
            now.kernel_deadline,
        ),
    ] {
        say(name, help, u64::from(on));
    }
    let lag = "Bytes of the primary's WAL that this instance has not replayed, based on the last \
        position that the primary reported";
    say("regent_agent_replay_lag_bytes", lag, now.lag_bytes);
    let slowest = "The slowest fencing (killing the server) so far; 0 if none was measured";
    say("regent_agent_fence_slowest_milliseconds", slowest, now.slowest_fence_ms);
    let budget = "The time allowed for fencing (killing the server), set by fence_budget_ms";
    say("regent_agent_fence_budget_milliseconds", budget, now.fence_budget_ms);
    if let Some(RestorableRanges { windows, newest_backup, .. }) = restorable {
        let (from, to) = windows.last().copied().unwrap_or_default();
        let first = "Start of the most recent time range to which the service can be restored; 0 \
            if there is none";
        say("regent_agent_restorable_from_timestamp_seconds", first, from.0 / 1_000);
        let last = "End of the most recent time range to which the service can be restored; 0 if \
            there is none";
        say("regent_agent_restorable_to_timestamp_seconds", last, to.0 / 1_000);
        let wall = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let age = "Age of the newest backup of the current data; the time since 1970 if there is \
            no backup";
        let ended = newest_backup.unwrap_or(WallMs(0));
        say("regent_agent_backup_age_seconds", age, wall.saturating_sub(ended.0 / 1_000));
    }
    encode(&registry)
}

/// Renders the metrics about idle polling, the CA bundle, the PostgreSQL version and the applied
/// catalog.
pub fn render_agent_info(page: &StatusPage) -> String {
    let mut registry = Registry::default();
    let mut say = |name: &str, help: &str, label, value: i64| {
        let family = LabelledGauge::default();
        family.get_or_create(&vec![label]).set(value);
        registry.register(name, help, family);
    };
    let service = ("service", page.roster.service.clone());
    say(
        "regent_instance_resting_flag",
        "1 while the agent polls less often because the instance is idle and healthy",
        service,
        page.is_idle_polling.into(),
    );
    if let Some(digest) = &page.ca_bundle_sha256 {
        let help = "Always 1; the label is the SHA-256 of the loaded CA bundle";
        say("regent_tls_bundle_info", help, ("sha256", digest.clone()), 1);
    }
    if let Some(major) = page.major_version {
        let help = "Always 1; the label is the major version of PostgreSQL";
        say("regent_instance_postgres_info", help, ("major", major.to_string()), 1);
    }
    if let Some(id) = &page.catalog {
        let help =
            "Always 1; the label identifies the declared roles and databases that are applied";
        say("regent_instance_catalog_info", help, ("id", id.clone()), 1);
    }
    if !page.removed_privileges.is_empty() {
        let name = "regent_instance_privilege_removed_timestamp_seconds";
        let help = "When the agent last removed this privilege, to match the declared roles";
        registry.register(name, help, removed_privileges(page));
    }
    encode(&registry)
}

fn removed_privileges(page: &StatusPage) -> LabelledGauge {
    let family = LabelledGauge::default();
    for ((role, privilege), at_s) in &page.removed_privileges {
        let labels = vec![("role", role.clone()), ("privilege", privilege.clone())];
        family.get_or_create(&labels).set(at_s.cast_signed());
    }
    family
}

fn encode(registry: &Registry) -> String {
    let mut text = String::new();
    encode_registry(&mut text, registry).expect("a string takes any text");
    text
}

/// Returns the new metric that replaces a deprecated metric of [`render`]. The label `service` is
/// added only under the new name, because it would otherwise change series that existing alerts
/// read.
pub fn replacement_metric(service: &str, old: &str) -> Option<MetricReplacement> {
    let stem = old.strip_prefix("regent_agent_").filter(|stem| !stem.ends_with("_info"))?;
    Some(MetricReplacement {
        name: format!("regent_instance_{}", stem.replace("_milliseconds", "_seconds")),
        divisor: stem.ends_with("_milliseconds").then_some(1e3),
        label: Some(format!("service=\"{service}\"")),
    })
}

fn role_info(service: &str, now: &PublishedStatus) -> LabelledGauge {
    let labels = [
        ("instance", now.instance.as_str()),
        ("service", service),
        // Repeat the name as `member`, because Prometheus renames the label `instance`, which it
        // uses itself.
        ("member", &now.instance),
        ("role", now.run),
        ("epoch", &now.epoch),
    ];
    let family = LabelledGauge::default();
    family.get_or_create(&labels.map(|(name, value)| (name, value.to_owned())).into()).set(1);
    family
}

fn conditions(now: &PublishedStatus) -> LabelledGauge {
    let family = LabelledGauge::default();
    for kind in ConditionKind::ALL {
        let holds = now.conditions.contains_key(kind.as_str());
        family.get_or_create(&vec![("condition", kind.to_string())]).set(i64::from(holds));
    }
    family
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_page_of_metrics_names_the_role_and_every_flag_once() {
        let now = PublishedStatus {
            instance: "pg1".into(),
            run: "primary",
            epoch: "1.173".into(),
            open: true,
            held: true,
            lag_bytes: 7,
            slowest_fence_ms: 40,
            conditions: [("commits_wait", "for pg2".to_owned())].into(),
            ..PublishedStatus::default()
        };
        let text = render(
            "orders",
            &now,
            Some(&RestorableRanges {
                windows: vec![(WallMs(5_000), WallMs(9_000))],
                newest_backup: None,
                highest_timeline: None,
                backup_age_limit_ms: None,
            }),
        );
        for line in [
            "regent_agent_role_info{instance=\"pg1\",service=\"orders\",member=\"pg1\",\
             role=\"primary\",epoch=\"1.173\"} 1",
            "regent_agent_open_flag 1",
            "regent_agent_held_flag 1",
            "regent_agent_armed_flag 0",
            "regent_agent_problem_flag 0",
            "regent_agent_replay_lag_bytes 7",
            "regent_agent_restorable_from_timestamp_seconds 5",
            "regent_agent_restorable_to_timestamp_seconds 9",
            "regent_agent_fence_slowest_milliseconds 40",
            "regent_agent_watchdog_flag 0",
            "regent_agent_kernel_deadline_flag 0",
            "regent_agent_condition_flag{condition=\"commits_wait\"} 1",
            "regent_agent_condition_flag{condition=\"disk_stalled\"} 0",
        ] {
            assert_eq!(text.lines().filter(|one| *one == line).count(), 1, "{line}: {text}");
        }
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        let names: BTreeSet<_> = samples.filter_map(|line| line.split(['{', ' ']).next()).collect();
        assert_eq!(text.matches("# TYPE ").count(), names.len(), "{text}");
    }

    #[test]
    fn the_rest_is_always_shown_and_the_bundle_once_it_is_known() {
        let text = render_agent_info(&StatusPage::default());
        assert!(
            text.contains("resting_flag{service=\"\"} 0\n") && !text.contains("bundle"),
            "{text}"
        );
        let text = render_agent_info(&StatusPage {
            is_idle_polling: true,
            ca_bundle_sha256: Some("ab".into()),
            ..StatusPage::default()
        });
        assert!(text.contains("resting_flag{service=\"\"} 1\n"), "{text}");
        assert!(text.contains("regent_tls_bundle_info{sha256=\"ab\"} 1\n"), "{text}");
    }

    #[test]
    fn a_removed_privilege_is_one_valid_line_whatever_the_name_of_its_role() {
        let removal = ("a\"b\n".to_owned(), "BYPASSRLS".to_owned());
        let page = StatusPage { removed_privileges: [(removal, 7)].into(), ..Default::default() };
        let text = render_agent_info(&page);
        let line = r#"_removed_timestamp_seconds{role="a\"b\n",privilege="BYPASSRLS"} 7"#;
        assert!(text.contains(line), "{text}");
    }

    #[test]
    fn the_current_metrics_name_the_service_and_count_in_seconds() {
        let old = render(
            "orders",
            &PublishedStatus { slowest_fence_ms: 40, ..PublishedStatus::default() },
            None,
        );
        let page = regent_rpc::metrics::apply_renames(&old, false, |old| {
            replacement_metric("orders", old)
        });
        assert!(page.contains("regent_instance_fence_slowest_seconds{service=\"orders\"} 0.04\n"));
        assert!(!page.contains("milliseconds"), "{page}");
        for line in page.lines().filter(|line| !line.starts_with('#')) {
            assert!(line.contains("service=\"orders\"") || line.contains("build_info"), "{line}");
        }
    }
}

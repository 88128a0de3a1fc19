//! Tests the message formats of notifications. Their delivery is tested in tests/it/notify.rs.

use regent_core::alert::{AlertKind, AlertMessage, AlertSeverity, AlertTransition, Notification};
use regent_core::time::WallMs;
use regent_rpc::post::HttpPost;
use serde_json::{Value, json};

use super::formats::{DeliveryContext, NotificationEnvelope};

const KEY: &str = "MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIz";

/// An alert that opens, escalates and resolves.
fn life(title: &str) -> [Notification; 3] {
    let message = AlertMessage {
        title: title.into(),
        lines: vec![title.into()],
        services: vec!["orders".into()],
    };
    let opened = Notification::opened(
        7,
        (AlertKind::Approval, AlertSeverity::Warning),
        WallMs(1_000),
        message.clone(),
    );
    let escalated = opened.follow_up(AlertTransition::Escalated, WallMs(2_000), message);
    let resolved =
        escalated.follow_up(AlertTransition::Resolved, WallMs(3_000), AlertMessage::default());
    [opened, escalated, resolved]
}

fn posts(keys: &str, secret: &str, notification: &Notification) -> Result<Vec<HttpPost>, String> {
    let receiver = &toml::from_str(&format!("name = 'r'\n{keys}")).expect("well formed");
    let previous_message = Some(AlertMessage { title: "before".into(), ..AlertMessage::default() });
    let console_url = keys.contains("#console").then(|| "https://c/regent/".to_owned());
    let setting = &DeliveryContext {
        cluster: "eu prod".into(),
        console_url,
        previous_message,
        now: WallMs(9_000),
    };
    NotificationEnvelope { receiver, secret, notification, setting }.build_requests()
}

fn bodies(keys: &str, secret: &str, notification: &Notification) -> Vec<Value> {
    let posts = posts(keys, secret, notification).expect("well formed");
    posts.iter().map(|it| serde_json::from_str(&it.body).expect("well formed")).collect()
}

#[test]
fn a_webhook_is_a_cloud_event_with_a_signature_for_each_key() {
    let (keys, [opened, ..]) = ("kind = 'webhook'\nurl = 'http://h/'", life("a\u{1b}\"b\""));
    let event = &bodies(keys, KEY, &opened)[0];
    assert_eq!(
        ["specversion", "id", "source", "type", "subject", "time"]
            .map(|it| event[it].as_str().expect("well formed")),
        [
            "1.0",
            "1000-7-opened",
            "/regent/eu%20prod",
            "regent.approval.opened",
            "orders",
            "1970-01-01T00:00:01Z"
        ]
    );
    assert_eq!(event["data"]["title"], "a \"b\"");
    let one = &posts(keys, KEY, &opened).expect("well formed")[0].headers[3].1;
    let both = &posts(keys, &format!("{KEY}\r\nwhsec_{KEY}"), &opened).expect("well formed")[0]
        .headers[3]
        .1;
    assert_eq!(*both, format!("{one} {one}"));
    assert!(posts(keys, "c2hvcnQ=", &opened).is_err());
}

#[test]
fn an_escalation_pages_again_and_the_resolution_ends_both_pages() {
    let [opened, escalated, resolved] =
        life(&"é".repeat(2_000)).map(|it| bodies("kind = 'pagerduty'", "key", &it));
    assert_eq!(
        opened[0]["payload"]["summary"].as_str().expect("well formed").chars().count(),
        1_024
    );
    assert_ne!(opened[0]["dedup_key"], escalated[0]["dedup_key"]);
    let end = |it: &Value| {
        let key = &it["dedup_key"];
        json!({ "routing_key": "key", "event_action": "resolve", "dedup_key": key })
    };
    assert_eq!(resolved, [end(&escalated[0]), end(&opened[0])]);
}

#[test]
fn markup_stays_text_in_slack_and_no_section_is_empty_or_too_long() {
    for notification in life(&"<!channel> *a* & \u{202e}".repeat(300)) {
        let message = &bodies("kind = 'slack'", "https://h/x", &notification)[0];
        assert!(!message.to_string().contains(['<', '\u{202e}']));
        let blocks = message["blocks"].as_array().expect("well formed");
        for section in &blocks[..blocks.len() - 1] {
            assert_eq!(section["text"]["type"], "plain_text");
            assert!(
                (1..=3_000).contains(&section["text"]["text"].as_str().expect("well formed").len())
            );
        }
    }
}

#[test]
fn alertmanager_gets_the_same_labels_at_the_end_of_an_alert() {
    for url in ["http://h/am", "http://h/am/", "http://h/am/api/v2/alerts"] {
        let keys = format!("kind = 'alertmanager'\nurl = '{url}'");
        let post = &posts(&keys, "a:b", &life("t")[0]).expect("well formed")[0];
        assert_eq!(
            (post.url.path(), post.headers[1].1.as_str()),
            ("/am/api/v2/alerts", "Basic YTpi")
        );
        let [opened, escalated, resolved] = life("t").map(|it| bodies(&keys, "", &it).remove(0));
        assert_eq!(
            [&resolved[0]["labels"], &resolved[1]["labels"]],
            [&escalated[0]["labels"], &opened[0]["labels"]]
        );
        assert!(opened[0]["endsAt"].is_null() && resolved[1]["endsAt"] == "1970-01-01T00:01:09Z");
    }
}

#[test]
fn an_alert_that_becomes_a_warning_ends_the_critical_page() {
    let [_, critical, _] = life("down");
    let warning = critical.updated(AlertSeverity::Warning, WallMs(3_000), AlertMessage::default());
    let actions = |keys: &str, it: &Notification| {
        let action =
            |it: &Value| format!("{} {}", it["event_action"], it["dedup_key"]).replace('"', "");
        Vec::from_iter(bodies(&format!("kind = 'pagerduty'\n{keys}"), "key", it).iter().map(action))
    };
    let end = "resolve regent-1000-7-critical";
    assert_eq!(actions("", &warning), ["trigger regent-1000-7-warning", end]);
    assert_eq!(actions("min_severity = 'critical'", &warning), [end]);
    let resolved =
        warning.follow_up(AlertTransition::Resolved, WallMs(4_000), AlertMessage::default());
    assert_eq!(actions("", &resolved), ["resolve regent-1000-7-warning"]);
    let again =
        warning.follow_up(AlertTransition::Escalated, WallMs(4_000), AlertMessage::default());
    assert_ne!(again.id(), critical.id());
}

#[test]
fn an_alert_that_lingers_at_alertmanager_keeps_its_summary() {
    let [opened, ..] = life("t");
    let resolved = opened.follow_up(
        AlertTransition::Resolved,
        WallMs(2_000),
        AlertMessage { title: "over".into(), ..AlertMessage::default() },
    );
    let alert = &bodies("kind = 'alertmanager'\nurl = 'http://h'", "", &resolved)[0][0];
    assert_eq!(
        [&alert["annotations"]["summary"], &alert["annotations"]["resolution"]],
        ["before", "over"]
    );
}

#[test]
fn each_format_links_to_the_console() {
    for (kind, secret) in
        [("webhook", KEY), ("pagerduty", "key"), ("slack", "https://h/x"), ("alertmanager", "")]
    {
        let body =
            &bodies(&format!("kind = '{kind}'\nurl = 'http://h'\n#console"), secret, &life("t")[0])
                [0];
        assert!(body.to_string().contains("https://c/regent/#/approvals"), "{kind}: {body}");
    }
}

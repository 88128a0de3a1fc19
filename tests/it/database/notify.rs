//! Tests the delivery of notifications about real failovers, both to unreliable receivers and to a
//! real Alertmanager.

use std::net::{SocketAddr, TcpListener};
use std::process::Stdio;
use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;

use super::load::Load;
use super::rig::Rig;
use crate::cluster::{until, within};
use crate::inbox::{Inbox, webhook};

#[tokio::test(flavor = "multi_thread")]
async fn a_receiver_that_was_down_for_two_failovers_and_a_new_leader_gets_each_event() {
    let mut rig = Rig::up("notify", ReplicationMode::Quorum).await;
    let (up, down, hung) =
        (Inbox::new(|_| 200), Inbox::new(|_| 503), TcpListener::bind("127.0.0.1:0").unwrap());
    let hung_url = format!("http://{}", hung.local_addr().unwrap());
    let receivers = [("hung", &hung_url), ("down", &down.url), ("up", &up.url)];
    let receivers = receivers.map(|(name, url)| webhook(name, url, rig.dir())).join(", ");
    rig.cluster.configure(&format!("notify.receivers = [{receivers}]")).await;
    let mut old = rig.redundant().await;
    let load = Load::start(&rig).await;
    let failovers = |inbox: &Inbox| {
        inbox.events("opened").iter().filter(|it| it.to_string().contains("failed over")).count()
    };

    for round in 1..=2 {
        let fault = Instant::now();
        rig.kill_host(old);
        let gap = load.resumed(fault, Some(old)).await.done - fault;
        assert!(gap < Duration::from_secs(5), "the failover took {gap:?}");
        if round == 2 {
            // This leader has not opened the alert yet.
            rig.cluster.kill(rig.cluster.leader().await).await;
        }
        until("the alert", async || failovers(&up) >= round).await;
        old = rig.heal().await;
    }
    until("the resolutions", async || up.events("opened").len() == up.events("resolved").len())
        .await;
    let status = rig.cluster.json(&["notify", "status"]);
    assert!(status["receivers"][0]["problem"].to_string().contains("HTTP 503"), "{status}");

    down.judge(|_| 200);
    within(Duration::from_secs(60), "the backlog", async || down.events("") == up.events("")).await;
    assert_eq!(down.attempts()[0].json, down.events("")[0], "both leaders send the same event");
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn alertmanager_passes_a_failover_on_also_after_its_restart_and_then_the_resolution() {
    let (mut rig, inbox) =
        (Rig::up("alertmanager", ReplicationMode::Quorum).await, Inbox::new(|_| 200));
    let port = regent_lab::ports::find_free(1).unwrap()[0];
    let (dir, address) = (rig.dir().to_owned(), SocketAddr::from(([127, 0, 0, 1], port)));
    let config = serde_json::json!({
        "route": { "receiver": "hook", "group_by": ["..."], "group_wait": "1s", "group_interval": "1s" },
        "receivers": [{ "name": "hook", "webhook_configs": [{ "url": inbox.url }] }],
    });
    std::fs::write(dir.join("alertmanager.yml"), config.to_string()).unwrap();
    let start = || {
        tokio::process::Command::new("prometheus-alertmanager")
            .args([
                "--config.file=alertmanager.yml",
                "--storage.path=alertmanager",
                "--cluster.listen-address=",
            ])
            .arg(format!("--web.listen-address={address}"))
            .current_dir(&dir)
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .expect("`make setup` installs Alertmanager")
    };
    let reported = |status: &str| {
        let all = inbox.events("").into_iter();
        all.filter(|it| {
            it["status"] == status && it["commonLabels"]["alertname"] == "regent_failover"
        })
        .count()
    };
    let mut server = start();
    let receiver = format!("{{ name = 'am', kind = 'alertmanager', url = 'http://{address}' }}");
    rig.cluster.configure(&format!("notify.receivers = [{receiver}]")).await;
    rig.kill_host(rig.redundant().await);
    until("the alert", async || reported("firing") == 1).await;

    server.kill().await.unwrap();
    let (before, _server) = (inbox.attempts().len(), start());
    within(Duration::from_secs(60), "the repeated alert", async || inbox.attempts().len() > before)
        .await;
    assert_eq!(reported("resolved"), 0);
    rig.heal().await;
    within(Duration::from_secs(90), "the resolution", async || reported("resolved") == 1).await;
}

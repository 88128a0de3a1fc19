//! Tests that a restore behaves like any other operation with an approval request: it is listed,
//! pages the approvers, expires and can be aborted.

use std::process::{Command, Stdio};

use regent_core::authz::AccessRole;
use regent_core::spec::{ApprovalPolicy, ReplicationMode};
use regent_lab::databases::SERVICE_NAME;
use serde_json::Value;

use super::site::{Site, well};
use crate::approvals::{person, says};
use crate::cluster::{REGENT, until};

pub const COUNT: &str = "SELECT count(*) FROM t";
pub const BOB: (AccessRole, &str) = (AccessRole::Approver, "bob");
pub const CY: (AccessRole, &str) = (AccessRole::Approver, "cy");

impl Site {
    /// Lets two approvers guard the service, and deletes 500 rows. Returns the moment before.
    pub async fn guard_and_delete(&self, expire_ms: u64) -> String {
        let primary = self.rig.redundant().await;
        well(&self.backup(primary, &[]));
        self.rig
            .declare(|it| {
                it.approvals = ApprovalPolicy { needed: 2, expire_ms, ..ApprovalPolicy::default() }
            })
            .await;
        self.sql(primary, "CREATE TABLE t AS SELECT generate_series(1, 500)").await;
        let moment = self.moment(primary).await;
        self.sql(primary, "DELETE FROM t").await;
        moment
    }

    /// Begins a restore, and waits until it asks. Returns the id of the cutover.
    pub async fn restore_until_it_asks(&self, moment: &str) -> u64 {
        well(
            &self.database(
                "restore",
                &format!("--to {moment} --yes --no-wait --reason wrong-DELETE"),
            ),
        );
        until("the stage ask", async || self.cutover()["stages"].to_string().contains("\"ask\""))
            .await;
        self.cutover()["id"].as_u64().unwrap()
    }

    /// The first open approval request.
    pub fn request(&self) -> Value {
        self.rig.cluster.json(&["approvals", "list"])["operations"][0]["approval"].clone()
    }

    fn operation(&self, id: u64) -> Value {
        self.rig.cluster.json(&["operations", "show", &id.to_string()])["operation"].clone()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_request_of_a_restore_is_listed_pages_expires_and_is_answered_like_any_other() {
    let mut site = Site::up("restore-asks", ReplicationMode::Quorum, |text, _| text).await;
    let (pages, watched) = (site.rig.dir().join("pages"), site.rig.dir().join("watched"));
    let hook = format!("echo $REGENT_HOOK_KIND $REGENT_HOOK_APPROVAL >> {}", pages.display());
    site.rig.cluster.configure(&format!("hooks.question = [\"/bin/sh\", \"-c\", {hook:?}]")).await;
    let (moment, cluster) = (site.guard_and_delete(10_000).await, &site.rig.cluster);
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let mut watch = Command::new(REGENT);
    watch.args(["lab", "exec", "--dir"]).arg(&cluster.lab.dir).args([
        "--",
        "operations",
        "watch",
        SERVICE_NAME,
    ]);
    watch.stdout(std::fs::File::create(&watched).unwrap()).stderr(Stdio::null());
    let _watch = tokio::process::Command::from(watch).kill_on_drop(true).spawn().unwrap();
    until("the watch", async || read(&watched).contains("is primary")).await;

    let denied = site.restore_until_it_asks(&moment).await;
    let id = site.request()["id"].clone();
    until("the page", async || read(&pages).contains(&format!("restore {id}\n"))).await;
    says(cluster, BOB, "approvals show orders", "500 deleted");
    says(cluster, BOB, "operations list --open", "restore");
    until("the denial", async || {
        let id = site.request()["id"].to_string();
        cluster.verb(&["deny", SERVICE_NAME, &id, "--reason", "too-early"]).status.success()
    })
    .await;
    assert_eq!(site.operation(denied)["end"]["fields"]["reasons"][0]["code"], "denied_by");

    let aborted = site.restore_until_it_asks(&moment).await;
    let first = site.request()["id"].clone();
    says(
        cluster,
        BOB,
        &format!("approve orders {first} --reason read"),
        "approved so far: approver/bob",
    );
    until("the second request", async || site.request()["replaces"]["id"] == first).await;
    let second = site.request();
    assert_eq!(second["votes"], serde_json::json!([]));
    until("its page", async || read(&pages).contains(&format!("restore {}\n", second["id"]))).await;
    says(
        cluster,
        (AccessRole::Operator, "ann"),
        "operations abort orders --reason enough",
        "is aborted",
    );
    says(
        cluster,
        (AccessRole::Operator, "ann"),
        &format!("operations abort {aborted} --reason again"),
        "has already ended",
    );
    assert_eq!(site.sql(site.rig.redundant().await, COUNT).await, "0");

    let done = site.restore_until_it_asks(&moment).await;
    until("both yeses within the time of one request", async || {
        for (role, name) in [BOB, CY] {
            let line = format!("database approve orders {done} --reason read");
            person(cluster, role, name, &line).output().unwrap();
        }
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        site.operation(done)["over"] == true
    })
    .await;
    assert_eq!(site.sql(site.rig.redundant().await, COUNT).await, "500");
    let stages = ["check", "build", "copy", "ask", "ready", "stop", "seal", "swap", "done"];
    until("the watch to print the end", async || read(&watched).contains(&format!("{done}: done")))
        .await;
    let lines = read(&watched);
    let printed: Vec<_> =
        lines.lines().filter_map(|line| line.split(&format!("restore {done}: ")).nth(1)).collect();
    assert_eq!(printed, stages);
    let listed = cluster.json(&["operations", "list", SERVICE_NAME, "--kind", "restore"]);
    let ends: Vec<_> =
        listed["operations"].as_array().unwrap().iter().map(|it| it["phase"].clone()).collect();
    assert_eq!(ends, ["given-up", "given-up", "done"]);
}

//! Tests `regent selftest` as the manual describes it.

use std::process::{Command, Output};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;
use serde_json::Value;

use super::rig::Rig;
use crate::cluster::{PATIENCE, REGENT};

fn selftest(rig: &Rig, dir: &str) -> Output {
    let mut command = Command::new(REGENT);
    command.args(["lab", "exec", "--dir"]).arg(rig.dir());
    command.args([
        "--",
        "selftest",
        "--service",
        SERVICE_NAME,
        "--duration",
        "0s",
        "--move-leader",
    ]);
    command.args(["-o", "json", "--dir"]).arg(rig.cluster.scratch.path().join(dir));
    let access = &rig.access;
    command.env("PGUSER", &access.user).env("PGDATABASE", &access.dbname);
    command.env("PGPASSWORD", &access.password).output().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_selftest_refuses_a_service_without_its_tag_and_leaves_nothing_in_a_scratch_service() {
    let rig = Rig::up("selftest", ReplicationMode::Quorum).await;
    let first = rig.redundant().await;
    let refused = selftest(&rig, "refused");
    let said = [refused.stdout, refused.stderr].concat();
    assert!(String::from_utf8_lossy(&said).contains("not tagged as a test service"));
    assert_eq!((refused.status.code(), rig.operations().await.len()), (Some(1), 0));

    rig.declare(|policy| policy.tags = vec!["selftest".to_owned()]).await;
    let passed = selftest(&rig, "passed");
    let said = String::from_utf8_lossy(&passed.stdout);
    assert!(passed.status.success(), "{said}{}", String::from_utf8_lossy(&passed.stderr));
    let shown: Value = serde_json::from_str(&said).unwrap();
    let verdict = &shown["verdict"];
    assert_eq!((&verdict["outcome"], &verdict["role_changes"]), (&"pass".into(), &1.into()));
    assert_eq!(verdict["hits"], serde_json::json!({ "client": 1, "membership": 1, "people": 1 }));
    assert_eq!(verdict["checks"].as_array().unwrap().len(), 7);
    let page = std::fs::read_to_string(shown["report"].as_str().unwrap()).unwrap();
    let epoch = rig.role().await.epoch.unwrap();
    let epoch = format!("under epoch {}.{}<", epoch.incarnation, epoch.revision);
    let version = concat!("Regent ", env!("CARGO_PKG_VERSION"));
    for words in [&epoch, version, ">switchover</text>", "Planted errors test the checker"] {
        assert!(page.contains(words), "{words:?} is not in\n{page}");
    }

    let second = rig.redundant().await;
    assert_ne!(first, second);
    let session = rig.access.connect_host(second, PATIENCE).await.unwrap();
    let sql = "SELECT 1 FROM pg_class WHERE relname LIKE 'regent_selftest%'";
    assert!(session.client().query(sql, &[]).await.unwrap().is_empty());
    assert!(!rig.cluster.json(&["election", "list"]).to_string().contains("selftest/"));
}

//! Tests that `regent agent backup --test` accepts a correct backup program, and reports which rule
//! a faulty one breaks.

use std::fs;

use regent_core::spec::ReplicationMode;
use regent_lab::process::ProcessSignal;

use super::site::{Site, refused, well};
use crate::cluster::until;

/// The test passes, and leaves neither a backup in the service's archive nor a directory. It has
/// more `rules` for a program that takes differential and incremental backups.
pub(super) fn passes(site: &Site, rules: usize) {
    let before = well(&site.backup(0, &["--list"]));
    let out = site.backup(0, &["--test", "-o", "json"]);
    well(&out);
    let report: serde_json::Value = serde_json::from_slice(&out.stdout).unwrap();
    assert_eq!(report["passed"].as_array().unwrap().len(), rules, "{report}");
    assert!(!std::env::temp_dir().join(report["archive"].as_str().unwrap()).exists());
    assert_eq!(well(&site.backup(0, &["--list"])), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_test_of_a_backup_program_names_the_broken_rule() {
    let site = Site::up("conformance", ReplicationMode::Quorum, |text, _| text).await;
    passes(&site, 12);
    let path = site.store().join("pgbackrest");
    let hook = fs::read_to_string(&path).unwrap();
    for (right, wrong, rule) in [
        ("(.timestamp.stop + 1)", "(.timestamp.stop)000", "the listed time is"),
        (
            "push-queue-max archive-push \"$2\"",
            "push-queue-max archive-push \"$2\" || :",
            "a modified copy",
        ),
        ("archive-get \"$2\" \"$3\"", "archive-get \"$2\" \"$3\" || :", "only its .partial file"),
        ("type=incr", "type=diff", "should have incremental"),
        ("--type=none", "--type=standby", "recovery settings"),
    ] {
        assert!(hook.contains(right), "{right}");
        fs::write(&path, hook.replace(right, wrong)).unwrap();
        refused(&site.backup(0, &["--test"]), rule);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_backup_program_archives_from_the_next_start_of_the_agent() {
    let mut site = Site::up("program-change", ReplicationMode::Quorum, |text, _| text).await;
    let at = site.rig.redundant().await;
    let path = site.rig.instances()[at].config_file();
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, text.replace("/conf\"]", "/conf\", \"--io-timeout=77\"]")).unwrap();
    assert!(
        site.rig.instances()[at].process.as_ref().unwrap().signal(ProcessSignal::Kill).unwrap()
    );
    site.rig.heal().await;
    until("the new command", async || {
        site.sql(at, "SHOW archive_command").await.contains("timeout=77")
    })
    .await;
}

//! Tests the driver conformance check. The Valkey driver must pass, and each deliberately faulty
//! driver must fail at the rule that it breaks.

use regent_driver::check::{self, CheckFailure, CheckOptions};

use crate::rig::{DRIVER, LONG, Rig, python};

async fn run(rig: &Rig, command: Vec<String>) -> Result<(), CheckFailure> {
    let options = CheckOptions { command, settings: rig.settings.clone(), timeout: LONG };
    // As in the command, the future must be `Send`.
    regent_tasks::box_future(async move { check::run(&options, &mut drop).await }).await
}

#[tokio::test]
async fn the_driver_passes_with_each_kind_of_persistence_and_with_a_file_that_contradicts_it() {
    let pass = async |config| {
        for rig in Rig::each(config) {
            run(&rig, vec![DRIVER.into()]).await.expect(config);
        }
    };
    let contrary = "save \"\"\nreplica-read-only no\nreplicaof no one\nreplica-serve-stale-data no";
    tokio::join!(pass(""), pass("appendonly yes"), pass(contrary));
}

#[tokio::test]
async fn the_driver_passes_with_the_users_of_the_manual_and_shows_no_password() {
    let manual = include_str!("../../../docs/valkey.md");
    let users: Vec<_> =
        manual.lines().filter(|it| it.starts_with("user ") && !it.contains('=')).collect();
    for mut rig in Rig::each(&users.join("\n")) {
        rig.settings["user"] = "regent".into();
        rig.settings["replication_user"] = "replication".into();
        rig.set_file("password_file", "DRIVER-PASSWORD\n");
        rig.set_file("replication_password_file", "REPLICATION-PASSWORD\n");
        run(&rig, vec![DRIVER.into()]).await.unwrap();
        let start = rig.instance("a").driver.prepare_server_start(LONG).await.unwrap();
        assert!(!format!("{start:?}").contains("PASSWORD"));
    }
}

async fn fails(command: Vec<String>, name: &str, part: &str) {
    match run(&Rig::new("redis-server", ""), command).await {
        Err(CheckFailure::Broken { check, why }) if check.name == name && why.contains(part) => {}
        other => panic!("expected a failure of {name}: {other:?}"),
    }
}

#[tokio::test]
async fn each_lie_fails_its_own_check() {
    let liar = |lie| python(include_str!("liar.py"), &[lie, DRIVER]);
    tokio::join!(
        fails(liar("starts_open"), "closed_start", "serves a client"),
        fails(liar("starts_writable"), "read_only_start", "accepts a write"),
        fails(liar("freezes_offset"), "moving_end", "did not advance the end"),
        fails(liar("invents_standbys"), "frozen_server", "standby that is suspended"),
        fails(liar("overstates_position"), "detach", "beyond its primary"),
        fails(liar("remembers_position"), "crash", "written before it"),
        fails(liar("ignores_at_least"), "at_least", "with at_least"),
        fails(liar("reuses_history"), "new_history", "reused the history"),
    );
}

#[tokio::test]
async fn a_standby_that_drops_a_replacement_or_a_delete_fails() {
    let liar = |lie| python(include_str!("liar.py"), &[lie, DRIVER]);
    tokio::join!(
        fails(liar("drops_replacements"), "replace_delete", "last write was \"second\""),
        fails(liar("drops_deletes"), "replace_delete", "last write was null"),
    );
}

#[tokio::test]
async fn a_driver_that_never_notices_a_silent_peer_fails() {
    let liar = |lie| python(include_str!("liar.py"), &[lie, DRIVER]);
    tokio::join!(
        fails(liar("always_hears_upstream"), "silent_primary", "silent_ms of 900"),
        fails(liar("lists_dead_standbys"), "silent_standby", "suspended standby c"),
    );
}

#[tokio::test]
async fn the_skeleton_of_the_guide_passes_the_first_check() {
    let guide = include_str!("../../../docs/drivers.md");
    let source = guide.split("```").find_map(|it| it.strip_prefix("python\n")).unwrap();
    fails(python(source, &[]), "closed_start", "prepare").await;
}

#[tokio::test]
async fn a_server_that_rejects_its_file_is_quoted() {
    let failure = run(&Rig::new("redis-server", "no-such-setting 1"), vec![DRIVER.into()]).await;
    assert!(failure.unwrap_err().to_string().contains("no-such-setting"));
}

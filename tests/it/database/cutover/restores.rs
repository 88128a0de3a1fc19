//! Tests point-in-time restores: from the archive, into a new service, from a delayed standby, and
//! as part of a drill.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{SERVICE_NAME, start_agent};
use regent_lab::writer::WriteOutcome;

use super::site::{Site, program, refused, said, well, without_archive};
use crate::cluster::until;
use crate::database::load::Load;
use crate::database::timeouts::{patience_option, policy_lines};

const ROWS: &str =
    "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t SELECT generate_series(1, 500)";
const COUNT: &str = "SELECT count(*) FROM t";

/// Ends the present segment, waits until it is archived, and returns its name.
pub async fn archived(site: &Site, at: usize) -> String {
    let name =
        site.sql(at, "CREATE TEMP TABLE w (); SELECT pg_walfile_name(pg_switch_wal())").await;
    let has = format!("SELECT last_archived_wal >= '{name}' FROM pg_stat_archiver");
    until("the archiver", async || site.sql(at, &has).await == "t").await;
    name
}

pub(super) fn in_archive(site: &Site, name: &str) -> Option<PathBuf> {
    let mut find = Command::new("find");
    let found = find.arg(site.store().join("repo/archive")).args(["-name", &format!("{name}-*")]);
    well(&found.output().unwrap()).lines().next().map(PathBuf::from)
}

/// Runs a restore drill with one check.
pub fn drill(site: &Site, sql: &str, rpo_ms: u64) -> serde_json::Value {
    let (store, lab) = (site.store(), site.rig.cluster.lab.databases.as_ref().unwrap());
    let run_as = lab.run_as.as_ref().map(|user| format!("run_as = {user:?}")).unwrap_or_default();
    let recipe = format!(
        "[nightly]\nprogram = {}\ndir = {store:?}\nbin_dir = {:?}\n{run_as}\n\
         checks = [{{ database = \"app\", sql = {sql:?} }}]",
        program(&store),
        lab.bin_dir
    );
    let plan = format!(
        "name = \"restore\"\nservice = {SERVICE_NAME:?}\ntargets = {{ rpo_ms = {rpo_ms} }}\n\
         steps = [{{ do = \"restore\", recipe = \"nightly\" }}]"
    );
    let files = [("plan.toml", plan), ("recipes.toml", recipe)].map(|(name, text)| {
        fs::write(store.join(name), text).unwrap();
        store.join(name).display().to_string()
    });
    let out =
        site.rig.cluster.verb(&["drill", "run", &files[0], "--recipes", &files[1], "-o", "json"]);
    let left =
        fs::read_dir(&store).unwrap().filter(|it| format!("{it:?}").contains("regent-drill"));
    assert_eq!(left.count(), 0, "the copy is removed");
    serde_json::from_slice(&out.stdout).unwrap_or_else(|_| panic!("{}", said(&out)))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_brings_deleted_rows_back_lists_what_it_gives_up_and_can_be_undone() {
    let mut site = Site::up("restore", ReplicationMode::Quorum, |text, _| text).await;
    let first = site.rig.redundant().await;
    let early = site.moment(first).await;
    refused(&site.database("restore", "--to end"), "has no backup");
    refused(&site.backup((first + 1) % 3, &[]), "is not the primary");
    assert!(well(&site.backup(first, &[])).contains("taken"));
    assert!(
        well(&site.backup(first, &["--if-older-than", "1h"])).contains("a recent backup exists")
    );
    let load = Load::start(&site.rig).await;

    // The primary dies before it has archived its last segment.
    site.sql(first, ROWS).await;
    let unarchived = archived(&site, first).await;
    site.sql(first, "UPDATE t SET id = id WHERE id = 1").await;
    fs::remove_file(in_archive(&site, &unarchived).unwrap()).unwrap();
    site.rig.kill_postmaster(first).await;
    site.rig.finished().await;
    let primary = site.rig.heal().await;
    until("the gap to be closed", async || in_archive(&site, &unarchived).is_some()).await;

    let (before, moment) = (Instant::now(), site.moment(primary).await);
    let after = Instant::now();
    site.sql(primary, "DELETE FROM t").await;
    refused(
        &site.database("restore", &format!("--to {early} --yes --reason x")),
        "before the end of the first backup",
    );
    assert!(said(&site.database("restore", "--to 2999-01-01T00:00Z")).contains("in the future"));
    assert!(
        well(&site.database("restore", &format!("--to {moment}"))).contains("MiB of archived WAL")
    );
    assert_eq!((site.dirs("staged"), site.sql(primary, COUNT).await.as_str()), (0, "0"));

    // The moment lies on an ancestor of the newest timeline.
    archived(&site, primary).await;
    let primary = site.switch_over(primary).await;

    let done =
        well(&site.database("restore", &format!("--to {moment} --yes --reason wrong-DELETE")));
    eprintln!("{done}");
    assert!(done.contains("discarded: app.public.t: 0 inserted, 0 updated, 500 deleted"), "{done}");
    let (restored, table) = (Instant::now(), load.table.name().to_owned());
    load.progress(20).await;
    let (ledger, verdict) = load.ended(&site.rig).await;
    let acked = ledger.attempts().iter().filter(|it| it.outcome == WriteOutcome::Acked);
    for row in acked.filter(|it| it.done < before || it.begun > restored) {
        assert!(!verdict.lost.contains(&row.id), "{row:?} is not after the moment, and is lost");
    }
    assert!(verdict.lost.contains(&ledger.first_ack(after).unwrap().id));
    let listed = done.split(&format!("discarded: app.public.{table}: ")).nth(1).unwrap();
    let listed: u64 = listed.split(' ').next().unwrap().parse().unwrap();
    let lost = verdict.lost.len() as u64;
    assert!(
        (lost..=lost + ledger.outcome_counts().unknown).contains(&listed),
        "{listed} listed, {lost} lost"
    );
    site.rig.redundant().await;
    for at in 0..3 {
        assert_eq!(site.sql(at, COUNT).await, "500");
    }

    // The archive goes on over the restore.
    assert!(site.has_rising_history(primary).await);
    site.sql(primary, "INSERT INTO t VALUES (501)").await;
    let last = archived(&site, primary).await;
    let report = drill(&site, "SELECT count(*) = 501 FROM t", 60_000);
    assert_eq!(report["outcome"], "passed", "{report}");
    assert!(report["measured"]["rto_ms"].as_u64() > Some(0), "{report}");
    // A slow restore also replays WAL that was archived after its start. Its RPO is then 0.
    let rpo_ms = report["measured"]["rpo_ms"].as_u64().unwrap();
    let has_later = format!("SELECT last_archived_wal > '{last}' FROM pg_stat_archiver");
    assert!(rpo_ms > 0 || site.sql(primary, &has_later).await == "t", "{report}");

    well(&site.database("back", "--yes --reason the-DELETE-was-right"));
    site.rig.redundant().await;
    assert_eq!((site.sql(primary, COUNT).await.as_str(), site.dirs("before")), ("0", 3));
    well(&site.database("discard", "--yes --reason room"));
    assert_eq!(site.dirs("before") + site.dirs("staged"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_archives_and_small_disks_are_refused_before_anything_stops() {
    let site = Site::up("restore-bad", ReplicationMode::Quorum, |text, _| text).await;
    let primary = site.rig.redundant().await;
    well(&site.backup(primary, &[]));
    site.sql(primary, ROWS).await;
    let needed = archived(&site, primary).await;
    for _ in 0..12 {
        archived(&site, primary).await;
        site.sql(primary, "CHECKPOINT").await;
    }
    let (moment, load) = (site.moment(primary).await, Load::start(&site.rig).await);
    let begun = Instant::now();

    let has_network = "CREATE TEMP TABLE n (line text); COPY n FROM '/proc/net/dev'; SELECT count(*) FILTER \
                       (WHERE line ~ ':' AND line !~ '(lo|sit0|tunl0|ip6tnl0):') > 0 FROM n";
    let report = drill(&site, has_network, 60_000);
    assert!(report["reason"].as_str().unwrap().contains("returned \"f\""), "{report}");
    assert_eq!(drill(&site, "SELECT true", 1)["outcome"], "missed-target");

    let file = in_archive(&site, &needed).unwrap();
    fs::write(&file, "damaged").unwrap();
    refused(&site.database("restore", &format!("--to {moment} --yes --reason x")), "was aborted");
    refused(&site.database("restore", "--to end --yes --reason x"), "was aborted");
    fs::remove_file(&file).unwrap();
    let lacks = format!("lacks the WAL segment {needed}");
    refused(&site.database("restore", &format!("--to {moment} --yes --reason x")), &lacks);
    assert!(drill(&site, "SELECT true", 60_000)["reason"].as_str().unwrap().contains(&lacks));

    // The list says that the backup is larger than any disk.
    well(&site.backup(primary, &[]));
    let hook = fs::read_to_string(site.store().join("pgbackrest")).unwrap();
    fs::write(site.store().join("pgbackrest"), hook.replace("(.info.size)", "(.info.size)0000000"))
        .unwrap();
    refused(&site.database("restore", "--to end --yes --reason x"), "MiB free, and the copy needs");

    until("the removal of the copies", async || site.dirs("staged") == 0).await;
    let ledger = load.all_kept(&site.rig).await;
    assert_eq!(
        ledger.outcome_counts().failed + ledger.outcome_counts().unknown,
        0,
        "since {begun:?}"
    );

    fs::write(site.store().join("pgbackrest"), "#!/bin/sh\nexit 1\n").unwrap();
    site.sql(primary, "SELECT pg_switch_wal()").await;
    let explained = || said(&site.rig.cluster.verb(&["explain", SERVICE_NAME]));
    until("the condition", async || explained().contains("archive_fails")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_service_gets_the_rows_of_a_moment_and_the_old_one_goes_on() {
    let site = Site::up("restore-new", ReplicationMode::Quorum, |text, _| text).await;
    let (primary, rig) = (site.rig.redundant().await, &site.rig);
    well(&site.backup(primary, &[]));
    site.sql(primary, ROWS).await;
    let moment = site.moment(primary).await;
    site.sql(primary, "DELETE FROM t").await;
    archived(&site, primary).await;

    let copy = site.new_service(|text| text).await;
    let restore = ["database", "restore", "copy", "--of", SERVICE_NAME, "--to", &moment];
    well(&rig.cluster.verb(&[&restore[..], &["--yes", "--reason", "old rows"]].concat()));
    assert_eq!(copy.sql(&format!("INSERT INTO t VALUES (0); {COUNT}")).await, "501");
    assert_eq!(site.sql(primary, COUNT).await, "0");
    until("a backup of its own", async || site.store().join("repo/backup/copy/latest").exists())
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_standby_stays_behind_through_a_failover_and_gives_deleted_rows_back() {
    let no_archive = |text: String, dir: &std::path::Path| {
        without_archive(&text)
            .replace("[postgres]", &format!("[postgres]\nwal_dir = {:?}", dir.join("wal")))
    };
    let site = Site::up("delayed", ReplicationMode::Quorum, no_archive).await;
    let first = site.rig.redundant().await;
    let late = (first + 1) % 3;
    let mut service =
        format!("name = {SERVICE_NAME:?}\n[policy]\nmode = \"quorum\"\nfailover_cooldown_ms = 0\n");
    service += &policy_lines();
    for (at, one) in site.rig.instances().iter().enumerate() {
        let (name, port) = (&one.id, one.port);
        service += &format!(
            "[[instances]]\nname = {name:?}\naddress = \"127.0.0.1:{port}\"\n\
             locality = {{ region = \"eu\", zone = {name:?}, host = {name:?} }}\n"
        );
        if at == late {
            service += "priority = 0\nnever_sync = true\n";
            service += "parameters = { recovery_min_apply_delay = \"1h\" }\n";
        }
    }
    fs::write(site.store().join("service.toml"), service).unwrap();
    well(&site.rig.cluster.verb(&[
        "services",
        "apply",
        "-f",
        site.store().join("service.toml").to_str().unwrap(),
    ]));
    until("the delay", async || site.sql(late, "SHOW recovery_min_apply_delay").await == "1h")
        .await;
    until("a set of one", async || {
        site.rig.role().await.set.is_some_and(|set| set.members.len() == 1)
    })
    .await;
    site.sql(first, ROWS).await;

    site.rig.kill_postmaster(first).await;
    site.rig.finished().await;
    let whole =
        || well(&site.rig.cluster.verb(&["wait", SERVICE_NAME, "--within", &patience_option(30)]));
    whole();
    let primary = site.rig.at(&site.rig.role().await.holder);
    let moment = site.moment(primary).await;
    site.sql(primary, "DELETE FROM t").await;

    let from =
        format!("--from-delayed {} --yes --reason wrong-DELETE", site.rig.instances()[late].id);
    refused(&site.database("restore", &format!("--to -1h {from}")), "already");
    let done = well(&site.database("restore", &format!("--to {moment} {from}")));
    assert!(done.contains("discarded: app.public.t: 0 inserted, 0 updated, 500 deleted"), "{done}");
    whole();
    assert_eq!(site.sql(primary, COUNT).await, "500");
    assert_eq!(site.dirs("wal"), 6, "each copy has its own WAL outside");
    well(&site.database("discard", "--yes --reason room"));
    assert_eq!(
        (site.dirs("wal"), site.sql(primary, "INSERT INTO t VALUES (0) RETURNING id").await),
        (3, "0".into())
    );
}

/// The words of the command that the hint of a refusal suggests.
fn suggested(out: &std::process::Output) -> Vec<String> {
    let text = said(out);
    let command = text.rsplit_once("`regent ").and_then(|(_, rest)| rest.split_once('`'));
    command.unwrap_or_else(|| panic!("{text}")).0.split_whitespace().map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_beside_a_lost_standby_suggests_the_command_that_lets_it_succeed() {
    let mut site = Site::up("restore-lost", ReplicationMode::Quorum, |text, _| text).await;
    let primary = site.rig.redundant().await;
    let (lost, last) = ((primary + 1) % 3, (primary + 2) % 3);
    well(&site.backup(primary, &[]));
    site.sql(primary, ROWS).await;
    let restore = format!("--to {} --reason deleted", site.moment(primary).await);
    site.sql(primary, "DELETE FROM t").await;
    archived(&site, primary).await;
    let run = |site: &Site, words: &[String]| {
        site.rig.cluster.verb(&words.iter().map(String::as_str).collect::<Vec<_>>())
    };

    site.rig.kill_host(lost);
    let words = suggested(&site.database("restore", &restore));
    assert_eq!(words[..4], ["instances", "remove", SERVICE_NAME, site.rig.name(lost).as_str()]);
    well(&run(&site, &words));
    well(&site.database("restore", &restore));

    // Commits need the last standby, so it cannot be removed.
    site.rig.kill_host(last);
    let words = suggested(&site.database("restore", &restore));
    assert_eq!(words[..4], ["instances", "replace", SERVICE_NAME, site.rig.name(last).as_str()]);
    let instance = site.rig.instances()[last].clone();
    for dir in [instance.data_dir(), instance.state_dir()] {
        fs::remove_dir_all(dir).unwrap();
    }
    well(&run(&site, &words));
    start_agent(&mut site.rig.cluster.lab, last).unwrap();
    let streams = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
    until("the new standby", async || site.sql(primary, streams).await == "1").await;
    well(&site.database("restore", &format!("{restore} --yes")));
    assert_eq!(site.sql(primary, COUNT).await, "500");
}

//! Tests major PostgreSQL upgrades while a client writes and records which commits were
//! acknowledged.

use std::fs;
use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{SERVICE_NAME, signal_agent};
use regent_lab::process::ProcessSignal;

use super::site::{Site, programs, refused, well, without_archive};
use crate::cluster::{until, within};
use crate::database::load::Load;
use crate::database::routine_maintenance::apply;
use crate::database::timeouts::{patience, patience_option};

/// What an upgrade leaves in a server while it runs.
const TRACES: &str =
    "SELECT (SELECT count(*) FROM pg_publication) + (SELECT count(*) FROM pg_subscription)
    + (SELECT count(*) FROM pg_event_trigger WHERE evtname ~ 'regent')
    + (SELECT count(*) FROM pg_namespace WHERE nspname = 'regent_upgrade')
    + (SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'logical')";
const LONG: Duration = Duration::from_secs(90);

/// A lab, and the version that it can be upgraded to. Debian 12's pgBackRest knows no later version, so
/// `tests/system/hosts/database` has the upgrade with an archive.
pub(super) async fn up(what: &str, mode: ReplicationMode) -> Option<(Site, String)> {
    let to = std::env::var("REGENT_UPGRADE_TO").unwrap_or_else(|_| "18".to_owned());
    let more = format!("[postgres]\nother_bin_dirs = [{:?}]\n", programs(&to)?);
    let site =
        Site::up(what, mode, |text, _| without_archive(&text).replace("[postgres]\n", &more)).await;
    if site.versions().await[0].parse::<u32>().unwrap() >= to.parse().unwrap() {
        eprintln!("note: the lab is on PostgreSQL {to} or later already: the upgrade is NOT RUN");
        return None;
    }
    Some((site, to))
}

/// Upgrades under a writer, and returns how long writes paused.
pub(super) async fn upgrade(site: &Site, words: &str) -> Duration {
    let (load, begun) = (Load::start(&site.rig).await, Instant::now());
    let done = well(&site.database("upgrade", &format!("{words} --yes --reason newer")));
    load.progress(50).await;
    let pause = load.all_kept(&site.rig).await.longest_gap(begun, Instant::now()).length();
    eprintln!("{done}writes paused for {pause:?}");
    assert!(done.contains("proof: "), "{done}");
    well(&site.rig.cluster.verb(&["wait", SERVICE_NAME]));
    pause
}

pub(super) async fn is_tidy(site: &Site) {
    until("the removal of the copies", async || site.dirs("staged") == 0).await;
    for at in 0..3 {
        until("the removal of its traces", async || site.sql(at, TRACES).await == "0").await;
        let rules = site.rig.instances()[at].data_dir().join("regent.hba");
        until("the end of the superuser's access", async || {
            !fs::read_to_string(&rules).unwrap().contains("peer")
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_logical_upgrade_keeps_each_row_and_sequence_and_has_a_way_back() {
    let Some((site, to)) = up("upgrade", ReplicationMode::Quorum).await else { return };
    let (primary, old) = (site.rig.redundant().await, site.versions().await);
    let bad = "CREATE TABLE keyless (n int); CREATE EXTENSION tcn;
               UPDATE pg_extension SET extname = 'gone' WHERE extname = 'tcn'";
    let verb = |words: &[&str]| site.rig.cluster.json(words);
    let sale =
        verb(&["freeze", "add", "--service", SERVICE_NAME, "--until", "+1h", "--reason", "sale"]);
    refused(&site.database("upgrade", &format!("--to {to} --yes --reason newer")), "sale");
    verb(&["freeze", "remove", &sale["windows"][0]["id"].to_string(), "--reason", "over"]);
    site.sql(primary, bad).await;
    let out = site.database("upgrade", &format!("--to {to} --yes --reason newer"));
    refused(&out, "table public.keyless has no primary key");
    refused(&out, "the extension gone is not installed");
    refused(&site.database("upgrade", "--to 13"), "specify a later version");
    site.sql(
        primary,
        "DROP EXTENSION gone; ALTER TABLE keyless REPLICA IDENTITY FULL; CREATE SEQUENCE s",
    )
    .await;

    // The sequence moves after the copy is made.
    let words = format!("--to {to}");
    let moves = async {
        within(LONG, "the copies", async || {
            site.cutover()["stage"] == "copy" || site.cutover()["state"] != "open"
        })
        .await;
        site.sql(
            primary,
            "CREATE TEMP TABLE harmless (); INSERT INTO keyless VALUES (setval('s', 77))",
        )
        .await;
    };
    let load = Load::start(&site.rig).await;
    well(&site.database("upgrade", &format!("{words} --yes --reason newer --no-wait")));
    let begun = Instant::now();
    moves.await;
    let done = well(&site.database("show", "--wait"));
    load.progress(50).await;
    let pause = load.all_kept(&site.rig).await.longest_gap(begun, Instant::now()).length();
    eprintln!("{done}writes paused for {pause:?}");
    site.rig.redundant().await;
    assert_eq!(site.versions().await, [&*to; 3]);
    assert_eq!(site.sql(primary, "SELECT nextval('s') + sum(n) FROM keyless").await, "155");
    is_tidy(&site).await;

    site.rig.kill_postmaster(primary).await;
    site.rig.finished().await;
    site.rig.redundant().await;
    well(&site.database("back", "--yes --reason slower"));
    assert_eq!(site.rig.redundant().await, primary);
    assert_eq!(site.versions().await, old);
    assert_eq!(site.sql(primary, "SELECT nextval('s')").await, "78");
    is_tidy(&site).await;
}

/// Under `pg_upgrade`, PostgreSQL 17.0 to 17.5 refuse to start with a `max_slot_wal_keep_size`,
/// both as the new version and as the old one.
#[tokio::test(flavor = "multi_thread")]
async fn a_limit_on_the_wal_of_slots_survives_upgrades_to_and_from_postgresql_17_0() {
    let Some((early, newest)) = programs("17.0").zip(programs("18")) else { return };
    let more = format!("[postgres]\nother_bin_dirs = [{early:?}, {newest:?}]\n");
    let site = Site::up("upgrade-17-0", ReplicationMode::Quorum, |text, _| {
        without_archive(&text).replace("[postgres]\n", &more)
    })
    .await;
    if site.versions().await[0].parse::<u32>().unwrap() >= 17 {
        eprintln!("note: the lab is on PostgreSQL 17 or later already: the upgrade is NOT RUN");
        return;
    }
    let show = async |setting: &str| {
        site.sql(site.rig.redundant().await, &format!("SHOW {setting}")).await
    };
    let limit = show("max_slot_wal_keep_size").await;
    upgrade(&site, "--to 17 --way logical").await;
    assert_eq!(show("server_version_num").await, "170000");
    assert_eq!(show("max_slot_wal_keep_size").await, limit);
    well(&site.database("back", "--yes --reason again"));

    site.rig.redundant().await;
    well(&apply(&site.rig, "[postgresql.parameters]\nmax_slot_wal_keep_size = \"3GB\"", &[]).await);
    until("the declared limit", async || show("max_slot_wal_keep_size").await == "3GB").await;
    for words in ["--to 17 --way physical", "--to 18 --way physical"] {
        well(&site.database("discard", "--yes --reason checked"));
        upgrade(&site, words).await;
        assert_eq!(show("max_slot_wal_keep_size").await, "3GB", "{words}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rehearsal_changes_nothing_and_the_physical_way_carries_all() {
    let Some((site, to)) = up("upgrade-physical", ReplicationMode::Lease).await else { return };
    let (primary, old) = (site.rig.redundant().await, site.versions().await);
    site.sql(
        primary,
        "CREATE TABLE keyless AS SELECT lo_from_bytea(0, 'large') AS n, 'now'::regproc AS p",
    )
    .await;
    let load = Load::start(&site.rig).await;
    refused(
        &site.database("upgrade", &format!("--to {to} --way physical --yes --reason newer")),
        "public.keyless.p",
    );
    site.sql(primary, "ALTER TABLE keyless DROP p").await;
    let tried = well(&site.database("upgrade", &format!("--to {to} --way physical --rehearse")));
    assert!(tried.contains("pg_upgrade took"), "{tried}");
    let summary = load.all_kept(&site.rig).await.outcome_counts();
    assert_eq!((summary.failed + summary.unknown, site.versions().await), (0, old));
    is_tidy(&site).await;

    let primary = site.switch_over(primary).await;
    site.sql(
        primary,
        "CREATE UNLOGGED TABLE cache (n int PRIMARY KEY); INSERT INTO cache VALUES (1)",
    )
    .await;
    upgrade(&site, &format!("--to {to} --way physical")).await;
    assert_eq!(site.versions().await, [&*to; 3]);
    assert_eq!(site.cutover()["notes"].to_string().matches("through hard links").count(), 2);
    well(&site.rig.cluster.verb(&["verify", SERVICE_NAME]));
    let primary = site.switch_over(primary).await;
    assert_eq!(site.sql(primary, "SELECT encode(lo_get(n), 'escape') FROM keyless").await, "large");
    assert_eq!(site.sql(primary, "INSERT INTO cache VALUES (1) RETURNING n").await, "1");

    // One prepared copy lacks a file, and so cannot link.
    well(&site.database("back", "--yes --reason again"));
    let primary = site.rig.redundant().await;
    let (standby, file) =
        ((primary + 1) % 3, site.sql(primary, "SELECT pg_relation_filepath('keyless')").await);
    let seen = site.rig.log(primary).len();
    well(
        &site.database(
            "upgrade",
            &format!("--to {to} --way physical --yes --reason newer --no-wait"),
        ),
    );
    within(LONG, "the stop", async || site.rig.log(primary)[seen..].contains("stage=stop")).await;
    let staged =
        site.rig.instances()[standby].dir.join(format!("data.staged-{}", site.cutover()["id"]));
    fs::remove_file(staged.join(file)).unwrap();
    let done = well(&site.database("show", "--wait"));
    assert!(
        done.contains("had to be cloned in the pause") && done.contains("through hard links"),
        "{done}"
    );
    assert_eq!(site.sql(standby, "SELECT count(*) FROM keyless").await, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_that_is_interrupted_in_any_stage_ends_on_one_version_with_all_rows() {
    let Some((mut site, to)) = up("upgrade-faults", ReplicationMode::Quorum).await else { return };
    let old = site.versions().await;
    for (stage, fault) in [
        ("check", "agent"),
        ("build", "agent"),
        ("copy", "schema"),
        ("copy", "role"),
        ("copy", "primary's host"),
        ("ready", "abort"),
        ("stop", "agent"),
        ("stop", "primary's host"),
        ("stop", "standby's host"),
        ("seal", "leader"),
        ("swap", "primary's host"),
        ("swap", "standby's host"),
        ("physical stop", "agent"),
        ("physical seal", "standby's host"),
    ] {
        let (way, stage) = stage.split_once(' ').unwrap_or(("logical", stage));
        let (primary, load) = (site.rig.redundant().await, Load::start(&site.rig).await);
        let (standby, leader) = ((primary + 1) % 3, site.rig.cluster.leader().await);
        let watched = if matches!(stage, "copy" | "seal") { standby } else { primary };
        let seen = site.rig.log(watched).len();
        well(
            &site.database(
                "upgrade",
                &format!("--to {to} --way {way} --yes --reason newer --no-wait"),
            ),
        );
        let (line, deadline) = (format!("stage={stage}"), Instant::now() + patience(LONG));
        while !site.rig.log(watched)[seen..].contains(&line) {
            assert!(Instant::now() < deadline, "{stage} did not come: {}", site.cutover());
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        match fault {
            "agent" => {
                assert!(signal_agent(&site.rig.instances()[primary], ProcessSignal::Kill).unwrap())
            }
            "schema" => drop(site.sql(primary, "CREATE TABLE newer (n int PRIMARY KEY)").await),
            "role" => drop(site.sql(primary, "CREATE ROLE newer").await),
            "abort" => drop(site.database("abort", "--reason second-thoughts")),
            "leader" => site.rig.cluster.kill(leader).await,
            "primary's host" => site.rig.kill_host(primary),
            _ => site.rig.kill_host(standby),
        }
        if fault.ends_with("host") {
            // Writes come back without that host.
            load.resumed(Instant::now() + Duration::from_secs(1), None).await;
        }
        site.rig.cluster.lab = regent_lab::heal(site.rig.dir()).await.unwrap().0;
        within(LONG, "its end", async || site.cutover()["state"] != "open").await;
        load.progress(50).await;
        well(&site.rig.cluster.verb(&["wait", SERVICE_NAME, "--within", &patience_option(60)]));
        load.all_kept(&site.rig).await;
        let cutover = site.cutover();
        eprint!("{} led, {} leads; ", site.rig.name(primary), site.rig.role().await.holder);
        eprintln!(
            "{fault} in {stage}: {} in {} {}",
            cutover["state"], cutover["stage"], cutover["given_up"]
        );
        is_tidy(&site).await;
        if cutover["state"] == "done" {
            assert!(!matches!(fault, "schema" | "role"), "the change is lost");
            assert_eq!(site.versions().await, [&*to; 3]);
            well(&site.database("back", "--yes --reason again"));
            well(&site.database("discard", "--yes --reason room"));
            site.rig.redundant().await;
        } else {
            assert_ne!(stage, "swap", "{cutover}");
        }
        assert_eq!(site.versions().await, old);
    }
}

/// `REGENT_UPGRADE_MIB` is the size of the database. The disk needs five times as much.
#[tokio::test(flavor = "multi_thread")]
async fn the_pause_of_a_logical_upgrade_does_not_grow_with_the_database() {
    let Some((site, to)) = up("upgrade-large", ReplicationMode::Quorum).await else { return };
    let mib: u64 = std::env::var("REGENT_UPGRADE_MIB").map_or(1_024, |it| it.parse().unwrap());
    let primary = site.rig.redundant().await;
    // Two instances, because each needs room for two copies.
    let spare = (primary + 1) % 3;
    site.rig.kill_host(spare);
    until("a set of one", async || {
        !site.rig.role().await.set.unwrap().members.contains(&site.rig.instances()[spare].id)
            && site.rig.role().await.covered
    })
    .await;
    site.rig
        .declare_all(|spec| {
            spec.instances.remove(spare);
            spec.policy.survive = regent_core::spec::SurvivalTarget::Instance;
        })
        .await;
    site.sql(primary, "CREATE TABLE large (id bigint PRIMARY KEY, body text)").await;
    for first in (0..mib * 1_024).step_by(32_768) {
        let rows =
            format!("SELECT n, repeat('x', 960) FROM generate_series({first}, {first} + 32767) n");
        site.sql(primary, &format!("INSERT INTO large {rows}")).await;
    }
    site.sql(primary, "VACUUM large").await;
    let size = site.sql(primary, "SELECT pg_size_pretty(pg_database_size('app'))").await;
    let logical = upgrade(&site, &format!("--to {to}")).await;
    well(&site.database("back", "--yes --reason the-other-way"));
    well(&site.database("discard", "--yes --reason room"));
    well(&site.rig.cluster.verb(&["wait", SERVICE_NAME]));
    let physical = upgrade(&site, &format!("--to {to} --way physical")).await;
    eprintln!(
        "{size}: writes paused for {logical:?} in the logical way, {physical:?} in the physical one"
    );
    assert!(logical <= Duration::from_secs(5), "{logical:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_program_without_its_repository_or_the_new_version_fails_the_plan() {
    let Some(new) = programs("18") else { return };
    let more = format!("[postgres]\nother_bin_dirs = [{new:?}]\n");
    let site = Site::up("upgrade-archive", ReplicationMode::Quorum, |text, _| {
        text.replace("[postgres]\n", &more)
    })
    .await;
    well(&site.backup(site.rig.redundant().await, &[]));
    // This program knows each version, and lists an empty archive.
    fs::write(site.store().join("pgbackrest"), "#!/bin/sh\n").unwrap();
    refused(&site.database("upgrade", "--to 18"), "would permanently miss the last WAL");
    let old = "#!/bin/sh\n[ \"$2\" != check ] || { echo 'unknown version' >&2; exit 1; }\n";
    fs::write(site.store().join("pgbackrest"), old).unwrap();
    refused(&site.database("upgrade", "--to 18"), "unknown version");
    is_tidy(&site).await;
}

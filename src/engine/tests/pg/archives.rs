//! Tests the single archive writer rule (R11) with an archive that contains another server's
//! timeline, or different content under one of the primary's file names.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_core::cutover::{CutoverGoal, CutoverMode, CutoverOrder};
use regent_core::time::WallMs;
use regent_engine::postgres::staging::Staging;
use regent_engine::postgres::{BackupArchiveOptions, Postgres};
use regent_engine::{Engine, ServerStartRole};

use crate::restores::restore_from_standby;
use crate::rig::{LONG, Node, Rig, give};
use crate::timelines::promote;

/// A backup program that stores files in the directory `$1`. It lists the file `backups` there too,
/// and appends one byte to the file `listings` for each listing.
const PROGRAM: &str = r#"store=$1; shift; stored="$store/${2##*/}"
case $1 in
  archive) if [ -e "$stored" ]; then cmp "$2" "$stored"; else cp "$2" "$stored"; fi ;;
  fetch) cp "$stored" "$3" ;;
  restore) cp -a "$stored/." "$REGENT_DATA_DIR" ;;
  list)
    cd "$store"
    echo >>listings
    [ -e system ] || od -An -tu8 -N8 "$REGENT_DATA_DIR/global/pg_control" >system
    system=$(cat system)
    for name in *; do
      case $name in
        backups) cat backups ;;
        *.history) echo history $system $name 1 "$(tr '\n' ';' <$name)" ;;
        ????????????????????????) echo wal $system $name 1 ;;
      esac
    done ;;
esac"#;

fn store(rig: &Rig) -> PathBuf {
    rig.base.join("store")
}

/// A standby that archives once it is promoted.
async fn standby(rig: &Rig, name: &'static str, source: &Node) -> Node {
    let store = store(rig);
    fs::create_dir_all(&store).unwrap();
    give(&store);
    let script = rig.base.join(format!("{name}.sh"));
    fs::write(&script, PROGRAM).unwrap();
    let program = ["/bin/sh".into(), script, store].map(|it| it.display().to_string()).to_vec();
    let archive = BackupArchiveOptions { program, service: "orders".to_owned() };
    let mut node = rig.node_with(name, |options| options.archive = Some(archive));
    node.pg.clone_from(&source.source(), false, &|_| ()).await.unwrap();
    node.start(&ServerStartRole::Standby { upstream: Some(source.upstream_of(name)) }).await;
    source.streams_to(name).await;
    node
}

/// Ends the primary's segment, and waits until the archiver has stored it or has failed.
async fn archives_segment(rig: &Rig, node: &Node) -> Result<String, String> {
    node.pg.open_clients(&[], &node.handle(), LONG).await.unwrap();
    let admin = node.admin(rig).await;
    let text =
        async |sql: &str| admin.query_one(sql, &[]).await.unwrap().get::<_, Option<String>>(0);
    admin.batch_execute("SELECT txid_current()").await.unwrap();
    let name = text("SELECT pg_walfile_name(pg_switch_wal())").await.unwrap();
    let began = Instant::now();
    while text("SELECT last_archived_wal FROM pg_stat_archiver").await.as_ref() != Some(&name) {
        if let Some(failed) = text("SELECT last_failed_wal FROM pg_stat_archiver").await {
            return Err(failed);
        }
        assert!(began.elapsed() < LONG, "{}", node.log());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(name)
}

/// Lists a backup at the primary's present position, and archives its segment.
async fn list_backup(rig: &Rig, primary: &Node) {
    archives_segment(rig, primary).await.unwrap();
    let backup = "SELECT concat_ws(' ', 'backup one', system_identifier,
            current_setting('server_version_num')::int / 10000, '1 1 0', pg_walfile_name(lsn), lsn, lsn)
        FROM pg_control_system(), pg_current_wal_insert_lsn() lsn";
    fs::write(store(rig).join("backups"), primary.value(rig, backup).await + "\n").unwrap();
    archives_segment(rig, primary).await.unwrap();
}

fn restore_to_end() -> CutoverOrder {
    let goal = CutoverGoal::Restore { of: "orders".parse().unwrap(), to: None, delayed: None };
    CutoverOrder { goal, ..restore_from_standby(WallMs(0)) }
}

/// Stores other content under the name of the primary's present segment, and returns that name.
async fn take_next_name(rig: &Rig, node: &Node) -> String {
    let next = node.value(rig, "SELECT pg_walfile_name(pg_current_wal_insert_lsn())").await;
    fs::write(store(rig).join(&next), "other content").unwrap();
    next
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_promotions_from_one_segment_do_not_block_the_archiver() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let (first, second) = (standby(&rig, "b", &old).await, standby(&rig, "c", &old).await);
    for (node, timeline) in [(&first, 2), (&second, 3)] {
        old.app(&rig).await.batch_execute("INSERT INTO t VALUES (1)").await.unwrap();
        let end = old.pg.observe(LONG).await.unwrap().position.end;
        node.until("as far", |o| o.replayed >= end).await;
        promote(node, timeline.into(), timeline).await;
        assert!(store(&rig).join(archives_segment(&rig, node).await.unwrap()).exists());
    }
    assert!(second.log().contains(".partial differ"), "{}", second.log());

    let next = take_next_name(&rig, &second).await;
    assert_eq!(archives_segment(&rig, &second).await, Err(next), "no whole segment is skipped");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lower_timeline_that_appears_later_is_reported_until_it_is_acknowledged() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let primary = standby(&rig, "b", &old).await;
    let begin = |name: &str| fs::write(store(&rig).join(name), "1\t0/1000100\tx\n").unwrap();
    begin("00000002.history");
    promote(&primary, 2, 5).await;
    archives_segment(&rig, &primary).await.unwrap();
    assert_eq!(primary.pg.scan_archive().await.unwrap().foreign, None);

    begin("00000003.history");
    let detail = primary.pg.scan_archive().await.unwrap().foreign;
    assert!(detail.as_ref().is_some_and(|it| it.contains("timeline 3")), "{detail:?}");
    primary.pg.claim_archive().await.unwrap();
    assert_eq!(primary.pg.scan_archive().await.unwrap().foreign, None);
    let kinds = "SELECT string_agg(kind, ' ' ORDER BY timeline) FROM regent.archive_timeline";
    assert_eq!(primary.value(&rig, kinds).await, "own acknowledged own");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_refuses_conflicting_wal_with_a_chosen_history_and_without_a_server() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let mut primary = standby(&rig, "b", &old).await;
    promote(&primary, 2, 2).await;
    list_backup(&rig, &primary).await;
    let name = take_next_name(&rig, &primary).await;

    let live = Arc::new(Postgres::new(primary.options.clone()).unwrap());
    let staging = Staging::new(live, Arc::new(primary.handle()), "a".parse().unwrap());
    let is_refused = async |history: &str| {
        let order = CutoverOrder { history: history.parse().ok(), ..restore_to_end() };
        let plan = staging.check(&order, None).await.map_err(|why| why.to_string());
        assert!(
            plan.as_ref().is_err_and(|why| why.contains(&format!("segment {name}"))),
            "{plan:?}"
        );
    };
    // The primary has not finished that segment yet.
    is_refused("").await;
    assert!(primary.pg.scan_archive().await.unwrap().foreign.is_some());
    archives_segment(&rig, &primary).await.unwrap_err();
    is_refused("2").await;
    primary.crash();
    is_refused("").await;
    // After a rewind, only the host's copy of the findings is left.
    let state = format!("pg_wal/archive_status/{name}.ready");
    fs::remove_file(primary.options.data_dir.join(state)).unwrap();
    is_refused("").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_archiver_is_recorded_in_the_data_until_the_archive_has_the_right_segment() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let primary = standby(&rig, "b", &old).await;
    promote(&primary, 2, 2).await;
    archives_segment(&rig, &primary).await.unwrap();
    assert_eq!(primary.pg.scan_archive().await.unwrap().foreign, None);
    let name = take_next_name(&rig, &primary).await;
    archives_segment(&rig, &primary).await.unwrap_err();
    let conflicts = "SELECT count(conflict_from)::text FROM regent.archive_timeline";
    for _ in 0..2 {
        assert!(primary.pg.scan_archive().await.unwrap().foreign.is_some());
        assert_eq!(primary.value(&rig, conflicts).await, "1");
    }

    // The operator removes the other server's file. A reload wakes the archiver.
    fs::remove_file(store(&rig).join(&name)).unwrap();
    let (began, wal) = (Instant::now(), primary.options.data_dir.join("pg_wal"));
    while !wal.join(format!("archive_status/{name}.done")).exists() {
        assert!(began.elapsed() < LONG, "{}", primary.log());
        primary.admin(&rig).await.batch_execute("SELECT pg_reload_conf()").await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // A checkpoint can remove the segment before the next survey.
    fs::remove_file(wal.join(&name)).unwrap();
    assert_eq!(primary.pg.scan_archive().await.unwrap().foreign, None);
    assert_eq!(primary.value(&rig, conflicts).await, "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_without_data_checks_for_another_writer_unless_it_has_written_the_archive() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let (mut writer, mut other) = (standby(&rig, "b", &old).await, standby(&rig, "c", &old).await);
    promote(&writer, 2, 2).await;
    list_backup(&rig, &writer).await;
    writer.pg.scan_archive().await.unwrap();
    let order =
        CutoverOrder { had_primary: Some(true), depth: CutoverMode::Whole, ..restore_to_end() };
    for (node, is_checked) in [(&mut writer, false), (&mut other, true)] {
        let handle = Arc::new(node.handle());
        node.stop();
        fs::remove_dir_all(&node.options.data_dir).unwrap();
        let live = Arc::new(Postgres::new(node.options.clone()).unwrap());
        let plan =
            Staging::new(live, handle, "a".parse().unwrap()).check(&order, None).await.unwrap();
        let has_note = plan.iter().any(|line| line.contains("the restore waits for approval"));
        assert_eq!(has_note, is_checked, "{plan:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_in_place_lists_the_archive_once_for_its_plan_and_twice_for_its_copy() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let primary = standby(&rig, "b", &old).await;
    promote(&primary, 2, 2).await;
    archives_segment(&rig, &primary).await.unwrap();
    let backup = rig.node("c");
    backup.pg.clone_from(&primary.source(), false, &|_| ()).await.unwrap();
    std::os::unix::fs::symlink(&backup.options.data_dir, store(&rig).join("one")).unwrap();
    list_backup(&rig, &primary).await;

    let live = Arc::new(Postgres::new(primary.options.clone()).unwrap());
    let mut staging = Staging::new(live, Arc::new(primary.handle()), "a".parse().unwrap());
    let order =
        CutoverOrder { had_primary: Some(true), depth: CutoverMode::Whole, ..restore_to_end() };
    let listing_count = || fs::read(store(&rig).join("listings")).unwrap_or_default().len();

    let before = listing_count();
    let plan = staging.check(&order, None).await.unwrap();
    assert_eq!(listing_count() - before, 1, "{plan:?}");
    assert!(!plan.iter().any(|line| line.contains("waits for approval")), "{plan:?}");

    // The second listing finds foreign WAL that was archived while the backup was being restored.
    let before = listing_count();
    let (notes, staged) = staging.build(&order, None, &|_| ()).await.unwrap();
    assert_eq!((listing_count() - before, staged.is_archive_in_use), (2, None), "{notes:?}");
    staging.clean_up().await.unwrap();
}

//! Tests the staged copy isolation rule (R6). The copy made for a restore or upgrade must change
//! nothing outside its own directories, and must not disturb the application.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;

use super::equal::begin;
use super::restores::drill;
use super::site::{Site, ask, give, refused, well};
use super::upgrades::{is_tidy, up};
use crate::cluster::until;
use crate::database::slots::lead_from_a_disk;

fn files_below(dir: &Path) -> String {
    well(&Command::new("find").arg(dir).args(["-printf", "%p %s %T@\n"]).output().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_writes_to_no_path_that_its_wal_its_settings_or_its_checks_name() {
    let site = Site::up("harmless", ReplicationMode::Quorum, |text, _| text).await;
    let at = site.rig.redundant().await;
    let (one, outside) = (&site.rig.instances()[at], site.store().join("outside"));
    fs::create_dir(&outside).unwrap();
    give(&outside, &one.dir);
    // The standbys share this host, and would share the tablespace.
    (0..3).filter(|other| *other != at).for_each(|other| site.rig.kill_host(other));
    let alone =
        async |sql: &str| site.sql(at, &format!("SET synchronous_commit = local; {sql}")).await;
    let config = one.data_dir().join("postgresql.conf");
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("data_directory = '{}'\n{text}", one.data_dir().display())).unwrap();
    well(&site.backup(at, &[]));
    let is_elsewhere = "SELECT current_setting('data_directory') LIKE '%regent-drill%'";
    assert_eq!(drill(&site, is_elsewhere, 600_000)["outcome"], "passed");
    let writes = format!("COPY (SELECT 1) TO '{}/file'; SELECT true", outside.display());
    let report = drill(&site, &writes, 600_000);
    assert!(report["reason"].as_str().unwrap().contains("Permission denied"), "{report}");

    let mut psql =
        Command::new(site.rig.cluster.lab.databases.as_ref().unwrap().bin_dir.join("psql"));
    psql.env("PGOPTIONS", "-c synchronous_commit=local")
        .args(["-U", "postgres", "-d", "app", "-h"]);
    psql.arg(&one.dir).args(["-p", &one.port.to_string(), "-c"]);
    well(
        &psql
            .arg(format!("CREATE TABLESPACE far LOCATION '{}'", outside.display()))
            .output()
            .unwrap(),
    );
    alone("CREATE TABLE t TABLESPACE far AS SELECT 'old' AS v").await;
    let name = alone("SELECT pg_walfile_name(pg_switch_wal())").await;
    let has = format!("SELECT last_archived_wal >= '{name}' FROM pg_stat_archiver");
    until("the archiver", async || alone(&has).await == "t").await;
    alone("UPDATE t SET v = 'new'").await;
    alone("CHECKPOINT").await;
    let before = files_below(&outside);
    let report = drill(&site, "SELECT true", 600_000);
    assert!(report["reason"].as_str().unwrap().contains("creates a tablespace"), "{report}");
    well(&site.backup(at, &[]));
    let report = drill(&site, "SELECT true", 600_000);
    assert!(report["reason"].as_str().unwrap().contains("has tablespaces"), "{report}");
    assert_eq!(files_below(&outside), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_commits_during_a_logical_upgrade_and_aborts_it() {
    let Some((site, to)) = up("upgrade-migration", ReplicationMode::Quorum).await else { return };
    let at = site.rig.redundant().await;
    let tables = r#"SET ROLE app; CREATE TABLE keyed (n int PRIMARY KEY); INSERT INTO keyed VALUES (1);
      CREATE TABLE cache (LIKE keyed INCLUDING ALL); CREATE TABLE "A (b)" (n int PRIMARY KEY)"#;
    site.sql(at, tables).await;
    let migration = r#"SET SESSION AUTHORIZATION app;
      CREATE TABLE work AS SELECT 1 AS n; UPDATE work SET n = 2; DELETE FROM work; DROP TABLE work;
      ALTER TABLE keyed DROP CONSTRAINT keyed_pkey; UPDATE keyed SET n = 2;
      ALTER TABLE keyed ADD PRIMARY KEY (n);
      ALTER TABLE cache SET UNLOGGED;
      SELECT 1 / (current_setting('session_replication_role') = 'origin')::int;
      DO $$ BEGIN EXECUTE format('ALTER TABLE %I SET %s', 'A (b)', 'UNLOGGED'); END $$"#;
    // No event trigger sees a table whose transaction began before the upgrade.
    let unseen = "ALTER EVENT TRIGGER regent_upgrade_end DISABLE; CREATE TABLE late (n int)";
    for (sql, why) in
        [(migration, "the schema was changed"), (unseen, "public.late is not replicated")]
    {
        begin(&site, at, &to).await;
        site.sql(at, sql).await;
        refused(&site.database("show", "--wait"), why);
        is_tidy(&site).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_aborts_before_its_copy_fills_the_disk() {
    let _disk;
    let Some((mut site, to)) = up("upgrade-room", ReplicationMode::Quorum).await else { return };
    let at = (site.rig.redundant().await + 1) % 3;
    let Some(disk) = lead_from_a_disk(&mut site.rig, SERVICE_NAME, at, "1G").await else { return };
    _disk = disk;
    begin(&site, at, &to).await;
    let dir = &site.rig.instances()[at].dir;
    let fs_stats = rustix::fs::statvfs(dir).unwrap();
    let bytes = (fs_stats.f_bavail * fs_stats.f_frsize - (90 << 20)).to_string();
    well(&Command::new("fallocate").args(["-l", &bytes]).arg(dir.join("filler")).output().unwrap());
    refused(&site.database("show", "--wait"), "are free on the data disk");
    is_tidy(&site).await;
    site.sql(at, "CREATE TABLE goes_on (n int)").await;
}

/// A server that Regent does not run.
struct Publisher {
    dir: PathBuf,
    /// The words before a program of PostgreSQL, with its directory at the end.
    start: String,
}

impl Publisher {
    fn up(site: &Site) -> Self {
        let (lab, dir) =
            (site.rig.cluster.lab.databases.as_ref().unwrap(), site.store().join("publisher"));
        let user = lab
            .run_as
            .iter()
            .map(|user| format!("setpriv --reuid={user} --regid={user} --init-groups "));
        let it =
            Self { start: format!("{}{}/", user.collect::<String>(), lab.bin_dir.display()), dir };
        it.run("initdb -N -A trust -U postgres");
        let settings = format!("-k {} -c listen_addresses= -c wal_level=logical", it.dir.display());
        it.run(&format!("pg_ctl -w start -l {}/log -o '{settings}'", it.dir.display()));
        it.run(&format!("createdb -h {} -U postgres app", it.dir.display()));
        it
    }

    fn run(&self, words: &str) {
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &format!("{}{words}", self.start)])
            .env("PGDATA", &self.dir)
            .current_dir("/");
        well(&shell.output().unwrap());
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.run("pg_ctl -w stop -m immediate");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscriber_has_each_published_row_once_after_a_rehearsal_and_an_upgrade() {
    let Some((site, to)) = up("subscriber", ReplicationMode::Quorum).await else { return };
    let (at, publisher) = (site.rig.redundant().await, Publisher::up(&site));
    let publish = async |sql: &str| ask(&publisher.dir, 5432, sql).await;
    publish("CREATE TABLE t (n serial); CREATE TABLE u (n int); CREATE PUBLICATION p FOR TABLE t")
        .await;
    site.sql(at, "CREATE TABLE t (n int); CREATE TABLE u (n int CHECK (n > 0))").await;
    let server = format!("host={} user=postgres dbname=app", publisher.dir.display());
    site.sql(at, &format!("CREATE SUBSCRIPTION s CONNECTION '{server}' PUBLICATION p")).await;

    // The first copy of this table cannot end.
    let words = format!("--to {to} --way physical");
    publish("INSERT INTO u VALUES (0); ALTER PUBLICATION p ADD TABLE u").await;
    site.sql(at, "ALTER SUBSCRIPTION s REFRESH PUBLICATION").await;
    refused(&site.database("upgrade", &words), "subscription s still copies");
    site.sql(at, "ALTER TABLE u DROP CONSTRAINT u_n_check").await;
    let is_ready = "SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel";
    until("the first copies", async || site.sql(at, is_ready).await == "t").await;

    let dir = publisher.dir.clone();
    let writer = tokio::spawn(async move {
        loop {
            ask(&dir, 5432, "INSERT INTO t DEFAULT VALUES; SELECT pg_sleep(0.02)").await;
        }
    });
    well(&site.database("upgrade", &format!("{words} --rehearse")));
    let done = well(&site.database("upgrade", &format!("{words} --yes --reason newer")));
    writer.abort();
    well(&site.rig.cluster.verb(&["wait", SERVICE_NAME]));
    if let Some(advice) = done.split('`').find(|it| it.starts_with("ALTER SUBSCRIPTION")) {
        site.sql(at, advice).await;
    }
    let rows = "SELECT (count(*), sum(n))::text FROM t";
    until("each row once", async || site.sql(at, rows).await == publish(rows).await).await;
    assert!(well(&site.database("back", "")).contains("subscription s will be missing"));
}

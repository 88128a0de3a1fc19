//! Tests the data comparison between a primary and a standby. Data passes only if it was actually
//! compared and found equal.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use regent_core::verify::{BUSY_ROWS_REASON_PREFIX, DatabaseAspect, VerifyEffort, VerifyFindings};
use regent_engine::{CopySourceServer, DataVerifier, Engine, ServerStartRole, VerifyTargets};
use tokio_postgres::Client;

use crate::rig::{LONG, Node, Rig};

const AMCHECK: &str = "CREATE EXTENSION amcheck;
  GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO regent_rewind";

struct Two {
    primary: Node,
    standby: Node,
    admin: Client,
    rig: Rig,
}

impl Two {
    async fn with(schema: &str) -> Self {
        let mut rig = Rig::new();
        rig.settings.push(("autovacuum", "off"));
        let primary = rig.primary("a").await;
        let admin = primary.session(&rig, "dba", "app").await.unwrap();
        if primary.pg.programs().version < 14 {
            // That version has no `pg_read_all_data`.
            admin.batch_execute("ALTER ROLE regent_rewind SUPERUSER").await.unwrap();
        }
        admin.batch_execute(schema).await.unwrap();
        admin.batch_execute("VACUUM (FREEZE)").await.unwrap();
        let standby = rig.standby("b", &primary).await;
        standby.pg.open_clients(&[], &standby.handle(), LONG).await.unwrap();
        Self { primary, standby, admin, rig }
    }

    async fn run(&self, statements: &[&str]) {
        for sql in statements {
            self.admin.batch_execute(sql).await.unwrap();
        }
    }

    async fn verify(&self, is_deep: bool) -> VerifyFindings {
        self.verify_with(vec![("b".to_owned(), self.standby.source())], is_deep).await
    }

    async fn verify_with(
        &self,
        standbys: Vec<(String, CopySourceServer)>,
        is_deep: bool,
    ) -> VerifyFindings {
        let own_parameters = Vec::new();
        let against = VerifyTargets::Standbys { primary: "a".to_owned(), standbys, own_parameters };
        let effort = VerifyEffort { is_deep, max_mib_s: 0 };
        self.primary.pg.verify(&against, effort, &drop).await.unwrap().findings
    }

    /// The standby's file of the relation with this number.
    async fn file(&self, oid: &str) -> PathBuf {
        let row = self.admin.query_one(&format!("SELECT pg_relation_filepath({oid})"), &[]).await;
        self.standby.options.data_dir.join(row.unwrap().get::<_, &str>(0))
    }

    /// Changes the standby's files while it is stopped, at a point behind which its replay begins.
    async fn tamper(&mut self, change: impl FnOnce(&Node)) {
        self.run(&["CHECKPOINT"]).await;
        let end = self.primary.value(&self.rig, "SELECT pg_current_wal_flush_lsn()::text").await;
        let has_all = format!("SELECT (pg_last_wal_replay_lsn() >= '{end}')::text");
        while self.standby.value(&self.rig, &has_all).await != "true" {}
        self.standby.stop();
        change(&self.standby);
        let upstream = Some(self.primary.upstream_of("b"));
        self.standby.start(&ServerStartRole::Standby { upstream }).await;
        self.standby.pg.open_clients(&[], &self.standby.handle(), LONG).await.unwrap();
    }

    /// The standby's disk loses the writes of these statements to these files.
    async fn lose(&mut self, files: &[PathBuf], statements: &[&str]) {
        let before: Vec<_> = files.iter().map(|it| fs::read(it).unwrap()).collect();
        self.run(statements).await;
        self.tamper(|_| files.iter().zip(before).for_each(|(it, was)| fs::write(it, was).unwrap()))
            .await;
    }

    /// Commits a statement over and over, until the servers are dropped.
    async fn keep_writing(&self, database: &str, statement: &str) {
        let client = self.primary.session(&self.rig, "dba", database).await.unwrap();
        let sql = format!(
            "DO $$ BEGIN LOOP SET LOCAL synchronous_commit = off; {statement}; COMMIT;
               PERFORM pg_sleep(0.001); END LOOP; END $$"
        );
        tokio::spawn(async move { client.batch_execute(&sql).await });
    }
}

#[track_caller]
fn is_equal(found: &VerifyFindings) {
    let counts = (found.difference_count, found.omission_count, found.busy_row_count);
    assert_eq!(counts, (0, 0, 0), "{found:#?}");
}

fn objects(found: &VerifyFindings, aspect: DatabaseAspect) -> Vec<&str> {
    let all = found.differences.iter().filter(|it| it.aspect == aspect);
    all.map(|it| it.object.as_str()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_row_that_is_written_all_the_time_ends_as_equal() {
    let two = Two::with("CREATE TABLE counter AS SELECT 0 AS n").await;
    two.run(&["CREATE DATABASE old TEMPLATE template0 ENCODING 'SQL_ASCII' LOCALE 'C'"]).await;
    let old = two.primary.session(&two.rig, "dba", "old").await.unwrap();
    let names = r"CREATE TABLE names (name text PRIMARY KEY, n int);
      INSERT INTO names VALUES (E'J\366rg', 0)";
    old.batch_execute(names).await.unwrap();
    two.keep_writing("old", "UPDATE names SET n = n + 1").await;
    two.keep_writing("app", "UPDATE counter SET n = n + 1").await;
    for _ in 0..3 {
        is_equal(&two.verify(false).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_row_that_differs_in_each_version_never_ends_as_equal() {
    let mut two = Two::with(
        "CREATE TYPE size AS ENUM ('small');
         CREATE TABLE counter AS SELECT 0 AS n, 'small'::size",
    )
    .await;
    let mut labels = Vec::new();
    for name in ["'pg_enum'", "'pg_enum_oid_index'"] {
        labels.push(two.file(name).await);
    }
    // A page without hint bits would later be sent whole.
    let rename = ["ALTER TYPE size RENAME VALUE 'small' TO 'large'", "VACUUM (FREEZE) pg_enum"];
    two.lose(&labels, &rename).await;
    two.keep_writing("app", "UPDATE counter SET n = n + 1").await;
    let found = two.verify(false).await;
    let is_busy = found.omissions.iter().any(|it| {
        (&*it.at, &*it.object) == ("b", "app: public.counter")
            && it.why.starts_with(BUSY_ROWS_REASON_PREFIX)
    });
    // A slow machine can hold the writer up for three rounds.
    assert!(
        is_busy || objects(&found, DatabaseAspect::Rows) == ["app: public.counter"],
        "{found:#?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_value_differs_although_its_row_never_stands_still() {
    let mut two = Two::with(
        "CREATE TABLE pages (hits int, body text); ALTER TABLE pages ALTER body SET STORAGE EXTERNAL;
         INSERT INTO pages VALUES (0, repeat('right', 2000))",
    )
    .await;
    // The session's end makes the statistics show its update.
    let brief = two.primary.session(&two.rig, "dba", "app").await.unwrap();
    brief.batch_execute("UPDATE pages SET hits = 1").await.unwrap();
    drop(brief);
    let chunks = two.file("(SELECT reltoastrelid FROM pg_class WHERE relname = 'pages')").await;
    two.tamper(|standby| {
        let mut off = Command::new(standby.pg.programs().bin.join("pg_checksums"));
        assert!(off.arg("-Nd").arg(&standby.options.data_dir).output().unwrap().status.success());
        let mut bytes = fs::read(&chunks).unwrap();
        let at = bytes.windows(5).position(|it| it == b"right").unwrap();
        bytes[at..at + 5].copy_from_slice(b"wrong");
        fs::write(&chunks, bytes).unwrap();
    })
    .await;
    two.keep_writing("app", "UPDATE pages SET hits = hits + 1").await;
    let found = two.verify(false).await;
    // Version 13 is not compared by pages, so there the row is left out.
    let is_left_out = two.primary.pg.programs().version < 14 && found.busy_row_count > 0;
    assert!(
        is_left_out || objects(&found, DatabaseAspect::Rows) == ["app: public.pages"],
        "{found:#?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_without_connections_is_left_out() {
    let two = Two::with("").await;
    two.run(&["CREATE DATABASE closed ALLOW_CONNECTIONS false"]).await;
    let found = two.verify(false).await;
    let left_out: Vec<_> = found.omissions.iter().map(|it| (&*it.at, &*it.object)).collect();
    assert_eq!(left_out, [("b", "closed")], "{found:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_verification_that_finds_only_delayed_standbys_is_incomplete() {
    let two = Two::with("CREATE TABLE numbers AS SELECT 1 AS n").await;
    let standby = two.standby.session(&two.rig, "dba", "app").await.unwrap();
    standby.batch_execute("ALTER SYSTEM SET recovery_min_apply_delay = '1h'").await.unwrap();
    standby.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    let delay = "SELECT current_setting('recovery_min_apply_delay')";
    while two.standby.value(&two.rig, delay).await != "1h" {}
    let found = two.verify(false).await;
    assert_eq!((found.table_count, found.omission_count), (0, 1), "{found:#?}");
}

/// Sound indexes of many forms, and those that the test damages.
const INDEXED: &str = r#"CREATE TYPE mood AS ENUM ('calm'); CREATE DOMAIN temper AS mood;
  CREATE TYPE spot AS (x int, y int); CREATE EXTENSION citext;
  CREATE TABLE forms (t varchar(9), c citext, m temper, s spot, a int[], p point, r int4range);
  INSERT INTO forms SELECT n % 7, 'A' || n % 5, 'calm', (n, NULL)::spot, ARRAY[n], point(n, n), 'empty'
    FROM generate_series(1, 300) n;
  INSERT INTO forms DEFAULT VALUES;
  CREATE INDEX ON forms (t varchar_pattern_ops DESC, c NULLS FIRST); CREATE INDEX ON forms (t COLLATE "C");
  CREATE INDEX ON forms (m DESC, s) INCLUDE (t); CREATE INDEX ON forms (lower(t)) WHERE t > '3';
  CREATE INDEX ON forms USING hash (t); CREATE INDEX ON forms USING hash (c);
    CREATE INDEX ON forms USING hash (m);
  CREATE INDEX ON forms USING hash (a); CREATE INDEX ON forms USING gist (r, p);
  CREATE INDEX ON forms USING spgist (p); CREATE INDEX ON forms USING gin (a);
  CREATE MATERIALIZED VIEW unfilled AS SELECT t FROM forms WITH NO DATA; CREATE INDEX ON unfilled (t);
  CREATE TABLE mapped (n int PRIMARY KEY); INSERT INTO mapped SELECT generate_series(1, 9);
  CREATE TABLE stale (n int PRIMARY KEY); INSERT INTO stale SELECT generate_series(1, 9);
  CREATE TABLE others (n int, p point, q point); INSERT INTO others VALUES (1, '1,1', '1,1');
  CREATE INDEX hashed ON others USING hash (n); CREATE INDEX boxed ON others USING gist (p);
  CREATE INDEX quartered ON others USING spgist (q);
  CREATE TABLE large (body text); ALTER TABLE large ALTER body SET STORAGE EXTERNAL"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deep_verification_finds_each_file_by_which_a_standby_answers_differently() {
    let mut two = Two::with(&format!("{AMCHECK}; {INDEXED}")).await;
    two.keep_writing("app", "UPDATE forms SET t = random()::int WHERE a = '{1}'").await;
    is_equal(&two.verify(true).await);
    is_equal(&two.verify_with(Vec::new(), true).await);

    let toast = "SELECT indexrelid::regclass::text FROM pg_index
      WHERE indrelid = (SELECT reltoastrelid FROM pg_class WHERE relname = 'large')";
    let toast: String = two.admin.query_one(toast, &[]).await.unwrap().get(0);
    let catalog = "pg_catalog.pg_description_o_c_o_index";
    let indexes =
        ["public.stale_pkey", "public.hashed", "public.boxed", "public.quartered", &toast, catalog];
    let mut files = vec![format!("{}_vm", two.file("'mapped'").await.display()).into()];
    for name in indexes {
        files.push(two.file(&format!("'{name}'")).await);
    }
    let changes = [
        "DELETE FROM mapped WHERE n = 5; DELETE FROM stale WHERE n = 5",
        "INSERT INTO others VALUES (2, '2,2', '2,2'); INSERT INTO large VALUES (repeat('x', 9000))",
        "COMMENT ON TABLE large IS 'new'",
        // An older snapshot of the writer would keep the deleted row, and so its index entry.
        "DO $$ BEGIN PERFORM pg_current_xact_id(); LOOP PERFORM pg_stat_clear_snapshot();
           EXIT WHEN NOT EXISTS (SELECT FROM pg_stat_activity
             WHERE pid <> pg_backend_pid() AND greatest(age(backend_xmin), age(backend_xid)) > 0);
           PERFORM pg_sleep(0.01); END LOOP; END $$",
        "VACUUM (INDEX_CLEANUP ON) stale",
    ];
    two.lose(&files, &changes).await;
    let found = two.verify(true).await;
    for name in indexes.into_iter().chain(["public.mapped_pkey"]) {
        assert!(
            objects(&found, DatabaseAspect::Damage).contains(&&*format!("app: {name}")),
            "{name}: {found:#?}"
        );
    }
    assert!(found.differences.iter().all(|it| it.at == "b"), "{found:#?}");
    // The damage has kept these rows from being compared.
    assert!(found.omissions.iter().any(|it| it.object == "app: public.large"), "{found:#?}");
}

//! Tests that an upgrade completes only if the new database equals the old one, and that an
//! ordinary database passes this comparison.

use std::time::Duration;

use regent_core::spec::ReplicationMode;

use super::site::{Site, ask, refused, well};
use super::upgrades::{is_tidy, up};
use crate::cluster::within;
use crate::database::timeouts::patience;
use crate::database::verify::{CHURN, Churn, ODD_KEYS, ODD_ROWS};

/// Objects that versions print or store differently, and event triggers that refuse or record each statement.
const RICH: &str = include_str!("rich.sql");

/// Begins a logical upgrade, and waits until its copy follows the primary. Returns the copy's socket and
/// port.
pub(super) async fn begin(site: &Site, primary: usize, to: &str) -> (std::path::PathBuf, u16) {
    well(&site.database("upgrade", &format!("--to {to} --yes --reason newer --no-wait")));
    let follows =
        "SELECT count(*) FROM pg_stat_replication WHERE application_name = 'regent_upgrade'";
    let deadline = std::time::Instant::now() + patience(Duration::from_secs(90));
    while site.sql(primary, follows).await == "0" {
        assert!(std::time::Instant::now() < deadline, "{}", site.cutover());
    }
    let dirs =
        std::fs::read_dir(&site.rig.instances()[primary].dir).unwrap().map(|it| it.unwrap().path());
    let pid_file = dirs
        .filter(|dir| dir.to_string_lossy().contains("staged"))
        .map(|dir| dir.join("postmaster.pid"));
    let text = pid_file.filter_map(|path| std::fs::read_to_string(path).ok()).next().unwrap();
    let lines: Vec<_> = text.lines().collect();
    (lines[4].into(), lines[3].parse().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_difference_gives_an_upgrade_up_and_an_ordinary_database_passes() {
    let Some((site, to)) = up("upgrade-equal", ReplicationMode::Quorum).await else { return };
    let (primary, old) = (site.rig.redundant().await, site.versions().await);
    let outdated = "CREATE COLLATION aged (provider = icu, locale = 'und', version = '1'); \
        CREATE DOMAIN word AS text COLLATE aged";
    site.sql(primary, outdated).await;
    site.sql(primary, RICH).await;

    let (socket, port) = begin(&site, primary, &to).await;
    ask(&socket, port, "UPDATE shop.people SET name = 'wrong' WHERE email = 'P77@example.org'")
        .await;
    refused(&site.database("show", "--wait"), "app: shop.people: 1 changed");
    is_tidy(&site).await;

    // No event trigger sees these statements.
    begin(&site, primary, &to).await;
    site.sql(primary, "REASSIGN OWNED BY leaver TO app").await;
    refused(&site.database("show", "--wait"), "shop.");
    is_tidy(&site).await;
    assert_eq!(site.versions().await, old);

    let churn = Churn::start(&site, primary, &CHURN);
    for way in ["physical", "logical"] {
        let tried = well(&site.database("upgrade", &format!("--to {to} --way {way} --rehearse")));
        assert!(
            tried.contains("proof: ") && tried.contains("unlogged table shop.cache"),
            "{tried}"
        );
        assert!(tried.contains("the collation aged changes its version"), "{tried}");
        is_tidy(&site).await;
    }
    churn.stop().await;

    begin(&site, primary, &to).await;
    site.sql(primary, "ALTER SYSTEM SET work_mem = '9MB'").await;
    let rolled_back =
        "DO $$ BEGIN FOR i IN 1..20000 LOOP PERFORM txid_current(); ROLLBACK; END LOOP; END $$";
    site.sql(primary, rolled_back).await;
    let last = site.sql(primary, "SELECT txid_current()").await;
    assert_eq!(site.versions().await, old, "too late");
    well(&site.database("show", "--wait"));
    within(Duration::from_secs(60), "the new version", async || site.versions().await == [&*to; 3])
        .await;
    let kept = format!(
        "SELECT concat_ws(' ', txid_current() > {last}, current_setting('work_mem'), \
          (SELECT count(*) FROM shop.audit))"
    );
    assert_eq!(site.sql(primary, &kept).await, "t 9MB 0");
    site.rig.redundant().await;
    // Only the primary's host has that value.
    site.sql(primary, "ALTER SYSTEM RESET work_mem").await;
    site.sql(primary, "SELECT pg_reload_conf()").await;
    well(&site.rig.cluster.verb(&["verify", "orders"]));
}

/// Each statement makes an object at which an upgrade would fail, and the next one removes it.
const OBSTACLES: [(&str, &str, &str); 12] = [
    (
        "CREATE DOMAIN code AS regproc; CREATE TABLE calls (all_of code[])",
        "DROP TABLE calls",
        "in database app, column public.calls.all_of holds the type regproc",
    ),
    ("CREATE TABLE acl (it aclitem)", "DROP TABLE acl", "public.acl.it holds the type aclitem"),
    ("CREATE TABLE kept (it pg_am)", "DROP TABLE kept", "public.kept.it holds the type pg_am"),
    (
        "CREATE DATABASE shut ALLOW_CONNECTIONS false",
        "DROP DATABASE shut",
        "\"shut\" allows no connections",
    ),
    (
        "CREATE DATABASE none CONNECTION LIMIT 0",
        "DROP DATABASE none",
        "\"none\" cannot be compared",
    ),
    (
        "CREATE TABLE above (n int PRIMARY KEY); CREATE TABLE below () INHERITS (above);
         ALTER TABLE below ALTER n DROP NOT NULL",
        "DROP TABLE below",
        "column public.below.n may be null",
    ),
    (
        "ALTER ROLE app SET force_parallel_mode = off",
        "ALTER ROLE app RESET force_parallel_mode",
        "role app sets force_parallel_mode",
    ),
    (
        "CREATE FUNCTION native() RETURNS int LANGUAGE sql AS 'SELECT 1';
         UPDATE pg_proc SET probin = '$libdir/absent' WHERE proname = 'native'",
        "DROP FUNCTION native",
        "function public.native() needs the library absent",
    ),
    (
        "CREATE TABLE notes (body json); ALTER TABLE notes REPLICA IDENTITY FULL",
        "DROP TABLE notes",
        "column body of public.notes has no equality",
    ),
    (
        "CREATE DOMAIN spots AS point[]; CREATE TYPE trip AS (stops spots);
         CREATE TABLE trips (it trip); ALTER TABLE trips REPLICA IDENTITY FULL",
        "ALTER TABLE trips ADD id int PRIMARY KEY",
        "column it of public.trips has no equality",
    ),
    (
        "CREATE EXTENSION citext; CREATE DOMAIN tag AS citext;
         CREATE TABLE tags (it tag[]); ALTER TABLE tags REPLICA IDENTITY FULL",
        "DROP TABLE tags",
        "column it of public.tags treats different strings as equal",
    ),
    (
        "CREATE COLLATION caseless (provider = icu, locale = '@colStrength=secondary', deterministic = false);
         CREATE TABLE words (it text COLLATE caseless); ALTER TABLE words REPLICA IDENTITY FULL",
        "DROP TABLE words; DROP COLLATION caseless",
        "column it of public.words treats different strings as equal",
    ),
];

/// Runs statements in another database than the application's.
async fn in_database(site: &Site, at: usize, database: &str, sql: &str) {
    let (one, mut config) = (&site.rig.instances()[at], tokio_postgres::Config::new());
    config.host_path(&one.dir).port(one.port).user("postgres").dbname(database);
    let (client, connection) = config.connect(tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute(sql).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_refuses_what_would_fail_late_and_odd_keys_pass() {
    let Some((site, to)) = up("upgrade-plan", ReplicationMode::Quorum).await else { return };
    if (&*site.versions().await[0], &*to) != ("15", "18") {
        return eprintln!("note: the obstacles are those from 15 to 18: the plan is NOT RUN");
    }
    let primary = site.rig.redundant().await;
    let upgrade = |more: &str| site.database("upgrade", &format!("--to {to} {more}"));
    for encoding in ["sql_ascii", "win1252"] {
        let create =
            format!("CREATE DATABASE {encoding} TEMPLATE template0 ENCODING {encoding} LOCALE 'C'");
        site.sql(primary, &create).await;
        let names = r"CREATE TABLE names (name text PRIMARY KEY);
          INSERT INTO names SELECT E'\201''\\\374' || n FROM generate_series(1, 5000) n";
        in_database(&site, primary, encoding, names).await;
    }
    let of_column =
        |verb: &str| format!(r"DO $$ BEGIN EXECUTE E'ALTER TABLE names {verb}'; END $$");
    in_database(&site, primary, "win1252", &of_column(r"ADD a\201 int")).await;
    for (make, ..) in OBSTACLES {
        site.sql(primary, make).await;
    }
    let out = upgrade("");
    refused(&out, r#"in database win1252, the name public.names."a\201" has no form in UTF-8"#);
    for (_, remove, words) in OBSTACLES {
        refused(&out, words);
        site.sql(primary, remove).await;
    }
    in_database(&site, primary, "win1252", &of_column(r"DROP a\201")).await;

    site.sql(primary, "ALTER SYSTEM SET vacuum_defer_cleanup_age = 0").await;
    refused(&upgrade(""), "rejects this host's settings");
    site.sql(primary, "ALTER SYSTEM RESET vacuum_defer_cleanup_age").await;

    // The superuser's timeout must cancel no statement of `pg_upgrade` or of the subscription.
    site.sql(primary, "ALTER ROLE postgres IN DATABASE win1252 SET statement_timeout = 1").await;
    // Only the restore of the schema knows that the new version lacks this column.
    site.sql(primary, "CREATE VIEW flushes AS SELECT buffers_backend FROM pg_stat_bgwriter").await;
    refused(
        &upgrade("--rehearse"),
        "in database \"app\", the new PostgreSQL version rejects VIEW \"public.flushes\"",
    );
    is_tidy(&site).await;
    site.sql(primary, &format!("DROP VIEW flushes; {ODD_KEYS}; {ODD_ROWS}")).await;
    let churn = Churn::start(&site, primary, &["UPDATE odd SET n = n + 1 WHERE id = 7"]);
    let tried = well(&upgrade("--rehearse"));
    assert!(tried.contains("proof: the copy has the same"), "{tried}");
    churn.stop().await;
}

//! Tests `regent partitions check` together with psql, as described in docs/partitions.md.

use std::process::Command;

use regent_core::spec::ReplicationMode;

use super::rig::Rig;
use crate::cluster::REGENT;

#[tokio::test(flavor = "multi_thread")]
async fn psql_runs_the_script_of_a_check_and_the_tables_are_ready_then() {
    let rig = Rig::up("schema", ReplicationMode::Quorum).await;
    let (primary, access) = (&rig.instances()[rig.redundant().await], &rig.access);
    let dsn =
        format!("postgresql://{}@{}:{}/{}", access.user, primary.host, primary.port, access.dbname);
    let run = |program: &str, words: &[&str], code: i32, expected: &str| {
        let out =
            Command::new(program).args(words).env("PGPASSWORD", &access.password).output().unwrap();
        let said = String::from_utf8([&out.stdout[..], &out.stderr].concat()).unwrap();
        assert!(out.status.code() == Some(code) && said.contains(expected), "{words:?}: {said}");
        out.stdout
    };
    let check = |words: &[&str], code, expected| {
        run(REGENT, &[&["partitions", "check", &dsn], words].concat(), code, expected)
    };
    let schema = "CREATE TABLE users (id bigserial PRIMARY KEY, email text UNIQUE);
      CREATE TABLE cache (n int)";
    run("psql", &[&dsn, "-X", "-c", schema], 0, "CREATE TABLE");

    check(&[], 1, "by hand: add one");
    assert!(check(&["--sql"], 1, "cannot generate a script").is_empty());
    check(&["--local", "cash"], 2, "has no table cash");
    let file = rig.dir().join("two-sites.sql");
    std::fs::write(
        &file,
        check(&["--local", "cache", "--sql"], 0, "ON CONFLICT must include part"),
    )
    .unwrap();
    run(
        "psql",
        &[&dsn, "-X", "-v", "ON_ERROR_STOP=1", "-f", file.to_str().unwrap()],
        0,
        "CREATE INDEX",
    );
    check(&["--local", "cache"], 1, "all tables are ready, but the server's configuration is not");
    run(REGENT, &["partitions", "check", "dbname=shop"], 2, "does not specify a host");
    run(REGENT, &["partitions", "check", &format!("{dsn}x")], 3, "cannot read the schema");
}

//! Tests how `regent verify` compares schema definitions. A dump and restore must cause no
//! difference, and every real change must be reported.

use std::process::Command;

use serde_json::Value;

use super::pair::{EU, Pair, US, column, programs, said};
use crate::database::rig::Sites;

/// PostgreSQL prints several of these in another way after a dump and its restore.
const OBJECTS: &str = "CREATE SCHEMA d; SET search_path = d;
  CREATE TABLE t (a int, b int, c int, state varchar(9), n numeric, note text DEFAULT 'a b',
    CONSTRAINT listed CHECK (state IN ('new', 'it''s]')),
    CONSTRAINT ranged CHECK (a BETWEEN 1 AND 9 AND b > 0),
    CONSTRAINT chosen CHECK (n = ANY (ARRAY[1, 2])), CONSTRAINT grouped CHECK ((a + b) * c > 0),
    CONSTRAINT divided CHECK (a::numeric / b > 1), CONSTRAINT proven CHECK (c > 0));
  CREATE INDEX partial ON t (a) WHERE state NOT IN ('x', 'y') AND (b > 1 OR c NOT BETWEEN 2 AND 3);
  CREATE VIEW v AS SELECT a, 'x' AS kind FROM t WHERE state IN ('p', 'q') UNION SELECT 1, 'y';
  CREATE POLICY own ON t USING (state IN ('p', 'q'));
  CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
  CREATE TRIGGER conditional BEFORE UPDATE ON t FOR EACH ROW WHEN (NEW.state IN ('p', 'q'))
    EXECUTE FUNCTION keep();
  CREATE TRIGGER argued BEFORE UPDATE OF a ON t FOR EACH ROW EXECUTE FUNCTION keep('one');
  CREATE FUNCTION defaulted(n int DEFAULT 1) RETURNS int LANGUAGE sql AS 'SELECT n';
  CREATE FUNCTION standard(s varchar) RETURNS bool RETURN s IN ('p', 'q');
  CREATE FUNCTION bounded(n int) RETURNS bool RETURN n NOT BETWEEN 1 AND 9 OR n = 5;
  CREATE FUNCTION configured() RETURNS int LANGUAGE sql SET search_path = d, public AS 'SELECT 1';
  CREATE AGGREGATE total(int) (sfunc = int4pl, stype = int, initcond = '0');
  CREATE DOMAIN code AS varchar DEFAULT 'p' CHECK (VALUE IN ('p', 'q'));
  CREATE TYPE span AS RANGE (subtype = float8); CREATE COLLATION plain (locale = 'C');
  CREATE STATISTICS together (ndistinct) ON a, b FROM t;
  CREATE TEXT SEARCH CONFIGURATION words (copy = english)";
/// A change, and the object that the report must name.
const CHANGES: [(&str, &str); 16] = [
    (
        "ALTER TABLE t DROP CONSTRAINT grouped, ADD CONSTRAINT grouped CHECK (a + b * c > 0)",
        "grouped on d.t",
    ),
    (
        "ALTER TABLE t DROP CONSTRAINT divided, ADD CONSTRAINT divided CHECK (a / b > 1)",
        "divided on d.t",
    ),
    (
        "ALTER TABLE t DROP CONSTRAINT proven, ADD CONSTRAINT proven CHECK (c > 0) NOT VALID",
        "proven on d.t",
    ),
    ("ALTER TABLE t ALTER note SET DEFAULT 'ab'", "column d.t.note"),
    (
        "CREATE OR REPLACE TRIGGER conditional BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION keep()",
        "trigger conditional",
    ),
    (
        "CREATE OR REPLACE TRIGGER argued BEFORE UPDATE OF a ON t FOR EACH ROW EXECUTE FUNCTION keep('two')",
        "trigger argued",
    ),
    (
        "CREATE OR REPLACE FUNCTION defaulted(n int DEFAULT 2) RETURNS int LANGUAGE sql AS 'SELECT n'",
        "d.defaulted",
    ),
    (
        "CREATE OR REPLACE FUNCTION standard(s varchar) RETURNS bool RETURN s IN ('p', 'r')",
        "d.standard",
    ),
    ("ALTER FUNCTION configured RESET search_path", "d.configured"),
    (
        "CREATE OR REPLACE AGGREGATE total(int) (sfunc = int4pl, stype = int, initcond = '1')",
        "d.total",
    ),
    ("ALTER DOMAIN code SET DEFAULT 'q'", "type d.code"),
    ("DROP TYPE span; CREATE TYPE span AS RANGE (subtype = float4)", "type d.span"),
    ("DROP COLLATION plain; CREATE COLLATION plain (locale = 'POSIX')", "collation d.plain"),
    (
        "DROP STATISTICS together; CREATE STATISTICS together (ndistinct) ON a, c FROM t",
        "d.together",
    ),
    ("ALTER TEXT SEARCH CONFIGURATION words DROP MAPPING FOR email", "d.words"),
    ("CREATE EXTENSION citext", "app: extension citext"),
];

fn differing(pair: &Pair) -> Vec<String> {
    let out = pair.rig.cluster.verb(&["verify", "shop", "-o", "json"]);
    let report = serde_json::Deserializer::from_slice(&out.stdout).into_iter::<Value>().next();
    let report = report.unwrap_or_else(|| panic!("{}", said(&out))).unwrap();
    // Only the rows of this table are left out, because it is not replicated.
    let left_out = report["left_out"].as_array().unwrap().iter().map(|it| &it["object"]);
    assert_eq!(Vec::from_iter(left_out), ["app: d.t"], "{report:#}");
    let all = report["differences"].as_array().unwrap().iter();
    all.map(|it| it["object"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_changes_no_definition_and_each_real_change_is_named() {
    let Some(pair) = Pair::up("definitions", Sites::OnLoopback).await else { return };
    let (eu, us) = (pair.admin(EU).await, pair.admin(US).await);
    eu.batch_execute(OBJECTS).await.unwrap();
    let port = column(&eu, "SHOW port").await.remove(0);
    let dump = Command::new(format!("{}/pg_dump", programs().unwrap()))
        .args(["--schema-only", "-n", "d", "-h", "127.0.0.1", "-p", &port, "-U", "admin", "app"])
        .env("PGPASSWORD", &pair.rig.access.password)
        .output()
        .unwrap();
    assert!(dump.status.success(), "{}", said(&dump));
    let dump = String::from_utf8(dump.stdout).unwrap();
    let statements: Vec<_> = dump.lines().filter(|line| !line.starts_with('\\')).collect();
    us.batch_execute(&statements.join("\n")).await.unwrap();
    assert_eq!(differing(&pair), [""; 0]);

    for (change, _) in CHANGES {
        us.batch_execute(&format!("SET search_path = d; {change}")).await.unwrap();
    }
    let found = differing(&pair);
    for (_, object) in CHANGES {
        assert!(found.iter().any(|it| it.contains(object)), "{object}: {found:#?}");
    }
    assert!(found.len() < CHANGES.len() + 4, "the objects of the extension are listed: {found:#?}");
}

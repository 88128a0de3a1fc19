//! Tests the check that prepares a schema for an active-active pair. The SQL statements that it
//! suggests must run as printed and preserve the schema's meaning.

use regent_engine::postgres::dsn::DsnLogin;
use regent_engine::postgres::partitions::{
    SchemaCatalog, SchemaReport, TableNameError, TableWriteOwnership, check,
};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::rig::{Node, Rig};

const SHOP: &str = r#"DROP TABLE t; CREATE SCHEMA "Shop (eu)";
  CREATE TABLE schema_migrations (version text);
  CREATE TABLE currencies (code text PRIMARY KEY);
  CREATE TABLE users (id bigserial PRIMARY KEY, email text UNIQUE, nick text, gone bool DEFAULT false);
  CREATE UNIQUE INDEX "nick ("")" ON users (lower(nick || ')') DESC) INCLUDE (email) WHERE NOT gone;
  CREATE TABLE coupons (code text PRIMARY KEY);
  CREATE TABLE profiles (id bigint PRIMARY KEY REFERENCES users ON DELETE CASCADE);
  CREATE TABLE events (id uuid DEFAULT gen_random_uuid(), at date, PRIMARY KEY (id, at))
    PARTITION BY RANGE (at);
  CREATE TABLE events_all PARTITION OF events DEFAULT;
  CREATE TABLE "Shop (eu)"."order's" (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    "user" bigint REFERENCES users ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED,
    coupon text REFERENCES coupons MATCH FULL ON DELETE SET NULL, currency text REFERENCES currencies);
  CREATE TABLE docs (id serial PRIMARY KEY, owner int REFERENCES users ON DELETE CASCADE,
    editor int REFERENCES users);
  CREATE SEQUENCE invoice_numbers;
  CREATE VIEW orders AS SELECT * FROM "Shop (eu)"."order's";
  INSERT INTO users VALUES (100, 'a', 'A'); INSERT INTO coupons VALUES ('x');
  INSERT INTO docs VALUES (2147483647, 100, 100);
  INSERT INTO orders ("user", coupon) VALUES (100, 'x'), (100, NULL)"#;

async fn shop(rig: &Rig) -> (Node, Client) {
    let node = rig.primary("a").await;
    let app = node.app(rig).await;
    let unknown = if node.pg.programs().version < 15 { "ON DELETE SET NULL" } else { "\0" };
    app.batch_execute(&SHOP.replace(unknown, "")).await.unwrap();
    (node, app)
}

async fn catalog(rig: &Rig, node: &Node) -> SchemaCatalog {
    let dsn =
        format!("host=127.0.0.1 port={} user=app dbname=app connect_timeout=20", node.options.port);
    let login = DsnLogin::new(&dsn, None, |_| Some(rig.password.reveal().to_owned())).unwrap();
    SchemaCatalog::read(login, "part").await.unwrap()
}

async fn report(rig: &Rig, node: &Node) -> SchemaReport {
    check(&catalog(rig, node).await, &["currencies".to_owned()], &[]).unwrap()
}

async fn run(app: &Client, sql: &str) {
    app.batch_execute(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
}

async fn text(app: &Client, sql: &str) -> String {
    app.query_one(sql, &[]).await.unwrap().get(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_script_leaves_nothing_to_find_rewrites_no_table_and_keeps_names_and_meanings() {
    const KEPT: &str = "SELECT (SELECT array_agg(conname ORDER BY conname) FROM pg_constraint
      WHERE contype IN ('p', 'u', 'f'))::text || pg_relation_filenode('users')";
    let rig = Rig::new();
    let (node, app) = shop(&rig).await;
    let (before, found) = (text(&app, KEPT).await, report(&rig, &node).await);
    assert_eq!(found.tables["public.schema_migrations"], (TableWriteOwnership::Local, Vec::new()));
    assert_eq!(found.tables["public.currencies"], (TableWriteOwnership::Shared, Vec::new()));
    assert_eq!(found.server.iter().any(|it| it.rule == "version"), node.pg.programs().version < 17);
    assert_eq!(found.server.iter().filter(|it| it.rule == "sequence").count(), 1);
    for statement in found.fix_script().unwrap() {
        run(&app, statement).await;
        // Other tests load the disk meanwhile. The lab `database::partitions` keeps the timeouts.
        run(&app, "RESET ALL").await;
    }
    assert_eq!(report(&rig, &node).await.findings().next(), None);
    assert_eq!(text(&app, KEPT).await, before);

    let other = "INSERT INTO users (email, nick, part) VALUES ('a', 'a', 2) RETURNING id::text";
    assert_eq!(text(&app, other).await, "113", "the next number of the first site above all rows");
    assert_eq!(
        text(&app, "INSERT INTO users (nick, gone) VALUES ('a', true) RETURNING id::text").await,
        "129"
    );
    for (sql, state) in [
        ("INSERT INTO users (email) VALUES ('a')", SqlState::UNIQUE_VIOLATION),
        ("INSERT INTO users (nick) VALUES ('a')", SqlState::UNIQUE_VIOLATION),
        ("INSERT INTO profiles VALUES (113)", SqlState::FOREIGN_KEY_VIOLATION),
    ] {
        assert_eq!(app.batch_execute(sql).await.unwrap_err().code(), Some(&state), "{sql}");
    }
    run(
        &app,
        "BEGIN; INSERT INTO orders (\"user\") VALUES (7); INSERT INTO users VALUES (7); COMMIT",
    )
    .await;
    if node.pg.programs().version >= 15 {
        run(&app, "DELETE FROM coupons").await;
    }
    run(&app, "DELETE FROM users WHERE id = 100").await;
    assert_eq!(text(&app, "SELECT array_agg(id)::text FROM orders").await, "{17}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_function_that_needs_a_search_path_is_named_and_the_script_gives_it_one() {
    const FUNCTIONS: &str = "CREATE SCHEMA lib; SET search_path = public, lib;
      CREATE FUNCTION lib.twice(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT 2 * $1';
      CREATE FUNCTION calls(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT Twice ($1)';
      CREATE FUNCTION nested(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT public.calls($1)';
      CREATE FUNCTION reads(int) RETURNS bool LANGUAGE plpgsql STABLE AS
        'BEGIN RETURN EXISTS (SELECT FROM users); END';
      CREATE DOMAIN plain AS int;
      CREATE FUNCTION casts(int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS 'BEGIN RETURN $1::plain; END';
      CREATE FUNCTION sound(users int) RETURNS int LANGUAGE sql IMMUTABLE AS $$ -- not twice(n)
        SELECT abs(lib.twice(length('twice(1)')::int)) WHERE 1 IS DISTINCT FROM users $$;
      CREATE FUNCTION pinned(int) RETURNS int LANGUAGE sql IMMUTABLE SET search_path = public, lib
        AS 'SELECT calls($1)';
      CREATE DOMAIN known AS int CHECK (reads(VALUE))";
    let rig = Rig::new();
    let (node, app) = shop(&rig).await;
    run(&app, FUNCTIONS).await;
    let key = "id uuid PRIMARY KEY DEFAULT gen_random_uuid(), part int NOT NULL DEFAULT 1";
    for (rest, named) in [
        (", n int CHECK (sound(n) + pinned(n) > 0))", None),
        (", n int, m int GENERATED ALWAYS AS (nested(n)) STORED)", Some("public.calls(integer)")),
        (", n int, m known[] DEFAULT ARRAY[1])", Some("public.reads(integer) refers to users")),
        (", n int); CREATE INDEX ON x (casts(n))", Some("public.casts(integer) refers to plain")),
    ] {
        run(&app, &format!("CREATE TABLE x ({key}{rest}")).await;
        let found = report(&rig, &node).await.tables.remove("public.x").unwrap().1;
        assert_eq!(found.len(), usize::from(named.is_some()), "{rest}: {found:?}");
        let arrives =
            "BEGIN; SET LOCAL search_path = ''; INSERT INTO public.x (n) VALUES (1); COMMIT";
        for (it, named) in found.iter().zip(named) {
            assert!(it.rule == "search_path" && it.problem.starts_with(named), "{it:?}");
            node.app(&rig).await.batch_execute(arrives).await.unwrap_err();
            run(&app, it.fix_statements().next().unwrap()).await;
        }
        run(&node.app(&rig).await, arrives).await;
        assert_eq!(report(&rig, &node).await.tables["public.x"].1, []);
        run(&app, "DROP TABLE x").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_that_is_interrupted_anywhere_is_finished_by_the_next_one() {
    let rig = Rig::new();
    let (node, app) = shop(&rig).await;
    let whole = report(&rig, &node).await;
    let whole: Vec<_> =
        whole.fix_script().unwrap().into_iter().filter(|it| !it.starts_with("SET")).collect();
    for (done, statement) in whole.iter().enumerate() {
        let rest = report(&rig, &node).await;
        let mut rest = rest.fix_script().unwrap();
        // A second validation does nothing.
        let counts = |it: &&str| !it.starts_with("SET") && !it.contains("VALIDATE");
        rest.retain(counts);
        assert_eq!(rest, whole[done..].iter().copied().filter(counts).collect::<Vec<_>>());
        if statement.contains("(email, part)") {
            // A build that is cancelled leaves an invalid index.
            let writer = node.app(&rig).await;
            run(&writer, "BEGIN; UPDATE users SET gone = false").await;
            run(&app, "SET lock_timeout = 50").await;
            app.batch_execute(statement).await.unwrap_err();
            run(&writer, "ROLLBACK").await;
            run(&app, "RESET lock_timeout").await;
            let again = report(&rig, &node).await;
            let again = again.fix_script().unwrap();
            assert!(
                again[1].starts_with("DROP INDEX CONCURRENTLY") && again[2] == *statement,
                "{again:?}"
            );
            run(&app, again[1]).await;
        }
        run(&app, statement).await;
    }
    assert_eq!(report(&rig, &node).await.findings().next(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_problem_that_no_quick_statement_fixes_is_left_to_operators_without_a_script() {
    let rig = Rig::new();
    let (node, app) = shop(&rig).await;
    let key = "id bigserial PRIMARY KEY";
    let trigger =
        "BEFORE UPDATE ON x FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()";
    for (rule, table) in [
        ("primary_key", "(n int)".to_owned()),
        ("primary_key", format!("({key} DEFERRABLE)")),
        ("column", format!("({key}, part text NOT NULL)")),
        ("column", format!("({key}, part int)")),
        ("column", format!("({key}, part int NOT NULL GENERATED ALWAYS AS (1) STORED)")),
        (
            "primary_key",
            "(id serial) PARTITION BY LIST (id);
              CREATE TABLE y PARTITION OF x (PRIMARY KEY (id)) DEFAULT"
                .to_owned(),
        ),
        (
            "replica_identity",
            format!(
                "({key}) PARTITION BY LIST (id);
              CREATE UNLOGGED TABLE y PARTITION OF x DEFAULT"
            ),
        ),
        ("column", format!("({key}); CREATE PUBLICATION feed FOR TABLE x")),
        ("sequence", format!("({key}); ALTER SEQUENCE x_id_seq MAXVALUE 999999")),
        ("inheritance", format!("({key}) INHERITS (schema_migrations)")),
        ("trigger", format!("({key}); CREATE TRIGGER zzz {trigger}")),
        (
            "trigger",
            format!("({key}); CREATE TRIGGER a {trigger}; ALTER TABLE x ENABLE ALWAYS TRIGGER a"),
        ),
        ("sequence", "(id smallserial PRIMARY KEY)".to_owned()),
        ("sequence", format!("({key}); ALTER SEQUENCE x_id_seq INCREMENT 50")),
        ("unique", "(id bigint PRIMARY KEY)".to_owned()),
        ("unique", format!("({key}, n int UNIQUE DEFERRABLE)")),
        ("unique", format!("({key}, at tsrange, EXCLUDE USING gist (at WITH &&))")),
        (
            "unique",
            format!(
                "({key}, n int) PARTITION BY LIST (id); CREATE TABLE y PARTITION OF x (UNIQUE (n)) DEFAULT"
            ),
        ),
        (
            "unique",
            "(code text PRIMARY KEY, n int); CREATE VIEW y AS SELECT n FROM x GROUP BY code"
                .to_owned(),
        ),
        ("foreign_key", format!("({key}, u bigint REFERENCES users ON UPDATE SET NULL)")),
        ("foreign_key", format!("({key}, u bigint REFERENCES users, part int NOT NULL)")),
        ("foreign_key", "(u bigint REFERENCES users); ALTER TABLE x SET UNLOGGED".to_owned()),
    ] {
        run(&app, &format!("CREATE TABLE x {table}")).await;
        let found = report(&rig, &node).await;
        let manual =
            found.findings().filter(|(_, it)| it.needs_manual_fix()).map(|(of, it)| (of, it.rule));
        assert_eq!(manual.collect::<Vec<_>>(), [("public.x", rule)], "{table}");
        assert_eq!(found.fix_script(), None);
        run(&app, "DROP TABLE x CASCADE").await;
    }

    run(
        &app,
        "CREATE FUNCTION rm(part int) RETURNS void LANGUAGE sql
         AS 'DELETE FROM docs WHERE id = part'",
    )
    .await;
    assert_eq!(report(&rig, &node).await.fix_script(), None);

    run(&app, "CREATE TABLE \"Shop (eu)\".users ()").await;
    let catalog = catalog(&rig, &node).await;
    let refused =
        |name: &str| check(&catalog, &[name.to_owned()], &["coupons".to_owned()]).unwrap_err();
    assert!(matches!(refused("user"), TableNameError::Unknown(_)));
    assert!(matches!(refused("users"), TableNameError::Ambiguous(_)));
    assert!(matches!(refused("public.coupons"), TableNameError::Local(_)));
}

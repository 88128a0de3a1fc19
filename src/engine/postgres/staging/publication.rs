//! SQL for the objects that a logical upgrade creates in each database of the primary. None of them
//! may make an application's statement fail.
//!
//! PostgreSQL rejects updates of a published table without a key, and `SET UNLOGGED` on a published
//! table. So the publication lists the existing tables, and an event trigger removes a table from
//! it when a migration requires that. Under the upgrade verification rule (R9), an unlisted table
//! aborts the upgrade, whether or not a trigger saw it.

/// SQL condition for the tables whose rows the copy must receive.
const IS_LOGGED_TABLE: &str = "relkind = 'r' AND relpersistence = 'p' AND c.oid >= 16384";
/// SQL condition that the table `c` has a replica identity, so that its updates can be published.
const HAS_IDENTITY: &str = "(relreplident = 'f' OR EXISTS (SELECT FROM pg_index
  WHERE indrelid = c.oid AND indimmediate AND indisvalid
    AND (indisreplident AND relreplident = 'i' OR indisprimary AND relreplident = 'd')))";
const IS_PUBLISHED: &str = "EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = c.oid
  AND prpubid = (SELECT oid FROM pg_publication WHERE pubname = 'regent_upgrade'))";

/// `FROM` clause for the application's event triggers that fire even with
/// `session_replication_role = replica`.
const APPLICATION_TRIGGERS: &str =
    "FROM pg_event_trigger WHERE evtenabled IN ('A', 'R') AND evtname !~ '^regent_upgrade'";
const DISABLE_TRIGGERS_SQL: &str =
    "concat(string_agg(format('ALTER EVENT TRIGGER %I DISABLE;', evtname), ''))";
const ENABLE_TRIGGERS_SQL: &str =
    "concat(string_agg(format('ALTER EVENT TRIGGER %I ENABLE %s;', evtname,
  CASE evtenabled WHEN 'A' THEN 'ALWAYS' ELSE 'REPLICA' END), ''))";

/// Creates the upgrade's schema and publication. The table is readable by everyone, because
/// `pg_dump` locks each table and the database owner must still be able to run it.
const CREATE_SCHEMA_SQL: &str = "CREATE SCHEMA regent_upgrade;
CREATE TABLE regent_upgrade.event (what text NOT NULL, is_mark boolean NOT NULL DEFAULT false);
GRANT USAGE ON SCHEMA regent_upgrade TO PUBLIC;
GRANT SELECT ON regent_upgrade.event TO PUBLIC;
CREATE PUBLICATION regent_upgrade FOR TABLE regent_upgrade.event";
const DROP_TRIGGERS: &str = "DROP EVENT TRIGGER IF EXISTS regent_upgrade_start;
DROP EVENT TRIGGER IF EXISTS regent_upgrade_drop;
DROP EVENT TRIGGER IF EXISTS regent_upgrade_end";
pub(super) const DROP_SCHEMA: &str = "DROP SCHEMA IF EXISTS regent_upgrade CASCADE";

/// Wraps statements in a transaction in which the application's event triggers do not fire. Those
/// that the replica role does not suppress are disabled and enabled again within the transaction,
/// so other sessions never see them disabled.
pub(super) fn without_event_triggers(statements: &str) -> String {
    format!(
        "BEGIN;
         SELECT {DISABLE_TRIGGERS_SQL} AS off, {ENABLE_TRIGGERS_SQL} AS again {APPLICATION_TRIGGERS} \\gset
         :off
         {statements};
         :again
         COMMIT;
"
    )
}

/// Returns the SQL that creates the event triggers. Before a statement, only its text shows which
/// table it affects. Afterwards, that table is among those that the session has locked. The
/// exception handler covers a statement that began before [`remove`].
fn create_triggers_sql() -> String {
    format!(
        r"CREATE FUNCTION regent_upgrade.note() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $$
DECLARE said text; freed text; was text := current_setting('session_replication_role');
BEGIN
  IF tg_event = 'sql_drop' THEN
    INSERT INTO regent_upgrade.event SELECT concat(tg_tag, ' ', object_identity)
      FROM pg_event_trigger_dropped_objects() WHERE original AND NOT is_temporary;
  ELSIF tg_event = 'ddl_command_end' THEN
    INSERT INTO regent_upgrade.event SELECT concat(command_tag, ' ', object_identity)
      FROM pg_event_trigger_ddl_commands() WHERE schema_name IS DISTINCT FROM 'pg_temp';
  END IF;
  IF tg_event = 'ddl_command_start' THEN
    GET DIAGNOSTICS said = PG_CONTEXT;
    said := lower(concat(current_query(), ' ', said));
    IF said ~ '\mset\s+unlogged\M' THEN
      SELECT string_agg(format('ONLY %s', c.oid::regclass), ', ') INTO freed FROM pg_class c
        WHERE relkind = 'r' AND pg_has_role(session_user, relowner, 'MEMBER') AND {IS_PUBLISHED}
          AND said ~ concat('(^|\W)', regexp_replace(lower(relname), '\W', '.+', 'g'), '\W');
    END IF;
  ELSIF FOUND AND tg_tag <> 'ALTER PUBLICATION' THEN
    SELECT string_agg(format('ONLY %s', c.oid::regclass), ', ') INTO freed FROM pg_class c
      WHERE c.oid IN (SELECT relation FROM pg_locks WHERE pid = pg_backend_pid())
        AND relnamespace <> 'regent_upgrade'::regnamespace AND {IS_PUBLISHED} AND NOT {HAS_IDENTITY};
  END IF;
  IF freed IS NOT NULL THEN
    SET LOCAL session_replication_role = replica;
    EXECUTE 'ALTER PUBLICATION regent_upgrade DROP TABLE ' || freed;
    PERFORM set_config('session_replication_role', was, true);
  END IF;
EXCEPTION WHEN undefined_table OR undefined_object OR invalid_schema_name THEN NULL;
END $$;
CREATE EVENT TRIGGER regent_upgrade_start ON ddl_command_start WHEN TAG IN ('ALTER TABLE')
  EXECUTE FUNCTION regent_upgrade.note();
CREATE EVENT TRIGGER regent_upgrade_drop ON sql_drop EXECUTE FUNCTION regent_upgrade.note();
CREATE EVENT TRIGGER regent_upgrade_end ON ddl_command_end EXECUTE FUNCTION regent_upgrade.note();
ALTER EVENT TRIGGER regent_upgrade_start ENABLE ALWAYS;
ALTER EVENT TRIGGER regent_upgrade_drop ENABLE ALWAYS;
ALTER EVENT TRIGGER regent_upgrade_end ENABLE ALWAYS"
    )
}

/// Returns the script that publishes a database. Each table is added in its own transaction,
/// because holding several table locks could deadlock with the application.
pub(super) fn create() -> String {
    let add = format!(
        "DO $$ DECLARE tab regclass; off text; again text; BEGIN
           FOR tab IN SELECT c.oid FROM pg_class c WHERE {IS_LOGGED_TABLE} AND {HAS_IDENTITY} LOOP
             SELECT {DISABLE_TRIGGERS_SQL}, {ENABLE_TRIGGERS_SQL} INTO off, again {APPLICATION_TRIGGERS};
             EXECUTE format('%s ALTER PUBLICATION regent_upgrade ADD TABLE ONLY %s; %s', off, tab, again);
             COMMIT;
           END LOOP;
         END $$;
"
    );
    [without_event_triggers(CREATE_SCHEMA_SQL), add, without_event_triggers(&create_triggers_sql())]
        .concat()
}

/// Returns the script that drops the event triggers and the publication. The triggers are dropped
/// first in their own transaction, so that no application statement waits inside one for an object
/// being dropped.
pub(super) fn unpublish() -> String {
    without_event_triggers(DROP_TRIGGERS)
        + &without_event_triggers("DROP PUBLICATION IF EXISTS regent_upgrade")
}

/// Returns the script that drops the event triggers, the publication and the schema.
pub(super) fn remove() -> String {
    unpublish() + &without_event_triggers(DROP_SCHEMA)
}

/// Returns the script that lists changes that replication cannot deliver to the copy.
pub(super) fn unreplicated_changes_sql() -> String {
    format!(
        "SELECT 'the schema was changed: ' || what FROM regent_upgrade.event WHERE NOT is_mark
           ORDER BY what LIKE 'ALTER PUBLICATION%' LIMIT 1;
         SELECT format('the schema was changed: table %s is not replicated', c.oid::regclass)
           FROM pg_class c WHERE {IS_LOGGED_TABLE} AND NOT {IS_PUBLISHED} LIMIT 1;
         SELECT 'a large object was made' FROM pg_largeobject_metadata LIMIT 1;
"
    )
}

//! What a logical upgrade keeps in each database of the primary. None of it may fail a statement of the
//! application.
//!
//! PostgreSQL refuses updates of a published table without a key, and `SET UNLOGGED` of a listed one. So the
//! publication lists the tables that exist, and an event trigger takes a table off that list when a migration
//! needs it. A table that is not listed aborts the upgrade (protocol.md R9), whether or not a trigger saw it.

/// The tables whose rows the copy must get.
const IS_LOGGED_TABLE: &str = "relkind = 'r' AND relpersistence = 'p' AND c.oid >= 16384";
/// Whether an update of the table `c` can be published.
const HAS_IDENTITY: &str = "(relreplident = 'f' OR EXISTS (SELECT FROM pg_index
  WHERE indrelid = c.oid AND indimmediate AND indisvalid
    AND (indisreplident AND relreplident = 'i' OR indisprimary AND relreplident = 'd')))";
const IS_PUBLISHED: &str = "EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = c.oid
  AND prpubid = (SELECT oid FROM pg_publication WHERE pubname = 'regent_upgrade'))";

/// The application's event triggers that fire in spite of the session's replica role.
const APPLICATION_TRIGGERS: &str =
    "FROM pg_event_trigger WHERE evtenabled IN ('A', 'R') AND evtname !~ '^regent_upgrade'";
const DISABLE_TRIGGERS_SQL: &str =
    "concat(string_agg(format('ALTER EVENT TRIGGER %I DISABLE;', evtname), ''))";
const ENABLE_TRIGGERS_SQL: &str =
    "concat(string_agg(format('ALTER EVENT TRIGGER %I ENABLE %s;', evtname,
  CASE evtenabled WHEN 'A' THEN 'ALWAYS' ELSE 'REPLICA' END), ''))";

/// The owner of a database must still be able to dump it, and `pg_dump` locks each table.
const CREATE_SCHEMA_SQL: &str = "CREATE SCHEMA regent_upgrade;
CREATE TABLE regent_upgrade.event (what text NOT NULL, is_mark boolean NOT NULL DEFAULT false);
GRANT USAGE ON SCHEMA regent_upgrade TO PUBLIC;
GRANT SELECT ON regent_upgrade.event TO PUBLIC;
CREATE PUBLICATION regent_upgrade FOR TABLE regent_upgrade.event";
const DROP_TRIGGERS: &str = "DROP EVENT TRIGGER IF EXISTS regent_upgrade_start;
DROP EVENT TRIGGER IF EXISTS regent_upgrade_drop;
DROP EVENT TRIGGER IF EXISTS regent_upgrade_end";
pub(super) const DROP_SCHEMA: &str = "DROP SCHEMA IF EXISTS regent_upgrade CASCADE";

/// One transaction with these statements. The session's replica role keeps the application's event triggers
/// from firing, except those that are enabled for that role. Others never see these as disabled.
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

/// The event triggers. Before a statement only its text tells which table it means. After it, that table is
/// one of those that the session has locked. The handler is for a statement that began before [`remove`].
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

/// The script that publishes a database. Each table is added in a transaction of its own: one that held the
/// locks of several could deadlock with the application.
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

/// The script that removes triggers and publication. The triggers go first and alone, so that no statement
/// of the application waits in one for an object that is being dropped.
pub(super) fn unpublish() -> String {
    without_event_triggers(DROP_TRIGGERS)
        + &without_event_triggers("DROP PUBLICATION IF EXISTS regent_upgrade")
}

/// The script that removes all of it.
pub(super) fn remove() -> String {
    unpublish() + &without_event_triggers(DROP_SCHEMA)
}

/// The script that prints the changes which the copy will never get.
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

-- What a site keeps to notice migrations. Each `regent partitions add` runs this file, so it may be repeated.
-- It only adds to schema.sql: an agent of an earlier release does not know these objects, and goes on working.

-- The tables that hold replicated rows, each with the facts on which equal rows rest. `filled` has the columns
-- that a migration has filled from a default, which each site computes for itself.
CREATE OR REPLACE VIEW regent.leaves AS
  SELECT c.oid AS id, format('%I.%I', nspname, relname) AS name, relfilenode AS file,
    ARRAY(SELECT concat_ws(' ', attnum, attname, atttypid, atttypmod) FROM pg_attribute
        WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
      UNION SELECT concat(e.oid, ' ', enumlabel) FROM pg_attribute JOIN pg_enum e ON enumtypid = atttypid
        WHERE attrelid = c.oid
      UNION SELECT format('%I.%I', nspname, relname)) AS facts,
    ARRAY(SELECT concat_ws(' ', attnum, attname, atttypid, atttypmod) FROM pg_attribute
      WHERE attrelid = c.oid AND atthasmissing AND NOT attisdropped) AS filled
  FROM regent.tables t, LATERAL (SELECT t.id AS leaf UNION SELECT relid FROM pg_partition_tree(t.id)) tree
  JOIN pg_class c ON c.oid = leaf AND relkind = 'r' JOIN pg_namespace n ON n.oid = relnamespace;

-- The facts of each leaf when its rows were last found equal in both sites.
CREATE TABLE IF NOT EXISTS regent.compared (id oid PRIMARY KEY, facts text[] NOT NULL);

CREATE OR REPLACE VIEW regent.uncompared AS
  SELECT l.* FROM regent.leaves l LEFT JOIN regent.compared was USING (id)
  WHERE was.id IS NULL OR NOT (l.facts @> was.facts AND was.facts @> l.filled);

-- ALTER TYPE ... USING can change each row and no fact. Replication carries none of that.
CREATE OR REPLACE FUNCTION regent.note_rewrite() RETURNS event_trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  DELETE FROM regent.compared WHERE id = pg_event_trigger_table_rewrite_oid();
END $$;
DO $$ BEGIN
  IF NOT EXISTS (SELECT FROM pg_event_trigger WHERE evtname = 'regent_rewrite') THEN
    CREATE EVENT TRIGGER regent_rewrite ON table_rewrite EXECUTE FUNCTION regent.note_rewrite();
  END IF;
END $$;
ALTER EVENT TRIGGER regent_rewrite ENABLE ALWAYS;

-- The remainder of this site's numbers, for the script of `regent partitions check`.
CREATE OR REPLACE FUNCTION regent.remainder() RETURNS integer LANGUAGE sql STABLE
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS 'SELECT number FROM regent.site';

-- The sequences of replicated tables that may draw the other site's numbers.
CREATE OR REPLACE FUNCTION regent.stray_sequences() RETURNS TABLE (id regclass, sequence regclass)
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE step bigint; last bigint; me integer := regent.remainder();
BEGIN
  FOR id, sequence, step IN SELECT DISTINCT t.id, seqrelid::regclass, seqincrement
    FROM regent.tables t JOIN pg_attribute a ON attrelid = t.id AND attnum > 0
    LEFT JOIN pg_attrdef d ON (adrelid, adnum) = (attrelid, attnum)
    CROSS JOIN LATERAL (
      SELECT refobjid FROM pg_depend WHERE (classid, objid) = (d.tableoid, d.oid)
      UNION ALL SELECT objid FROM pg_depend
        WHERE (refclassid, refobjid, refobjsubid, deptype) = ('pg_class'::regclass, attrelid, attnum::int, 'i')
    ) used (oid) JOIN pg_sequence ON seqrelid = used.oid
  LOOP
    EXECUTE format('SELECT last_value FROM %s', sequence) INTO last;
    IF step <> 16 OR last % 16 <> me THEN RETURN NEXT; END IF;
  END LOOP;
END $$;

-- Each shared table, with the columns that divided tables refer to, and those that its triggers protect.
CREATE OR REPLACE VIEW regent.shared_keys AS
  SELECT id,
    ARRAY(SELECT DISTINCT unnest(confkey)::integer FROM pg_constraint WHERE confrelid = id
      AND conrelid IN (SELECT g.id FROM regent.guarded g WHERE NOT g.is_shared) ORDER BY 1) AS wanted,
    ARRAY(SELECT DISTINCT refobjsubid FROM pg_trigger t JOIN pg_depend ON (classid, objid) = (t.tableoid, t.oid)
      WHERE (tgrelid, tgname, tgenabled) = (id, 'regent_keeps_keys', 'O') AND refobjsubid > 0
        AND EXISTS (SELECT FROM pg_trigger WHERE (tgrelid, tgname, tgenabled) = (id, 'regent_keeps_rows', 'O'))
      ORDER BY 1) AS kept
  FROM regent.tables WHERE is_shared;

-- As regent.unguarded, for what a migration has outdated. A row without a name is about the whole database.
CREATE OR REPLACE VIEW regent.outdated AS
  SELECT name, 'a migration has changed it, and its rows are not compared yet' AS why FROM regent.uncompared
  UNION ALL
  SELECT id::text, 'divided tables refer to its rows, which nothing protects' FROM regent.shared_keys
  WHERE NOT kept @> wanted
  UNION ALL
  SELECT DISTINCT id::text, 'its sequence may draw the other site''s numbers' FROM regent.stray_sequences()
  UNION ALL
  SELECT NULL, 'large objects are not replicated: move them into bytea columns'
  WHERE EXISTS (SELECT FROM pg_largeobject_metadata);

-- Derives the guards of shared rows and the sequences from the schema again. Returns the tables that needed it.
CREATE OR REPLACE FUNCTION regent.renew() RETURNS SETOF text LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp AS $$
DECLARE it record;
BEGIN
  FOR it IN SELECT id FROM regent.shared_keys WHERE kept <> wanted LOOP
    EXECUTE format('DROP TRIGGER IF EXISTS regent_keeps_rows ON %s; DROP TRIGGER IF EXISTS regent_keeps_keys ON %1$s',
      it.id);
    PERFORM regent.guard_table(it.id, true, false, NULL);
    RETURN NEXT it.id::text;
  END LOOP;
  FOR it IN SELECT DISTINCT id FROM regent.stray_sequences() LOOP
    PERFORM regent.stride(it.id);
    RETURN NEXT it.id::text;
  END LOOP;
END $$;

SELECT regent.strip(it) FROM unnest('{regent.leaves, regent.compared, regent.uncompared, regent.shared_keys,
  regent.outdated}'::regclass[]) it;
REVOKE ALL ON FUNCTION regent.note_rewrite, regent.stray_sequences, regent.renew FROM PUBLIC;
GRANT EXECUTE ON FUNCTION regent.remainder TO PUBLIC;
GRANT EXECUTE ON FUNCTION regent.stray_sequences TO regent_agent, regent_link, regent_refill;
GRANT SELECT ON regent.outdated TO regent_agent, regent_link;

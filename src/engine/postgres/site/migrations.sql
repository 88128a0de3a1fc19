-- What a site keeps to notice migrations, and to load rows that an older schema has allowed. Each
-- `regent partitions add` runs this file, so it may be repeated.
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

-- The constraints that a refill has dropped, as the statements that bring them back. No row is ever committed.
CREATE TABLE IF NOT EXISTS regent.lifted (statement text NOT NULL);

-- Stored rows need not meet a constraint, but rows that are loaded must. Clients queue behind a statement that
-- waits for a table's lock, so this one gives up soon.
CREATE OR REPLACE FUNCTION regent.lift(id oid) RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET lock_timeout = '200ms' AS $$
DECLARE it record;
BEGIN
  SELECT conname, convalidated, pg_get_constraintdef(oid) AS definition,
      obj_description(oid, 'pg_constraint') AS comment,
      CASE conrelid WHEN 0 THEN 'DOMAIN' ELSE 'TABLE' END AS kind,
      CASE conrelid WHEN 0 THEN contypid::regtype::text ELSE conrelid::regclass::text END AS name
    INTO STRICT it FROM pg_constraint WHERE oid = lift.id AND contype IN ('c', 'n')
      AND (conrelid = 0 OR coalesce(pg_partition_root(conrelid), conrelid) IN (SELECT t.id FROM regent.tables t));
  INSERT INTO regent.lifted VALUES (
    format('ALTER %s %s ADD CONSTRAINT %I %s %s;', it.kind, it.name, it.conname, it.definition,
      CASE WHEN it.convalidated THEN 'NOT VALID' END) ||
    format('COMMENT ON CONSTRAINT %I ON %s %s IS %L', it.conname, nullif(it.kind, 'TABLE'), it.name, it.comment));
  EXECUTE format('ALTER %s %s DROP CONSTRAINT %I', it.kind, it.name, it.conname);
END $$;

CREATE OR REPLACE FUNCTION regent.put_back() RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE statement text;
BEGIN
  FOR statement IN DELETE FROM regent.lifted l RETURNING l.statement LOOP EXECUTE statement; END LOOP;
END $$;

-- A refill compares rows in a temporary table, and updates those that differ.
DO $$ DECLARE tab regclass; BEGIN
  FOR tab IN SELECT id FROM regent.tables WHERE NOT has_table_privilege('regent_refill', id, 'UPDATE') LOOP
    EXECUTE format('GRANT UPDATE ON %s TO regent_refill', tab);
  END LOOP;
  IF NOT has_database_privilege('regent_refill', current_database(), 'TEMPORARY') THEN
    EXECUTE format('GRANT TEMPORARY ON DATABASE %I TO regent_refill', current_database());
  END IF;
END $$;

SELECT regent.strip(it) FROM unnest('{regent.leaves, regent.compared, regent.uncompared, regent.shared_keys,
  regent.outdated, regent.lifted}'::regclass[]) it;
REVOKE ALL ON FUNCTION regent.note_rewrite, regent.stray_sequences, regent.renew FROM PUBLIC;
-- ALTER DEFAULT PRIVILEGES may have given these to any role.
DO $$ DECLARE it record; BEGIN
  FOR it IN SELECT oid::regprocedure AS name, grantee FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
    WHERE oid IN ('regent.lift'::regproc, 'regent.put_back'::regproc) AND grantee <> proowner
  LOOP
    EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %s', it.name,
      CASE it.grantee WHEN 0 THEN 'PUBLIC' ELSE it.grantee::regrole::text END);
  END LOOP;
END $$;
GRANT EXECUTE ON FUNCTION regent.lift, regent.put_back TO regent_refill;
GRANT EXECUTE ON FUNCTION regent.remainder TO PUBLIC;
GRANT EXECUTE ON FUNCTION regent.stray_sequences TO regent_agent, regent_link, regent_refill;
GRANT SELECT ON regent.outdated TO regent_agent, regent_link;

-- What a site keeps in the application's database. A superuser runs it once, through `regent partitions add`.
-- :column stands for the quoted name of the partition column. `regent.site.format` is the version of all this.
--
-- The agent is no superuser. It calls the functions with SECURITY DEFINER for what only a superuser may do.

DO $$ BEGIN
  IF to_regrole('regent_link') IS NULL THEN CREATE ROLE regent_link; END IF;
  IF to_regrole('regent_refill') IS NULL THEN CREATE ROLE regent_refill; END IF;
  IF pg_replication_origin_oid('regent_refill') IS NULL THEN
    PERFORM pg_replication_origin_create('regent_refill');
  END IF;
  EXECUTE format('GRANT CONNECT ON DATABASE %I TO regent_agent, regent_link', current_database());
END $$;
-- The other site reads as regent_link. The agent takes the role regent_refill to load what it has read.
ALTER ROLE regent_link LOGIN REPLICATION BYPASSRLS NOSUPERUSER CONNECTION LIMIT -1 VALID UNTIL 'infinity';
ALTER ROLE regent_refill NOLOGIN BYPASSRLS NOSUPERUSER;
GRANT pg_use_reserved_connections TO regent_link;
GRANT regent_refill TO regent_agent WITH INHERIT FALSE;
GRANT SET ON PARAMETER session_replication_role TO regent_refill;

CREATE SCHEMA regent;

CREATE TABLE regent.site (
  only_row    boolean PRIMARY KEY DEFAULT true CHECK (only_row),
  format      integer NOT NULL DEFAULT 1,
  pair        text    NOT NULL,
  name        text    NOT NULL,
  number      integer NOT NULL,                -- 1 or 2: the remainder of its sequences' numbers
  part_column text    NOT NULL,                -- quoted
  is_whole    boolean NOT NULL,                -- it has been filled, and has not been given up since
  is_ready    boolean NOT NULL DEFAULT false,  -- the first tables are all guarded
  locals      text[]  NOT NULL DEFAULT '{}',   -- tables that are not replicated, on purpose
  incarnation bigint  NOT NULL DEFAULT 0,      -- the epoch of the newest order
  revision    bigint  NOT NULL DEFAULT 0,
  timeline    bigint  NOT NULL DEFAULT 0,      -- of the server that the subscription names
  heard       pg_lsn  NOT NULL DEFAULT '0/0',  -- where the last subscription ended
  is_pledged  boolean NOT NULL DEFAULT false   -- it has given the other site up
);
CREATE TABLE regent.secret (password text NOT NULL);
CREATE TABLE regent.guarded (id regclass PRIMARY KEY, is_shared boolean NOT NULL);
CREATE TABLE regent.partition (
  value integer PRIMARY KEY, name text, owner text, incarnation bigint, revision bigint, is_open boolean,
  is_lacking boolean NOT NULL DEFAULT false    -- it was handed to this site, whose rows of it are too old
);
CREATE TYPE regent.gate AS (
  value integer, name text, owner text, incarnation bigint, revision bigint, is_open boolean, barrier bigint[]
);
-- The only replicated table of Regent's. Each site updates its own row, and commits arrive in order.
CREATE TABLE regent.beat (
  number integer PRIMARY KEY,
  boot bigint, at bigint,                      -- an instant on the clock of the site's primary
  echo_boot bigint, echo_at bigint,            -- the newest beat that it has of the other site
  barrier_incarnation bigint, barrier_revision bigint,
  commits bigint NOT NULL DEFAULT 0
);
INSERT INTO regent.beat (number) VALUES (1), (2);
CREATE PUBLICATION regent_out FOR TABLE regent.beat
  WITH (publish = 'insert, update, delete', publish_via_partition_root = true);

CREATE VIEW regent.tables AS
  SELECT id, is_shared, ARRAY(SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = id AND attnum > 0
    AND NOT attisdropped AND attgenerated = '' ORDER BY attname) AS columns
  FROM regent.guarded JOIN pg_publication_rel ON prrelid = id
  JOIN pg_publication p ON p.oid = prpubid AND pubname = 'regent_out';
CREATE VIEW regent.subscription AS
  SELECT s.oid, subslotname::text AS slot, subenabled AS is_enabled,
    (SELECT min(pid) FROM pg_stat_subscription WHERE subid = s.oid) AS worker,
    ARRAY(SELECT id::text FROM regent.tables WHERE NOT EXISTS (SELECT FROM pg_subscription_rel
      WHERE (srsubid, srrelid, srsubstate) = (s.oid, id::oid, 'r')) ORDER BY 1) AS lacks
  FROM pg_subscription s JOIN pg_database d ON d.oid = subdbid
  WHERE subname = 'regent_in' AND datname = current_database();

-- The gate ------------------------------------------------------------------------------------------------

-- A gate is a sequence, because each transaction sees its newest value, whatever its snapshot. The shared lock
-- lasts until the commit is acknowledged, so the agent can wait for exactly the writers of one partition.
-- PostgreSQL puts this one expression in place of each call.
CREATE FUNCTION regent.is_shut(part integer) RETURNS boolean LANGUAGE sql VOLATILE RETURN
  CASE WHEN pg_try_advisory_xact_lock_shared(1380271, part)
       THEN pg_sequence_last_value(to_regclass('regent.gate_' || part::text)) IS NULL ELSE true END;

-- For backfills and jobs: WHERE regent.here(part).
CREATE FUNCTION regent.here(part integer) RETURNS boolean LANGUAGE sql VOLATILE RETURN NOT regent.is_shut(part);

CREATE FUNCTION regent.refuse(part integer, tab name) RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE it regent.partition; me text := (SELECT name FROM regent.site);
BEGIN
  SELECT * INTO it FROM regent.partition WHERE value = part;
  RAISE EXCEPTION USING ERRCODE = 'read_only_sql_transaction', TABLE = tab,
    MESSAGE = CASE
      WHEN it.name IS NULL THEN format('no partition has the value %s', coalesce(part::text, 'NULL'))
      WHEN it.owner <> me THEN format('partition %s is written in %s, not in %s', it.name, it.owner, me)
      ELSE format('partition %s takes no writes in %s now', it.name, me) END,
    HINT = 'Connect again by the route of that partition, and repeat the transaction.';
END $$;

-- A condition in the trigger's WHEN would be planned anew for each statement, at twice the price.
CREATE FUNCTION regent.guard() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF TG_OP OPERATOR(pg_catalog.=) 'INSERT' THEN
    IF NOT regent.is_shut(NEW.:column) THEN RETURN NEW; END IF;
  ELSIF regent.is_shut(OLD.:column) THEN
    PERFORM regent.refuse(OLD.:column, TG_TABLE_NAME);
  ELSIF TG_OP OPERATOR(pg_catalog.=) 'DELETE' THEN
    RETURN OLD;
  ELSIF OLD.:column OPERATOR(pg_catalog.=) NEW.:column OR NOT regent.is_shut(NEW.:column) THEN
    RETURN NEW;
  END IF;
  PERFORM regent.refuse(NEW.:column, TG_TABLE_NAME);
END $$;

CREATE FUNCTION regent.guard_shared() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF regent.is_shut(0) THEN PERFORM regent.refuse(0, TG_TABLE_NAME); END IF;
  IF TG_OP = 'DELETE' THEN RETURN OLD; END IF;
  RETURN NEW;
END $$;

-- A row that is written before both subscriptions know its table would never arrive.
CREATE FUNCTION regent.guard_new() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  RAISE EXCEPTION 'table % takes no writes until `regent partitions add` has finished', TG_TABLE_NAME
    USING ERRCODE = 'read_only_sql_transaction';
END $$;

CREATE FUNCTION regent.forbid() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  RAISE EXCEPTION '% of % is refused: %', TG_OP, TG_TABLE_NAME, TG_ARGV[0] USING ERRCODE = 'feature_not_supported';
END $$;

-- Records an order, and shuts the gates that it does not open. ROLLBACK does not undo setval, so the epoch is
-- checked first. Returns 'set', or why gates stay shut that the order wants open: 'unfit' or 'lacking'.
CREATE FUNCTION regent.obey(site text, inc bigint, rev bigint, is_closed boolean, gates regent.gate[]) RETURNS text
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE me regent.site; may_open boolean; held bigint[]; lacking integer[];
BEGIN
  SELECT * INTO me FROM regent.site FOR UPDATE;
  IF (inc, rev) < (me.incarnation, me.revision) THEN
    RAISE EXCEPTION 'order %.% is older than %.%, which this site has obeyed', inc, rev, me.incarnation, me.revision;
  END IF;
  -- The first site goes on writing between its installation and its first owners.
  IF me.revision = 0 AND gates[1].owner IS NULL AND NOT is_closed THEN RETURN 'set'; END IF;
  may_open := me.is_whole AND me.name = site;
  UPDATE regent.site SET incarnation = inc, revision = rev;
  -- A failover with an approved loss can take away what the former owner has handed over.
  SELECT ARRAY[coalesce(barrier_incarnation, 0), coalesce(barrier_revision, 0)] INTO held
    FROM regent.beat WHERE number <> me.number;
  lacking := ARRAY(SELECT value FROM unnest(gates) g LEFT JOIN regent.partition was USING (value)
    WHERE g.owner = site AND barrier > '{0, 0}' AND CASE
      WHEN was.owner = site AND ARRAY[was.incarnation, was.revision] > barrier THEN was.is_lacking
      ELSE held < barrier END);
  UPDATE regent.partition SET is_open = false WHERE is_open AND value NOT IN
    (SELECT value FROM unnest(gates) WHERE is_open AND may_open);
  INSERT INTO regent.partition AS was
    SELECT value, name, owner, incarnation, revision, is_open AND may_open AND value <> ALL (lacking),
      value = ANY (lacking) FROM unnest(gates) WHERE owner IS NOT NULL
    ON CONFLICT (value) DO UPDATE SET name = excluded.name, owner = excluded.owner, is_open = excluded.is_open,
      incarnation = excluded.incarnation, revision = excluded.revision, is_lacking = excluded.is_lacking
      WHERE was IS DISTINCT FROM excluded;
  PERFORM regent.set_gates(false);
  RETURN CASE WHEN NOT may_open AND EXISTS (SELECT FROM unnest(gates) WHERE is_open) THEN 'unfit'
    WHEN lacking <> '{}' THEN 'lacking' ELSE 'set' END;
END $$;

-- Takes back the rights that ALTER DEFAULT PRIVILEGES has given on new objects of this schema.
CREATE FUNCTION regent.strip(tab regclass) RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp AS $$
DECLARE it record;
BEGIN
  FOR it IN SELECT DISTINCT 'TABLE ' || oid::regclass AS object, grantee FROM pg_class, aclexplode(relacl)
      WHERE relnamespace = 'regent'::regnamespace AND oid = coalesce(tab, oid) AND grantee <> relowner
    UNION SELECT 'FUNCTION ' || oid::regprocedure, grantee FROM pg_proc, aclexplode(proacl)
      WHERE pronamespace = 'regent'::regnamespace AND tab IS NULL AND grantee <> proowner
    UNION SELECT 'SCHEMA regent', grantee FROM pg_namespace, aclexplode(nspacl)
      WHERE nspname = 'regent' AND tab IS NULL AND grantee <> nspowner
  LOOP
    EXECUTE format('REVOKE ALL ON %s FROM %s', it.object,
      CASE it.grantee WHEN 0 THEN 'PUBLIC' ELSE it.grantee::regrole::text END);
  END LOOP;
END $$;

-- Puts the gates that regent.partition has as open, or those that it has as shut, into that state.
CREATE FUNCTION regent.set_gates(open boolean) RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp AS $$
DECLARE gate text;
BEGIN
  FOR gate IN SELECT 'regent.gate_' || value FROM regent.partition WHERE is_open = open LOOP
    IF to_regclass(gate) IS NULL THEN
      EXECUTE 'CREATE SEQUENCE ' || gate;
      PERFORM regent.strip(gate::regclass);
      EXECUTE format('GRANT SELECT ON SEQUENCE %s TO PUBLIC', gate);
    END IF;
    IF (pg_sequence_last_value(gate::regclass) IS NOT NULL) <> open THEN PERFORM setval(gate, 1, open); END IF;
  END LOOP;
END $$;

-- A transaction of its own, after that of `obey`: no write may be committed before the record of its owner.
CREATE FUNCTION regent.open_gates(inc bigint, rev bigint) RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF NOT EXISTS (SELECT FROM regent.partition
      WHERE is_open AND pg_sequence_last_value(to_regclass('regent.gate_' || value)) IS NULL) THEN RETURN; END IF;
  PERFORM FROM regent.site WHERE (incarnation, revision) = (inc, rev) FOR UPDATE;
  IF NOT FOUND THEN RAISE EXCEPTION 'order %.% is not the newest', inc, rev; END IF;
  PERFORM regent.set_gates(true);
END $$;

-- A prepared transaction has no pid.
CREATE FUNCTION regent.writers(part integer) RETURNS TABLE (pid integer) LANGUAGE sql
BEGIN ATOMIC
  SELECT pid FROM pg_locks WHERE (locktype, classid, objid, objsubid) = ('advisory', 1380271, part::oid, 2)
    AND granted AND database = (SELECT oid FROM pg_database WHERE datname = current_database());
END;

-- Returns when a partition with a shut gate has no writer, with the number of sessions that it has ended.
CREATE FUNCTION regent.drain(part integer, ms integer) RETURNS bigint LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE ended bigint := 0;
BEGIN
  PERFORM set_config('lock_timeout', ms::text, true);
  BEGIN
    PERFORM pg_advisory_xact_lock(1380271, part);
  EXCEPTION WHEN lock_not_available THEN
    IF EXISTS (SELECT FROM regent.writers(part) WHERE pid IS NULL) THEN
      RAISE EXCEPTION 'a prepared transaction has written the partition: commit it or roll it back';
    END IF;
    SELECT count(pg_terminate_backend(pid)) INTO ended FROM regent.writers(part);
    PERFORM set_config('lock_timeout', '1s', true);
    PERFORM pg_advisory_xact_lock(1380271, part);
  END;
  RETURN ended;
END $$;

-- Tables ----------------------------------------------------------------------------------------------------

-- Runs a query of one number with the rights of the table's owner. Its plan can call functions of that owner.
CREATE FUNCTION regent.as_owner(tab regclass, query text) RETURNS bigint LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp AS $$
DECLARE found bigint;
BEGIN
  EXECUTE format('CREATE FUNCTION regent.peek() RETURNS bigint LANGUAGE plpgsql SECURITY DEFINER AS %L;
    ALTER FUNCTION regent.peek OWNER TO %s', format('BEGIN RETURN (%s); END', query),
    (SELECT relowner::regrole FROM pg_class WHERE oid = tab));
  EXECUTE 'SELECT regent.peek()' INTO found;
  RAISE SQLSTATE 'RG001';
-- The rollback undoes the function, and any setting that it has changed.
EXCEPTION WHEN SQLSTATE 'RG001' THEN RETURN found;
END $$;

-- Gives each sequence of a table this site's own numbers, above all of these that the table has.
CREATE FUNCTION regent.stride(tab regclass) RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp AS $$
DECLARE it record; me integer := (SELECT number FROM regent.site); highest bigint; last bigint; is_called boolean;
BEGIN
  FOR it IN SELECT DISTINCT attname, seqrelid::regclass AS sequence, seqmax,
      atttypid IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype) AS is_integer
    FROM pg_attribute a LEFT JOIN pg_attrdef d ON (adrelid, adnum) = (attrelid, attnum)
    JOIN pg_depend p ON (p.classid, p.objid) = (d.tableoid, d.oid)
      OR (p.refclassid, p.refobjid, p.refobjsubid, p.deptype) = ('pg_class'::regclass, attrelid, attnum::int, 'i')
    JOIN pg_sequence ON seqrelid = CASE WHEN p.deptype = 'i' THEN p.objid ELSE p.refobjid END
    WHERE attrelid = tab AND attnum > 0 AND seqincrement = 16
  LOOP
    highest := NULL;
    -- A row near the end of the range is a marker, and must not use the sequence up.
    IF it.is_integer THEN
      highest := regent.as_owner(tab, format('SELECT max(t.%I) FROM %s t WHERE t.%1$I %% 16 = %3$s AND t.%1$I < %4$s',
        it.attname, tab, me, it.seqmax / 4));
    END IF;
    EXECUTE format('SELECT last_value, is_called FROM %s', it.sequence) INTO last, is_called;
    IF last % 16 <> me OR highest > last OR highest = last AND NOT is_called THEN
      -- ALTER SEQUENCE holds nextval back until the commit.
      EXECUTE format('ALTER SEQUENCE %s INCREMENT BY 16', it.sequence);
      EXECUTE format('SELECT setval(tableoid, (greatest(last_value, $1) / 16 + 1) * 16 + $2, false) FROM %s',
        it.sequence) USING highest, me;
    END IF;
  END LOOP;
END $$;

-- Guards and publishes a table. `home` replaces a default of 1 in its partition column.
CREATE FUNCTION regent.guard_table(tab regclass, is_shared boolean, is_new boolean, home integer) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE leaf regclass; keys text[]; part text := (SELECT part_column FROM regent.site);
BEGIN
  -- BEFORE triggers fire in the order of their names, and the guard must see the final row.
  EXECUTE format('CREATE OR REPLACE TRIGGER zz_regent_guard BEFORE INSERT OR UPDATE OR DELETE ON %s
    FOR EACH ROW EXECUTE FUNCTION regent.%s()', tab,
    CASE WHEN is_new THEN 'guard_new' WHEN is_shared THEN 'guard_shared' ELSE 'guard' END);
  IF is_new AND regent.as_owner(tab, format('SELECT 1 FROM %s LIMIT 1', tab)) = 1 THEN
    RAISE EXCEPTION 'table % has got rows meanwhile', tab;
  END IF;
  FOR leaf IN SELECT tab UNION SELECT relid FROM pg_partition_tree(tab) LOOP
    EXECUTE format('CREATE OR REPLACE TRIGGER regent_no_truncate BEFORE TRUNCATE ON %s EXECUTE FUNCTION
      regent.forbid(%L)', leaf, 'it would take the rows of both sites');
    EXECUTE format('ALTER TABLE %s ENABLE TRIGGER zz_regent_guard, ENABLE TRIGGER regent_no_truncate', leaf);
  END LOOP;
  -- The other site may add a child of a shared row at this very moment.
  keys := ARRAY(SELECT DISTINCT quote_ident(attname) FROM pg_constraint
    JOIN pg_attribute ON attrelid = confrelid AND attnum = ANY (confkey)
    WHERE confrelid = tab AND conrelid IN (SELECT id FROM regent.guarded g WHERE NOT g.is_shared));
  IF is_shared AND keys <> '{}' THEN
    EXECUTE format('CREATE OR REPLACE TRIGGER regent_keeps_rows BEFORE DELETE ON %s FOR EACH ROW
      EXECUTE FUNCTION regent.forbid(%L)', tab, 'the other site may refer to the row');
    EXECUTE format('CREATE OR REPLACE TRIGGER regent_keeps_keys AFTER UPDATE ON %s FOR EACH ROW
      WHEN (ROW(OLD.%s)::text <> ROW(NEW.%s)::text) EXECUTE FUNCTION regent.forbid(%L)', tab,
      array_to_string(keys, ', OLD.'), array_to_string(keys, ', NEW.'), 'the other site may refer to the key');
  END IF;
  IF tab IN (SELECT id FROM regent.tables) THEN RETURN; END IF;
  IF NOT is_shared AND home IS NOT NULL AND EXISTS (SELECT FROM pg_attrdef JOIN pg_attribute ON (attrelid, attnum) =
      (adrelid, adnum) WHERE adrelid = tab AND quote_ident(attname) = part AND pg_get_expr(adbin, adrelid) = '1') THEN
    EXECUTE format('ALTER TABLE %s ALTER COLUMN %s SET DEFAULT %s', tab, part, home);
  END IF;
  PERFORM regent.stride(tab);
  EXECUTE format('GRANT USAGE ON SCHEMA %s TO regent_link, regent_refill; GRANT SELECT ON %s TO regent_link;
    GRANT SELECT, INSERT, DELETE ON %2$s TO regent_refill; ALTER PUBLICATION regent_out ADD TABLE %2$s',
    (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = tab), tab);
  INSERT INTO regent.guarded VALUES (tab, is_shared) ON CONFLICT (id) DO UPDATE SET is_shared = excluded.is_shared;
END $$;

-- The tables whose rows could be written in both sites, or could be missing in one.
CREATE VIEW regent.unguarded AS
  SELECT id::text AS name, 'its guard is missing or disabled' AS why FROM regent.tables
  WHERE EXISTS (SELECT FROM (SELECT id AS leaf UNION SELECT relid FROM pg_partition_tree(id)) tree
    WHERE 2 <> (SELECT count(*) FROM pg_trigger WHERE tgrelid = leaf AND tgenabled = 'O'
      AND tgname IN ('zz_regent_guard', 'regent_no_truncate') AND tgfoid <> 'regent.guard_new'::regproc))
  UNION ALL
  SELECT tgrelid::regclass::text, format('trigger %s runs after its guard, or for the other site''s rows', tgname)
  FROM pg_trigger WHERE NOT tgisinternal
    AND coalesce(pg_partition_root(tgrelid), tgrelid) IN (SELECT id FROM regent.tables)
    AND (tgenabled IN ('A', 'R') OR tgtype & 3 = 3 AND tgname > 'zz_regent_guard')
  UNION ALL
  SELECT id::text, 'FORCE ROW LEVEL SECURITY stops the other site''s changes' FROM regent.tables
  JOIN pg_class c ON c.oid = id JOIN pg_roles r ON r.oid = relowner
  WHERE relrowsecurity AND relforcerowsecurity AND NOT (rolbypassrls OR rolsuper)
  UNION ALL
  SELECT unnest(lacks), 'this site does not receive it' FROM regent.subscription
  UNION ALL
  SELECT c.oid::regclass::text, 'it is not replicated' FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  WHERE relkind IN ('r', 'p') AND NOT relispartition AND relpersistence = 'p' AND relname <> 'regent_drill_probe'
    AND nspname !~ '^(pg_.*|information_schema|regent)$' AND c.oid NOT IN (SELECT id FROM regent.tables)
    AND c.oid::regclass::text NOT IN (SELECT unnest(locals) FROM regent.site)
    AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (c.tableoid, c.oid, 'e'));

-- The receiving end of a stream ---------------------------------------------------------------------------

CREATE FUNCTION regent.position() RETURNS pg_lsn LANGUAGE sql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
  SELECT coalesce((SELECT pg_replication_origin_progress('pg_' || oid, false) FROM regent.subscription), heard)
  FROM regent.site
$$;

CREATE FUNCTION regent.deafen() RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF (SELECT is_enabled FROM regent.subscription) THEN ALTER SUBSCRIPTION regent_in DISABLE; END IF;
END $$;

-- A worker notices that it is disabled only between two transactions. Returns whether there was one.
CREATE FUNCTION regent.end_worker() RETURNS boolean LANGUAGE sql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
  SELECT count(pg_terminate_backend(worker)) > 0 FROM regent.subscription
$$;

CREATE FUNCTION regent.forget() RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF NOT EXISTS (SELECT FROM regent.subscription) THEN RETURN; END IF;
  UPDATE regent.site SET heard = regent.position();
  ALTER SUBSCRIPTION regent_in DISABLE;
  ALTER SUBSCRIPTION regent_in SET (slot_name = NONE);
  DROP SUBSCRIPTION regent_in;
END $$;

-- The password is in a file that the agent writes only when it has checked the server. So a promoted standby
-- hears nothing by itself. `ca` is empty without TLS.
CREATE FUNCTION regent.conninfo(host text, port integer, ca text) RETURNS text LANGUAGE sql
SET search_path = pg_catalog, pg_temp AS $$
  SELECT string_agg(format('%s=''%s''', key, replace(replace(value, '\', '\\'), '''', '\''')), ' ')
    || ' user=regent_link passfile=regent.link target_session_attrs=primary connect_timeout=5'
    || ' require_auth=scram-sha-256 keepalives_idle=5 keepalives_interval=1 tcp_user_timeout=10000'
  FROM (VALUES ('host', host), ('port', port::text), ('dbname', current_database()::text), ('sslrootcert', ca),
    ('sslmode', CASE WHEN ca = '' THEN 'prefer' ELSE 'verify-full' END)) words (key, value) WHERE value <> ''
$$;

CREATE FUNCTION regent.listen(host text, port integer, ca text, slot text, line bigint) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE it pg_subscription; conninfo text := regent.conninfo(host, port, ca);
BEGIN
  SELECT * INTO STRICT it FROM pg_subscription WHERE oid = (SELECT oid FROM regent.subscription);
  IF (it.subconninfo, it.subslotname::text, it.subenabled) IS NOT DISTINCT FROM (conninfo, slot, true) THEN
    RETURN;
  END IF;
  UPDATE regent.site SET timeline = line;
  EXECUTE format('ALTER SUBSCRIPTION regent_in CONNECTION %L', conninfo);
  EXECUTE format('ALTER SUBSCRIPTION regent_in SET (slot_name = %L)', slot);
  ALTER SUBSCRIPTION regent_in ENABLE;
END $$;

-- Without an origin the deletes of a refill would be sent to the owner of the rows.
CREATE FUNCTION regent.begin_refill() RETURNS void LANGUAGE sql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
  SELECT pg_replication_origin_session_setup('regent_refill')
$$;

-- The last statement of a refill. `loaded` is NULL for all partitions.
CREATE FUNCTION regent.end_refill(host text, port integer, ca text, slot text, line bigint, point pg_lsn,
  loaded integer[]) RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  -- After an error the agent enables it again, once a second. PostgreSQL would try ten times as often.
  EXECUTE format('CREATE SUBSCRIPTION regent_in CONNECTION %L PUBLICATION regent_out WITH (create_slot = false,
    slot_name = %L, copy_data = false, origin = none, failover = true, streaming = off, disable_on_error = true)',
    regent.conninfo(host, port, ca), slot);
  PERFORM pg_replication_origin_advance('pg_' || oid, point) FROM regent.subscription;
  PERFORM regent.stride(id) FROM regent.tables;
  UPDATE regent.site SET timeline = line, is_pledged = false, is_whole = is_whole OR loaded IS NULL;
  IF EXISTS (SELECT FROM regent.partition p JOIN regent.site s ON p.owner = s.name
      WHERE NOT is_lacking AND (loaded IS NULL OR value = ANY (loaded))) THEN
    RAISE EXCEPTION 'the refill would replace rows that this site owns';
  END IF;
  UPDATE regent.partition SET is_lacking = false WHERE is_lacking AND value = ANY (loaded);
END $$;

-- Ends the sessions that have kept the worker waiting while they idle for a second. Returns all that block it.
CREATE FUNCTION regent.unblock() RETURNS TABLE (pid integer, role text, is_ended boolean) LANGUAGE sql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
  SELECT a.pid, a.usename::text, CASE WHEN a.state LIKE 'idle in transaction%'
    AND a.state_change < clock_timestamp() - interval '1 s' THEN pg_terminate_backend(a.pid) ELSE false END
  FROM regent.subscription s JOIN pg_stat_activity a ON a.pid = ANY (pg_blocking_pids(s.worker))
$$;

-- The sending end -------------------------------------------------------------------------------------------

-- Drops the slots of the other site's primaries up to this epoch. One that runs on comes back for its slot.
CREATE FUNCTION regent.drop_slots(inc bigint, rev bigint, also_trailing boolean) RETURNS void LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE it record;
BEGIN
  FOR attempt IN 1..500 LOOP
    SELECT slot_name, active_pid INTO it FROM pg_replication_slots,
      regexp_match(slot_name, '^regent_site_(\d+)_(\d+)_\d+$') of
      WHERE (of[1]::bigint, of[2]::bigint) <= (inc, rev) OR also_trailing AND slot_name = 'regent_site_trailing';
    IF NOT FOUND THEN RETURN; END IF;
    IF it.active_pid IS NULL THEN
      PERFORM pg_drop_replication_slot(it.slot_name);
    ELSE
      PERFORM pg_terminate_backend(it.active_pid), pg_sleep(0.004);
    END IF;
  END LOOP;
  RAISE EXCEPTION 'slot % stays in use', it.slot_name;
END $$;

CREATE VIEW regent.slots AS SELECT slot_name::text AS name, confirmed_flush_lsn AS confirmed, failover
  FROM pg_replication_slots WHERE database = current_database() AND invalidation_reason IS NULL;

-- Moves the trailing slot to what the other site's sync set has. A missing one is made from `slot`.
-- Each move would add ten lines to the server's log. The agent logs the errors.
CREATE FUNCTION regent.trail(slot text, upto pg_lsn) RETURNS boolean LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET log_min_messages = fatal AS $$
BEGIN
  IF NOT EXISTS (SELECT FROM regent.slots WHERE name = 'regent_site_trailing') THEN
    PERFORM pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = 'regent_site_trailing';
    PERFORM pg_copy_logical_replication_slot(slot, 'regent_site_trailing');
  END IF;
  PERFORM pg_replication_slot_advance(name, upto) FROM regent.slots
    WHERE name = 'regent_site_trailing' AND confirmed < upto;
  -- A standby can keep its copy of a slot only after the slot has passed such a record.
  PERFORM pg_log_standby_snapshot();
  RETURN (SELECT failover FROM regent.slots WHERE name = 'regent_site_trailing');
END $$;

-- This site's own changes, from at most `after` on, as messages of pgoutput.
CREATE FUNCTION regent.unsent(after pg_lsn) RETURNS SETOF bytea LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  IF NOT EXISTS (SELECT FROM regent.slots WHERE name = 'regent_site_trailing' AND confirmed <= after) THEN
    RAISE EXCEPTION 'this server has no slot with the transactions after %', after USING HINT =
      'switch over to an instance that has one, or save a backup and run `regent partitions refill`';
  END IF;
  RETURN QUERY SELECT data FROM pg_logical_slot_peek_binary_changes('regent_site_trailing', NULL, NULL,
    'proto_version', '1', 'publication_names', 'regent_out', 'origin', 'none');
END $$;

SELECT regent.strip(NULL);
REVOKE ALL ON ALL FUNCTIONS IN SCHEMA regent FROM PUBLIC;
GRANT USAGE ON SCHEMA regent TO PUBLIC;
GRANT EXECUTE ON FUNCTION regent.is_shut, regent.here, regent.refuse, regent.guard, regent.guard_shared,
  regent.guard_new, regent.forbid TO PUBLIC;
GRANT SELECT ON regent.partition TO PUBLIC;
GRANT EXECUTE ON FUNCTION regent.obey, regent.open_gates, regent.writers, regent.drain, regent.position,
  regent.deafen, regent.end_worker, regent.forget, regent.listen, regent.begin_refill, regent.end_refill,
  regent.unblock, regent.drop_slots, regent.unsent TO regent_agent;
GRANT SELECT ON ALL TABLES IN SCHEMA regent TO regent_agent;
GRANT UPDATE ON regent.beat, regent.site TO regent_agent;
GRANT EXECUTE ON FUNCTION regent.drop_slots, regent.trail TO regent_link;
GRANT SELECT ON regent.site, regent.tables, regent.slots TO regent_link;

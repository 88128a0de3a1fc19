-- The functions that checks, domains, generated columns and indexes call for an arriving row, if their text names
-- a function, a table or a type that only a search path finds. PostgreSQL records no dependencies of such a
-- text, so its words are matched with the catalog. A function with a path of its own passes it to those it calls.
WITH RECURSIVE types (of, id) AS (
  SELECT attrelid, atttypid FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
    WHERE relkind IN ('r', 'p') AND NOT relispartition AND atttypid >= 16384 AND attnum > 0
  UNION SELECT of, part FROM types JOIN pg_type t ON t.oid = id, LATERAL (VALUES (typbasetype), (typelem)
    UNION ALL SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0) parts (part)
    WHERE part >= 16384
), callers (of, class, id) AS (
  SELECT conrelid, tableoid, oid FROM pg_constraint WHERE contype = 'c' AND conrelid <> 0
  UNION ALL SELECT of, k.tableoid, k.oid FROM types JOIN pg_constraint k ON contypid = id
  UNION ALL SELECT indrelid, 'pg_class'::regclass, indexrelid FROM pg_index
  UNION ALL SELECT adrelid, d.tableoid, d.oid FROM pg_attrdef d
    JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) WHERE attgenerated <> ''
), functions AS NOT MATERIALIZED (
  SELECT p.oid AS id, proname, pronamespace,
    regexp_replace(prosrc, $r$'[^']*'|--[^\n]*|/\*(?:[^*]|\*+[^*/])*\*+/$r$, ' ', 'g') AS body
  FROM pg_proc p JOIN pg_language l ON l.oid = prolang
  WHERE p.oid >= 16384 AND lanname IN ('sql', 'plpgsql')
    AND NOT EXISTS (SELECT FROM unnest(proconfig) it WHERE it LIKE 'search\_path=%')
), called (of, id) AS (
  SELECT coalesce(pg_partition_root(of), of), f.id FROM callers c
    JOIN pg_depend ON (classid, objid, refclassid) = (class, c.id, 'pg_proc'::regclass)
    JOIN functions f ON f.id = refobjid
  UNION SELECT of, next.id FROM called JOIN functions f USING (id), LATERAL (
      SELECT refobjid FROM pg_depend
        WHERE (classid, objid, refclassid) = ('pg_proc'::regclass, f.id, 'pg_proc'::regclass)
      UNION SELECT p.oid FROM regexp_matches(body, '(\w+)"?\s*\(', 'g') m
        JOIN pg_proc p ON proname IN (m[1]::name, lower(m[1])::name)
    ) calls (id) JOIN functions next ON next.id = calls.id
), words (id, kind, word) AS (
  SELECT DISTINCT id, kind, coalesce(m[1], lower(m[2]))::name FROM functions, (VALUES
      ('function', '(?<![."\w])(?:"([^"]+)"|(\w+))\s*\('),
      ('table', '(?<!distinct )\m(?:from|join)\s+(?:"([^"]+)"|(\w+)\M)(?!\s*[.(])'),
      ('type', '::\s*(?:"([^"]+)"|(\w+)\M)(?!\s*\.)')
    ) patterns (kind, pattern), regexp_matches(body, pattern, 'gi') m
  WHERE id IN (SELECT id FROM called)
), found AS (
  SELECT id, word, array_agg(DISTINCT space::regnamespace::text) AS spaces FROM words, LATERAL (
      SELECT pronamespace FROM pg_proc WHERE kind = 'function' AND proname = word
      UNION ALL SELECT relnamespace FROM pg_class WHERE kind = 'table' AND relname = word
      UNION ALL SELECT typnamespace FROM pg_type WHERE kind = 'type' AND typname = word
    ) homes (space)
  WHERE space::regnamespace::text !~ '^(pg_temp_.*|information_schema|regent)$'
  GROUP BY id, kind, word HAVING NOT bool_or(space = 'pg_catalog'::regnamespace)
)
-- The operators of extensions usually lie in `public`.
SELECT of::regclass::text AS of, id::regprocedure::text AS name, min(quote_ident(word)) AS word,
  CASE WHEN max(cardinality(spaces)) = 1 THEN concat_ws(', ',
    string_agg(DISTINCT nullif(spaces[1], 'public'), ', '), to_regnamespace('public'), 'pg_temp') END AS path
FROM called JOIN found USING (id) GROUP BY 1, 2 ORDER BY 2

//! Reads a database's schema from the system catalogs for the active-active schema check. Any role
//! may run these queries, and they read no table data.
//!
//! Names are quoted by the server and ready for use in a statement, unless a field is documented
//! otherwise.

use std::collections::BTreeMap;

use tokio_postgres::types::Type;
use tokio_postgres::{Client, Row};

use crate::error::SqlError;
use crate::postgres::connection::dsn::DsnLogin;
use crate::postgres::connection::link::get;

/// Increment of every sequence. Each site (half of an active-active pair) uses every 16th number,
/// which leaves numbers for more sites.
pub(super) const SEQUENCE_STRIDE: i64 = 16;

/// Starts the read-only transaction. With this `search_path` the server prints
/// schema-qualified names. The settings are local, so they do not leak through a pooler.
const BEGIN_SQL: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY;
  SET LOCAL search_path = pg_catalog; SET LOCAL lock_timeout = '5s'; SET LOCAL jit = off;
  SET LOCAL standard_conforming_strings = on; SET LOCAL quote_all_identifiers = off";

const SERVER_SQL: &str = "SELECT quote_ident($1) AS col, current_setting('wal_level') AS wal_level,
  current_setting('server_version_num')::int / 10000 AS version,
  EXISTS (SELECT FROM pg_largeobject_metadata) AS has_large_objects,
  EXISTS (SELECT FROM pg_proc WHERE (pronamespace, proname) = (to_regnamespace('regent'), 'remainder'))
    AS is_site,
  (SELECT min(oid::regproc::text) FROM pg_proc p WHERE $1 = ANY (proargnames) AND NOT EXISTS
    (SELECT FROM pg_depend WHERE (classid, objid) = (p.tableoid, p.oid) AND deptype = 'e')
    AND pronamespace <> 'pg_catalog'::regnamespace) AS namesake,
  ARRAY(SELECT c.oid::regclass::text FROM pg_sequence JOIN pg_class c ON c.oid = seqrelid
    WHERE seqincrement <> $2 AND relpersistence = 'p' AND relnamespace::regnamespace::text <> 'regent'
    AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid) = (c.tableoid, c.oid) AND deptype = 'e')
    ORDER BY 1) AS unstrided,
  ARRAY(SELECT subname::text FROM pg_subscription JOIN pg_database d ON d.oid = subdbid
        WHERE datname = current_database() AND subname <> 'regent_in' ORDER BY 1) AS subscriptions";

const TABLES_SQL: &str = "WITH nameless AS (SELECT oid FROM pg_class WHERE relkind IN ('r', 'p')
    AND relreplident IN ('n', 'i') AND oid NOT IN (SELECT indrelid FROM pg_index WHERE indisreplident)),
  published AS (SELECT c.oid FROM pg_publication_tables JOIN pg_namespace n ON nspname = schemaname
    JOIN pg_class c ON (relname, relnamespace) = (tablename, n.oid))
  SELECT c.oid::regclass::text AS name, relname::text AS bare,
  quote_ident(nspname) AS schema, relkind = 'p' AS has_leaves,
  c.oid IN (SELECT oid FROM nameless) AS lacks_identity,
  relreplident = 'f' AS has_full_identity,
  (SELECT min(quote_ident(attname)) FROM pg_attribute WHERE attrelid = c.oid AND attgenerated <> ''
    AND NOT attisdropped AND EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND attnum = ANY (indkey)
      AND (indisprimary OR indisreplident))) AS generated_key,
  relrowsecurity AND relforcerowsecurity
    AND relowner NOT IN (SELECT oid FROM pg_roles WHERE rolbypassrls OR rolsuper) AS forces_policies,
  c.oid IN (SELECT coalesce(pg_partition_root(oid), oid) FROM published) AS is_published,
  c.oid IN (SELECT prrelid FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid
    WHERE pubname = 'regent_out') AS is_replicated,
  EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND indimmediate AND indisvalid)
    AS has_primary_key,
  (SELECT min(relid::text) FROM pg_partition_tree(c.oid) JOIN pg_class l ON l.oid = relid
    WHERE level > 0 AND (l.relpersistence = 'u' OR l.oid IN (SELECT oid FROM nameless))) AS odd_leaf,
  relpersistence = 'u' OR EXISTS (SELECT FROM pg_depend
    WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e') AS is_local,
  relkind = 'r' AND EXISTS (SELECT FROM pg_inherits WHERE c.oid IN (inhrelid, inhparent)) AS inherits
  FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  WHERE relkind IN ('r', 'p') AND NOT relispartition
    AND nspname !~ '^(pg_.*|information_schema|regent)$' ORDER BY 1";

const COLUMNS_SQL: &str = r"SELECT attrelid::regclass::text AS of, quote_ident(attname) AS name,
  format_type(atttypid, NULL) AS type_name, attnotnull AS not_null, e.text = '1' AS defaults_to_one,
  attgenerated <> '' AS is_computed,
  NOT EXISTS (SELECT FROM pg_type t, pg_opclass WHERE t.oid = atttypid AND opcdefault AND (typtype <> 'b'
    OR opcintype IN (t.oid, typelem) OR opcintype IN (SELECT casttarget FROM pg_cast
      WHERE castsource IN (t.oid, typelem) AND (castmethod, castcontext) = ('b', 'i')))
    AND opcmethod IN (403, 405)) AS lacks_equality,
  attgenerated <> '' OR attidentity <> '' AS is_generated,
  e.text ~ '^(\w+\.)?(gen_random_uuid|uuid_generate_v(1|1mc|4)|uuidv[47])\(\)$' AS is_random,
  seqrelid::regclass::text AS sequence, CASE WHEN NOT seqcycle THEN seqincrement END AS increment,
  coalesce(seqmax, 0) AS most
  FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
  LEFT JOIN pg_attrdef d ON (adrelid, adnum) = (attrelid, attnum)
  CROSS JOIN LATERAL (SELECT coalesce(pg_get_expr(adbin, adrelid), '') AS text) e
  LEFT JOIN pg_sequence ON seqrelid = CASE
    WHEN attidentity <> '' THEN (SELECT min(objid) FROM pg_depend WHERE deptype = 'i'
      AND (classid, refclassid, refobjid, refobjsubid) = (c.tableoid, c.tableoid, attrelid, attnum))
    WHEN e.text ~ '^nextval\(.*::regclass\)$' THEN (SELECT min(refobjid) FROM pg_depend
      WHERE (classid, objid, refclassid) = (d.tableoid, d.oid, c.tableoid) AND refobjid <> attrelid) END
  WHERE relkind IN ('r', 'p') AND NOT relispartition AND relpersistence <> 't'
    AND attnum > 0 AND NOT attisdropped ORDER BY attnum";

/// Selects unique indexes and exclusion constraints. An index on a leaf partition is attributed to
/// the partitioned table, and an expression appears as a column with an empty name.
const UNIQUE_KEYS_SQL: &str = "SELECT coalesce(pg_partition_root(indrelid), indrelid)::regclass::text AS of,
  quote_ident(relname) AS name, indisprimary AS is_primary, indisexclusion AS is_exclusion,
  NOT indimmediate AS is_deferrable, indisvalid AS is_valid, indpred IS NOT NULL AS is_partial,
  k.oid IS NOT NULL AS is_constraint, indisreplident OR EXISTS (SELECT FROM pg_depend
    WHERE (refclassid, refobjid) = (k.tableoid, k.oid) AND deptype = 'n') AS is_needed,
  ARRAY(SELECT CASE WHEN coalesce(oprname, '=') = '=' AND attnum > 0 THEN quote_ident(attname) ELSE '' END
        FROM generate_series(1, indnkeyatts::int) n
        LEFT JOIN pg_attribute ON (attrelid, attnum) = (indrelid, indkey[n - 1])
        LEFT JOIN pg_operator o ON o.oid = conexclop[n] ORDER BY n) AS columns,
  pg_get_indexdef(indexrelid) AS definition,
  (SELECT quote_ident(spcname) FROM pg_tablespace WHERE oid = reltablespace) AS tablespace
  FROM pg_index JOIN pg_class c ON c.oid = indexrelid
  LEFT JOIN pg_constraint k ON conindid = indexrelid AND contype IN ('p', 'u', 'x')
  WHERE (indisunique OR indisexclusion) AND NOT relispartition AND relpersistence = 'p'
    AND relnamespace::regnamespace::text !~ '^pg_' ORDER BY relname";

/// `confdelsetcols` is read through JSON, because versions below 15 lack it.
const FOREIGN_KEYS_SQL: &str = "SELECT coalesce(pg_partition_root(conrelid), conrelid)::regclass::text AS of,
  coalesce(pg_partition_root(confrelid), confrelid)::regclass::text AS parent, quote_ident(conname) AS name,
  ARRAY(SELECT quote_ident(attname) FROM unnest(conkey) WITH ORDINALITY u (num, n)
        JOIN pg_attribute ON (attrelid, attnum) = (conrelid, num) ORDER BY n) AS columns,
  ARRAY(SELECT quote_ident(attname) FROM unnest(confkey) WITH ORDINALITY u (num, n)
        JOIN pg_attribute ON (attrelid, attnum) = (confrelid, num) ORDER BY n) AS parent_columns,
  ARRAY(SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = conrelid AND to_jsonb(attnum)
        <@ coalesce(nullif(to_jsonb(k) -> 'confdelsetcols', 'null'), to_jsonb(conkey))) AS cleared,
  confupdtype::text AS on_update, confdeltype::text AS on_delete, confmatchtype = 'f' AS matches_full,
  condeferrable AS is_deferrable, condeferred AS is_deferred, convalidated AS is_valid, k.oid::int8 AS rank,
  to_jsonb(k) @> '{\"conenforced\": false}' OR to_jsonb(k) @> '{\"conperiod\": true}' AS is_special
  FROM pg_constraint k WHERE contype = 'f' AND conparentid = 0 ORDER BY conname";

/// The two lowest bits of `tgtype` are FOR EACH ROW and BEFORE.
const TRIGGERS_SQL: &str =
    "SELECT DISTINCT coalesce(pg_partition_root(tgrelid), tgrelid)::regclass::text AS of,
  tgname::text AS bare, tgenabled IN ('A', 'R') AS fires_on_replica, tgtype & 3 = 3 AS is_before_row
  FROM pg_trigger WHERE NOT tgisinternal ORDER BY 2";

/// Selects the functions that run when a replicated row is applied and that use an unqualified
/// name, which needs a `search_path`.
const UNQUALIFIED_NAMES_SQL: &str = include_str!("pathless.sql");

/// A struct whose fields are the columns of a query.
macro_rules! record {
    ($(#[$doc:meta])* $name:ident { $($(#[$about:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$doc])*
        pub(super) struct $name { $($(#[$about])* pub $field: $type,)* }

        impl $name {
            fn of(row: &Row) -> Result<Self, SqlError> {
                Ok(Self { $($field: get(row, stringify!($field))?,)* })
            }
        }
    };
}

record! {
    /// Properties of the server and of the database as a whole.
    Server {
        /// Name of the column that holds each row's partition number.
        col: String,
        version: i32,
        wal_level: String,
        has_large_objects: bool,
        /// True if the function `regent.remainder` exists, so the database is already one half of
        /// an active-active pair.
        is_site: bool,
        /// A function with an argument that has the same name as the partition column, if any.
        namesake: Option<String>,
        /// The sequences whose increment is not `SEQUENCE_STRIDE`.
        unstrided: Vec<String>,
        subscriptions: Vec<String>,
    }
}

record! {
    /// The properties of a table itself, without its columns, keys and triggers.
    Relation {
        name: String,
        /// The table's name without schema or quotes.
        bare: String,
        schema: String,
        /// True if the table is declared with `PARTITION BY`.
        has_leaves: bool,
        lacks_identity: bool,
        has_full_identity: bool,
        /// A generated column in the table's primary key or replica identity, if any.
        generated_key: Option<String>,
        /// True if row-level security also applies to the table's owner.
        forces_policies: bool,
        has_primary_key: bool,
        /// A leaf partition that is unlogged or has no replica identity, if any.
        odd_leaf: Option<String>,
        is_published: bool,
        /// True if the table is already published to the other half of an active-active pair.
        is_replicated: bool,
        /// True if the table is unlogged or belongs to an extension.
        is_local: bool,
        inherits: bool,
    }
}

record! {
    /// A column, and where its default comes from.
    Column {
        name: String,
        type_name: String,
        not_null: bool,
        defaults_to_one: bool,
        is_generated: bool,
        /// True if the column is generated from other columns.
        is_computed: bool,
        lacks_equality: bool,
        is_random: bool,
        sequence: Option<String>,
        /// Increment of the column's sequence. `None` if there is no sequence, or if it cycles.
        increment: Option<i64>,
        /// Maximum value of the column's sequence, or 0 without a sequence.
        most: i64,
    }
}

record! {
    /// A unique index, or an exclusion constraint.
    Key {
        name: String,
        /// The columns that the key compares for equality.
        columns: Vec<String>,
        definition: String,
        tablespace: Option<String>,
        is_primary: bool,
        is_exclusion: bool,
        is_deferrable: bool,
        is_valid: bool,
        is_partial: bool,
        /// True if the key is the replica identity, or if a view's `GROUP BY` depends on it.
        is_needed: bool,
        is_constraint: bool,
    }
}

record! {
    /// A foreign key.
    Reference {
        name: String,
        parent: String,
        /// The constraint's OID, which gives the order of creation. Foreign keys fire in that
        /// order.
        rank: i64,
        columns: Vec<String>,
        parent_columns: Vec<String>,
        /// The columns that `ON DELETE SET` would set.
        cleared: Vec<String>,
        /// The `ON UPDATE` action as its one-letter code in `pg_constraint`. `on_delete` uses the
        /// same codes.
        on_update: String,
        on_delete: String,
        matches_full: bool,
        is_deferrable: bool,
        is_deferred: bool,
        is_valid: bool,
        /// True if the foreign key is `NOT ENFORCED` or has a `PERIOD`.
        is_special: bool,
    }
}

record! {
    /// A trigger of the application.
    Trigger {
        /// The trigger's name without quotes.
        bare: String,
        fires_on_replica: bool,
        is_before_row: bool,
    }
}

record! {
    /// A function that fails without a search path.
    Pathless {
        /// The function's name with its argument types.
        name: String,
        /// An unqualified name that occurs in the function's body.
        word: String,
        /// A `search_path` that resolves all unqualified names. `None` if one of them
        /// exists in several schemas.
        path: Option<String>,
    }
}

/// A table with its columns, keys, triggers and functions that depend on `search_path`.
pub(super) struct TableSchema {
    pub relation: Relation,
    pub columns: Vec<Column>,
    pub keys: Vec<Key>,
    pub foreign_keys: Vec<Reference>,
    pub triggers: Vec<Trigger>,
    pub path_dependent_functions: Vec<Pathless>,
}

impl TableSchema {
    pub fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|column| column.name == name)
    }
}

/// The schema of one database.
pub struct SchemaCatalog {
    pub(super) server: Server,
    pub(super) tables: BTreeMap<String, TableSchema>,
}

fn schema_read_error(source: tokio_postgres::Error) -> SqlError {
    SqlError::Statement { what: "read the schema", source }
}

/// Runs a query and groups its rows by table name.
async fn rows_by_table<T>(
    client: &Client,
    sql: &str,
    of: fn(&Row) -> Result<T, SqlError>,
) -> Result<BTreeMap<String, Vec<T>>, SqlError> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for row in client.query_typed(sql, &[]).await.map_err(schema_read_error)? {
        all.entry(get(&row, "of")?).or_default().push(of(&row)?);
    }
    Ok(all)
}

impl SchemaCatalog {
    /// Reads the schema. `column` is the name of the partition column.
    ///
    /// # Errors
    /// Fails if a query fails, for example because a migration keeps a table locked for 5 s.
    pub async fn read(login: DsnLogin, column: &str) -> Result<Self, SqlError> {
        let (client, _connection) =
            login.for_reading("regent partitions check").connect("").await?;
        Self::read_with(&client, column).await
    }

    /// True if `table` is already published to the other half of an active-active pair.
    pub(in crate::postgres) fn is_replicated(&self, table: &str) -> bool {
        self.tables.get(table).is_some_and(|table| table.relation.is_replicated)
    }

    pub(in crate::postgres) async fn read_with(
        client: &Client,
        column: &str,
    ) -> Result<Self, SqlError> {
        client.batch_execute(BEGIN_SQL).await.map_err(schema_read_error)?;
        let rows = client
            .query_typed(SERVER_SQL, &[(&column, Type::TEXT), (&SEQUENCE_STRIDE, Type::INT8)])
            .await
            .map_err(schema_read_error)?;
        let server = Server::of(rows.first().expect("a SELECT without FROM has one row"))?;
        let mut columns = rows_by_table(client, COLUMNS_SQL, Column::of).await?;
        let mut keys = rows_by_table(client, UNIQUE_KEYS_SQL, Key::of).await?;
        let mut references = rows_by_table(client, FOREIGN_KEYS_SQL, Reference::of).await?;
        let mut triggers = rows_by_table(client, TRIGGERS_SQL, Trigger::of).await?;
        let mut pathless = rows_by_table(client, UNQUALIFIED_NAMES_SQL, Pathless::of).await?;
        let mut tables = BTreeMap::new();
        for row in client.query_typed(TABLES_SQL, &[]).await.map_err(schema_read_error)? {
            let relation = Relation::of(&row)?;
            let table = TableSchema {
                columns: columns.remove(&relation.name).unwrap_or_default(),
                keys: keys.remove(&relation.name).unwrap_or_default(),
                foreign_keys: references.remove(&relation.name).unwrap_or_default(),
                triggers: triggers.remove(&relation.name).unwrap_or_default(),
                path_dependent_functions: pathless.remove(&relation.name).unwrap_or_default(),
                relation,
            };
            tables.insert(table.relation.name.clone(), table);
        }
        client.batch_execute("ROLLBACK").await.map_err(schema_read_error)?;
        Ok(Self { server, tables })
    }
}

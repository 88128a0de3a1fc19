//! Describes a set of keyed rows that must be equal on all servers, and builds the SQL that reads
//! it.
//!
//! The servers hash the rows themselves. Only checksums cross the network, plus the keys of the
//! parts whose checksums differ.

use regent_core::verify::DatabaseAspect;

/// A row's key: the text of each key column, as ASCII with the escapes of an `E''` literal.
/// Escaping is needed because a database can hold bytes that are not valid UTF-8.
pub(super) type RowKey = Vec<String>;

/// Number of buckets into which [`RowSplit::Buckets`] divides rows.
pub(super) const BUCKETS: i64 = 4_096;
/// Maximum number of columns hashed in one nested expression. Deeper nesting could exhaust the
/// server's stack.
const MAX_HASH_NESTING: usize = 50;
/// The key used when all rows of a table are compared as one unit.
const WHOLE_TABLE_KEY: &str = "0";
const INTEGER_TYPE_OIDS: [u32; 3] = [20, 21, 23];
/// Type OIDs of `text` and `varchar`. `bpchar` is excluded, because its cast to `text` drops
/// trailing spaces.
const TEXT_TYPE_OIDS: [u32; 2] = [25, 1043];
/// Type OIDs of dates, timestamps and UUIDs, whose native hash functions cover every bit and are
/// cheaper than hashing their text. Hash partitioning depends on these functions, so they never
/// change between versions. `numeric` is excluded, because its hash ignores the sign and the scale.
const NATIVE_HASH_TYPE_OIDS: [u32; 4] = [1082, 1114, 1184, 2950];

/// One column of a table's key.
#[derive(Clone, Debug)]
pub(super) struct KeyColumn {
    /// The column's name, already quoted for SQL.
    pub name: String,
    /// The schema of the type's operators, if the type comes from an extension.
    pub operator_schema: Option<String>,
}

/// How the rows are divided into parts.
#[derive(Clone, Debug)]
pub(super) enum RowSplit {
    /// By page ranges, which needs no index but works only for a physical copy. The key is `ctid`,
    /// or the page number if `is_whole` treats all rows of a page as one.
    Pages { table: String, is_whole: bool },
    /// By ranges of a unique key.
    Keys(Vec<KeyColumn>),
    /// By buckets of this 64-bit expression, whose value several rows may share. Each statement
    /// reads all rows.
    Buckets(String),
}

/// The SQL fragments for comparing one set of rows: a table, or a group of catalog entries.
#[derive(Clone, Debug)]
pub(super) struct RowListing {
    pub aspect: DatabaseAspect,
    /// The table's name for reports. It is empty for catalog entries, where each entry is a
    /// separate object identified by its label.
    pub object: String,
    pub from: String,
    pub split: RowSplit,
    /// True if an update changes a row's key, because the key is its `ctid` or its hash. See
    /// [`RowListing::grouped_listing`].
    pub updates_change_key: bool,
    /// SQL expression for a row's hash.
    pub hash: String,
    /// SQL expression that changes with each write of the row.
    pub version: String,
    /// SQL expression for a row's name in reports.
    pub label: String,
    /// SQL expression for the value that a report may show.
    pub shown: String,
    /// SQL expression for a row's size in bytes, used for the rate limit.
    pub bytes: String,
}

/// Returns the SQL that hashes a row, given its quoted column names and type OIDs. The hash depends
/// on no setting, collation or PostgreSQL version.
///
/// It calls output functions instead of casts, because a type's owner can define its casts.
/// Integers are mixed into the seed, because PostgreSQL's own `bigint` hash first folds the value
/// to 32 bits.
pub(super) fn row_hash_sql(columns: &[(String, u32)]) -> String {
    let link = |seed: String, (name, kind): &(String, u32)| match kind {
        _ if INTEGER_TYPE_OIDS.contains(kind) => {
            format!("hashint4extended(num_nulls({name}), {seed} # coalesce({name}, 0))")
        }
        _ if NATIVE_HASH_TYPE_OIDS.contains(kind) => {
            format!(
                "hashint4extended(num_nulls({name}), {seed} # hash_array_extended(ARRAY[{name}], 0))"
            )
        }
        _ if TEXT_TYPE_OIDS.contains(kind) => format!(
            "hashtextextended(coalesce({name}::text, '') COLLATE \"C\", {seed} # num_nulls({name}))"
        ),
        _ => format!("hashtextextended(concat({name}) COLLATE \"C\", {seed} # num_nulls({name}))"),
    };
    let chain = |(at, chunk): (usize, &[(String, u32)])| {
        chunk.iter().fold(format!("{}", 6_620_516_959_819_538_809 + at as i64), link)
    };
    let chains: Vec<_> = columns.chunks(MAX_HASH_NESTING).enumerate().map(chain).collect();
    if chains.is_empty() { "1::int8".to_owned() } else { format!("({})", chains.join(" # ")) }
}

impl KeyColumn {
    /// Returns SQL for the column as its base type, because PostgreSQL has no operators for a
    /// domain over an enum. The planner removes the `CASE`, so the index is still used.
    fn base_type_sql(&self) -> String {
        format!("CASE WHEN true THEN {} END", self.name)
    }

    /// Returns SQL for a literal of the column's type. A cast would run a domain's checks, and need
    /// a privilege on the type's schema.
    fn literal_sql(&self, text: &str) -> String {
        format!("CASE WHEN false THEN {} ELSE {} END", self.name, literal(text))
    }

    /// Returns the SQL condition that compares the column with the expression `other`, using
    /// `operator`.
    pub fn compare_to_expression(&self, operator: &str, other: &str) -> String {
        let schema = self.operator_schema.as_deref().unwrap_or("pg_catalog");
        format!("{} OPERATOR({schema}.{operator}) {other}", self.base_type_sql())
    }

    fn compare_to_literal(&self, operator: &str, text: &str) -> String {
        self.compare_to_expression(operator, &self.literal_sql(text))
    }
}

fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\'', "''"))
}

/// Returns SQL that converts a text expression to ASCII, escaping all other bytes.
fn escaped(text: &str) -> String {
    format!("encode(convert_to({text}, getdatabaseencoding()), 'escape')")
}

/// Returns SQL that makes a text expression safe to display. Encodings other than UTF8 and LATIN1
/// can contain bytes that map to no character, so those are escaped.
fn readable(text: &str) -> String {
    format!(
        "CASE WHEN getdatabaseencoding() IN ('UTF8', 'LATIN1') THEN {text} ELSE {} END",
        escaped(text)
    )
}

pub(super) fn column_list(columns: &[KeyColumn]) -> String {
    columns.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// Returns the SQL expression for a row's [`RowKey`].
pub(super) fn key_sql(columns: &[KeyColumn]) -> String {
    let all: Vec<_> = columns.iter().map(|it| escaped(&format!("concat({})", it.name))).collect();
    format!("ARRAY[{}]", all.join(", "))
}

/// Returns the SQL condition that a row's key is greater than `key`. A row comparison uses one
/// operator for all columns, so a key with an extension type is compared column by column.
pub(super) fn key_after_sql(columns: &[KeyColumn], key: &RowKey) -> String {
    if columns.iter().all(|it| it.operator_schema.is_none()) {
        let both =
            columns.iter().zip(key).map(|(it, text)| (it.base_type_sql(), it.literal_sql(text)));
        let (plain, values): (Vec<_>, Vec<_>) = both.unzip();
        return format!("({}) > ({})", plain.join(", "), values.join(", "));
    }
    let step = |rest: String, (column, value): (&KeyColumn, &String)| {
        format!(
            "{} AND ({} OR {rest})",
            column.compare_to_literal(">=", value),
            column.compare_to_literal(">", value)
        )
    };
    columns.iter().zip(key).rev().fold("false".to_owned(), step)
}

/// Returns the SQL condition that a row's key is at most `key`. The first term gives the index scan
/// an upper bound.
pub(super) fn key_up_to_sql(columns: &[KeyColumn], key: &RowKey) -> String {
    format!(
        "{} AND NOT ({})",
        columns[0].compare_to_literal("<=", &key[0]),
        key_after_sql(columns, key)
    )
}

impl RowListing {
    /// Returns true if every statement has to read all rows.
    pub fn requires_full_scan(&self) -> bool {
        matches!(self.split, RowSplit::Buckets(_))
    }

    /// Returns the select list with the columns `count`, `sum` and `bytes` for one part. The sums
    /// do not depend on the row order.
    pub fn checksum_columns(&self) -> String {
        let Self { hash, bytes, .. } = self;
        format!(
            "count(*) AS count, coalesce(sum({hash}), 0)::text AS sum, coalesce(sum({bytes}), \
              0)::int8 AS bytes"
        )
    }

    /// Returns the query for `key`, `hash`, `version`, `label` and `shown` of the rows that meet
    /// `condition`.
    pub fn rows_sql(&self, condition: &str) -> String {
        let Self { from, hash, version, label, shown, .. } = self;
        let one = |key: String| {
            format!(
                "SELECT {key} AS key, {hash} AS hash, {version} AS version, {label} AS label,
                   {shown} AS shown FROM {from} WHERE {condition}"
            )
        };
        let all = match &self.split {
            RowSplit::Pages { .. } => one("ARRAY[ctid::text]".to_owned()),
            RowSplit::Keys(columns) => one(key_sql(columns)),
            RowSplit::Buckets(key) => format!(
                "SELECT ARRAY[key::text] AS key, (sum(hash) % {})::int8 AS hash, \
                  sum(version)::int8 AS version,
                   min(label) AS label, min(shown) AS shown FROM ({}) alike GROUP BY alike.key",
                i64::MAX,
                one(key.clone())
            ),
        };
        let (label, shown) = (readable("label"), readable("shown"));
        format!("SELECT key, hash, version, {label} AS label, {shown} AS shown FROM ({all}) listed")
    }

    /// Returns the query for `key`, `hash`, `version`, `label` and `shown` of the rows with these
    /// keys.
    pub fn rows_by_key_sql(&self, keys: &[&RowKey]) -> String {
        let first = || keys.iter().map(|key| literal(&key[0])).collect::<Vec<_>>().join(", ");
        self.rows_sql(&match &self.split {
            RowSplit::Pages { is_whole: true, .. } => return self.page_hashes_sql(&first()),
            RowSplit::Pages { .. } => format!("ctid = ANY (ARRAY[{}]::tid[])", first()),
            RowSplit::Buckets(key) => format!("{key} = ANY (ARRAY[{}]::int8[])", first()),
            RowSplit::Keys(columns) => {
                let one = |key: &&RowKey| {
                    let tests = columns
                        .iter()
                        .zip(*key)
                        .map(|(it, value)| it.compare_to_literal("=", value));
                    tests.collect::<Vec<_>>().join(" AND ")
                };
                keys.iter().map(one).collect::<Vec<_>>().join(" OR ")
            }
        })
    }

    /// Returns the query that hashes each listed page as one row. It scans each page separately,
    /// because an `OR` of ranges would read the whole table.
    fn page_hashes_sql(&self, numbers: &str) -> String {
        let Self { from, hash, version, .. } = self;
        format!(
            "SELECT ARRAY[number::text] AS key, hash, version, concat('page ', number) AS label,
               NULL::text AS shown FROM unnest(ARRAY[{numbers}]::int8[]) pages (number),
             LATERAL (SELECT (sum({hash}) % {})::int8 AS hash, sum({version})::int8 AS version FROM {from}
               WHERE ctid >= format('(%s,0)', pages.number)::tid
                 AND ctid < format('(%s,0)', pages.number + 1)::tid HAVING count(*) > 0) page",
            i64::MAX
        )
    }

    /// Returns a coarser listing that treats each group of rows as one row, or `None` if updates do
    /// not change keys. It is needed because an updated row's old key disappears on every server,
    /// which does not prove that the row is equal.
    ///
    /// On a standby the group is the page: replay reuses unchanged bytes of the old row version
    /// only within a page, and a row that moves to another page comes entirely from the WAL.
    /// Without pages or a key, the group is the whole table.
    pub fn grouped_listing(&self) -> Option<Self> {
        let split = match &self.split {
            _ if !self.updates_change_key => return None,
            RowSplit::Pages { table, .. } => {
                RowSplit::Pages { table: table.clone(), is_whole: true }
            }
            _ => RowSplit::Buckets(WHOLE_TABLE_KEY.to_owned()),
        };
        Some(Self { split, updates_change_key: false, ..self.clone() })
    }

    /// Returns the key of the group that contains this row in [`Self::grouped_listing`].
    pub fn group_key(key: &RowKey) -> RowKey {
        let page = key[0].strip_prefix('(').and_then(|it| it.split_once(','));
        vec![page.map_or(WHOLE_TABLE_KEY, |(page, _)| page).to_owned()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_with_the_type_of_an_extension_names_each_operator_with_its_schema() {
        let plain = KeyColumn { name: "tenant".to_owned(), operator_schema: None };
        let email =
            KeyColumn { name: "email".to_owned(), operator_schema: Some("public".to_owned()) };
        let key = vec!["7".to_owned(), r"o'h\344ra".to_owned()];
        let sql = key_after_sql(&[plain.clone(), plain.clone()], &key);
        assert!(sql.contains(") > (") && sql.contains(r"E'o''h\344ra'"), "{sql}");
        let sql = key_after_sql(&[plain, email], &key);
        for operator in ["pg_catalog.>=", "pg_catalog.>", "public.>=", "public.>"] {
            assert!(sql.contains(&format!("OPERATOR({operator})")), "{sql}");
        }
    }
}

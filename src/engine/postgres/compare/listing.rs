//! A set of keyed rows that must be the same on each server, and the SQL that reads it.
//!
//! The servers hash the rows. Only sums cross the network, and the keys of parts whose sums differ.

use regent_core::verify::DatabaseAspect;

/// The key of a row: the text of each of its columns, as ASCII with the escapes of an `E''` literal. A
/// database can hold bytes that UTF-8 does not have.
pub(super) type RowKey = Vec<String>;

/// The parts into which [`Split::Buckets`] divides rows.
pub(super) const BUCKETS: i64 = 4_096;
/// So many columns are hashed in one nested expression. A deeper one could exhaust the server's stack.
const MAX_HASH_NESTING: usize = 50;
/// The key that all rows of a table share.
const WHOLE_TABLE_KEY: &str = "0";
const INTEGER_TYPE_OIDS: [u32; 3] = [20, 21, 23];
/// `text` and `varchar`. The cast of a `bpchar` to `text` would drop its trailing blanks.
const TEXT_TYPE_OIDS: [u32; 2] = [25, 1043];
/// Dates, timestamps and UUIDs: their own hashes are cheaper than their texts, and see each bit. That of
/// `numeric` ignores the sign and the scale. Hash partitions rest on these functions, so no version changes
/// them.
const NATIVE_HASH_TYPE_OIDS: [u32; 4] = [1082, 1114, 1184, 2950];

/// A column of a key.
#[derive(Clone, Debug)]
pub(super) struct KeyColumn {
    /// Quoted.
    pub name: String,
    /// For a type of an extension: the schema of its operators.
    pub operator_schema: Option<String>,
}

/// How the rows are divided into parts.
#[derive(Clone, Debug)]
pub(super) enum RowSplit {
    /// By ranges of pages, which only a physical copy shares. It reads no index. The key is `ctid`, or the
    /// number of a page if all its rows count as one.
    Pages { table: String, is_whole: bool },
    /// By ranges of a unique key.
    Keys(Vec<KeyColumn>),
    /// By this 64-bit expression, which several rows may share. Each statement reads all rows.
    Buckets(String),
}

/// The rows of a table, or the entries of catalogs.
#[derive(Clone, Debug)]
pub(super) struct RowListing {
    pub aspect: DatabaseAspect,
    /// The table, for people; empty: each entry is an object of its own, and its label names it.
    pub object: String,
    pub from: String,
    pub split: RowSplit,
    /// Each update gives a row another key: its place, or its hash. See [`Listing::homes`].
    pub updates_change_key: bool,
    /// The expression of a row's hash.
    pub hash: String,
    /// An expression that changes with each write of the row.
    pub version: String,
    /// The expression of a row's name for people, and of the value that a report may show.
    pub label: String,
    pub shown: String,
    /// The expression of a row's bytes, for the limit of the rate.
    pub bytes: String,
}

/// The hash of a row with these quoted columns and types. It depends on no setting, collation or version.
///
/// Only output functions are called, because the owner of a type can define its casts. An integer goes into
/// the seed: PostgreSQL's own hash of a `bigint` folds it to 32 bits first.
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
    /// The column as its base type. PostgreSQL has no operators for a domain over an enum. The planner
    /// removes the `CASE`, so the index still serves.
    fn base_type_sql(&self) -> String {
        format!("CASE WHEN true THEN {} END", self.name)
    }

    /// A literal of that type. A cast would run the checks of a domain, and need a right on the type's
    /// schema.
    fn literal_sql(&self, text: &str) -> String {
        format!("CASE WHEN false THEN {} ELSE {} END", self.name, literal(text))
    }

    /// The condition that the column has this relation to an expression.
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

/// The expression of a text in ASCII, with escapes for its other bytes.
fn escaped(text: &str) -> String {
    format!("encode(convert_to({text}, getdatabaseencoding()), 'escape')")
}

/// The expression of a text for people. Other encodings than these can have bytes without a character.
fn readable(text: &str) -> String {
    format!(
        "CASE WHEN getdatabaseencoding() IN ('UTF8', 'LATIN1') THEN {text} ELSE {} END",
        escaped(text)
    )
}

pub(super) fn column_list(columns: &[KeyColumn]) -> String {
    columns.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// The expression of a row's [`Key`].
pub(super) fn key_sql(columns: &[KeyColumn]) -> String {
    let all: Vec<_> = columns.iter().map(|it| escaped(&format!("concat({})", it.name))).collect();
    format!("ARRAY[{}]", all.join(", "))
}

/// The condition that a row's key is after `key`. A comparison of rows has one operator for all columns, so a
/// key with the type of an extension is spelled out.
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

/// The condition that a row's key is not after `key`. The first term lets the index scan end.
pub(super) fn key_up_to_sql(columns: &[KeyColumn], key: &RowKey) -> String {
    format!(
        "{} AND NOT ({})",
        columns[0].compare_to_literal("<=", &key[0]),
        key_after_sql(columns, key)
    )
}

impl RowListing {
    /// Whether each statement reads all rows.
    pub fn reads_all(&self) -> bool {
        matches!(self.split, RowSplit::Buckets(_))
    }

    /// The columns `count`, `sum` and `bytes` of a part. Sums do not depend on the order of the rows.
    pub fn checksum_columns(&self) -> String {
        let Self { hash, bytes, .. } = self;
        format!(
            "count(*) AS count, coalesce(sum({hash}), 0)::text AS sum, coalesce(sum({bytes}), \
              0)::int8 AS bytes"
        )
    }

    /// The columns `key`, `hash`, `version`, `label` and `shown` of the rows that meet a condition.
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

    /// The same columns of the rows with these keys.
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

    /// One scan for each page, because an `OR` of ranges would read the whole table.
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

    /// If rows move: the listing of the parts within which an update keeps a difference, each as one row. The
    /// old key of an updated row is gone on each server, which proves nothing.
    ///
    /// On a standby that part is the page. Replay takes the unchanged bytes from the old version only there,
    /// and a row on another page comes whole from the WAL. Without pages and without a key, it is the table.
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

    /// The key of a row's part in [`Self::homes`].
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

//! A set of keyed rows that must be the same on each server, and the SQL that reads it.
//!
//! The servers hash the rows. Only sums cross the network, and the keys of parts whose sums differ.

use postgres_protocol::escape::escape_literal;
use regent_core::verify::Aspect;

/// The key of a row: the text of each of its columns.
pub(super) type Key = Vec<String>;

/// The parts into which [`Split::Buckets`] divides rows.
pub(super) const BUCKETS: i64 = 4_096;
/// So many columns are hashed in one nested expression. A deeper one could exhaust the server's stack.
const CHAIN: usize = 50;
const INTEGERS: [u32; 3] = [20, 21, 23];
/// `text` and `varchar`. The cast of a `bpchar` to `text` would drop its trailing blanks.
const TEXTS: [u32; 2] = [25, 1043];
/// Dates, timestamps and UUIDs: their own hashes are cheaper than their texts, and see each bit. That of
/// `numeric` ignores the sign and the scale. Hash partitions rest on these functions, so no version changes
/// them.
const HASHED: [u32; 4] = [1082, 1114, 1184, 2950];

/// A column of a key.
#[derive(Clone, Debug)]
pub(super) struct Column {
    /// Quoted.
    pub name: String,
    /// For a type of an extension: the schema of its operators, and its own name.
    pub foreign: Option<(String, String)>,
}

/// How the rows are divided into parts.
#[derive(Clone, Debug)]
pub(super) enum Split {
    /// By ranges of pages, which only a physical copy shares. The key is `ctid`. It reads no index.
    Pages { table: String },
    /// By ranges of a unique key.
    Keys(Vec<Column>),
    /// By this 64-bit expression, which several rows may share. Each statement reads all rows.
    Buckets(String),
}

/// The rows of a table, or the entries of catalogs.
#[derive(Clone, Debug)]
pub(super) struct Listing {
    pub aspect: Aspect,
    /// The table, for people; empty: each entry is an object of its own, and its label names it.
    pub object: String,
    pub from: String,
    pub split: Split,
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
pub(super) fn hash_of(columns: &[(String, u32)]) -> String {
    let link = |seed: String, (name, kind): &(String, u32)| match kind {
        _ if INTEGERS.contains(kind) => {
            format!("hashint4extended(num_nulls({name}), {seed} # coalesce({name}, 0))")
        }
        _ if HASHED.contains(kind) => {
            format!(
                "hashint4extended(num_nulls({name}), {seed} # hash_array_extended(ARRAY[{name}], 0))"
            )
        }
        _ if TEXTS.contains(kind) => format!(
            "hashtextextended(coalesce({name}::text, '') COLLATE \"C\", {seed} # num_nulls({name}))"
        ),
        _ => format!("hashtextextended(concat({name}) COLLATE \"C\", {seed} # num_nulls({name}))"),
    };
    let chain = |(at, chunk): (usize, &[(String, u32)])| {
        chunk.iter().fold(format!("{}", 6_620_516_959_819_538_809 + at as i64), link)
    };
    let chains: Vec<_> = columns.chunks(CHAIN).enumerate().map(chain).collect();
    if chains.is_empty() { "1::int8".to_owned() } else { format!("({})", chains.join(" # ")) }
}

impl Column {
    fn test(&self, operator: &str, value: &str) -> String {
        let (name, value) = (&self.name, escape_literal(value));
        match &self.foreign {
            Some((schema, kind)) => format!("{name} OPERATOR({schema}.{operator}) {value}::{kind}"),
            None => format!("{name} {operator} {value}"),
        }
    }
}

pub(super) fn names(columns: &[Column]) -> String {
    columns.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// The expression of a row's [`Key`].
pub(super) fn texts(columns: &[Column]) -> String {
    let all: Vec<_> =
        columns.iter().map(|it| format!("concat({}) COLLATE \"C\"", it.name)).collect();
    format!("ARRAY[{}]", all.join(", "))
}

/// The condition that a row's key is after `key`. A comparison of rows has one operator for all columns, so a
/// key with the type of an extension is spelled out.
pub(super) fn after(columns: &[Column], key: &Key) -> String {
    if columns.iter().all(|it| it.foreign.is_none()) {
        return format!("({}) > ({})", names(columns), literals(key));
    }
    let step = |rest: String, (column, value): (&Column, &String)| {
        format!("{} AND ({} OR {rest})", column.test(">=", value), column.test(">", value))
    };
    columns.iter().zip(key).rev().fold("false".to_owned(), step)
}

/// The condition that a row's key is not after `key`. The first term lets the index scan end.
pub(super) fn up_to(columns: &[Column], key: &Key) -> String {
    format!("{} AND NOT ({})", columns[0].test("<=", &key[0]), after(columns, key))
}

fn literals(values: &[String]) -> String {
    values.iter().map(|it| escape_literal(it)).collect::<Vec<_>>().join(", ")
}

impl Listing {
    /// Whether each statement reads all rows.
    pub fn reads_all(&self) -> bool {
        matches!(self.split, Split::Buckets(_))
    }

    /// The columns `count`, `sum` and `bytes` of a part. Sums do not depend on the order of the rows.
    pub fn sums(&self) -> String {
        let Self { hash, bytes, .. } = self;
        format!(
            "count(*) AS count, coalesce(sum({hash}), 0)::text AS sum, coalesce(sum({bytes}), \
              0)::int8 AS bytes"
        )
    }

    /// The columns `key`, `hash`, `version`, `label` and `shown` of the rows that meet a condition.
    pub fn rows(&self, condition: &str) -> String {
        let Self { from, hash, version, label, shown, .. } = self;
        let one = |key: String| {
            format!(
                "SELECT {key} AS key, {hash} AS hash, {version} AS version, {label} AS label,
                   {shown} AS shown FROM {from} WHERE {condition}"
            )
        };
        match &self.split {
            Split::Pages { .. } => one("ARRAY[ctid::text]".to_owned()),
            Split::Keys(columns) => one(texts(columns)),
            Split::Buckets(key) => format!(
                "SELECT ARRAY[key::text] AS key, (sum(hash) % {})::int8 AS hash, \
                  sum(version)::int8 AS version,
                   min(label) AS label, min(shown) AS shown FROM ({}) alike GROUP BY alike.key",
                i64::MAX,
                one(key.clone())
            ),
        }
    }

    /// The condition that a row has one of these keys.
    pub fn among(&self, keys: &[&Key]) -> String {
        let first = || literals(&keys.iter().map(|key| key[0].clone()).collect::<Vec<_>>());
        match &self.split {
            Split::Pages { .. } => format!("ctid = ANY (ARRAY[{}]::tid[])", first()),
            Split::Buckets(key) => format!("{key} = ANY (ARRAY[{}]::int8[])", first()),
            Split::Keys(columns) => {
                let one = |key: &&Key| {
                    let tests = columns.iter().zip(*key).map(|(it, value)| it.test("=", value));
                    tests.collect::<Vec<_>>().join(" AND ")
                };
                keys.iter().map(one).collect::<Vec<_>>().join(" OR ")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_with_the_type_of_an_extension_names_each_operator_with_its_schema() {
        let plain = Column { name: "tenant".to_owned(), foreign: None };
        let foreign = Some(("public".to_owned(), "public.citext".to_owned()));
        let email = Column { name: "email".to_owned(), foreign };
        let key = vec!["7".to_owned(), "o'hara".to_owned()];
        assert_eq!(
            after(&[plain.clone(), plain.clone()], &key),
            "(tenant, tenant) > ('7', 'o''hara')"
        );
        assert_eq!(
            after(&[plain, email], &key),
            "tenant >= '7' AND (tenant > '7' OR email OPERATOR(public.>=) 'o''hara'::public.citext AND \
             (email OPERATOR(public.>) 'o''hara'::public.citext OR false))"
        );
    }
}

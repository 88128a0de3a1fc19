//! Compares the parts of a schema that replication depends on (its "shape") between the two halves
//! of an active-active pair.
//!
//! Differences can corrupt data silently. A narrower `numeric` column rounds without an error, and
//! a leaf partition dropped at one site keeps its rows at the other.

use std::collections::BTreeSet;

/// Maximum number of differences listed for each site.
const MAX_LISTED: usize = 3;

/// Returns a query that describes the tables selected by `roots`, with one line per table, column,
/// enum label, leaf partition and primary key.
pub(super) fn description_sql(roots: &str) -> String {
    format!(
        "WITH roots (id) AS ({roots}), columns AS (SELECT id, attname, atttypid, atttypmod, attgenerated
           FROM roots JOIN pg_attribute ON attrelid = id WHERE attnum > 0 AND NOT attisdropped)
         SELECT concat(string_agg(translate(line, E'\\n', ' '), E'\\n' ORDER BY line COLLATE \"C\")) AS shape
         FROM (SELECT format('table %s', id::regclass) FROM roots
           UNION SELECT concat_ws(' ', format('column %s.%I', id::regclass, attname),
             format_type(atttypid, atttypmod), CASE WHEN attgenerated <> '' THEN 'generated' END) FROM columns
           UNION SELECT format('label %L of type %s', enumlabel, enumtypid::regtype)
             FROM columns JOIN pg_type t ON t.oid = atttypid JOIN pg_enum ON enumtypid IN (t.oid, typelem)
           UNION SELECT format('leaf %s %s', relid, pg_get_expr(relpartbound, 0))
             FROM roots, pg_partition_tree(id) JOIN pg_class c ON c.oid = relid WHERE level > 0
           UNION SELECT format('key %s of %s', regexp_replace(pg_get_constraintdef(k.oid), ' INCLUDE .*', ''),
             id::regclass) FROM roots JOIN pg_constraint k ON conrelid = id AND contype = 'p') parts (line)"
    )
}

/// Returns the query that describes all replicated tables.
pub(super) fn replicated_tables_sql() -> String {
    description_sql("SELECT id::oid FROM regent.tables")
}

/// Describes how two schema descriptions differ, each given with its site's name. Returns `None` if
/// they are equal.
pub(super) fn difference(sites: [(&str, &str); 2]) -> Option<String> {
    let lines = sites.map(|(_, shape)| shape.lines().collect::<BTreeSet<_>>());
    let only = |own: usize| {
        let mut all: Vec<_> = lines[own].difference(&lines[1 - own]).copied().collect();
        // List missing tables first, because they are more informative than their columns.
        all.sort_by_key(|line| !line.starts_with("table"));
        let more = all.len().saturating_sub(MAX_LISTED);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        all.truncate(MAX_LISTED);
        (!all.is_empty()).then(|| format!("only {} has {}{more}", sites[own].0, all.join(", ")))
    };
    let parts: Vec<_> = [only(0), only(1)].into_iter().flatten().collect();
    (!parts.is_empty()).then(|| format!("{}: {}", crate::SCHEMAS_DIFFER_PREFIX, parts.join("; ")))
}

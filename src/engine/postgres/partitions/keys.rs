//! Checks unique keys and foreign keys for an active-active pair.
//!
//! Each site (half of the pair) checks a constraint against its own copy, in which the other site's
//! rows lag. So a constraint may only compare rows of one partition. A replacement constraint adds
//! the partition column last, so that its index serves the same queries, and finally takes the old
//! name, which migration tools rely on.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use sha2::{Digest, Sha256};

use super::catalog::{Key, Reference, Server, TableSchema};
use super::report::{SchemaFinding, ScriptPhase, TableWriteOwnership};

/// Returns the temporary name of a replacement constraint or index. It is deterministic, so that a
/// later check finds what an interrupted script left behind.
fn replacement_name(table: &TableSchema, name: &str) -> String {
    let hash = Sha256::digest(format!("{} {name}", table.relation.name));
    let plain = name.chars().filter(|it| it.is_ascii_alphanumeric() || *it == '_').take(40);
    let hash = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]);
    format!("regent_{}_{hash:08x}", plain.collect::<String>().to_lowercase())
}

/// Returns an index definition from its column list onwards, with the partition column `part`
/// appended to that list.
fn append_index_column(definition: &str, part: &str) -> Option<String> {
    let (mut quote, mut depth, mut begin) = (None, 0, None);
    for (at, sign) in definition.char_indices() {
        match (quote, sign) {
            (Some(open), _) if open == sign => quote = None,
            (None, '"' | '\'') => quote = Some(sign),
            (None, '(') => (depth, begin) = (depth + 1, begin.or(Some(at))),
            (None, ')') if depth == 1 => {
                return Some(format!("{}, {part}{}", &definition[begin?..at], &definition[at..]));
            }
            (None, ')') => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Adds the statements that build the replacement index for `key`.
fn add_index_statements(
    mut finding: SchemaFinding,
    table: &TableSchema,
    key: &Key,
    part: &str,
) -> Option<SchemaFinding> {
    let new = replacement_name(table, &key.name);
    let mut add = |statement| finding.statements.push((ScriptPhase::Indexes, statement));
    match table.keys.iter().find(|it| it.name == new) {
        Some(left) if left.is_valid => return Some(finding),
        Some(_) => add(format!("DROP INDEX CONCURRENTLY {}.{new}", table.relation.schema)),
        None => {}
    }
    if let Some(tablespace) = &key.tablespace {
        add(format!("SET default_tablespace = {tablespace}"));
    }
    add(format!(
        "CREATE UNIQUE INDEX CONCURRENTLY {new} ON {} {}",
        table.relation.name,
        append_index_column(&key.definition, part)?
    ));
    if key.tablespace.is_some() {
        add("SET default_tablespace = DEFAULT".to_owned());
    }
    Some(finding)
}

/// Checks that a unique key of a divided table includes the partition column `part`, or a column
/// filled from a sequence or with random UUIDs.
pub(super) fn check_unique_key(
    table: &TableSchema,
    key: &Key,
    part: &str,
) -> Option<SchemaFinding> {
    let columns = || key.columns.iter().filter_map(|name| table.column(name));
    if columns().any(|it| it.name == part || it.is_random || it.sequence.is_some()) {
        return None;
    }
    let (name, old, new) = (&table.relation.name, &key.name, replacement_name(table, &key.name));
    let finding = |advice| {
        SchemaFinding::new(
            "unique",
            format!(
                "both sites could accept the same value of {old}, because \
            each site checks uniqueness only against the rows that it has"
            ),
            advice,
        )
    };
    let is_number =
        || columns().any(|it| matches!(it.type_name.as_str(), "smallint" | "integer" | "bigint"));
    let is_parents = table.foreign_keys.iter().any(|it| it.columns.starts_with(&key.columns));
    if key.is_primary && key.columns.len() == 1 && is_number() && !is_parents {
        return Some(finding(
            "give the key's column a sequence as the default, or list the table in \
             --shared"
                .to_owned(),
        ));
    }
    let by_hand = || {
        finding(format!(
            "add {part} to this key during planned downtime, or list the table in --shared"
        ))
    };
    if table.relation.has_leaves
        || key.is_exclusion
        || key.is_deferrable
        || key.is_needed
        || key.is_primary && table.relation.is_published
        || !key.is_valid
    {
        return Some(by_hand());
    }
    let (schema, kind) =
        (&table.relation.schema, if key.is_primary { "PRIMARY KEY" } else { "UNIQUE" });
    let swap = match key.is_constraint {
        true => format!(
            "ALTER TABLE {name} DROP CONSTRAINT {old}, ADD CONSTRAINT {old} {kind} USING INDEX {new}"
        ),
        false => format!(
            "BEGIN; DROP INDEX {schema}.{old}; ALTER INDEX {schema}.{new} RENAME TO {old}; COMMIT"
        ),
    };
    let advice = format!(
        "{old} is then unique only within a partition, and ON CONFLICT must include {part} too"
    );
    Some(
        add_index_statements(finding(advice), table, key, part)
            .map_or_else(by_hand, |it| it.with_statement(ScriptPhase::OldKeys, swap)),
    )
}

/// Checks that a foreign key references a shared table, stays within one partition, or connects two
/// unreplicated tables.
pub(super) fn check_foreign_key(
    server: &Server,
    (table, kind): (&TableSchema, TableWriteOwnership),
    it: &Reference,
    (parent, parent_kind): (&TableSchema, TableWriteOwnership),
) -> Option<SchemaFinding> {
    match (kind, parent_kind) {
        (TableWriteOwnership::Local, TableWriteOwnership::Local)
        | (
            TableWriteOwnership::Divided | TableWriteOwnership::Shared,
            TableWriteOwnership::Shared,
        ) => return None,
        (TableWriteOwnership::Divided, TableWriteOwnership::Divided) => {}
        _ => {
            let (from, to) = (kind.as_str(), parent_kind.as_str());
            let problem = format!(
                "foreign key {} points from a {from} table to the {to} table {}",
                it.name, it.parent
            );
            return Some(SchemaFinding::new(
                "foreign_key",
                problem,
                "make both tables the same kind (see --shared and --local), or drop the foreign \
                 key",
            ));
        }
    }
    let part = &server.col;
    let is_paired = it.columns.iter().zip(&it.parent_columns).any(|pair| pair == (part, part));
    if is_paired {
        let clears = is_set_action(&it.on_update)
            || is_set_action(&it.on_delete) && it.cleared.contains(part);
        let advice =
            "list only the other columns after ON DELETE SET, and do not use ON UPDATE SET";
        return clears.then(|| {
            SchemaFinding::new(
                "foreign_key",
                format!("foreign key {} would overwrite the partition column {part}", it.name),
                advice,
            )
        });
    }
    let problem = format!(
        "the other site could delete the row of {} that foreign key {} refers \
            to",
        it.parent, it.name
    );
    let finding = SchemaFinding::new("foreign_key", problem, "");
    let advice = format!(
        "add {part} to both sides of the foreign key during planned downtime, or list {} in \
         --shared",
        it.parent
    );
    Some(
        extend_foreign_key(finding.clone(), server, table, it, parent)
            .unwrap_or(SchemaFinding { advice, ..finding }),
    )
}

/// Whether an action is SET NULL or SET DEFAULT.
fn is_set_action(action: &str) -> bool {
    matches!(action, "n" | "d")
}

/// Adds the statements that put the partition column into a foreign key. Returns `None` if they
/// would block clients or change the key's meaning.
fn extend_foreign_key(
    mut finding: SchemaFinding,
    server: &Server,
    table: &TableSchema,
    it: &Reference,
    parent: &TableSchema,
) -> Option<SchemaFinding> {
    let part = &server.col;
    // Without the default of 1 the application fills the column itself, so a row and its parent may
    // have different values.
    let is_in_use = |table: &TableSchema| table.column(part).is_some_and(|it| !it.defaults_to_one);
    if is_in_use(table)
        || is_in_use(parent)
        || table.relation.has_leaves
        || parent.relation.has_leaves
        || it.is_special
        || is_set_action(&it.on_update)
        || is_set_action(&it.on_delete) && server.version < 15
        || it.matches_full && it.columns.len() > 1
        || it.columns.contains(part)
        || it.parent_columns.contains(part)
    {
        return None;
    }
    let key_on = |columns: BTreeSet<&String>| {
        let fits =
            |key: &&Key| key.is_valid && !(key.is_partial || key.is_deferrable || key.is_exclusion);
        parent.keys.iter().filter(fits).find(|key| BTreeSet::from_iter(&key.columns) == columns)
    };
    if key_on(it.parent_columns.iter().chain([part]).collect()).is_none() {
        finding = add_index_statements(
            finding,
            parent,
            key_on(it.parent_columns.iter().collect())?,
            part,
        )?;
    }
    let (alter, old, new) = (
        format!("ALTER TABLE {}", table.relation.name),
        &it.name,
        replacement_name(table, &it.name),
    );
    if !table.foreign_keys.iter().any(|left| left.name == new) {
        let (from, to) = (it.columns.join(", "), it.parent_columns.join(", "));
        let ends = format!("({from}, {part}) REFERENCES {} ({to}, {part})", it.parent);
        finding = finding.with_statement(
            ScriptPhase::References(it.rank),
            format!(
                "{alter} ADD CONSTRAINT {new} FOREIGN KEY {ends}{} NOT VALID",
                foreign_key_clauses(it)
            ),
        );
    }
    if it.is_valid {
        finding = finding
            .with_statement(ScriptPhase::Validation, format!("{alter} VALIDATE CONSTRAINT {new}"));
    }
    let swap = format!(
        "BEGIN; {alter} DROP CONSTRAINT {old}; {alter} RENAME CONSTRAINT {new} TO {old}; COMMIT"
    );
    Some(finding.with_statement(ScriptPhase::OldReferences(Reverse(it.rank)), swap))
}

fn foreign_key_clauses(it: &Reference) -> String {
    let action = |event: &str, letter: &str| match letter {
        "r" => format!(" ON {event} RESTRICT"),
        "c" => format!(" ON {event} CASCADE"),
        "n" => format!(" ON {event} SET NULL ({})", it.cleared.join(", ")),
        "d" => format!(" ON {event} SET DEFAULT ({})", it.cleared.join(", ")),
        _ => String::new(),
    };
    let time = match (it.is_deferrable, it.is_deferred) {
        (_, true) => " DEFERRABLE INITIALLY DEFERRED",
        (true, false) => " DEFERRABLE",
        (false, false) => "",
    };
    action("UPDATE", &it.on_update) + &action("DELETE", &it.on_delete) + time
}

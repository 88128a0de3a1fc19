//! Checks the server and each table's partition column, triggers and sequences for use at both
//! sites (halves) of an active-active pair. [`super::keys`] checks the constraints.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use super::catalog::{Column, Pathless, SEQUENCE_STRIDE, SchemaCatalog, Server, TableSchema};
use super::keys;
use super::report::{SchemaFinding, SchemaReport, ScriptPhase, TableWriteOwnership};

/// The first version with slots that survive a failover.
const MIN_VERSION: i32 = 17;
/// Name of Regent's write guard trigger. `BEFORE` triggers fire in name order, and the
/// guard must see the final row.
const GUARD_TRIGGER: &str = "zz_regent_guard";
/// Name of the rule about unqualified names in functions. Some pairs predate this rule, so it is
/// only a warning for a table that is already replicated.
pub(in crate::postgres) const SEARCH_PATH_RULE: &str = "search_path";
/// Tables that are not replicated by default, because migration tools and Regent's drills write
/// them separately at each site.
const DEFAULT_LOCAL_TABLES: [&str; 11] = [
    "_prisma_migrations",
    "_sqlx_migrations",
    "alembic_version",
    "ar_internal_metadata",
    "databasechangelog",
    "databasechangeloglock",
    "django_migrations",
    "flyway_schema_history",
    "goose_db_version",
    "regent_drill_probe",
    "schema_migrations",
];

/// The reason why a table name in the list of shared or local tables is rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableNameError {
    /// No table has this name.
    #[error("the database has no table {0}")]
    Unknown(String),
    /// Several schemas have a table with this name.
    #[error("several schemas have a table {0}: qualify the name with its schema")]
    Ambiguous(String),
    /// The table is listed as shared, but must be local.
    #[error("{0} cannot be shared: it is listed as local, is unlogged, or belongs to an extension")]
    Local(String),
}

/// Checks all tables. A table in neither list is divided into partitions, unless it is local by
/// default.
///
/// # Errors
/// Fails if a listed name is unknown or ambiguous, or if a local table is listed as shared.
pub fn check(
    catalog: &SchemaCatalog,
    shared: &[String],
    local: &[String],
) -> Result<SchemaReport, TableNameError> {
    let (kinds, server) = (classify_tables(catalog, shared, local)?, &catalog.server);
    let mut tables = BTreeMap::new();
    for (name, table) in &catalog.tables {
        let (kind, mut found) = (kinds[name.as_str()], Vec::new());
        if kind == TableWriteOwnership::Divided {
            found.extend(check_partition_column(table, server));
            found.extend(
                table.keys.iter().filter_map(|key| keys::check_unique_key(table, key, &server.col)),
            );
        }
        for it in &table.foreign_keys {
            let parent = catalog.tables.get(&it.parent).zip(kinds.get(it.parent.as_str()).copied());
            found.extend(
                parent
                    .and_then(|parent| keys::check_foreign_key(server, (table, kind), it, parent)),
            );
        }
        if kind != TableWriteOwnership::Local {
            found.extend(check_replicability(table));
            found.extend(table.path_dependent_functions.iter().map(search_path_finding));
            found.extend(
                table.columns.iter().filter_map(|column| check_sequence(table, column, server)),
            );
        }
        // Remove duplicates, because each leaf partition has its own copy of a key and yields the
        // same finding.
        let mut seen = BTreeSet::new();
        found.retain(|it| {
            !it.needs_manual_fix() || seen.insert((it.rule, it.problem.clone(), it.advice.clone()))
        });
        tables.insert(name.clone(), (kind, found));
    }
    Ok(SchemaReport { server: check_server(catalog), tables })
}

fn classify_tables<'c>(
    catalog: &'c SchemaCatalog,
    shared: &[String],
    local: &[String],
) -> Result<BTreeMap<&'c str, TableWriteOwnership>, TableNameError> {
    let all = || catalog.tables.values().map(|table| &table.relation);
    let find = |name: &String| match all()
        .filter(|it| it.name == *name || it.bare == *name)
        .collect::<Vec<_>>()[..]
    {
        [one] => Ok(one),
        [] => Err(TableNameError::Unknown(name.clone())),
        _ => Err(TableNameError::Ambiguous(name.clone())),
    };
    let mut kinds = BTreeMap::new();
    for name in local {
        kinds.insert(find(name)?.name.as_str(), TableWriteOwnership::Local);
    }
    for name in shared {
        let it = find(name)?;
        if it.is_local
            || kinds.insert(&it.name, TableWriteOwnership::Shared)
                == Some(TableWriteOwnership::Local)
        {
            return Err(TableNameError::Local(name.clone()));
        }
    }
    for it in all() {
        let is_local = it.is_local || DEFAULT_LOCAL_TABLES.contains(&it.bare.as_str());
        kinds.entry(&it.name).or_insert(if is_local {
            TableWriteOwnership::Local
        } else {
            TableWriteOwnership::Divided
        });
    }
    Ok(kinds)
}

fn check_server(catalog: &SchemaCatalog) -> Vec<SchemaFinding> {
    let server = &catalog.server;
    let mut found = Vec::new();
    if server.version < MIN_VERSION {
        let problem = format!(
            "PostgreSQL {} loses its logical slots in a failover, which would break \
                replication between the sites",
            server.version
        );
        found.push(SchemaFinding::new(
            "version",
            problem,
            format!("upgrade to {MIN_VERSION} or newer"),
        ));
    }
    if server.wal_level != "logical" {
        found.push(SchemaFinding::new(
            "wal_level",
            format!("wal_level is {}", server.wal_level),
            "set it to logical, and restart",
        ));
    }
    for name in &server.subscriptions {
        let problem =
            format!("the rows that subscription {name} writes would not reach the other site");
        found.push(SchemaFinding::new(
            "subscription",
            problem,
            "move the subscription to another database",
        ));
    }
    let columns = catalog.tables.values().flat_map(|table| &table.columns);
    let defaults: BTreeSet<_> = columns.filter_map(|it| it.sequence.as_ref()).collect();
    for name in server.unstrided.iter().filter(|name| !defaults.contains(name)) {
        let advice = format!(
            "the sequence is not simply a column's default: check what uses it, and set its \
             increment to {SEQUENCE_STRIDE}"
        );
        found.push(SchemaFinding::new(
            "sequence",
            format!("both sites would get the same numbers from sequence {name}"),
            advice,
        ));
    }
    if server.has_large_objects {
        found.push(SchemaFinding::new(
            "large_objects",
            "large objects are not replicated",
            "keep them in bytea columns",
        ));
    }
    found
}

fn check_partition_column(table: &TableSchema, server: &Server) -> Option<SchemaFinding> {
    let part = &server.col;
    let alter = |what: String| format!("ALTER TABLE {} {what}", table.relation.name);
    let Some(column) = table.column(part) else {
        // A constant default rewrites no row.
        let add = alter(format!("ADD COLUMN {part} integer NOT NULL DEFAULT 1"));
        let finding = |advice| {
            SchemaFinding::new(
                "column",
                format!("the table has no partition column {part}"),
                advice,
            )
        };
        return Some(match &server.namesake {
            Some(function) => finding(format!(
                "a column of that name would hide an argument of {function}: choose another name \
                 with --column"
            )),
            None if table.relation.is_published => {
                finding(format!("run this on the table's subscribers first, then here: {add}"))
            }
            None => finding(String::new()).with_statement(ScriptPhase::Columns, add),
        });
    };
    if column.type_name != "integer" || column.is_generated || column.sequence.is_some() {
        let problem = format!("the partition column {part} is not a plain integer");
        return Some(SchemaFinding::new("column", problem, "choose another name with --column"));
    }
    // With a valid CHECK, SET NOT NULL does not read the table under its lock.
    let steps = [
        format!("ADD CONSTRAINT regent_not_null CHECK ({part} IS NOT NULL) NOT VALID"),
        "VALIDATE CONSTRAINT regent_not_null".to_owned(),
        format!("ALTER COLUMN {part} SET NOT NULL"),
        "DROP CONSTRAINT regent_not_null".to_owned(),
    ];
    let advice = format!(
        "make every writer set the column, and fill it in existing rows. Then run: {};",
        steps.map(alter).join("; ")
    );
    (!column.not_null).then(|| {
        SchemaFinding::new("column", format!("the partition column {part} allows NULL"), advice)
    })
}

/// Checks the requirements that logical replication and Regent's write guard trigger place on a
/// table.
fn check_replicability(table: &TableSchema) -> Vec<SchemaFinding> {
    let mut found = Vec::new();
    if !table.relation.has_primary_key {
        let problem = "UPDATE fails on a replicated table that has no non-deferrable primary key";
        found.push(SchemaFinding::new(
            "primary_key",
            problem,
            "add one, or list the table in --local",
        ));
    } else if table.relation.lacks_identity {
        let statement = format!("ALTER TABLE {} REPLICA IDENTITY DEFAULT", table.relation.name);
        found.push(
            SchemaFinding::new("replica_identity", "the table has no replica identity", "")
                .with_statement(ScriptPhase::Columns, statement),
        );
    }
    if let Some(column) = &table.relation.generated_key {
        let problem = format!("the key's generated column {column} is not replicated");
        found.push(SchemaFinding::new(
            "replica_identity",
            problem,
            "use a key without such columns",
        ));
    }
    let is_unfit =
        |it: &&Column| table.relation.has_full_identity && (it.is_computed || it.lacks_equality);
    if let Some(column) = table.columns.iter().find(is_unfit) {
        let problem = format!(
            "REPLICA IDENTITY FULL cannot find a row by the column {}, which is generated \
                or has no equality operator",
            column.name
        );
        let statement = format!("ALTER TABLE {} REPLICA IDENTITY DEFAULT", table.relation.name);
        found.push(match table.relation.is_published {
            true => SchemaFinding::new(
                "replica_identity",
                problem,
                format!("if no subscriber needs REPLICA IDENTITY FULL, run: {statement}"),
            ),
            false => SchemaFinding::new("replica_identity", problem, "")
                .with_statement(ScriptPhase::Columns, statement),
        });
    }
    if table.relation.forces_policies {
        found.push(SchemaFinding::new(
            "row_security",
            "PostgreSQL does not apply replicated changes to a table with FORCE ROW LEVEL SECURITY",
            "change its owner to a role with BYPASSRLS that the application does not log in as",
        ));
    }
    if let Some(leaf) = &table.relation.odd_leaf {
        found.push(SchemaFinding::new(
            "replica_identity",
            format!("{leaf} cannot be replicated"),
            "make it LOGGED, with REPLICA IDENTITY DEFAULT",
        ));
    }
    if table.relation.inherits {
        let advice = "use PARTITION BY, or list the table in --local";
        found.push(SchemaFinding::new("inheritance", "the table uses inheritance", advice));
    }
    for trigger in &table.triggers {
        let name = &trigger.bare;
        if trigger.fires_on_replica {
            let problem = format!("trigger {name} would fire for the other site's rows too");
            found.push(SchemaFinding::new(
                "trigger",
                problem,
                "enable it without ALWAYS or REPLICA",
            ));
        } else if trigger.is_before_row && name.as_str() > GUARD_TRIGGER {
            let problem =
                format!("trigger {name} could change a row after its partition was checked");
            found.push(SchemaFinding::new(
                "trigger",
                problem,
                format!(
                    "rename the trigger so that it sorts before {GUARD_TRIGGER}, Regent's check \
                    (triggers fire in name order)"
                ),
            ));
        }
    }
    found
}

/// Reports a function that uses an unqualified name, because logical replication applies rows with
/// an empty `search_path`.
fn search_path_finding(function: &Pathless) -> SchemaFinding {
    let Pathless { name, word, path } = function;
    let problem = format!(
        "{name} refers to {word} without a schema, and would fail for rows replicated from the \
         other site"
    );
    match path {
        None => SchemaFinding::new(
            SEARCH_PATH_RULE,
            problem,
            "add the schema name, or SET the function's search_path",
        ),
        Some(path) => SchemaFinding::new(SEARCH_PATH_RULE, problem, "").with_statement(
            ScriptPhase::Columns,
            format!("ALTER FUNCTION {name} SET search_path = {path}"),
        ),
    }
}

/// Checks that the column's sequence gives each site distinct numbers, since sequences are not
/// replicated. This applies to shared tables too, because the site that writes them can change.
fn check_sequence(table: &TableSchema, column: &Column, server: &Server) -> Option<SchemaFinding> {
    let name = column.sequence.as_ref().filter(|_| column.increment != Some(SEQUENCE_STRIDE))?;
    let problem =
        format!("both sites would get the same values for {} from sequence {name}", column.name);
    if column.increment != Some(1) {
        let advice = "the sequence cycles, or has an increment that the application may rely on: \
            make it increment by 1";
        return Some(SchemaFinding::new("sequence", problem, advice));
    }
    let most = column.most.min(match column.type_name.as_str() {
        "smallint" => i16::MAX.into(),
        "integer" => i32::MAX.into(),
        _ => i64::MAX,
    });
    let widen = "change the column and the sequence to bigint";
    let advice = match most.cmp(&i32::MAX.into()) {
        Ordering::Less => {
            return Some(SchemaFinding::new(
                "sequence",
                problem,
                format!(
                    "the sequence must skip values so that the sites do not collide, but its \
                    maximum is only {most}: {widen}"
                ),
            ));
        }
        Ordering::Equal => {
            format!(
                "the sequence will skip values, so {} will reach its maximum ({most}) {SEQUENCE_STRIDE} \
                 times as fast: {widen} before it does",
                column.name
            )
        }
        Ordering::Greater => String::new(),
    };
    // Bulk-loaded rows can have values above the sequence, and only an index finds the highest one
    // fast enough. A very high value is treated as a sentinel and ignored, so that it does not
    // exhaust the sequence.
    let leads =
        table.keys.iter().any(|key| key.is_primary && key.columns.first() == Some(&column.name));
    let highest = match leads && matches!(column.type_name.as_str(), "integer" | "bigint") {
        true => {
            format!(
                "greatest(last_value, (SELECT max({0}) FROM {1} WHERE {0} < {2}))",
                column.name,
                table.relation.name,
                most / 4
            )
        }
        false => "last_value".to_owned(),
    };
    let remainder = if server.is_site { "regent.remainder()" } else { "1" };
    // `ALTER SEQUENCE` blocks `nextval` until the commit, so no number is taken between the two
    // statements.
    let statement = format!(
        "BEGIN; ALTER SEQUENCE {name} INCREMENT BY {SEQUENCE_STRIDE}; \
         SELECT setval(tableoid, ({highest} / {SEQUENCE_STRIDE} + 1) * {SEQUENCE_STRIDE} + {remainder}, \
           false) FROM {name}; COMMIT"
    );
    Some(
        SchemaFinding::new("sequence", problem, advice)
            .with_statement(ScriptPhase::Sequences, statement),
    )
}

//! What a check has found, and the one script that mends all of it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Which site writes the rows of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableKind {
    /// Each row belongs to a partition, whose owner writes it.
    Divided,
    /// One site at a time writes the whole table.
    Shared,
    /// Each site has rows of its own, which are not replicated.
    Local,
}

impl TableKind {
    /// Its name in the output.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Divided => "divided",
            Self::Shared => "shared",
            Self::Local => "local",
        }
    }
}

/// The order of a script. Each constraint stays in force until its successor is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ScriptPhase {
    Columns,
    Indexes,
    /// By rank: a cascade that ran before another key's check must go on doing so.
    References(i64),
    Validation,
    OldReferences(Reverse<i64>),
    OldKeys,
    Sequences,
}

impl ScriptPhase {
    /// Clients queue behind a statement that waits for a strong lock, so it gives up soon. The other stages
    /// wait for open transactions, and block no client meanwhile.
    const fn timeout_sql(self) -> &'static str {
        match self {
            Self::Indexes | Self::Validation => "SET lock_timeout = 0; SET statement_timeout = 0",
            Self::OldKeys => {
                "SET lock_timeout = '200ms'; SET statement_timeout = '1s' /* the old keys go now */"
            }
            _ => "SET lock_timeout = '200ms'; SET statement_timeout = '1s'",
        }
    }
}

/// One thing that a table lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaFinding {
    /// The rule's name, for programs.
    pub rule: &'static str,
    /// What is wrong.
    pub problem: String,
    /// What people have to do, or to know of the statements.
    pub advice: String,
    pub(super) statements: Vec<(ScriptPhase, String)>,
}

impl SchemaFinding {
    pub(super) fn new(
        rule: &'static str,
        problem: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        Self { rule, problem: problem.into(), advice: advice.into(), statements: Vec::new() }
    }

    pub(super) fn with_statement(mut self, stage: ScriptPhase, statement: String) -> Self {
        self.statements.push((stage, statement));
        self
    }

    /// The statements that mend it. They may need those of other findings first: see [`Report::script`].
    pub fn statements(&self) -> impl Iterator<Item = &str> {
        self.statements.iter().map(|(_, statement)| statement.as_str())
    }

    /// Whether people have to mend it.
    pub fn is_manual(&self) -> bool {
        self.statements.is_empty()
    }
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaReport {
    /// What the server or the database as a whole lacks.
    pub server: Vec<SchemaFinding>,
    /// Each table by its name.
    pub tables: BTreeMap<String, (TableKind, Vec<SchemaFinding>)>,
}

impl SchemaReport {
    /// The findings of all tables, with their table.
    pub fn findings(&self) -> impl Iterator<Item = (&str, &SchemaFinding)> {
        self.tables
            .iter()
            .flat_map(|(name, (_, all))| all.iter().map(move |it| (name.as_str(), it)))
    }

    /// All statements in an order that works. After an interruption, a new check gives the rest.
    ///
    /// `None` while a table has a manual finding, because other statements can depend on it.
    pub fn script(&self) -> Option<Vec<&str>> {
        if self.findings().any(|(_, it)| it.is_manual()) {
            return None;
        }
        // Several foreign keys can ask for the same index of their parent.
        let mut seen = BTreeSet::new();
        let all = self.findings().flat_map(|(_, it)| &it.statements);
        let mut all: Vec<_> =
            all.filter(|(_, sql)| sql.starts_with("SET") || seen.insert(sql)).collect();
        all.sort_by_key(|(stage, _)| *stage);
        let mut script = Vec::new();
        for stage in all.chunk_by(|one, next| one.0.timeout_sql() == next.0.timeout_sql()) {
            script.push(stage[0].0.timeout_sql());
            script.extend(stage.iter().map(|(_, sql)| sql.as_str()));
        }
        Some(script)
    }
}

//! The findings of the active-active schema check, and the SQL script that fixes them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Determines which site (half of an active-active pair) writes the rows of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableWriteOwnership {
    /// Each row belongs to a partition, whose owner writes it.
    Divided,
    /// One site at a time writes the whole table.
    Shared,
    /// Each site has rows of its own, which are not replicated.
    Local,
}

impl TableWriteOwnership {
    /// Returns the name shown in the output.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Divided => "divided",
            Self::Shared => "shared",
            Self::Local => "local",
        }
    }
}

/// The phases of the fix script, in order. Each constraint stays in force until its replacement is
/// valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ScriptPhase {
    Columns,
    Indexes,
    /// Creates foreign keys in their original order, so that a cascade that ran before another
    /// key's check still does.
    References(i64),
    Validation,
    OldReferences(Reverse<i64>),
    OldKeys,
    Sequences,
}

impl ScriptPhase {
    /// Returns the timeouts for this phase. Phases that need a strong lock give up quickly, because
    /// clients queue behind them. The others wait for open transactions without blocking clients.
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

/// One problem that the schema check found, with its fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaFinding {
    /// Machine-readable name of the violated rule.
    pub rule: &'static str,
    /// What is wrong.
    pub problem: String,
    /// What the operator has to do, or needs to know about the generated statements.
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

    /// Returns the statements that fix the problem. They may depend on those of other findings, so
    /// use `SchemaReport::fix_script` to run them in order.
    pub fn fix_statements(&self) -> impl Iterator<Item = &str> {
        self.statements.iter().map(|(_, statement)| statement.as_str())
    }

    /// True if there is no generated fix, so an operator has to fix the problem.
    pub fn needs_manual_fix(&self) -> bool {
        self.statements.is_empty()
    }
}

/// The result of the active-active schema check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaReport {
    /// Findings that concern the server or the database as a whole.
    pub server: Vec<SchemaFinding>,
    /// The kind and the findings of each table, by table name.
    pub tables: BTreeMap<String, (TableWriteOwnership, Vec<SchemaFinding>)>,
}

impl SchemaReport {
    /// The findings of all tables, with their table.
    pub fn findings(&self) -> impl Iterator<Item = (&str, &SchemaFinding)> {
        self.tables
            .iter()
            .flat_map(|(name, (_, all))| all.iter().map(move |it| (name.as_str(), it)))
    }

    /// Returns all statements in a valid order. After an interruption, a new check returns the
    /// remaining ones.
    ///
    /// Returns `None` while a table has a finding that needs a manual fix, because other statements
    /// can depend on that fix.
    pub fn fix_script(&self) -> Option<Vec<&str>> {
        if self.findings().any(|(_, it)| it.needs_manual_fix()) {
            return None;
        }
        // Several foreign keys can require the same index on their parent table.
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

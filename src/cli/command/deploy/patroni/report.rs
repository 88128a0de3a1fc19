//! Reports an import: a summary with the few things that the user must decide, and a table with the
//! result for every key. Neither includes a value from Patroni's files, because it could be a
//! password.

use std::collections::BTreeSet;
use std::path::Path;

use super::values::{parameter_name, parse_bool, string_value};
use super::yaml::PatroniSettings;
use crate::render::table::TextTable;

/// Maximum number of keys that one line of the summary lists.
const MAX_LISTED_KEYS: usize = 10;
/// Prefixes of the keys that have their own line in the summary.
const WITH_OWN_DECISION: [&str; 6] = [
    "bootstrap.dcs",
    "citus.",
    "maximum_lag_on_failover",
    "postgresql.callbacks.",
    "postgresql.parameters.unix_socket_directories",
    "standby_cluster.",
];

/// How a Patroni key was handled by the import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ImportStatus {
    /// The value was checked, and will be in effect.
    Carried,
    /// The value was copied, but could not be checked on this machine.
    Unchecked,
    Needless,
    Unsupported,
    /// Regent gives a different guarantee than Patroni did.
    Warning,
}

/// Each status with its label, in the order of the report.
const STATUS_LABELS: [(ImportStatus, &str); 5] = [
    (ImportStatus::Unsupported, "UNSUPPORTED"),
    (ImportStatus::Warning, "WARNING"),
    (ImportStatus::Unchecked, "copied unchecked"),
    (ImportStatus::Carried, "carried over"),
    (ImportStatus::Needless, "not needed"),
];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub struct ImportNote {
    pub fate: ImportStatus,
    pub key: String,
    pub text: String,
}

/// What a decision is about. The variants are in order of importance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum DecisionTopic {
    DoNotAdopt,
    MissingFile,
    Async,
    Callbacks,
    Dcs,
    Tls,
    Socket,
    Archive,
    Failover,
    Unchecked,
    Unsupported,
    Changed,
}

impl DecisionTopic {
    fn label(self) -> &'static str {
        match self {
            Self::DoNotAdopt => "DO NOT ADOPT",
            Self::MissingFile => "missing file",
            Self::Async => "/async",
            Self::Callbacks => "callbacks",
            Self::Dcs => "DCS",
            Self::Tls => "TLS",
            Self::Socket => "socket",
            Self::Archive => "archive",
            Self::Failover => "failover",
            Self::Unchecked => "unchecked",
            Self::Unsupported => "not imported",
            Self::Changed => "changed",
        }
    }
}

/// Something that the user must decide or do before the migration.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub struct ImportDecision {
    pub topic: DecisionTopic,
    pub text: String,
}

/// True if Patroni replicates from a primary outside the cluster.
pub fn is_standby_cluster(keys: &PatroniSettings) -> bool {
    let sources = ["host", "port", "restore_command"].map(|it| format!("standby_cluster.{it}"));
    sources.iter().any(|key| string_value(keys, key).is_some_and(|it| !it.is_empty()))
}

/// Returns the decisions about the kind of cluster, and about the tools that depend on Patroni.
pub fn decisions_about_tools(keys: &PatroniSettings) -> impl Iterator<Item = ImportDecision> {
    let has_section = |prefix: &str| keys.keys().any(|key| key.starts_with(prefix));
    // In Patroni's quorum mode, `/async` already selects no standby.
    let has_async_standbys = string_value(keys, "synchronous_mode")
        .is_some_and(|it| parse_bool(it) == Ok(true) && !it.eq_ignore_ascii_case("quorum"));
    #[rustfmt::skip]
    let all = [
        (is_standby_cluster(keys), DecisionTopic::DoNotAdopt,
            "This is a standby cluster, which Regent cannot adopt. Instead, declare a new service \
             that follows the same primary (docs/follow.md)."),
        (has_section("citus."), DecisionTopic::DoNotAdopt,
            "This is a Citus cluster, and Regent would not tell its nodes about a failover."),
        (has_async_standbys, DecisionTopic::Async,
            "Every standby can become synchronous, so the health check /async may select no server. \
             Change such checks to /replica."),
        (has_section("postgresql.callbacks."), DecisionTopic::Callbacks,
            "Patroni's callbacks will no longer run. Move their work to hooks.role (docs/hooks.md)."),
        (true, DecisionTopic::Dcs,
            "Tools that read the leader from the DCS, such as confd and vip-manager, will find none. \
             First point them at the HTTP port (docs/patroni.md)."),
    ];
    let applicable = all.into_iter().filter(|(applies, ..)| *applies);
    applicable.map(|(_, topic, text)| ImportDecision { topic, text: text.to_owned() })
}

/// Returns one line for the keys that were not imported, and one for those whose effect changes.
pub fn decisions_about_notes(notes: &BTreeSet<ImportNote>) -> Vec<ImportDecision> {
    let line = |fate, topic| {
        let keys = notes.iter().filter(|it| it.fate == fate).map(|it| it.key.as_str());
        let keys = keys.filter(|key| {
            *key != "tags" && !WITH_OWN_DECISION.iter().any(|it| key.starts_with(it))
        });
        let names: BTreeSet<_> = keys.map(short_name).collect();
        let mut text = Vec::from_iter(names.iter().copied().take(MAX_LISTED_KEYS)).join(", ");
        if names.len() > MAX_LISTED_KEYS {
            text += &format!(" and {} more", names.len() - MAX_LISTED_KEYS);
        }
        (!names.is_empty()).then_some(ImportDecision { topic, text })
    };
    let unsupported = line(ImportStatus::Unsupported, DecisionTopic::Unsupported);
    unsupported.into_iter().chain(line(ImportStatus::Warning, DecisionTopic::Changed)).collect()
}

/// Returns a parameter's own name, or the section of a key that is one of many.
fn short_name(key: &str) -> &str {
    let section = key.split('.').next().filter(|it| ["slots", "watchdog"].contains(it));
    parameter_name(key).or(section).unwrap_or(key)
}

fn decision_table(decisions: &BTreeSet<ImportDecision>) -> TextTable {
    let mut table = TextTable::pairs();
    for ImportDecision { topic, text } in decisions {
        table.pair(topic.label(), text);
    }
    table
}

/// Renders the decisions, and refers to `file`, which contains the [`details`].
pub fn summary(decisions: &BTreeSet<ImportDecision>, file: &Path) -> String {
    let decisions = decision_table(decisions).fit_to_screen().to_string();
    format!(
        "Review these points before you migrate:\n\n{}\n\n{}: the result for every Patroni key\n",
        decisions.trim_end(),
        file.display()
    )
}

/// Renders the decisions, and a table that shows how each Patroni key was handled.
pub fn details(decisions: &BTreeSet<ImportDecision>, notes: &BTreeSet<ImportNote>) -> String {
    let mut table = TextTable::new(["Patroni key", "result", "in Regent"]);
    for (status, label) in STATUS_LABELS {
        for ImportNote { key, text, .. } in notes.iter().filter(|it| it.fate == status) {
            table.row([key.clone(), label.to_owned(), text.clone()]);
        }
    }
    let [decisions, table] = [decision_table(decisions), table].map(|it| it.to_string());
    format!("{}\n\n{}\n", decisions.trim_end(), table.trim_end())
}

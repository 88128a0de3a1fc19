//! Defines the history format: one JSON Lines file per workload, with Jepsen's fields and a few
//! more. A client writes `invoke` before it sends a request, and then `ok`, `fail` or `info` with
//! the same `process` number, which is never reused after an `info`. An `invoke` without a
//! completion counts as `info`, and `null` represents a list that does not exist, or a primary or
//! version that a route does not report.
//!
//! | workload | `f` | `value` of `ok` | other fields of `ok` |
//! |---|---|---|---|
//! | `append` | `txn` | `[["append",7,31],["r",9,[2,5]]]` | `at`, `epoch`, `path`, `scope`, `last` |
//! | `bank` | `transfer` | `{"from":1,"to":2,"amount":5}` | `at`, `epoch`, `path`, `scope` |
//! | `bank` | `read` | `{"0":100,"1":95}`: all accounts | `at`, `epoch`, `path`, `scope` |
//! | `lease` | `held` | `true`; negative answers are not recorded | `epoch`, `scope` |
//! | `resource` | `write` | a number; `fail`: the guard refused | `epoch`, `scope` |
//! | `election` | `campaign` | the first value, a unique number | `epoch` that it won, `scope` |
//! | `election` | `proclaim` | a unique number; `fail`: refused | `epoch` (also in `invoke`), `scope` |
//! | `election` | `resign` | `null` | `epoch` (also in `invoke`), `scope` |
//! | `election` | `read` | the holder's value; `null`: none reported | highest `epoch` ever, `scope` |
//! | `watch` | `change` | `{"revision":81,"name":"w/3"}`: a writer's change was acknowledged | |
//! | `watch` | `snapshot` | `{"revision":80}`: events follow it; a later one means "compacted" | `path` |
//! | `watch` | `event` | `{"revision":81,"name":"w/3"}` | `path`: the watcher |
//! | `routes` | `route` | `{"primary":"pg2","version":7}` | `path`, `scope`, `epoch` if reported |
//! | `audit` | `change` | as in `watch`; `invoke` and `info` have the name, which is unique | |
//! | `audit` | `export` | the number of records in `audit-export.jsonl` | |

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use crate::read::{ReadError, read};

/// The incarnation of the cluster, and the revision of a grant. A higher one is a later one.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Epoch(pub u64, pub u64);

impl std::fmt::Display for Epoch {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(to, "{}.{}", self.0, self.1)
    }
}

/// What a line says of its operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// It begins.
    #[default]
    Invoke,
    /// It took effect.
    Ok,
    /// It never takes effect: the server said so.
    Fail,
    /// It may take effect, now or later.
    Info,
}

/// One line.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Op {
    /// Its place in the file, from 0.
    pub index: u64,
    /// Nanoseconds since the run began, by the one clock that all clients read. It never falls in a file.
    pub time: u64,
    /// The client. It has one operation open at most.
    pub process: u64,
    /// Beginning or end.
    #[serde(rename = "type")]
    pub kind: Kind,
    /// Which operation.
    pub f: String,
    /// Its arguments or its result.
    #[serde(default)]
    pub value: Value,
    /// The service, partition or election. Epochs are compared within one scope only.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub scope: String,
    /// The instance that answered.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub at: String,
    /// The way of the client, such as `haproxy` or `local/pg1`; or the watcher, or the consumer of routes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path: String,
    /// The epoch under which it happened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<Epoch>,
    /// A read of the last primary, after all faults were healed and all writers had ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub last: bool,
    /// Why it is `fail` or `info`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub error: String,
}

/// A kind of client, with its own history and checker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Workload {
    /// Lists in PostgreSQL.
    Append,
    /// Transfers between accounts in PostgreSQL.
    Bank,
    /// Holders that ask whether they hold a lease.
    Lease,
    /// Holders that write to a guard of epochs.
    Resource,
    /// Campaigns, values and reads.
    Election,
    /// Watchers of changes.
    Watch,
    /// Consumers of routes.
    Routes,
    /// Changes that the audit chain must hold.
    Audit,
}

impl Workload {
    /// Every one.
    pub const ALL: [Self; 8] = [
        Self::Append,
        Self::Bank,
        Self::Lease,
        Self::Resource,
        Self::Election,
        Self::Watch,
        Self::Routes,
        Self::Audit,
    ];

    /// Its name, which is also the stem of its file.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Append => "append",
            Self::Bank => "bank",
            Self::Lease => "lease",
            Self::Resource => "resource",
            Self::Election => "election",
            Self::Watch => "watch",
            Self::Routes => "routes",
            Self::Audit => "audit",
        }
    }
}

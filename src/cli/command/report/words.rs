//! Causes, stages and proofs for readers who do not know Regent. A word of a newer node is shown as it is.

use regent_core::role::{CompleteProof, OutProof};
use regent_rpc::pb::v1;

/// The kind of an operation, as a noun.
pub fn kind(row: &v1::Operation) -> &str {
    match row.kind.as_str() {
        "verify" => "verification",
        "back" => "return to kept data",
        "discard" => "removal of kept data",
        other => other,
    }
}

/// The cause of an outage, or the verdict of a failover. `None`: people began it.
pub fn cause(word: &str) -> Option<String> {
    let text = match word {
        "" | "operator" | "switchover" => return None,
        "PrimaryProcessDead" => "PostgreSQL died on the primary",
        "PrimaryStopped" => "PostgreSQL was stopped on the primary",
        "PrimaryHostSilent" => "The primary's host stopped answering",
        "ZoneDown" => "The primary's zone stopped answering",
        "RegionDown" => "The primary's region stopped answering",
        "PrimaryIsolated" => "The primary was cut off from its standbys",
        "PrimaryStalled" => "The primary ran, but answered no client",
        "PrimaryRestarting" => "The primary was stopping or starting",
        "NotEnoughObservers" => {
            "The primary lost its lease, and too few agents reported to say why"
        }
        "disk_stalled" => "The primary's disk stalled",
        "commits_wait" => "The primary's commits waited for a standby",
        "writes_refused" => "The primary refused writes",
        "drill" => "A drill took the primary out of service",
        other => return Some(format!("The leader's verdict was {other}.")),
    };
    Some(format!("{text}."))
}

/// What happens in a stage.
pub fn stage(kind: &str, name: &str) -> &'static str {
    match (kind, name) {
        ("switchover", "prepare") => "The primary runs a checkpoint, and still takes writes.",
        (_, "prepare") => "The failover is announced, and nothing is fenced yet.",
        (_, "drain") => "Routers stop sending new sessions to the primary.",
        ("switchover", "fence") => "The old primary shuts down, and sends its last WAL.",
        ("takeover", "fence") => "The lost site is fenced.",
        (_, "fence") => "The old primary is ordered to stop, and the standbys report their WAL.",
        (_, "approval" | "ask") => "The operation waits for approvers.",
        (_, "promote") => "The role is granted, and the instance becomes primary.",
        (_, "repair") => "The write route is open. The other instances return as standbys.",
        (_, "running") => "The agents work on their instances.",
        (_, "standbys") => "The standbys restart.",
        (_, "primary") => "The primary has its turn.",
        (_, "moving") => "The primaries move.",
        (_, "waiting") => "The drill waits for its preconditions.",
        (_, "steps") => "The steps of the plan run.",
        (_, "homing") => "The primary returns to where it began.",
        (_, "counting") => "The probe counts its rows.",
        (_, "check" | "checks") => "The agents check the preconditions.",
        (_, "build") => "One agent builds the new data directory.",
        (_, "copy") => "The other agents clone the new data directory.",
        (_, "ready") => "The new data directory catches up.",
        (_, "stop") => "The building agent stops its server, and completes the new data directory.",
        (_, "seal") => "The other agents complete their clones, and stop their servers.",
        (_, "swap") => "Each agent exchanges the data directories.",
        (_, "shuts") => "The old owner stops writing to the partition.",
        (_, "pledge") => "The surviving site stops applying the lost site's changes.",
        (_, "return") => {
            "The surviving site owns the partitions, and the lost site has yet to return."
        }
        (_, "comparing") => "An agent compares the data.",
        (_, "done" | "missed") => "The operation is over.",
        (_, "given-up") => "The operation is aborted.",
        _ => "",
    }
}

/// Why the old primary can acknowledge no more writes. The recorded text is the key, because nodes of
/// every release send it.
pub fn out(row: &v1::Operation) -> String {
    use OutProof as P;
    let old = &row.from;
    let all = [
        (P::NoHolder, "The service had no primary before.".to_owned()),
        (P::Stopped, format!("The agent of {old} confirmed that PostgreSQL had stopped.")),
        (
            P::Lapsed,
            format!("The lease of {old} expired, and its fencer kills PostgreSQL by then."),
        ),
        (P::NeverActed, format!("{old} never confirmed its role, so it never took a write in it.")),
        (
            P::QuorumRevoked,
            format!(
                "Each commit of {old} needs standbys to confirm it. So many of them \
            disconnected that it cannot acknowledge a write, even if it still runs."
            ),
        ),
        (P::Approved, format!("Not proven. Approvers waived the proof that {old} had stopped.")),
        (P::Resigned, format!("{old} shut down cleanly, and gave up its role.")),
        (
            P::HoldLapsed,
            format!(
                "{old} may run without the coordinators only for a limited time. That \
            time passed, and its fencer kills PostgreSQL by then."
            ),
        ),
        (P::SwitchedOff, format!("The fence hook confirmed that the host of {old} was off.")),
    ];
    let found = all.into_iter().find(|(proof, _)| proof.as_str() == row.out);
    found.map_or_else(|| row.out.clone(), |(_, text)| text)
}

/// Why the new primary has every acknowledged write, or may lack some.
pub fn complete(row: &v1::Operation) -> String {
    use CompleteProof as P;
    let (old, new) = (&row.from, &row.to);
    let all = [
        (P::First, "The service had no earlier writes.".to_owned()),
        (P::HoldsResign, format!("{new} received all WAL of {old}, up to its shutdown.")),
        (P::LastHolder, format!("{new} was the last primary itself, and has its own WAL.")),
        (
            P::Recruits,
            format!(
                "Enough standbys reported that each acknowledged commit is on one of \
            them, and none of them had more WAL than {new}."
            ),
        ),
        (
            P::WithinBound,
            format!(
                "Only within a bound. {new} may lack the last writes of {old}, but \
            no more than the service's policy allows."
            ),
        ),
        (
            P::Approved,
            format!("Not proven. Approvers accepted that {new} may lack writes of {old}."),
        ),
    ];
    let found = all.into_iter().find(|(proof, _)| proof.as_str() == row.complete);
    found.map_or_else(|| row.complete.clone(), |(_, text)| text)
}

/// Outcome and reason of an audit record, in today's wording.
pub fn record(record: &v1::AuditRecord) -> String {
    let outcome = record.outcome_reason.as_ref().map_or(&record.outcome, |it| &it.text);
    let why = record.why_reason.as_ref().map_or(&record.why, |it| &it.text);
    if why.is_empty() { outcome.clone() } else { format!("{outcome} ({why})") }
}

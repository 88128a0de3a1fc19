//! Explains causes, phases and safety proofs to report readers who do not know Regent. An unknown
//! value from a newer coordinator is shown unchanged.

use regent_core::decide::roles::verdict::PrimaryHealthVerdict;
use regent_core::role::condition::ConditionKind;
use regent_core::role::{CompletenessProof, FencingProof};
use regent_rpc::convert::string_enums::{Cause, OperationKind, Phase, StringEnum as _};
use regent_rpc::pb::v1;

/// Returns the operation's kind as a noun, such as "rollback".
pub fn operation_kind_noun(row: &v1::Operation) -> &str {
    match row.kind() {
        OperationKind::Verify => "verification",
        OperationKind::Back => "rollback",
        OperationKind::Discard => "removal of rollback data",
        _ => &row.kind,
    }
}

/// Returns a sentence that describes the cause of an outage or failover. `None` if no cause is
/// recorded or an operator initiated it.
pub fn describe_cause(word: &str) -> Option<String> {
    let text = match (
        Option::from_proto_str(word),
        Option::from_proto_str(word),
        Cause::from_proto_str(word),
    ) {
        _ if word.is_empty() => return None,
        (.., Cause::Operator | Cause::Switchover) => return None,
        (Some(PrimaryHealthVerdict::PrimaryProcessDead), ..) => "The server died on the primary",
        (Some(PrimaryHealthVerdict::PrimaryStopped), ..) => "The server was stopped on the primary",
        (Some(PrimaryHealthVerdict::PrimaryHostSilent), ..) => {
            "The primary's host stopped answering"
        }
        (Some(PrimaryHealthVerdict::ZoneDown), ..) => "The primary's zone stopped answering",
        (Some(PrimaryHealthVerdict::RegionDown), ..) => "The primary's region stopped answering",
        (Some(PrimaryHealthVerdict::PrimaryIsolated), ..) => {
            "The primary was cut off from its standbys"
        }
        (Some(PrimaryHealthVerdict::PrimaryStalled), ..) => {
            "The primary was running, but did not respond to clients"
        }
        (Some(PrimaryHealthVerdict::PrimaryRestarting), ..) => {
            "The primary was stopping or starting"
        }
        (Some(PrimaryHealthVerdict::NotEnoughObservers), ..) => {
            "The primary lost its lease, and too few agents reported to determine the cause"
        }
        (_, Some(ConditionKind::DiskStalled), _) => "The primary's disk stalled",
        (_, Some(ConditionKind::CommitsWait), _) => "The primary's commits waited for a standby",
        (_, Some(ConditionKind::WritesRefused), _) => "The primary refused writes",
        _ if word == "cutover" => "A restore or an upgrade stopped the servers",
        (.., Cause::Drill) => "A drill took the primary out of service",
        _ => return Some(format!("The leading coordinator recorded the cause as {word}.")),
    };
    Some(format!("{text}."))
}

/// Returns a sentence that describes what happens in `phase`.
pub fn describe_phase(kind: OperationKind, phase: Phase) -> &'static str {
    match phase {
        Phase::Prepare if kind == OperationKind::Switchover => {
            "The primary prepares for its shutdown, and still accepts writes."
        }
        Phase::Prepare => {
            "The failover is recorded, but Regent has not started to fence the old primary."
        }
        Phase::Drain => "Routers stop sending new sessions to the primary.",
        Phase::Fence if kind == OperationKind::Switchover => {
            "The old primary shuts down, and sends its last writes."
        }
        Phase::Fence if kind == OperationKind::Takeover => "The lost site is fenced.",
        Phase::Fence => {
            "The old primary is ordered to stop, and the standbys report their WAL positions."
        }
        Phase::Approval | Phase::Ask => "The operation waits for approvers.",
        Phase::Promote => "The chosen instance is promoted to primary.",
        Phase::Repair => {
            "Writes are routed to the new primary. The other instances rejoin as standbys."
        }
        Phase::Running => "The agents carry out the operation on their instances.",
        Phase::Standbys => "The standbys restart.",
        Phase::Primary => "The primary restarts.",
        Phase::Moving => "The primaries move to other instances.",
        Phase::Waiting => "The drill waits for its preconditions.",
        Phase::Steps => "The steps of the plan run.",
        Phase::Homing => "The instance that was primary before the drill becomes primary again.",
        Phase::Counting => "The drill's test client checks whether any of its rows were lost.",
        Phase::Check | Phase::Checks => "The agents check the preconditions.",
        Phase::Build => "One agent builds the new data directory.",
        Phase::Copy => "The other agents clone the new data directory.",
        Phase::Ready => "The new data directory catches up.",
        Phase::Stop => {
            "The agent that builds the new data directory stops its server, and completes that \
             directory."
        }
        Phase::Seal => "The other agents complete their clones, and stop their servers.",
        Phase::Swap => "Every agent switches to the new data directory.",
        Phase::Shuts => "The site that owned the partition stops writing to the partition.",
        Phase::Pledge => "The surviving site stops applying the lost site's changes.",
        Phase::Return => {
            "The surviving site owns the partitions, and the lost site has yet to return."
        }
        Phase::Comparing => "An agent compares the data.",
        Phase::Done | Phase::Missed => "The operation is over.",
        Phase::GivenUp => "The operation is aborted.",
        Phase::Other => "",
    }
}

/// Explains the proof that the old primary can acknowledge no more writes. The proof is identified
/// by its recorded text, because coordinators of every release send that text.
pub fn describe_fencing_proof(row: &v1::Operation) -> String {
    use FencingProof as P;
    let old = &row.from;
    let all = [
        (P::NoHolder, "The service had no primary before.".to_owned()),
        (P::Stopped, format!("The agent of {old} confirmed that its server had stopped.")),
        (
            P::Lapsed,
            format!(
                "The lease of {old} expired, and its fencer kills the server before the \
                lease expires."
            ),
        ),
        (
            P::NeverActed,
            format!(
                "{old} never confirmed its promotion, so it never accepted a write as primary."
            ),
        ),
        (
            P::QuorumRevoked,
            format!(
                "Each commit of {old} needs standbys to confirm it. So many of them disconnected \
                 that the old primary cannot acknowledge a write, even if it still runs."
            ),
        ),
        (P::Approved, format!("Not proven. Approvers waived the proof that {old} had stopped.")),
        (P::Resigned, format!("{old} shut down cleanly, and gave up its role.")),
        (
            P::HoldLapsed,
            format!(
                "{old} may run without the coordinators only for a limited time. That time passed, \
                 and its fencer kills the server within that time."
            ),
        ),
        (P::SwitchedOff, format!("The fence hook confirmed that the host of {old} was off.")),
    ];
    let found = all.into_iter().find(|(proof, _)| proof.as_str() == row.out);
    found.map_or_else(|| row.out.clone(), |(_, text)| text)
}

/// Explains why the new primary has every acknowledged write, or why some may be missing.
pub fn describe_completeness_proof(row: &v1::Operation) -> String {
    use CompletenessProof as P;
    let (old, new) = (&row.from, &row.to);
    let all = [
        (P::First, "The service had no earlier writes.".to_owned()),
        (P::NoData, "The service has no data.".to_owned()),
        (P::HoldsResign, format!("{new} received all writes of {old}, up to its shutdown.")),
        (
            P::LastHolder,
            format!(
                "{new} was the last primary itself, and has its own data, so it \
            has the writes that it acknowledged."
            ),
        ),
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
                "The loss is limited. {new} may be missing the last writes of {old}, but no more \
                 than the service's policy allows."
            ),
        ),
        (
            P::Approved,
            format!("Not proven. Approvers accepted that {new} may be missing writes of {old}."),
        ),
    ];
    let found = all.into_iter().find(|(proof, _)| proof.as_str() == row.complete);
    found.map_or_else(|| row.complete.clone(), |(_, text)| text)
}

/// Returns the outcome and the reason of an audit record, preferring the current wording to the
/// stored text.
pub fn describe_audit_record(record: &v1::AuditRecord) -> String {
    let outcome = record.outcome_reason.as_ref().map_or(&record.outcome, |it| &it.text);
    let why = record.why_reason.as_ref().map_or(&record.why, |it| &it.text);
    if why.is_empty() { outcome.clone() } else { format!("{outcome} ({why})") }
}

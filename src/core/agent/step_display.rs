//! The two text forms of an agent step: a stable name for searching logs, and a plain description
//! for operators.

use std::fmt;

use super::AgentStep;

impl AgentStep {
    /// Returns the value of the `step` field in log lines. Scripts match on these names, so they
    /// must never change.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Rest => "Rest",
            Self::Stuck(_) => "Stuck",
            Self::Kill => "Kill",
            Self::ShutDown => "ShutDown",
            Self::Withdraw => "Withdraw",
            Self::CloseOnDisk => "CloseOnDisk",
            Self::FindEnd => "FindEnd",
            Self::StorePromise(_) => "Pledge",
            Self::SendReceipt => "SendReceipt",
            Self::Detach => "Detach",
            Self::Replay => "Replay",
            Self::StartStandby(_) => "StartStandby",
            Self::Restart(_) => "Restart",
            Self::RestartPrimary => "RestartPrimary",
            Self::Follow(_) => "Follow",
            Self::Relay(_) => "Relay",
            Self::AskUpstream(_) => "AskUpstream",
            Self::Compare(_) => "Compare",
            Self::Rewind(_) => "Rewind",
            Self::Clone(_) => "Clone",
            Self::NoteLead(_) => "NoteLead",
            Self::EnsureSlots => "EnsureSlots",
            Self::SetNames(_) => "SetNames",
            Self::Block => "Block",
            Self::StartPrimary => "StartPrimary",
            Self::Promote(_) => "Promote",
            Self::WriteEpoch(_) => "WriteEpoch",
            Self::ConfirmSet(_) => "ConfirmSet",
            Self::ReportCovered(_) => "ReportCovered",
            Self::ReportPromoted(_) => "ReportPromoted",
            Self::SetGates(_) => "SetGates",
            Self::Open => "Open",
            Self::Greet => "Greet",
            Self::ReportHistory(..) => "ReportHistory",
            Self::Close => "Close",
            Self::ShutOut => "ShutOut",
            Self::ShutReaders => "ShutReaders",
        }
    }
}

/// Describes to operators what the agent is doing during the step.
impl fmt::Display for AgentStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rest => write!(f, "idle"),
            Self::Stuck(why) => write!(f, "{why}"),
            Self::Kill => write!(f, "killing the server"),
            Self::ShutDown => write!(f, "shutting down the server cleanly"),
            Self::Withdraw => write!(f, "stopping a primary that is not allowed to accept writes"),
            Self::CloseOnDisk => write!(f, "marking the data directory as a standby"),
            Self::FindEnd => write!(f, "finding the end of the WAL"),
            Self::StorePromise(_) => {
                write!(f, "recording on disk that this instance has stopped or detached")
            }
            Self::SendReceipt => write!(
                f,
                "confirming to the coordinators that this instance has stopped or detached"
            ),
            Self::Detach => write!(f, "detaching from the upstream"),
            Self::Replay => write!(f, "replaying the remaining WAL"),
            Self::StartStandby(Some(from)) => write!(f, "starting as a standby of {from}"),
            Self::StartStandby(None) => write!(f, "starting as a standby without an upstream"),
            Self::Restart(from) => write!(f, "restarting as a standby of {from}"),
            Self::RestartPrimary => write!(f, "stopping the primary for a restart"),
            Self::Follow(from) => write!(f, "switching replication to {from}"),
            Self::Relay(from) => write!(f, "switching replication to the relay {from}"),
            Self::AskUpstream(from) => write!(f, "checking that {from} can send WAL"),
            Self::Compare(from) => write!(f, "comparing the timeline history with {from}"),
            Self::Rewind(from) => write!(f, "rewinding to the history of {from}"),
            Self::Clone(from) => write!(f, "cloning the database of {from}"),
            Self::NoteLead(epoch) => {
                write!(f, "recording on disk that this instance is the primary of epoch {epoch}")
            }
            Self::EnsureSlots => write!(f, "updating the replication slots"),
            Self::SetNames(set) => write!(f, "setting the synchronous standbys to {set}"),
            Self::Block => write!(f, "making commits wait for a standby in another region"),
            Self::StartPrimary => write!(f, "starting as primary"),
            Self::Promote(0) => write!(f, "promoting"),
            Self::Promote(timeline) => write!(f, "promoting to timeline {timeline} or later"),
            Self::WriteEpoch(epoch) => write!(f, "writing the first commit of epoch {epoch}"),
            Self::ConfirmSet(_) => {
                write!(f, "confirming that the new synchronous standbys are in effect")
            }
            Self::ReportCovered(_) => {
                write!(f, "reporting that the synchronous standbys have caught up")
            }
            Self::ReportPromoted(epoch) => write!(
                f,
                "reporting to the coordinators that this \
                instance was promoted (epoch {epoch})"
            ),
            Self::ReportHistory(epoch, _) => write!(
                f,
                "reporting the ID of the replication \
                history that began with this promotion (epoch {epoch})"
            ),
            Self::SetGates(_) => write!(f, "allowing or blocking writes for each partition"),
            Self::Open => write!(f, "opening to clients"),
            Self::Greet => write!(f, "allowing logins, but no reads yet"),
            Self::Close => write!(f, "closing to clients"),
            Self::ShutOut => write!(f, "refusing clients that lower synchronous_commit"),
            Self::ShutReaders => write!(f, "disconnecting readers before a promotion"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_subject_of_a_step_is_in_its_words_and_not_in_its_name() {
        let step = AgentStep::StartStandby(Some("pg2".parse().expect("a name")));
        assert_eq!(step.name(), "StartStandby");
        assert_eq!(step.to_string(), "starting as a standby of pg2");
    }
}

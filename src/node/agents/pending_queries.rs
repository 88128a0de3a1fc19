//! The queries that were sent on one agent's stream, and the callers that wait for their replies.

use std::collections::BTreeMap;

use regent_core::id::Revision;
use regent_core::state::version::BACKUP_JOBS_LEVEL;
use regent_rpc::convert::maintenance::{
    SettingsCheck, SettingsCheckResult, settings_check_message,
};
use regent_rpc::convert::verify::{DifferingRowKeys, differing_keys_to_proto};
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::coordinator_message::Message;
use tokio::sync::oneshot;

use super::checks::AgentQuery;

/// The reply channels of the unanswered queries. A caller may have given up at any time.
#[derive(Default)]
pub(super) struct PendingQueries {
    last_number: u64,
    settings: BTreeMap<u64, oneshot::Sender<SettingsCheckResult>>,
    backups: BTreeMap<u64, oneshot::Sender<v1::BackupJob>>,
    /// The callers that wait for the keys of a verification.
    keys: Vec<(Revision, oneshot::Sender<DifferingRowKeys>)>,
}

impl PendingQueries {
    /// Registers a query, and returns the message for the agent. Returns `None` if an agent of this
    /// feature level does not know the query, because it would then end its stream.
    pub fn register(&mut self, query: AgentQuery, level: u32) -> Option<v1::CoordinatorMessage> {
        self.settings.retain(|_, caller| !caller.is_closed());
        self.backups.retain(|_, caller| !caller.is_closed());
        self.keys.retain(|(_, caller)| !caller.is_closed());
        self.last_number += 1;
        let number = self.last_number;
        let message = match query {
            AgentQuery::Settings(check, caller) => {
                self.settings.insert(number, caller);
                return Some(settings_check_message(&SettingsCheck { number, ..check }));
            }
            AgentQuery::Backup(..) if level < BACKUP_JOBS_LEVEL => return None,
            AgentQuery::Backup(query, caller) => {
                self.backups.insert(number, caller);
                Message::Backup(v1::BackupQuery { number, ..query })
            }
            AgentQuery::Keys(id, caller) => {
                self.keys.push((id, caller));
                Message::Keys(differing_keys_to_proto(id, &DifferingRowKeys::new()))
            }
        };
        Some(v1::CoordinatorMessage { message: Some(message) })
    }

    pub fn answer_settings(&mut self, checked: SettingsCheckResult) {
        if let Some(caller) = self.settings.remove(&checked.number) {
            let _ = caller.send(checked);
        }
    }

    pub fn answer_backup(&mut self, reply: v1::BackupReply) {
        if let Some((caller, job)) = self.backups.remove(&reply.number).zip(reply.job) {
            let _ = caller.send(job);
        }
    }

    pub fn answer_keys(&mut self, id: Revision, keys: &DifferingRowKeys) {
        for (_, caller) in self.keys.extract_if(.., |(asked, _)| *asked == id) {
            let _ = caller.send(keys.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_of_an_earlier_release_gets_no_query_about_backups() {
        for (level, is_sent) in [(BACKUP_JOBS_LEVEL - 1, false), (BACKUP_JOBS_LEVEL, true)] {
            let query = AgentQuery::Backup(v1::BackupQuery::default(), oneshot::channel().0);
            assert_eq!(PendingQueries::default().register(query, level).is_some(), is_sent);
        }
    }
}

//! Queries that coordinators send to agents: whether PostgreSQL would accept settings before they
//! are declared, which keys a data verification has reported, and the state of a backup job.
//!
//! The answers are only a convenience for operators and are not stored. An agent validates settings
//! again before it writes them.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use regent_core::id::{InstanceName, NodeId, Revision, ServiceName};
use regent_core::spec::ServiceSettings;
use regent_rpc::convert::maintenance::{
    SettingsCheck, SettingsCheckResult, settings_check_result_from_proto,
    settings_check_result_to_proto, settings_to_proto,
};
use regent_rpc::convert::verify::{DifferingRowKeys, differing_keys_from_proto};
use regent_rpc::pb::raft::{
    CheckSettingsRequest, CheckSettingsResponse, InstanceChecked, KeysRequest, QueryBackupRequest,
};
use regent_rpc::pb::v1::{BackupJob, BackupQuery};
use tokio::sync::{mpsc, oneshot};

use crate::context::NodeContext;

/// Timeout for a query to an agent. A settings check starts PostgreSQL once per parameter, which
/// takes a few milliseconds each time.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for a query about a backup job, which the agent answers from memory.
const BACKUP_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of queued queries per agent.
const MAX_QUEUED_QUERIES: usize = 4;

/// A query for an agent, with the channel for its reply.
pub enum AgentQuery {
    /// Checks whether PostgreSQL would accept these settings.
    Settings(SettingsCheck, oneshot::Sender<SettingsCheckResult>),
    /// Fetches the keys of the verification with this id.
    Keys(Revision, oneshot::Sender<DifferingRowKeys>),
    /// Starts or shows a backup job.
    Backup(BackupQuery, oneshot::Sender<BackupJob>),
}

type QueriedInstance = (ServiceName, InstanceName);

/// Registry of the agents on this coordinator that support queries.
#[derive(Default)]
pub struct AgentQueryRegistry {
    agents: Mutex<BTreeMap<QueriedInstance, mpsc::Sender<AgentQuery>>>,
}

impl AgentQueryRegistry {
    /// Registers an agent that supports queries. It receives them until the returned receiver is
    /// dropped.
    pub fn register(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
    ) -> mpsc::Receiver<AgentQuery> {
        let (questions, asked) = mpsc::channel(MAX_QUEUED_QUERIES);
        self.agents.lock().insert((service.clone(), instance.clone()), questions);
        asked
    }

    /// Has each agent of the service on this coordinator check the settings of its own instance.
    pub async fn check_settings_on_local_agents(
        &self,
        service: &ServiceName,
        settings: &ServiceSettings,
    ) -> Vec<(InstanceName, SettingsCheckResult)> {
        let agents: Vec<_> = {
            let mut agents = self.agents.lock();
            agents.retain(|_, questions| !questions.is_closed());
            let of = agents.iter().filter(|((of, _), _)| of == service);
            of.map(|((_, instance), questions)| (instance.clone(), questions.clone())).collect()
        };
        let asked = agents.into_iter().map(async |(instance, questions)| {
            let parameters = settings.parameters_of(&instance);
            let (access, ident) =
                (settings.access.clone(), settings.ident.clone().unwrap_or_default());
            let check = SettingsCheck { number: 0, parameters, access, ident };
            let (answer, answered) = oneshot::channel();
            questions.try_send(AgentQuery::Settings(check, answer)).ok()?;
            let checked = tokio::time::timeout(QUERY_TIMEOUT, answered).await.ok()?.ok()?;
            Some((instance, checked))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Fetches the keys of a verification from one agent. Returns `None` if the agent is not
    /// connected here or does not reply.
    pub async fn fetch_verification_keys(
        &self,
        agent: &QueriedInstance,
        id: Revision,
    ) -> Option<DifferingRowKeys> {
        let (answer, answered) = oneshot::channel();
        self.agents.lock().get(agent)?.try_send(AgentQuery::Keys(id, answer)).ok()?;
        tokio::time::timeout(QUERY_TIMEOUT, answered).await.ok()?.ok()
    }

    /// Passes a query about a backup job to one agent. Returns `None` if the agent is not connected
    /// here or does not reply.
    pub async fn query_backup_job(
        &self,
        agent: &QueriedInstance,
        query: BackupQuery,
    ) -> Option<BackupJob> {
        let (answer, answered) = oneshot::channel();
        self.agents.lock().get(agent)?.try_send(AgentQuery::Backup(query, answer)).ok()?;
        tokio::time::timeout(BACKUP_QUERY_TIMEOUT, answered).await.ok()?.ok()
    }
}

impl NodeContext {
    /// Passes a query about a backup job to an agent, through whichever coordinator the agent is
    /// connected to. Returns `None` if the agent does not reply.
    pub async fn query_backup_job(
        &self,
        agent: &QueriedInstance,
        query: &BackupQuery,
    ) -> Option<BackupJob> {
        if let Some(job) = self.settings_checks.query_backup_job(agent, query.clone()).await {
            return Some(job);
        }
        let members = self.leadership.status().members.clone();
        let others = members.iter().filter(|(node, _, _)| *node != self.node);
        let mut asked: FuturesUnordered<_> = others
            .map(|(node, member, _)| self.query_backup_job_at(*node, &member.address, agent, query))
            .collect();
        while let Some(answer) = asked.next().await {
            if answer.is_some() {
                return answer;
            }
        }
        None
    }

    async fn query_backup_job_at(
        &self,
        node: NodeId,
        address: &str,
        agent: &QueriedInstance,
        query: &BackupQuery,
    ) -> Option<BackupJob> {
        let mut peer = self.peers.peer_client(node, address).ok()?;
        let (service, instance) = (agent.0.to_string(), agent.1.to_string());
        let message = QueryBackupRequest { service, instance, query: Some(query.clone()) };
        let within = BACKUP_QUERY_TIMEOUT * 2;
        let answer = peer.query_backup(self.peers.request(message, within));
        tokio::time::timeout(within, answer).await.ok()?.ok()?.into_inner().job
    }

    /// Fetches the keys of a verification from the agent that ran it, through whichever coordinator
    /// the agent is connected to.
    pub async fn verification_keys(
        &self,
        agent: &QueriedInstance,
        id: Revision,
    ) -> DifferingRowKeys {
        if let Some(keys) = self.settings_checks.fetch_verification_keys(agent, id).await {
            return keys;
        }
        let members = self.leadership.status().members.clone();
        let others = members.iter().filter(|(node, _, _)| *node != self.node);
        let mut asked: FuturesUnordered<_> = others
            .map(|(node, member, _)| self.fetch_keys_from_peer(*node, &member.address, agent, id))
            .collect();
        while let Some(answer) = asked.next().await {
            if let Some(keys) = answer.filter(|keys| !keys.is_empty()) {
                return keys;
            }
        }
        DifferingRowKeys::new()
    }

    async fn fetch_keys_from_peer(
        &self,
        node: NodeId,
        address: &str,
        agent: &QueriedInstance,
        id: Revision,
    ) -> Option<DifferingRowKeys> {
        let mut peer = self.peers.peer_client(node, address).ok()?;
        let (service, instance) = (agent.0.to_string(), agent.1.to_string());
        let request =
            self.peers.request(KeysRequest { service, instance, id: id.0 }, QUERY_TIMEOUT);
        Some(differing_keys_from_proto(
            tokio::time::timeout(QUERY_TIMEOUT, peer.keys(request)).await.ok()?.ok()?.into_inner(),
        ))
    }

    /// Has the service's agents on all coordinators check the settings.
    pub async fn check_settings(
        &self,
        service: &ServiceName,
        settings: &ServiceSettings,
    ) -> Vec<(InstanceName, SettingsCheckResult)> {
        let members = self.leadership.status().members.clone();
        let others = members.iter().filter(|(id, _, _)| *id != self.node);
        let others = others
            .map(|(id, member, _)| self.check_settings_at(*id, &member.address, service, settings));
        let (mut here, there) = tokio::join!(
            self.settings_checks.check_settings_on_local_agents(service, settings),
            join_all(others)
        );
        here.extend(there.into_iter().flatten());
        here
    }

    async fn check_settings_at(
        &self,
        node: NodeId,
        address: &str,
        service: &ServiceName,
        settings: &ServiceSettings,
    ) -> Vec<(InstanceName, SettingsCheckResult)> {
        let Ok(mut peer) = self.peers.peer_client(node, address) else { return Vec::new() };
        let settings = Some(settings_to_proto(settings));
        let message = CheckSettingsRequest { service: service.to_string(), settings };
        let request = self.peers.request(message, QUERY_TIMEOUT);
        // A coordinator of an older release does not implement this call.
        let answer = tokio::time::timeout(QUERY_TIMEOUT, peer.check_settings(request)).await;
        let Ok(Ok(answer)) = answer else { return Vec::new() };
        let one = |one: InstanceChecked| {
            Some((
                one.instance.parse().ok()?,
                settings_check_result_from_proto(one.checked.unwrap_or_default()),
            ))
        };
        answer.into_inner().instances.into_iter().filter_map(one).collect()
    }
}

/// Converts the agents' results into the response for another coordinator.
pub fn results_to_proto(all: Vec<(InstanceName, SettingsCheckResult)>) -> CheckSettingsResponse {
    let one = |(instance, checked): (InstanceName, SettingsCheckResult)| InstanceChecked {
        instance: instance.to_string(),
        checked: Some(settings_check_result_to_proto(&checked)),
    };
    CheckSettingsResponse { instances: all.into_iter().map(one).collect() }
}

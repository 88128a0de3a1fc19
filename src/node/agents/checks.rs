//! Questions to agents: whether PostgreSQL would take settings before these are declared, and for the keys
//! of a verification.
//!
//! Nothing rests on an answer but the convenience of operators: an agent checks settings again before it
//! writes them. No node keeps an answer.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use regent_core::id::{InstanceName, NodeId, Revision, ServiceName};
use regent_core::spec::Settings;
use regent_rpc::convert::upkeep::{
    SettingsCheck, SettingsChecked, checked_in, checked_out, settings_out,
};
use regent_rpc::convert::verify::{Keys, keys_in};
use regent_rpc::pb::raft::{
    CheckSettingsRequest, CheckSettingsResponse, InstanceChecked, KeysRequest,
};
use tokio::sync::{mpsc, oneshot};

use crate::context::NodeContext;

/// PostgreSQL starts once for each parameter, which takes some milliseconds.
const WITHIN: Duration = Duration::from_secs(4);
/// Questions that one agent may have open.
const OPEN: usize = 4;

/// A question, and where its answer goes.
pub enum Question {
    /// Whether PostgreSQL would take these settings.
    Settings(SettingsCheck, oneshot::Sender<SettingsChecked>),
    /// The keys of this verification.
    Keys(Revision, oneshot::Sender<Keys>),
}

type Key = (ServiceName, InstanceName);

/// The agents on this node that answer.
#[derive(Default)]
pub struct SettingsChecks {
    agents: Mutex<BTreeMap<Key, mpsc::Sender<Question>>>,
}

impl SettingsChecks {
    /// An agent that answers has attached. It is asked until the receiver is dropped.
    pub fn register(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
    ) -> mpsc::Receiver<Question> {
        let (questions, asked) = mpsc::channel(OPEN);
        self.agents.lock().insert((service.clone(), instance.clone()), questions);
        asked
    }

    /// Asks all agents of a service on this node, each for the parameters of its own instance.
    pub async fn ask(
        &self,
        service: &ServiceName,
        settings: &Settings,
    ) -> Vec<(InstanceName, SettingsChecked)> {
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
            questions.try_send(Question::Settings(check, answer)).ok()?;
            let checked = tokio::time::timeout(WITHIN, answered).await.ok()?.ok()?;
            Some((instance, checked))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Asks one agent for the keys of a verification; `None`: it is not on this node, or does not answer.
    pub async fn keys(&self, agent: &Key, id: Revision) -> Option<Keys> {
        let (answer, answered) = oneshot::channel();
        self.agents.lock().get(agent)?.try_send(Question::Keys(id, answer)).ok()?;
        tokio::time::timeout(WITHIN, answered).await.ok()?.ok()
    }
}

impl NodeContext {
    /// Asks the agent that has run a verification for its keys, at whichever node it is attached to.
    pub async fn keys_of(&self, agent: &Key, id: Revision) -> Keys {
        if let Some(keys) = self.settings_checks.keys(agent, id).await {
            return keys;
        }
        let members = self.leadership.status().members.clone();
        let others = members.iter().filter(|(node, _, _)| *node != self.node);
        let mut asked: FuturesUnordered<_> = others
            .map(|(node, member, _)| self.keys_at(*node, &member.address, agent, id))
            .collect();
        while let Some(answer) = asked.next().await {
            if let Some(keys) = answer.filter(|keys| !keys.is_empty()) {
                return keys;
            }
        }
        Keys::new()
    }

    async fn keys_at(
        &self,
        node: NodeId,
        address: &str,
        agent: &Key,
        id: Revision,
    ) -> Option<Keys> {
        let mut peer = self.peers.peer(node, address).ok()?;
        let (service, instance) = (agent.0.to_string(), agent.1.to_string());
        let request = self.peers.request(KeysRequest { service, instance, id: id.0 }, WITHIN);
        Some(keys_in(
            tokio::time::timeout(WITHIN, peer.keys(request)).await.ok()?.ok()?.into_inner(),
        ))
    }

    /// Asks the agents of a service at all nodes.
    pub async fn check_settings(
        &self,
        service: &ServiceName,
        settings: &Settings,
    ) -> Vec<(InstanceName, SettingsChecked)> {
        let members = self.leadership.status().members.clone();
        let others = members.iter().filter(|(id, _, _)| *id != self.node);
        let others = others
            .map(|(id, member, _)| self.check_settings_at(*id, &member.address, service, settings));
        let (mut here, there) =
            tokio::join!(self.settings_checks.ask(service, settings), join_all(others));
        here.extend(there.into_iter().flatten());
        here
    }

    async fn check_settings_at(
        &self,
        node: NodeId,
        address: &str,
        service: &ServiceName,
        settings: &Settings,
    ) -> Vec<(InstanceName, SettingsChecked)> {
        let Ok(mut peer) = self.peers.peer(node, address) else { return Vec::new() };
        let settings = Some(settings_out(settings));
        let message = CheckSettingsRequest { service: service.to_string(), settings };
        let request = self.peers.request(message, WITHIN);
        // A node of an older release does not know the question.
        let answer = tokio::time::timeout(WITHIN, peer.check_settings(request)).await;
        let Ok(Ok(answer)) = answer else { return Vec::new() };
        let one = |one: InstanceChecked| {
            Some((one.instance.parse().ok()?, checked_in(one.checked.unwrap_or_default())))
        };
        answer.into_inner().instances.into_iter().filter_map(one).collect()
    }
}

/// The answers for another node.
pub fn response(all: Vec<(InstanceName, SettingsChecked)>) -> CheckSettingsResponse {
    let one = |(instance, checked): (InstanceName, SettingsChecked)| InstanceChecked {
        instance: instance.to_string(),
        checked: Some(checked_out(&checked)),
    };
    CheckSettingsResponse { instances: all.into_iter().map(one).collect() }
}

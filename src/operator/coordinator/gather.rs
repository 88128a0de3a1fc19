//! Reads the [facts](super::facts) from the API server and from the nodes.

use std::time::Duration;

use futures::future::join_all;
use regent_rpc::client::Client;
use regent_rpc::convert::words::NodeRole;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::Value;
use tokio::time::timeout;
use tonic::transport::Channel;

use super::facts::{self, Claim, Facts, Pod, RETIRED, SLOT, Slot};
use super::manifests::{self, NODE};
use super::pass::Pass;
use super::resource::MAX_NODES;
use crate::api::{CLAIM, Kind, POD, SERVICE, STATEFUL_SET, WORKER};
use crate::error::Result;
use crate::object::{annotation, label};

/// A node on a lost worker delays each pass by this time.
const ANSWER_WITHIN: Duration = Duration::from_millis(1_500);

impl Pass<'_> {
    pub async fn objects(&self, kind: Kind, slot: &str) -> Result<Vec<Value>> {
        let all = self.kube.cached(kind).await?;
        Ok(all
            .iter()
            .filter(|it| self.of.has(NODE, it) && label(it, SLOT) == slot)
            .cloned()
            .collect())
    }

    pub async fn read_objects(&self) -> Result<Facts> {
        let workers = self.kube.cached(WORKER).await?;
        let (inputs, now) =
            (manifests::inputs(self.of, &self.image), jiff::Timestamp::now().as_second());
        let mut facts = Facts::default();
        for number in 1..=MAX_NODES {
            let name = self.of.named(&number.to_string());
            let claims = self.objects(CLAIM, &name).await?;
            let in_use =
                claims.iter().filter(|it| annotation(it, RETIRED).is_empty()).map(Claim::read);
            // A copy beside its original must not displace it.
            let claim = in_use.min_by_key(|it| (it.is_copy, it.id.is_none()));
            facts.slots.push(Slot {
                is_wanted: number <= self.of.spec.nodes,
                address: self
                    .objects(SERVICE, &name)
                    .await?
                    .first()
                    .map(manifests::address)
                    .unwrap_or_default(),
                claim,
                has_stateful_set: !self.objects(STATEFUL_SET, &name).await?.is_empty(),
                pod: self
                    .objects(POD, &name)
                    .await?
                    .first()
                    .map(|it| Pod::read(it, &workers, &inputs, now)),
                name,
                ..Slot::default()
            });
        }
        Ok(facts)
    }

    pub async fn ask_nodes(&self, facts: &mut Facts) -> Result<()> {
        let client = self.client("operator", facts).await?;
        let answers = join_all(facts.slots.iter().map(|slot| status(&client, slot))).await;
        let mut leader = None;
        for (slot, answer) in facts.slots.iter_mut().zip(answers) {
            let Some(answer) = answer else { continue };
            (slot.answer, slot.knows_leader) = (answer.node, answer.leader != 0);
            if slot.role() == NodeRole::Leader {
                let incarnation = answer.stamp.unwrap_or_default().incarnation;
                leader = leader.max(Some((incarnation, answer.term, slot.address.clone())));
            }
        }
        if let Some((.., address)) = leader
            && let Some(list) = members(&client, &address).await
        {
            facts.cluster_id = list.stamp.map(|it| it.incarnation_id);
            for slot in &mut facts.slots {
                let is_here =
                    |it: &&v1::Member| it.label == slot.name || it.address == slot.address;
                slot.member = list.members.iter().find(is_here).cloned();
            }
            return Ok(());
        }
        let is_intact =
            |it: &Slot| it.usable_claim().is_some_and(|it| it.has_joined && !it.is_deleted);
        if self.of.spec.new_cluster && facts.count(is_intact) == 0 {
            return Ok(());
        }
        let has_formed = self.of.status.as_ref().is_some_and(|it| it.cluster_id.is_some());
        facts.earlier_data = facts::earlier_data(self.of.name(), &self.kube.list(CLAIM, "").await?)
            .or_else(|| has_formed.then(|| "status.clusterId".to_owned()));
        Ok(())
    }
}

pub fn node_at(client: &Client, address: &str) -> Option<Channel> {
    client.channels().into_iter().find(|it| it.0 == address).map(|it| it.1)
}

async fn status(client: &Client, slot: &Slot) -> Option<v1::StatusResponse> {
    let id = slot.claim.as_ref()?.id?;
    let asked = method::STATUS.call(node_at(client, &slot.address)?, &v1::StatusRequest {});
    let answer = timeout(ANSWER_WITHIN, asked).await.ok()?.ok()?.into_inner();
    // An open connection may still lead to the slot's previous node.
    (answer.node.as_ref()?.id == id).then_some(answer)
}

/// `None` while a removal is not committed: the next leader could undo it, and would need the volume.
async fn members(client: &Client, leader: &str) -> Option<v1::ListMembersResponse> {
    let asked = method::LIST_MEMBERS.call(node_at(client, leader)?, &v1::ListMembersRequest {});
    let list = timeout(ANSWER_WITHIN, asked).await.ok()?.ok()?.into_inner();
    list.committed.iter().all(|id| list.members.iter().any(|it| it.id == *id)).then_some(list)
}

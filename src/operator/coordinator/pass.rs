//! One reconciliation of a Coordinator. A part that fails does not keep the others from running.

use std::time::Duration;

use futures::FutureExt as _;
use regent_rpc::client::Client;
use serde_json::{Value, json};

use super::facts::{ADDRESS, Facts, Slot};
use super::manifests::{self, NODE};
use super::status::{self, Outcome};
use super::{Coordinator, plan, users};
use crate::api::{BUDGET, CLAIM, CONFIG_MAP, COORDINATOR, Kube, SERVICE, STATEFUL_SET};
use crate::certificates::{self, Request};
use crate::controller::Context;
use crate::error::Result;
use crate::object::{annotation, is_deleted};
use crate::volume::{self, Resize};
use crate::{guards, router};

/// Pauses between passes. The state of the nodes is no object that the operator could watch.
const BUSY: Duration = Duration::from_millis(700);
const IDLE: Duration = Duration::from_secs(4);

pub struct Pass<'a> {
    context: &'a Context,
    pub kube: &'a Kube,
    pub object: &'a Value,
    pub of: &'a Coordinator,
    /// The image that the nodes should run.
    pub image: String,
}

pub async fn reconcile(context: &Context, kube: &Kube, object: &Value) -> Result<Duration> {
    let of = &Coordinator::read(object)?;
    let before = of.status.clone().unwrap_or_default();
    let image = of.spec.image.as_ref().or(before.image.as_ref()).unwrap_or(&context.image).clone();
    let pass = Pass { context, kube, object, of, image };
    let mut outcome = Outcome { is_paused: of.spec.paused, ..Outcome::default() };

    if is_deleted(object) {
        let users = guards::users(&kube.cached(crate::api::POSTGRES).await?, object).join(", ");
        let fix = "to finish the deletion, delete those resources. To keep the Coordinator \
            instead, set spec.paused and create the Coordinator again, which keeps its data";
        outcome.stall(
            "InUse",
            format!(
                "this Coordinator is being deleted, but keeps running because it is still used by \
                 {users}; {fix}"
            ),
        );
    }
    let rotation = outcome.note(certificates::maintain(kube, of, object).boxed().await);
    let mut facts = pass.read_objects().boxed().await?;
    let has_services = outcome.note(pass.apply_services(&mut facts).boxed().await).is_some();
    let has_asked = outcome.note(pass.ask_nodes(&mut facts).boxed().await).is_some();
    let mut status = status::fields(&facts, before, &pass.image);
    if let Some(rotation) = rotation {
        (status.authority, status.rotation) = (rotation.finished, rotation.step);
    }
    if has_services && has_asked && !of.spec.paused {
        pass.change_nodes(&facts, &mut outcome).boxed().await;
        // A new image reaches these pods only after it has worked for all nodes.
        if let (Some(image), Some(endpoints)) = (&status.image, &status.endpoints) {
            outcome.note(router::deploy(kube, of, image, endpoints).boxed().await);
            outcome.note(users::deploy(kube, of, image, endpoints).boxed().await);
        }
    }
    let deployments = kube.cached(crate::api::DEPLOYMENT).await?;
    let is_own = |it: &&Value| of.has(router::ROUTER, it) || of.has(users::CLI, it);
    outcome.deployments = deployments.iter().filter(is_own).cloned().collect();
    if let Some(why) = outcome.deployments.iter().find_map(crate::workload::refusal) {
        outcome.stall("PodsRefused", why);
    }

    let conditions = status::conditions(&facts, &status, &outcome);
    kube.set_status(COORDINATOR, object, json!(status), &conditions).await?;
    let is_busy = conditions.iter().any(|it| it.reason == "Progressing");
    Ok(if is_busy { BUSY } else { IDLE })
}

impl Pass<'_> {
    pub async fn client(&self, role: &str, facts: &Facts) -> Result<Client> {
        self.context.links.client(self.kube, self.of, role, &facts.endpoints()).boxed().await
    }

    /// A deleted Service gets its ClusterIP back. If that is taken, the plan replaces the node.
    async fn apply_services(&self, facts: &mut Facts) -> Result<()> {
        for slot in facts.slots.iter_mut().filter(|it| it.is_wanted || it.claim.is_some()) {
            let recorded = slot.claim.as_ref().map_or("", |it| annotation(&it.object, ADDRESS));
            let address = if slot.address.is_empty() { recorded } else { &slot.address };
            let service =
                match self.kube.apply(SERVICE, manifests::service(self.of, slot, address)).await {
                    Err(error) if error.code() == Some(422) => {
                        self.kube.apply(SERVICE, manifests::service(self.of, slot, "")).await?
                    }
                    other => other?,
                };
            slot.address = manifests::address(&service);
        }
        Ok(())
    }

    async fn change_nodes(&self, facts: &Facts, outcome: &mut Outcome) {
        let all_but_one = facts.count(|it| it.is_wanted || it.is_voter()) - 1;
        outcome.note(self.kube.apply(BUDGET, manifests::budget(self.of, NODE, all_but_one)).await);
        for slot in &facts.slots {
            outcome.note(self.apply_node(facts, slot).boxed().await);
            self.fit_claim(slot, outcome).await;
        }
        for (slot, step) in plan::plan(facts) {
            outcome.note(self.act(facts, slot, step).boxed().await);
        }
    }

    /// The pod is scheduled first, because its zone is part of the membership. It starts with its ConfigMap.
    async fn apply_node(&self, facts: &Facts, slot: &Slot) -> Result<()> {
        let Some(claim) = slot.usable_claim() else { return Ok(()) };
        if let Some(id) = claim.id {
            let mut request = Request::of(&slot.name, &format!("node/{id}"));
            request.names =
                vec![slot.name.clone(), format!("{}.{}.svc", slot.name, self.kube.namespace())];
            request.names.extend(manifests::ip(&slot.address));
            if certificates::ensure(self.kube, self.of, &request, &self.of.owner_reference())
                .await?
                .is_some()
            {
                self.kube.apply(CONFIG_MAP, manifests::config(self.of, slot, claim)?).await?;
            }
        }
        if plan::takes_template(facts, slot) {
            self.kube
                .apply(STATEFUL_SET, manifests::stateful_set(self.of, slot, claim, &self.image))
                .await?;
        }
        Ok(())
    }

    async fn fit_claim(&self, slot: &Slot, outcome: &mut Outcome) {
        let Some(claim) = slot.usable_claim().filter(|it| !it.is_deleted) else { return };
        let (claim, storage) = (&claim.object, &self.of.spec.storage);
        if volume::is_misfit(claim, storage) {
            outcome.note(self.kube.delete(CLAIM, claim).await);
        } else if claim["status"]["phase"] == "Bound" {
            match outcome.note(volume::resize(self.kube, claim, &storage.size).await).flatten() {
                Some(Resize::Refused(why)) => {
                    outcome.stall("StorageRefused", format!("spec.storage.size: {why}"));
                }
                Some(Resize::Waits(why)) => outcome.waits = outcome.waits.take().or(Some(why)),
                None => {
                    let kept = volume::kept_value(claim, storage);
                    outcome.unapplied = outcome.unapplied.take().or(kept);
                }
            }
        }
    }
}

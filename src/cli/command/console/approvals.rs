//! Approval requests, each with the answers that can succeed now, their effects and their risks.

use regent_rpc::convert::words::{InstanceState, OperationKind, Phase};
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::service_health::Instance;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::nodes::Source;
use super::{fleet, screens};
use crate::command::{database, explanation};
use crate::connect::Cluster;
use crate::error::{CliError, Outcome};
use crate::render::{question, role};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Say {
    Approve,
    /// As `regent approve --unproven-fence`.
    ApproveUnproven,
    Deny,
}

#[derive(Serialize)]
pub struct Offer {
    pub say: Say,
    effect: String,
    risk: String,
    /// What the approver must make sure of, because Regent will not.
    pub pledge: Option<String>,
}

/// The open requests, and the granted ones whose approvers can still waive a missing proof.
pub async fn waiting(cluster: &Cluster, service: &str) -> Outcome<Vec<v1::Operation>> {
    let request = v1::ListApprovalsRequest { service: service.to_owned(), ..Default::default() };
    let open = cluster.call("list the approval requests", method::LIST_APPROVALS, &request);
    let mut rows = open.await?.operations;
    for row in screens::operations(cluster, service, true).await? {
        let Some(asked) = row.approval.as_ref().filter(|it| !it.without_out && !is_plain(it))
        else {
            continue;
        };
        let is_granted = asked.answer.as_ref().is_some_and(|it| it.granted);
        if is_granted && promotes(&row) && matches!(row.phase(), Phase::Approval | Phase::Fence) {
            rows.retain(|it| (&it.service, it.id) != (&row.service, row.id));
            rows.push(row);
        }
    }
    Ok(rows)
}

fn promotes(row: &v1::Operation) -> bool {
    role::is_role_change(row) || row.kind() == OperationKind::Takeover
}

/// Whether the request waives no proof.
fn is_plain(asked: &v1::Approval) -> bool {
    question::plain_answers(asked).is_some()
}

fn sentence(words: &str) -> String {
    let (first, rest) = words.split_at(1);
    format!("{}{rest}.", first.to_uppercase())
}

pub async fn request(source: Source, service: &str, id: u64) -> Outcome<Value> {
    let cluster = source.leader()?;
    let rows = waiting(cluster, service).await?;
    let found =
        rows.iter().find_map(|row| Some((row, row.approval.as_ref().filter(|it| it.id == id)?)));
    let (row, asked) = found
        .ok_or_else(|| CliError::refused(format!("approval request {id} is no longer open")))?;
    let (mut seen, mut notes) = (v1::ExplainResponse::default(), Vec::new());
    if role::is_role_change(row) {
        seen = explanation::ask(cluster, service).await?;
        notes = question::parts(asked).0;
    } else if !promotes(row)
        && !matches!(row.kind(), OperationKind::Policy | OperationKind::SourceTakeover)
    {
        notes = database::newest(cluster, service).await?.notes;
    }
    let terms = asked.terms.clone().unwrap_or_default();
    let unanswered = match question::plain_answers(asked) {
        _ if asked.answer.is_some() => {
            "The request is approved. Regent is still waiting for the missing proof, such as \
             confirmation that the old primary has stopped."
                .to_owned()
        }
        Some([.., none]) => format!("Without an answer, {none}."),
        None if terms.goes_on_alone => {
            "Without an answer, the failover runs once the old primary can no longer \
             commit."
                .to_owned()
        }
        None => "Without an answer, Regent keeps waiting.".to_owned(),
    };
    Ok(json!({
        "operation": role::operation(row),
        "health": seen.health.as_ref().map(fleet::summary),
        "notes": notes,
        "needs": question::needs_of(asked, &terms),
        "old_host": host_of(&seen, &row.from),
        "protection": protection(&seen, &row.from, &asked.candidate),
        "old_primary": (promotes(row) && !is_plain(asked)).then(|| question::goes_on(&terms)),
        "offers": offers(row, asked, question::expects_proof(&seen, &row.from, &terms)),
        "proof": question::proof(asked),
        "is_plain": is_plain(asked),
        "unanswered": unanswered,
    }))
}

/// Where an approver finds the machine of this instance.
fn host_of(seen: &v1::ExplainResponse, instance: &str) -> Option<String> {
    let address = &seen.instances.iter().find(|it| it.instance == instance)?.address;
    let place =
        seen.health.as_ref()?.instances.iter().find(|it| it.name == instance)?.locality.clone()?;
    let host = if place.host.is_empty() { String::new() } else { format!("host {}, ", place.host) };
    Some(format!("{host}{address}, in {}/{}", place.region, place.zone))
}

/// The standbys that the new primary would have.
fn protection(seen: &v1::ExplainResponse, old: &str, new: &str) -> Option<String> {
    let all = &seen.health.as_ref()?.instances;
    let is_left = |it: &&Instance| {
        ![old, new].contains(&&*it.name) && it.state() != Some(InstanceState::Silent)
    };
    let place =
        |it: &Instance| format!("{} ({})", it.name, it.locality.clone().unwrap_or_default().region);
    Some(match Vec::from_iter(all.iter().filter(is_left).map(place)).join(", ") {
        none if none.is_empty() => format!(
            "None: {new} would have no standby, so its commits would either wait for one or not \
             be replicated."
        ),
        standbys => format!("{new} would have these standbys: {standbys}"),
    })
}

fn offer(say: Say, effect: &str, risk: &str) -> Offer {
    Offer { say, effect: effect.to_owned(), risk: risk.to_owned(), pledge: None }
}

pub fn offers(row: &v1::Operation, asked: &v1::Approval, expects_proof: bool) -> Vec<Offer> {
    if let Some([yes, no, _]) = question::plain_answers(asked) {
        let risk = match asked.loss.and_then(|loss| loss.ms) {
            Some(0) => "Clients connect to another instance. No acknowledged commit is lost.",
            _ => "The failover may lose commits, up to the limit set by loss_bound.",
        };
        return vec![
            offer(Say::Approve, &sentence(yes), risk),
            offer(Say::Deny, &sentence(no), "The outage lasts longer."),
        ];
    }
    let [yes, yes_risk, no, no_risk] = match () {
        () if row.kind() == OperationKind::Policy => [
            "An operator may apply this change.",
            "The change weakens or alters a setting that is protected by approvals.",
            "The declaration stays as it is.",
            "The change needs a new request.",
        ],
        () if row.kind() == OperationKind::SourceTakeover => [
            "A takeover may promote one of this service's standbys.",
            "If a source server accepts writes again, there will be two primaries.",
            "The service keeps replicating from the source.",
            "A takeover needs a new request.",
        ],
        () if !promotes(row) => [
            "The operation continues.",
            "The operation replaces or removes data of the service.",
            "Regent aborts the operation, and the data is unchanged.",
            "A new attempt starts from the beginning.",
        ],
        () => return promotions(row, asked, expects_proof),
    };
    vec![offer(Say::Approve, yes, yes_risk), offer(Say::Deny, no, no_risk)]
}

fn promotions(row: &v1::Operation, asked: &v1::Approval, expects_proof: bool) -> Vec<Offer> {
    let (old, new) = (
        &row.from,
        if row.kind() == OperationKind::Takeover { &row.wanted } else { &asked.candidate },
    );
    let loss = format!("Commits that {new} has not received are lost.");
    let (is_open, mut all) = (asked.answer.is_none(), Vec::new());
    if is_open && expects_proof && !asked.without_out {
        let effect = format!("{new} is promoted once Regent has proof that {old} has stopped.");
        all.push(offer(Say::Approve, &effect, &loss));
    }
    all.push(Offer {
        say: if asked.without_out { Say::Approve } else { Say::ApproveUnproven },
        effect: format!("{new} is promoted without proof that {old} has stopped."),
        risk: format!("{loss} If {old} is still running, both accept writes: split brain."),
        pledge: Some(format!("I have made sure that {old} is off")),
    });
    if is_open {
        let effect = format!(
            "Regent waits for {old} to return or for proof that a failover is safe, and discards \
             no commits."
        );
        all.push(offer(Say::Deny, &effect, "The outage lasts longer."));
    }
    all
}

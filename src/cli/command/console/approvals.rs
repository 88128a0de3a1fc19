//! Provides approval requests to the web console, each with the answers that can currently succeed
//! and their effects and risks.

use regent_rpc::convert::string_enums::{InstanceState, OperationKind, Phase};
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::service_health::Instance;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::coordinators::SelectedCoordinator;
use super::{fleet, screens};
use crate::command::{database, explanation};
use crate::connect::ClusterClient;
use crate::error::{CliError, CliResult};
use crate::render::{approval_request, role};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ApprovalChoice {
    Approve,
    /// Approves without proof that the old primary has stopped, like
    /// `regent approve --unproven-fence`.
    ApproveUnproven,
    Deny,
}

#[derive(Serialize)]
pub struct AnswerOption {
    pub say: ApprovalChoice,
    effect: String,
    risk: String,
    /// A statement that the approver must confirm because Regent cannot verify it, such as that the
    /// old primary is off.
    pub pledge: Option<String>,
}

/// Returns the operations with an open approval request, plus approved promotions whose approvers
/// can still waive a missing proof.
pub async fn awaiting_approval(
    cluster: &ClusterClient,
    service: &str,
) -> CliResult<Vec<v1::Operation>> {
    let request = v1::ListApprovalsRequest { service: service.to_owned(), ..Default::default() };
    let open = cluster.call("list the approval requests", method::LIST_APPROVALS, &request);
    let mut rows = open.await?.operations;
    for row in screens::operations(cluster, service, true).await? {
        let Some(approval) =
            row.approval.as_ref().filter(|it| !it.without_out && !waives_no_proof(it))
        else {
            continue;
        };
        let is_granted = approval.answer.as_ref().is_some_and(|it| it.granted);
        if is_granted && is_promotion(&row) && matches!(row.phase(), Phase::Approval | Phase::Fence)
        {
            rows.retain(|it| (&it.service, it.id) != (&row.service, row.id));
            rows.push(row);
        }
    }
    Ok(rows)
}

fn is_promotion(row: &v1::Operation) -> bool {
    role::is_role_change(row) || row.kind() == OperationKind::Takeover
}

/// True if approving the request waives no safety proof.
fn waives_no_proof(approval: &v1::Approval) -> bool {
    approval_request::effects_without_waiver(approval).is_some()
}

fn as_sentence(words: &str) -> String {
    let (first, rest) = words.split_at(1);
    format!("{}{rest}.", first.to_uppercase())
}

pub async fn approval_request_json(
    source: SelectedCoordinator,
    service: &str,
    id: u64,
) -> CliResult<Value> {
    let cluster = source.require_leader()?;
    let rows = awaiting_approval(cluster, service).await?;
    let found =
        rows.iter().find_map(|row| Some((row, row.approval.as_ref().filter(|it| it.id == id)?)));
    let (row, approval) = found
        .ok_or_else(|| CliError::refused(format!("approval request {id} is no longer open")))?;
    let (mut seen, mut notes) = (v1::ExplainResponse::default(), Vec::new());
    if role::is_role_change(row) {
        seen = explanation::fetch(cluster, service).await?;
        notes = approval_request::blockers_and_likely_loss(approval).0;
    } else if !is_promotion(row)
        && !matches!(row.kind(), OperationKind::Policy | OperationKind::SourceTakeover)
    {
        notes = database::fetch_latest_cutover(cluster, service).await?.notes;
    }
    let terms = approval.terms.clone().unwrap_or_default();
    let unanswered = match approval_request::effects_without_waiver(approval) {
        _ if approval.answer.is_some() => {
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
        "operation": role::operation_json(row),
        "health": seen.health.as_ref().map(fleet::summary),
        "notes": notes,
        "needs": approval_request::approval_progress_for_request(approval, &terms),
        "old_host": describe_host(&seen, &row.from),
        "protection": describe_remaining_standbys(&seen, &row.from, &approval.candidate),
        "old_primary": (is_promotion(row) && !waives_no_proof(approval))
            .then(|| approval_request::describe_commit_time_limit(&terms)),
        "offers": answer_options(
            row,
            approval,
            approval_request::is_fencing_proof_expected(&seen, &row.from, &terms),
        ),
        "proof": approval_request::cited_proof(approval),
        "is_plain": waives_no_proof(approval),
        "unanswered": unanswered,
    }))
}

/// Describes an instance's host, address and location, so that an approver can find the machine.
fn describe_host(explanation: &v1::ExplainResponse, instance: &str) -> Option<String> {
    let address = &explanation.instances.iter().find(|it| it.instance == instance)?.address;
    let place = explanation
        .health
        .as_ref()?
        .instances
        .iter()
        .find(|it| it.name == instance)?
        .locality
        .clone()?;
    let host = if place.host.is_empty() { String::new() } else { format!("host {}, ", place.host) };
    Some(format!("{host}{address}, in {}/{}", place.region, place.zone))
}

/// Describes the standbys that the new primary would have.
fn describe_remaining_standbys(
    explanation: &v1::ExplainResponse,
    old: &str,
    new: &str,
) -> Option<String> {
    let all = &explanation.health.as_ref()?.instances;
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

fn answer_option(say: ApprovalChoice, effect: &str, risk: &str) -> AnswerOption {
    AnswerOption { say, effect: effect.to_owned(), risk: risk.to_owned(), pledge: None }
}

pub fn answer_options(
    row: &v1::Operation,
    approval: &v1::Approval,
    expects_proof: bool,
) -> Vec<AnswerOption> {
    if let Some([yes, no, _]) = approval_request::effects_without_waiver(approval) {
        let risk = match approval.loss.and_then(|loss| loss.ms) {
            Some(0) => "Clients connect to another instance. No acknowledged commit is lost.",
            _ => "The failover may lose commits, up to the limit set by loss_bound.",
        };
        return vec![
            answer_option(ApprovalChoice::Approve, &as_sentence(yes), risk),
            answer_option(ApprovalChoice::Deny, &as_sentence(no), "The outage lasts longer."),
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
        () if !is_promotion(row) => [
            "The operation continues.",
            "The operation replaces or removes data of the service.",
            "Regent aborts the operation, and the data is unchanged.",
            "A new attempt starts from the beginning.",
        ],
        () => return promotion_options(row, approval, expects_proof),
    };
    vec![
        answer_option(ApprovalChoice::Approve, yes, yes_risk),
        answer_option(ApprovalChoice::Deny, no, no_risk),
    ]
}

fn promotion_options(
    row: &v1::Operation,
    approval: &v1::Approval,
    expects_proof: bool,
) -> Vec<AnswerOption> {
    let (old, new) = (
        &row.from,
        if row.kind() == OperationKind::Takeover { &row.wanted } else { &approval.candidate },
    );
    let loss = format!("Commits that {new} has not received are lost.");
    let (is_open, mut all) = (approval.answer.is_none(), Vec::new());
    if is_open && expects_proof && !approval.without_out {
        let effect = format!("{new} is promoted once Regent has proof that {old} has stopped.");
        all.push(answer_option(ApprovalChoice::Approve, &effect, &loss));
    }
    all.push(AnswerOption {
        say: if approval.without_out {
            ApprovalChoice::Approve
        } else {
            ApprovalChoice::ApproveUnproven
        },
        effect: format!("{new} is promoted without proof that {old} has stopped."),
        risk: format!("{loss} If {old} is still running, both accept writes: split brain."),
        pledge: Some(format!("I have made sure that {old} is off")),
    });
    if is_open {
        let effect = format!(
            "Regent waits for {old} to return or for proof that a failover is safe, and discards \
             no commits."
        );
        all.push(answer_option(ApprovalChoice::Deny, &effect, "The outage lasts longer."));
    }
    all
}

//! Renders an open approval request on one screen: what happened, which proof is missing, what data
//! may be lost, and the effect of each answer.

use regent_core::reason;
use regent_rpc::convert::legacy_text;
use regent_rpc::convert::reason::reason_from_proto;
use regent_rpc::convert::string_enums::{Cause, InstanceState, OperationKind, Phase};
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::table::TextTable;
use super::{candidates, text};
use crate::duration;

/// Display name of the operator whose own approval normally does not count under the `two_person`
/// setting.
const REQUESTER: &str = "the requester";
/// Lines available for the request: a terminal has 24, and the command prints one line before the
/// request.
const SCREEN_LINES: usize = 23;

/// Renders the approval request for a failover or switchover, starting with whether the service
/// accepts writes.
pub fn render_role_change_request(
    service: &str,
    explanation: &v1::ExplainResponse,
    approval: &v1::Approval,
) -> String {
    let headline =
        explanation.health.as_ref().map(|it| format!("{}\n\n", super::health::headline(it)));
    let mut text = headline.unwrap_or_default() + &render_request(service, explanation, approval);
    if let Some(next) = step_after_denial(explanation) {
        text += &format!("Next: {next}\n");
    }
    // Remove blank lines if necessary, so that the cause and the loss at the top do not scroll off
    // a small terminal.
    if text.lines().count() > SCREEN_LINES { text.replace("\n\n", "\n") } else { text }
}

/// Returns the action that the Raft leader suggests after a denial. Only the leader knows which
/// command is possible then.
fn step_after_denial(explanation: &v1::ExplainResponse) -> Option<&str> {
    let mut steps = explanation.health.as_ref()?.problems.iter().filter_map(|it| it.next.as_ref());
    let step =
        steps.find(|it| matches!(&*it.code, "next_fail_over_again" | "next_start_old_primary"));
    step.map(|it| it.text.as_str())
}

fn render_request(
    service: &str,
    explanation: &v1::ExplainResponse,
    approval: &v1::Approval,
) -> String {
    let row = explanation.operation.clone().unwrap_or_default();
    let candidate = &approval.candidate;
    // The former primary's name is unknown if the service was deleted and declared again.
    let from = if row.from.is_empty() { "the former primary" } else { &row.from };
    let (missing, likely) = blockers_and_likely_loss(approval);
    let mut head = TextTable::pairs().fit_to_screen();
    let code = approval.question_reason.as_ref().map_or("", |it| it.code.as_str());
    let is_last_copy = matches!(code, "ask_last_copy" | "ask_last_copy_unproven");
    let question = match is_last_copy {
        true => format!("end the quarantine of {candidate}, and promote it?"),
        false if *candidate == row.from => format!("promote {candidate}, the old primary, again?"),
        false => format!("promote {candidate} to replace {from}?"),
    };
    head.pair("request", question);
    let terms = approval.terms.clone().unwrap_or_default();
    let since = approval
        .terms
        .as_ref()
        .map(|terms| terms.asked_at_ms)
        .or(row.history.last().map(|phase| phase.at_ms));
    let is_fenced = row.phase() != Phase::Prepare;
    let fence = if is_fenced { "fencing has started" } else { "nothing is fenced yet" };
    head.pair("since", format!("{}; {fence}", text::timestamp_to_second(since.unwrap_or(0))));
    if terms.replaces > 0 {
        head.pair("replaces", format!("{}: {}", terms.replaces, terms.replaced_because));
    }
    let cause = if row.verdict() == Cause::Operator {
        format!("requested by {}", row.by)
    } else {
        row.verdict
    };
    let cause = if cause.is_empty() { row.reason } else { format!("{cause}: {}", row.reason) };
    let (cause, evidence) = cause.split_once("; ").unwrap_or((&cause, ""));
    head.pair("cause", cause);
    if !evidence.is_empty() {
        head.pair("evidence", evidence);
    }
    if let Some([yes, no, none]) = effects_without_waiver(approval) {
        head.pair("lost at most", describe_possible_data_loss(approval.loss.as_ref()));
        if let Some(ms) =
            terms.likely_ms.filter(|_| approval.loss.is_none_or(|it| it.ms != Some(0)))
        {
            head.pair("likely loss", format!("about {ms} ms"));
        }
        if let Some(proof) = cited_proof(approval) {
            head.pair("proofs", proof);
        }
        head.pair("blocked by", missing.join("; "));
        head.pair("needs", approval_progress(&terms));
        let mut answers = TextTable::pairs().fit_to_screen();
        let say = |verb: &str| format!("regent {verb} {service} {} --reason ...", approval.id);
        if let Some(said) = &approval.answer {
            let what = if said.granted { "granted" } else { "denied" };
            answers.pair("answered", format!("{what} by {}: {}", said.by, said.reason));
        } else {
            answers.pair(&say("approve"), yes);
            answers.pair(&say("deny"), no);
            answers.pair("no answer", none);
        }
        return format!(
            "{head}\n{}\n{answers}",
            candidates::table(explanation, Some(&row.from), candidate)
        );
    }
    if !is_last_copy {
        head.pair("old primary", describe_old_primary(explanation, from, &terms));
    }
    for (at, what) in missing.iter().enumerate() {
        head.pair(if at == 0 { "because" } else { " " }, what);
    }
    head.pair("lost at most", describe_possible_data_loss(approval.loss.as_ref()));
    if let Some(proof) = cited_proof(approval) {
        head.pair("based on", proof);
    }
    if !likely.is_empty() {
        head.pair("likely loss", likely);
    } else if let Some(ms) = terms.likely_ms.filter(|_| code == "ask_bounded_promotion") {
        head.pair("likely loss", format!("about {ms} ms, if the old primary has stopped"));
    }
    if approval.terms.is_some() {
        head.pair("overrides", terms.overrides.join(", "));
        head.pair("needs", approval_progress(&terms));
    }
    let (table, old, expects_proof) = match is_last_copy {
        true => (
            candidates::table(explanation, None, candidate),
            format!("the original of {}", row.from),
            code == "ask_last_copy",
        ),
        false => (
            candidates::table(explanation, Some(&row.from), candidate),
            from.to_owned(),
            is_fencing_proof_expected(explanation, &row.from, &terms),
        ),
    };
    format!(
        "{head}\n{table}\n{}",
        render_answers(service, approval, is_fenced, &old, expects_proof)
    )
}

/// Renders the approval request for a restore, an upgrade or a guarded change. `notes` are the
/// findings of the restore or upgrade.
pub fn render_operation_request(
    row: &v1::Operation,
    approval: &v1::Approval,
    notes: &[String],
) -> String {
    let (terms, mut head) =
        (approval.terms.clone().unwrap_or_default(), TextTable::pairs().fit_to_screen());
    head.pair("request", &approval.question);
    head.pair("requested by", format!("{}: {}", row.by, row.reason));
    head.pair("since", text::timestamp(terms.asked_at_ms));
    if terms.replaces > 0 {
        head.pair("replaces", format!("{}: {}", terms.replaces, terms.replaced_because));
    }
    for (at, note) in notes.iter().enumerate() {
        head.pair(if at == 0 { "findings" } else { " " }, note);
    }
    head.pair("needs", approval_progress_for_request(approval, &terms));
    let (yes, no, later) = match row.kind() {
        OperationKind::Policy => (
            "an operator may apply this change",
            "the declaration is not changed",
            "the request expires at",
        ),
        OperationKind::SourceTakeover => (
            "a takeover may promote a standby",
            "the service keeps replicating from its source",
            "the request expires at",
        ),
        _ => (
            "the data of the service is replaced or removed",
            "the operation is aborted",
            "Regent opens a new request at",
        ),
    };
    let (say, mut answers) = (
        |verb| format!("regent {verb} {} {} --reason ...", row.service, approval.id),
        TextTable::pairs().fit_to_screen(),
    );
    answers.pair(&say("approve"), yes);
    answers.pair(&say("deny"), no);
    let expiry = (terms.expires_at_ms > 0)
        .then(|| format!("; {later} {}", text::timestamp(terms.expires_at_ms)));
    answers.pair("no answer", format!("the service stays as it is{}", expiry.unwrap_or_default()));
    format!("{head}\n{answers}")
}

/// Describes when the old primary last reported, and how long it may keep committing.
pub fn describe_old_primary(
    explanation: &v1::ExplainResponse,
    name: &str,
    terms: &v1::ApprovalTerms,
) -> String {
    let fact = explanation
        .instances
        .iter()
        .find(|one| one.instance == name)
        .and_then(|one| one.fact.as_ref());
    let heard = fact.map_or("is not reporting".to_owned(), |fact| {
        format!("last reported {} ago", duration::format_rounded(fact.age_ms))
    });
    format!("{name} {heard}; {}", describe_commit_time_limit(terms))
}

/// Describes how long an old primary that is merely partitioned can keep acknowledging commits.
pub fn describe_commit_time_limit(terms: &v1::ApprovalTerms) -> String {
    match terms.ends_after_ms {
        Some(ms) => {
            format!(
                "it can commit for up to {} after its last lease renewal",
                duration::format_rounded(ms)
            )
        }
        None => "it can keep committing without a time limit".to_owned(),
    }
}

/// Describes which approvers are required and who has approved so far.
pub fn approval_progress(terms: &v1::ApprovalTerms) -> String {
    approval_progress_excluding(terms, REQUESTER)
}

fn approval_progress_excluding(terms: &v1::ApprovalTerms, discounted: &str) -> String {
    let given: Vec<_> = terms.votes.iter().map(|vote| vote.by.as_str()).collect();
    let given = if given.is_empty() { "none".to_owned() } else { given.join(", ") };
    format!("{}; approved so far: {given}", required_approvers_excluding(terms, discounted))
}

/// Like `approval_progress`, for a request of any kind. For a policy change, `two_person` excludes
/// the operator who applies the change instead of the requester.
pub fn approval_progress_for_request(approval: &v1::Approval, terms: &v1::ApprovalTerms) -> String {
    let is_policy = approval.question_reason.as_ref().is_some_and(|it| it.code == "ask_policy");
    approval_progress_excluding(
        terms,
        if is_policy { "the operator who applies it" } else { REQUESTER },
    )
}

/// Describes how many approvers are required, and who may approve.
pub fn required_approvers(terms: &v1::ApprovalTerms) -> String {
    required_approvers_excluding(terms, REQUESTER)
}

fn required_approvers_excluding(terms: &v1::ApprovalTerms, discounted: &str) -> String {
    let rules = terms.rules.clone().unwrap_or_default();
    let but = if rules.two_person { format!(", not {discounted}") } else { String::new() };
    match (rules.needed.unwrap_or(1), &rules.approvers[..]) {
        (1, []) => format!("1 approver{but}"),
        (needed, []) => format!("{needed} approvers{but}"),
        (needed, names) => format!("{needed} of {}{but}", names.join(", ")),
    }
}

/// Returns the effects of approving, denying and not answering a request that waives no safety
/// proof. Returns `None` if the request may waive one.
pub fn effects_without_waiver(approval: &v1::Approval) -> Option<[&'static str; 3]> {
    let question = approval.question_reason.clone().map(reason_from_proto).unwrap_or_default();
    let is_of_drill = match question.field("why") {
        Some(reason::Value::Reason(why)) => why.code() == Some("drill_asks"),
        _ => false,
    };
    let is_frozen = approval.terms.iter().flat_map(|it| &it.overrides).any(|rule| rule == "freeze");
    Some(match question.code() {
        Some("ask_proven") if is_of_drill => [
            "the drill promotes the candidate, and loses no commit",
            "the drill stops, and the old primary starts again",
            "the drill stops when its wait for approval times out",
        ],
        Some("ask_proven") => [
            "the candidate is promoted at once",
            "the service waits for its old primary",
            "the service waits for its old primary",
        ],
        Some("ask_fenced_promotion") => [
            "the candidate is promoted at once, with the loss above",
            "the service waits for its old primary",
            "the service waits for its old primary",
        ],
        Some("ask_before_failover") => [
            "the failover runs, within the policy's loss limit",
            "the service waits for its old primary",
            "the request stays open until the primary is back",
        ],
        Some("ask_to_stop_primary") => [
            "the primary is killed, and the failover runs",
            "the primary keeps running, even if it stays stalled",
            "the primary keeps running; the request ends if it recovers",
        ],
        _ if is_frozen => [
            "the failover runs despite the freeze, within the policy's loss limit",
            "the service waits for its old primary, even after the freeze",
            "the failover runs when the freeze ends",
        ],
        _ => return None,
    })
}

/// Returns the safety proofs that the approval request cites, if any.
pub fn cited_proof(approval: &v1::Approval) -> Option<String> {
    match approval.question_reason.clone().map(reason_from_proto)?.field("proof") {
        Some(reason::Value::Reason(it)) => Some(it.to_string()),
        _ => None,
    }
}

/// True if proof that the old primary has stopped can still arrive without an operator: from its
/// agent, a time limit, the fence hook or its synchronous standbys. A Raft leader on an older
/// release does not report whether it has a fence hook.
pub fn is_fencing_proof_expected(
    explanation: &v1::ExplainResponse,
    old: &str,
    terms: &v1::ApprovalTerms,
) -> bool {
    let (Some(health), Some(role)) = (&explanation.health, &explanation.role) else { return true };
    // If the service has no primary, the request is opened only after every obtainable proof has
    // arrived.
    if role.holder.is_empty() {
        return false;
    }
    let is_silent = |name: &str| {
        health
            .instances
            .iter()
            .any(|it| it.name == name && it.state() == Some(InstanceState::Silent))
    };
    let could_commit = role.set.as_ref().is_some_and(|set| {
        set.k > 0 && set.members.iter().filter(|it| is_silent(it)).count() >= set.k as usize
    });
    let has_receipt = role.fence.iter().flat_map(|it| &it.receipts).any(|it| it.instance == old);
    explanation.fence_hook
        || terms.ends_after_ms.is_some()
        || has_receipt
        || !(is_silent(old) && could_commit)
}

/// Lists the answers that can currently succeed, each with its command, effect and risk.
fn render_answers(
    service: &str,
    approval: &v1::Approval,
    is_fenced: bool,
    old: &str,
    expects_proof: bool,
) -> String {
    let (id, candidate, mut lines) = (approval.id, &approval.candidate, Vec::new());
    let offer = |verb: &str, flag: &str, effect: &str| {
        format!("regent {verb} {service} {id} --reason ...{flag}\n    {effect}\n")
    };
    let at_once = format!(
        "promotes {candidate} now. Risks: the loss above, and split brain. First make sure that {old} is off."
    );
    match &approval.answer {
        Some(said) => {
            let what = if said.granted { "granted" } else { "denied" };
            lines.push(format!("The request was {what} by {}: {}\n", said.by, said.reason));
        }
        None if approval.without_out => lines.push(offer("approve", "", &at_once)),
        None if expects_proof => {
            let effect = format!(
                "promotes {candidate} after proof that {old} has stopped. Risk: the loss above."
            );
            lines.push(offer("approve", "", &effect));
        }
        None => lines.push(format!(
            "Regent cannot prove that {old} has stopped: no fence hook or time limit \
             (policy.hold_limit_ms) applies to it.\n"
        )),
    }
    if !approval.without_out && approval.answer.as_ref().is_none_or(|said| said.granted) {
        lines.push(offer("approve", " --unproven-fence", &at_once));
    }
    if approval.answer.is_none() {
        let waits = if is_fenced { "the missing proofs" } else { old };
        lines.push(offer(
            "deny",
            "",
            &format!("waits for {waits}, and discards no data. Risk: a longer outage."),
        ));
        let terms = approval.terms.clone().unwrap_or_default();
        lines.push(match terms.expires_at_ms {
            _ if terms.goes_on_alone => {
                format!(
                    "Without an answer, Regent promotes {candidate} once the old primary can \
                    no longer commit.\n"
                )
            }
            0 => format!("Without an answer, Regent waits for {waits}.\n"),
            at => format!(
                "Without an answer, Regent waits for {waits}, and opens a new request at {}.\n",
                text::timestamp_to_second(at)
            ),
        });
    }
    lines.concat()
}

/// Returns as JSON the rules for who must approve a request.
pub fn rules_json(rules: Option<&v1::Approvals>) -> Value {
    let rules = rules.cloned().unwrap_or_default();
    json!({
        "needed": rules.needed.unwrap_or(1),
        "approvers": rules.approvers,
        "two_person": rules.two_person,
        "expire_ms": rules.expire_ms,
        "explicit_fence_waiver": rules.explicit_fence_waiver,
    })
}

/// Returns an approval request as JSON.
pub fn as_json(approval: &v1::Approval) -> Value {
    let (loss, terms) =
        (approval.loss.unwrap_or_default(), approval.terms.clone().unwrap_or_default());
    let answer = approval
        .answer
        .as_ref()
        .map(|it| json!({ "granted": it.granted, "by": it.by, "reason": it.reason }));
    let vote = |it: &v1::ApprovalVote| {
        let v1::ApprovalVote { by, reason, unproven_fence } = it;
        json!({ "by": by, "reason": reason, "unproven_fence": unproven_fence })
    };
    let replaces = json!({ "id": terms.replaces, "because": terms.replaced_because });
    json!({
        "id": approval.id,
        "candidate": approval.candidate,
        "loss": { "ms": loss.ms, "bytes": loss.bytes },
        "without_out": approval.without_out,
        "question": approval.question,
        "question_reason": approval.question_reason.as_ref().map(super::json::reason),
        "answer": answer,
        "proof": cited_proof(approval),
        "likely_ms": terms.likely_ms,
        "ends_after_ms": terms.ends_after_ms,
        "goes_on_alone": terms.goes_on_alone,
        "overrides": terms.overrides,
        "rules": rules_json(terms.rules.as_ref()),
        "expires_at_ms": (terms.expires_at_ms > 0).then_some(terms.expires_at_ms),
        "votes": terms.votes.iter().map(vote).collect::<Vec<_>>(),
        "replaces": (terms.replaces > 0).then_some(replaces),
        "withdrawn": terms.withdrawn,
    })
}

/// Returns the reasons that block the promotion, and a description of its likely data loss.
pub fn blockers_and_likely_loss(approval: &v1::Approval) -> (Vec<String>, String) {
    let coded = approval.question_reason.clone().map(reason_from_proto).unwrap_or_default();
    let field = |name| match coded.field(name) {
        Some(reason::Value::Reason(it)) => Some(it.to_string()),
        _ => None,
    };
    let (missing, likely) = match field("why").or_else(|| field("freeze")) {
        Some(why) => (why, field("likely").unwrap_or_default()),
        None => {
            let (missing, likely) = legacy_text::split_approval_text(&approval.question);
            (missing.to_owned(), likely.to_owned())
        }
    };
    (missing.split("; ").map(str::to_owned).collect(), likely.trim().to_owned())
}

/// Describes the possible data loss in one phrase. The time span is an upper bound, while the byte
/// count is an estimate.
pub fn describe_possible_data_loss(loss: Option<&v1::Loss>) -> String {
    let loss = loss.copied().unwrap_or_default();
    match (loss.ms, loss.bytes) {
        (None, None) => "no bound is known".to_owned(),
        (Some(0), Some(0)) => "no acknowledged commit".to_owned(),
        (Some(ms), Some(bytes)) => format!("{ms} ms, about {bytes} bytes"),
        (Some(ms), None) => format!("{ms} ms, size unknown"),
        (None, Some(bytes)) => format!("time span unknown, about {bytes} bytes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_approval_is_offered_only_if_a_proof_can_come() {
        let silent = |name: &str| v1::service_health::Instance {
            name: name.into(),
            state: "unknown".into(),
            ..Default::default()
        };
        let (service, writes, instances) =
            ("orders".into(), "down".into(), ["pg1", "pg2"].map(silent).into());
        let set = Some(v1::SyncSet { members: vec!["pg2".into()], k: 1, ..Default::default() });
        let mut explanation = v1::ExplainResponse {
            operation: Some(v1::Operation { from: "pg1".into(), ..Default::default() }),
            role: Some(v1::Role { set, holder: "pg1".into(), ..Default::default() }),
            health: Some(v1::ServiceHealth { service, writes, instances, ..Default::default() }),
            ..Default::default()
        };
        for has_hook in [false, true] {
            explanation.fence_hook = has_hook;
            let text = render_role_change_request("orders", &explanation, &v1::Approval::default());
            assert!(text.starts_with("orders is DOWN") && text.contains("split brain"), "{text}");
            assert_eq!(text.contains("approve orders 0 --reason ...\n"), has_hook, "{text}");
        }
        explanation.role = Some(v1::Role::default());
        assert!(
            !is_fencing_proof_expected(&explanation, "pg1", &Default::default()),
            "the fence has no holder"
        );
    }

    #[test]
    fn the_last_report_is_dated_by_its_age_and_not_by_the_end_of_the_connection() {
        let fact = Some(v1::Fact { age_ms: 15_000, lost_ms: Some(1_538), observation: None });
        let instances =
            vec![v1::InstanceView { instance: "pg1".into(), fact, ..Default::default() }];
        let explanation = v1::ExplainResponse { instances, ..Default::default() };
        let text = describe_old_primary(&explanation, "pg1", &Default::default());
        assert!(text.starts_with("pg1 last reported 15s ago"), "{text}");
    }

    #[test]
    fn it_fits_a_screen_and_names_both_answers() {
        let question = "promote pg4, though pg1 has not said that it stopped; 0 of 2 receipts from the \
                        set 1 of pg2, pg3? If the old primary ended when it was heard last, 622 ms of \
                        commits are lost.";
        let approval = v1::Approval {
            id: 1570,
            candidate: "pg4".into(),
            question: question.into(),
            without_out: true,
            ..Default::default()
        };
        let instance =
            |name: &str| v1::InstanceView { instance: name.into(), ..Default::default() };
        let explanation = v1::ExplainResponse {
            operation: Some(v1::Operation {
                from: "pg1".into(),
                verdict: "operator".into(),
                by: "admin/ann".into(),
                reason: "fire".into(),
                ..Default::default()
            }),
            instances: ["pg1", "pg2", "pg3", "pg4", "pg5"].map(instance).into(),
            ..Default::default()
        };
        let text = render_role_change_request("orders", &explanation, &approval);
        assert!(text.lines().count() <= 24, "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
        for want in [
            "promote pg4 to replace pg1?",
            "requested by admin/ann: fire",
            "\n              0 of 2 receipts from the set 1 of pg2, pg3",
            "622 ms of commits are lost",
            "regent approve orders 1570",
            "regent deny orders 1570",
        ] {
            assert!(text.contains(want), "{want:?} is missing in\n{text}");
        }
    }
}

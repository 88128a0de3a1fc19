//! Builds the sections that follow the timeline in a post-mortem. A function returns `None` if its
//! section does not apply to the operation.

use regent_cli_base::page::{
    ReportBlock, ReportSection, format_date_time, format_duration, format_event_time,
};
use regent_rpc::convert::string_enums::OperationKind;
use regent_rpc::pb::v1;

use super::impact::OperationImpact;
use super::sources::ReportSources;
use super::wording;
use crate::render::role::is_role_change;
use crate::render::text;

pub fn safety_proofs(row: &v1::Operation, impact: &OperationImpact<'_>) -> Option<ReportSection> {
    let rule = ReportBlock::text(
        "A promotion needs two proofs: that the old primary can acknowledge no more writes, and \
         that the new primary has all acknowledged writes. Only approvers can waive a proof.",
    );
    let found = match (impact.is_granted, row.over) {
        (true, _) => ReportBlock::name_value_list([
            ("No second primary", wording::describe_fencing_proof(row)),
            ("No lost write", wording::describe_completeness_proof(row)),
        ]),
        (false, true) => ReportBlock::text(
            "This operation promoted no instance, so it needed no safety \
            proofs.",
        ),
        (false, false) => ReportBlock::Notice(
            "No instance is promoted yet, so the safety proofs and the data loss are not yet \
             known."
                .to_owned(),
        ),
    };
    is_role_change(row).then(|| ReportSection::new("Safety proofs", [rule, found]))
}

pub fn rewinds(row: &v1::Operation) -> Option<ReportSection> {
    let meaning = ReportBlock::text(
        "A rewind discards the transactions that an instance had and the new primary does not \
         have, whether or not a client saw them acknowledged. The counts of different instances \
         overlap, so do not add them up.",
    );
    let rows = row.measured_losses.iter().filter_map(|loss| {
        let it = loss.discarded.as_ref()?;
        let least = if it.partial { "at least " } else { "" };
        Some([loss.instance.clone(), format!("{least}{}", it.count), it.kept_in.clone()])
    });
    let table = ReportBlock::table(["Instance", "Transactions", "WAL kept in"], rows);
    (!row.measured_losses.is_empty()).then(|| ReportSection::new("Measured loss", [meaning, table]))
}

pub fn services(sources: &ReportSources) -> Option<ReportSection> {
    let rows = sources
        .steps
        .iter()
        .map(|it| [&it.service, &it.from, &it.to, &it.progress, &it.obstacle].map(String::clone));
    let block = match sources.read_error_text("services") {
        Some(lack) => ReportBlock::Notice(lack),
        None if sources.steps.is_empty() => return None,
        None => ReportBlock::table(["Service", "From", "To", "Progress", "Obstacle"], rows),
    };
    Some(ReportSection::new("Services", [block]))
}

pub fn outages(sources: &ReportSources, impact: &OperationImpact<'_>) -> Option<ReportSection> {
    if let Some(lack) = sources.read_error_text("outages") {
        return Some(ReportSection::new("Outages", [ReportBlock::Notice(lack)]));
    }
    impact.outages.iter().find(|it| it.row.operation != sources.operation.id)?;
    let rows = impact.outages.iter().map(|it| {
        // Only a failover or switchover has a loss bound. A restore discards data intentionally.
        let (operation, bound) = match it.row.operation {
            0 => Default::default(),
            id => (id.to_string(), it.row.lost_ms.map_or("no bound".to_owned(), format_duration)),
        };
        let (began, cause) =
            (format_event_time(it.time.from_ms, sources.began_at_ms()), it.row.cause.clone());
        [
            it.service.to_owned(),
            began,
            format_duration(it.length_ms()),
            cause,
            operation,
            bound,
            it.row.missed.join("; "),
        ]
    });
    let head = ["Service", "Began", "Length", "Cause", "Operation", "Loss bound", "Missed targets"];
    let more = ReportBlock::text(
        "Each operation listed here has its own report, with its safety proofs and measured loss.",
    );
    Some(ReportSection::new("Outages", [ReportBlock::table(head, rows), more]))
}

/// Returns one row (approver, decision, reason) per answer to an approval request. The final
/// approval is already among the votes, so it is not repeated.
pub fn approval_answer_rows(asked: &v1::Approval) -> Vec<[String; 3]> {
    let votes = asked.terms.iter().flat_map(|terms| &terms.votes).map(|vote| {
        let said = if vote.unproven_fence {
            "approved, without proof that the old primary had stopped"
        } else {
            "approved"
        };
        [vote.by.clone(), said.to_owned(), vote.reason.clone()]
    });
    let mut all: Vec<_> = votes.collect();
    if let Some(answer) = asked.answer.as_ref().filter(|it| !it.granted || all.is_empty()) {
        let said = if answer.granted { "approved" } else { "denied" };
        all.push([answer.by.clone(), said.to_owned(), answer.reason.clone()]);
    }
    all
}

pub fn approvals(sources: &ReportSources) -> ReportSection {
    let mut blocks = Vec::new();
    for (service, asked) in sources.approvals() {
        let terms = asked.terms.clone().unwrap_or_default();
        let decision = match &asked.answer {
            Some(answer) if answer.granted => "approved",
            Some(_) => "denied",
            None => "none",
        };
        let replaces = (terms.replaces > 0)
            .then(|| format!("request {}: {}", terms.replaces, terms.replaced_because));
        blocks.push(ReportBlock::name_value_list([
            ("Request", format!("{} for {service}", asked.id)),
            ("Description", asked.question.clone()),
            ("Rules to override", terms.overrides.join(", ")),
            ("Replaces", replaces.unwrap_or_default()),
            ("Decision", decision.to_owned()),
            ("Withdrawn", terms.withdrawn),
        ]));
        let answers = Some(approval_answer_rows(asked)).filter(|all| !all.is_empty());
        blocks.extend(answers.map(|rows| ReportBlock::table(["Who", "Answer", "Why"], rows)));
    }
    if blocks.is_empty() {
        let none = ReportBlock::text("The operation's record has no approval request.");
        blocks.push(sources.read_error_text("services").map_or(none, ReportBlock::Notice));
    }
    ReportSection::new("Approvals", blocks)
}

pub fn audit(sources: &ReportSources) -> ReportSection {
    let (first, trail) = (sources.operation.id, &sources.trail);
    let revisions = match sources.final_phase().map(|stage| stage.revision) {
        Some(last @ 1..) => format!("{first} to {last}"),
        _ => format!("from {first}"),
    };
    let mut facts = vec![("Log revisions", revisions)];
    let mut blocks = Vec::new();
    if let Some(lack) = sources.read_error_text("audit") {
        blocks.push(ReportBlock::Notice(lack));
    } else if !trail.is_complete {
        let text = "This list may be incomplete, because there are too many records, or because \
            the coordinators no longer retain them.";
        blocks.push(ReportBlock::Notice(text.to_owned()));
    }
    if let Some((first, last)) = trail.records.first().zip(trail.records.last()) {
        let (from, limit) = (first.number, last.number - first.number + 1);
        facts.push(("Full records", format!("regent audit list --from {from} --limit {limit}")));
        facts.push(("Hash of the last record", text::hex(&last.hash)));
        let rows = trail.records.iter().map(|it| {
            let at = format_event_time(it.at_ms, sources.began_at_ms());
            let detail = format!("{}: {}", it.resource, wording::describe_audit_record(it));
            [it.number.to_string(), at, it.who.clone(), it.what.clone(), detail]
        });
        blocks.push(ReportBlock::table(["Record", "Time", "Who", "Action", "Detail"], rows));
        if trail.records.iter().filter(|it| it.what == "role.promoted").count() > 1 {
            blocks.push(ReportBlock::text(
                "Records of role.promoted with the same service and epoch are one promotion. A \
                 primary may repeat its report with a later WAL position, or to reopen the write \
                 route.",
            ));
        }
    }
    blocks.insert(0, ReportBlock::name_value_list(facts));
    ReportSection::new("Audit references", blocks)
}

pub fn operation_record(sources: &ReportSources) -> ReportSection {
    let row = &sources.operation;
    let facts = ReportBlock::name_value_list([
        ("Started by", crate::render::role::initiator(row).to_owned()),
        ("Reason", row.reason.clone()),
        ("Verdict", row.verdict.clone()),
        ("Goal", row.goal.clone().unwrap_or_default().text),
        ("New epoch", row.epoch.as_ref().map(text::epoch).unwrap_or_default()),
        (
            "Ended",
            sources.final_phase().map(|stage| format_date_time(stage.at_ms)).unwrap_or_default(),
        ),
        ("Report drafted", format_date_time(sources.generated_at_ms)),
    ]);
    let lacks =
        ["drill", "health"].into_iter().filter_map(|source| sources.read_error_text(source));
    ReportSection::new(
        "Operation record",
        [facts].into_iter().chain(lacks.map(ReportBlock::Notice)),
    )
}

/// Returns the questions that the post-mortem's author must answer, such as the root cause. Only
/// failovers and takeovers have this section.
pub fn open_questions(row: &v1::Operation) -> Option<ReportSection> {
    let questions = [
        ("Root cause", "Regent saw the symptom. What led to it?"),
        (
            "Effect on users",
            "Which requests failed, and how long did applications take to reconnect?",
        ),
        ("Follow-up", "What will change, who owns it, and by when?"),
    ];
    let facts = ReportBlock::name_value_list(questions.map(|(name, text)| (name, text.to_owned())));
    matches!(row.kind(), OperationKind::Failover | OperationKind::Takeover)
        .then(|| ReportSection::new("For the author to add", [facts]))
}

//! The sections of a post-mortem below its timeline. `None`: this operation has no such section.

use regent_cli_base::page::{Block, Section, clock, date, length};
use regent_rpc::convert::words::OperationKind;
use regent_rpc::pb::v1;

use super::impact::Impact;
use super::sources::Sources;
use super::words;
use crate::render::role::is_role_change;
use crate::render::text;

pub fn proofs(row: &v1::Operation, impact: &Impact<'_>) -> Option<Section> {
    let rule = Block::text(
        "A promotion needs two proofs: that the old primary can acknowledge no more writes, and \
         that the new primary has all acknowledged writes. Only approvers can waive a proof.",
    );
    let found = match (impact.is_granted, row.over) {
        (true, _) => Block::facts([
            ("No second primary", words::out(row)),
            ("No lost write", words::complete(row)),
        ]),
        (false, true) => Block::text(
            "This operation promoted no instance, so it needed no safety \
            proofs.",
        ),
        (false, false) => Block::Notice(
            "No instance is promoted yet, so the safety proofs and the data loss are not yet \
             known."
                .to_owned(),
        ),
    };
    is_role_change(row).then(|| Section::new("Safety proofs", [rule, found]))
}

pub fn rewinds(row: &v1::Operation) -> Option<Section> {
    let meaning = Block::text(
        "A rewind discards the transactions that an instance had and the new primary does not \
         have, whether or not a client saw them acknowledged. The counts of different instances \
         overlap, so do not add them up.",
    );
    let rows = row.measured_losses.iter().filter_map(|loss| {
        let it = loss.discarded.as_ref()?;
        let least = if it.partial { "at least " } else { "" };
        Some([loss.instance.clone(), format!("{least}{}", it.count), it.kept_in.clone()])
    });
    let table = Block::table(["Instance", "Transactions", "WAL kept in"], rows);
    (!row.measured_losses.is_empty()).then(|| Section::new("Measured loss", [meaning, table]))
}

pub fn services(sources: &Sources) -> Option<Section> {
    let rows = sources
        .steps
        .iter()
        .map(|it| [&it.service, &it.from, &it.to, &it.progress, &it.obstacle].map(String::clone));
    let block = match sources.lack("services") {
        Some(lack) => Block::Notice(lack),
        None if sources.steps.is_empty() => return None,
        None => Block::table(["Service", "From", "To", "Progress", "Obstacle"], rows),
    };
    Some(Section::new("Services", [block]))
}

pub fn outages(sources: &Sources, impact: &Impact<'_>) -> Option<Section> {
    if let Some(lack) = sources.lack("outages") {
        return Some(Section::new("Outages", [Block::Notice(lack)]));
    }
    impact.outages.iter().find(|it| it.row.operation != sources.operation.id)?;
    let rows = impact.outages.iter().map(|it| {
        // Only a role change has a bound. A restore discards data on purpose.
        let (operation, bound) = match it.row.operation {
            0 => Default::default(),
            id => (id.to_string(), it.row.lost_ms.map_or("no bound".to_owned(), length)),
        };
        let (began, cause) = (clock(it.time.from_ms, sources.began_at_ms()), it.row.cause.clone());
        [
            it.service.to_owned(),
            began,
            length(it.length_ms()),
            cause,
            operation,
            bound,
            it.row.missed.join("; "),
        ]
    });
    let head = ["Service", "Began", "Length", "Cause", "Operation", "Loss bound", "Missed targets"];
    let more = Block::text(
        "Each operation listed here has its own report, with its safety proofs and measured loss.",
    );
    Some(Section::new("Outages", [Block::table(head, rows), more]))
}

/// Who answered a request, how, and why. The deciding yes is one of the votes.
pub fn answers(asked: &v1::Approval) -> Vec<[String; 3]> {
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

pub fn approvals(sources: &Sources) -> Section {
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
        blocks.push(Block::facts([
            ("Request", format!("{} for {service}", asked.id)),
            ("Description", asked.question.clone()),
            ("Rules to override", terms.overrides.join(", ")),
            ("Replaces", replaces.unwrap_or_default()),
            ("Decision", decision.to_owned()),
            ("Withdrawn", terms.withdrawn),
        ]));
        let answers = Some(answers(asked)).filter(|all| !all.is_empty());
        blocks.extend(answers.map(|rows| Block::table(["Who", "Answer", "Why"], rows)));
    }
    if blocks.is_empty() {
        let none = Block::text("The operation's record has no approval request.");
        blocks.push(sources.lack("services").map_or(none, Block::Notice));
    }
    Section::new("Approvals", blocks)
}

pub fn audit(sources: &Sources) -> Section {
    let (first, trail) = (sources.operation.id, &sources.trail);
    let revisions = match sources.end().map(|stage| stage.revision) {
        Some(last @ 1..) => format!("{first} to {last}"),
        _ => format!("from {first}"),
    };
    let mut facts = vec![("Log revisions", revisions)];
    let mut blocks = Vec::new();
    if let Some(lack) = sources.lack("audit") {
        blocks.push(Block::Notice(lack));
    } else if !trail.is_complete {
        let text = "This list may be incomplete, because there are too many records, or because \
            the coordinators no longer retain them.";
        blocks.push(Block::Notice(text.to_owned()));
    }
    if let Some((first, last)) = trail.records.first().zip(trail.records.last()) {
        let (from, limit) = (first.number, last.number - first.number + 1);
        facts.push(("Full records", format!("regent audit list --from {from} --limit {limit}")));
        facts.push(("Hash of the last record", text::hex(&last.hash)));
        let rows = trail.records.iter().map(|it| {
            let at = clock(it.at_ms, sources.began_at_ms());
            let detail = format!("{}: {}", it.resource, words::record(it));
            [it.number.to_string(), at, it.who.clone(), it.what.clone(), detail]
        });
        blocks.push(Block::table(["Record", "Time", "Who", "Action", "Detail"], rows));
        if trail.records.iter().filter(|it| it.what == "role.promoted").count() > 1 {
            blocks.push(Block::text(
                "Records of role.promoted with the same service and epoch are one promotion. A \
                 primary may repeat its report with a later WAL position, or to reopen the write \
                 route.",
            ));
        }
    }
    blocks.insert(0, Block::facts(facts));
    Section::new("Audit references", blocks)
}

pub fn record(sources: &Sources) -> Section {
    let row = &sources.operation;
    let facts = Block::facts([
        ("Started by", crate::render::role::starter(row).to_owned()),
        ("Reason", row.reason.clone()),
        ("Verdict", row.verdict.clone()),
        ("Goal", row.goal.clone().unwrap_or_default().text),
        ("New epoch", row.epoch.as_ref().map(text::epoch).unwrap_or_default()),
        ("Ended", sources.end().map(|stage| date(stage.at_ms)).unwrap_or_default()),
        ("Report drafted", date(sources.drafted_at_ms)),
    ]);
    let lacks = ["drill", "health"].into_iter().filter_map(|source| sources.lack(source));
    Section::new("Operation record", [facts].into_iter().chain(lacks.map(Block::Notice)))
}

/// What a post-mortem needs and Regent cannot know.
pub fn open_questions(row: &v1::Operation) -> Option<Section> {
    let questions = [
        ("Root cause", "Regent saw the symptom. What led to it?"),
        (
            "Effect on users",
            "Which requests failed, and how long did applications take to reconnect?",
        ),
        ("Follow-up", "What will change, who owns it, and by when?"),
    ];
    let facts = Block::facts(questions.map(|(name, text)| (name, text.to_owned())));
    matches!(row.kind(), OperationKind::Failover | OperationKind::Takeover)
        .then(|| Section::new("For the author to add", [facts]))
}

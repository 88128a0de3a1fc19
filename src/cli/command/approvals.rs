//! Implements `regent approvals`, `regent approve` and `regent deny`, which list, show and vote on
//! approval requests.

use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_rpc::convert::maintenance::settings_to_proto;
use regent_rpc::convert::string_enums::{OperationKind, Phase};
use regent_rpc::convert::topology::spec_to_proto;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::json;

use super::database;
use super::election::ReadOptions;
use super::{declaration, explanation, pairs};
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::render::table::TextTable;
use crate::render::{approval_request, json, role};

/// What may follow `approvals`. Operators look for `approve` and `deny` there too.
#[derive(Debug, clap::Subcommand)]
pub enum ApprovalsSubcommand {
    /// A verb that only `approvals` has.
    #[command(flatten)]
    Verb(ApprovalsCommand),
    /// The same as `regent approve`
    Approve(ApproveArgs),
    /// The same as `regent deny`
    Deny(VoteArgs),
}

/// The verbs of `approvals`.
#[derive(Debug, clap::Subcommand)]
pub enum ApprovalsCommand {
    /// List the approval requests for failovers, takeovers, restores and configuration changes
    List {
        /// List only the requests of this service; default: all services
        #[arg(default_value = "", hide_default_value = true)]
        service: String,
        /// Also list closed requests: the most recent one of each operation that is decided or
        /// finished
        ///
        /// The audit log has the complete history of requests.
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        read: ReadOptions,
    },
    /// Show a service's approval request: the cause, the risks, and the effect of each answer
    Show {
        /// Name of the service
        service: String,
    },
    /// Withdraw your own approval, as long as Regent has not acted on it
    Withdraw(VoteArgs),
    /// Approve a risky change to a service's declaration; an operator then applies the same file
    /// with `regent services apply`
    Allow {
        /// Declaration file to approve; `-` reads stdin
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
        /// Reason for this action, which is recorded in the audit log
        #[arg(long)]
        reason: String,
    },
}

/// Options of `approve`.
#[derive(Debug, clap::Args)]
pub struct ApproveArgs {
    #[command(flatten)]
    answer: VoteArgs,
    /// Promote without proof that the old primary has stopped, at the risk of split brain
    ///
    /// Any commit that the old primary still acknowledges is lost. Unless the policy sets
    /// approvals.explicit_fence_waiver, approving some requests implies this flag.
    #[arg(long)]
    unproven_fence: bool,
}

/// Options of `approve` and `deny`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent approvals show orders
  regent approve orders 1043 --reason acceptable
  regent deny orders 1043 --reason wait
")]
pub struct VoteArgs {
    /// Name of the service
    pub service: String,
    /// Number of the approval request, as `regent approvals list` shows it
    pub approval: u64,
    /// Reason for this action, which is recorded in the audit log
    #[arg(long)]
    pub reason: String,
}

/// Runs a subcommand of `regent approvals`.
pub async fn run(context: &CommandContext, verb: ApprovalsCommand) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let (service, all, read) = match verb {
        ApprovalsCommand::List { service, all, read } => (service, all, read),
        ApprovalsCommand::Show { service } => return show(context, &cluster, &service).await,
        ApprovalsCommand::Withdraw(args) => return withdraw(context, &cluster, args).await,
        ApprovalsCommand::Allow { file, reason } => {
            return approve_declaration(context, &cluster, &file, reason).await;
        }
    };
    let answer =
        list(&cluster, v1::ListApprovalsRequest { service, read: read.to_wire(), all }).await?;
    context.out.print(
        || {
            json!({
                "stamp": json::response_stamp(&answer.stamp),
                "operations": answer.operations.iter().map(role::operation_json).collect::<Vec<_>>(),
                "more": answer.more,
            })
        },
        || render_request_list(&answer.operations),
    );
    if answer.more {
        context.out.note("the list is incomplete; specify a service to see its approval requests");
    }
    Ok(())
}

async fn list(
    cluster: &ClusterClient,
    request: v1::ListApprovalsRequest,
) -> CliResult<v1::ListApprovalsResponse> {
    cluster.call("list the approvals", method::LIST_APPROVALS, &request).await
}

/// Renders the open approval requests that are not for a failover or switchover, such as those for
/// restores and policy changes.
async fn render_other_requests(
    cluster: &ClusterClient,
    rows: &[v1::Operation],
) -> CliResult<Vec<String>> {
    let mut screens = Vec::new();
    for (row, asked) in rows.iter().filter_map(|row| Some((row, row.approval.as_ref()?))) {
        let notes = match row.kind() {
            OperationKind::Policy | OperationKind::SourceTakeover => Vec::new(),
            _ => database::fetch_latest_cutover(cluster, &row.service).await?.notes,
        };
        screens.push(approval_request::render_operation_request(row, asked, &notes));
    }
    Ok(screens)
}

async fn show(context: &CommandContext, cluster: &ClusterClient, service: &str) -> CliResult {
    if let [pair] = &pairs::find(cluster, service, None).await[..] {
        return pairs::show::print_approval_request(context, pair);
    }
    let seen = explanation::fetch(cluster, service).await?;
    let open = seen.operation.as_ref().filter(|row| !row.over && row.to.is_empty());
    let asked = open.and_then(|row| row.approval.as_ref());
    let request = v1::ListApprovalsRequest { service: service.to_owned(), ..Default::default() };
    let mut others = list(cluster, request).await?.operations;
    others.retain(|row| !role::is_role_change(row));
    if asked.is_none() && others.is_empty() {
        return Err(CliError::refused(format!("{service} has no open approval request"))
            .hint("`regent explain` shows what the service is waiting for"));
    }
    let screens = render_other_requests(cluster, &others).await?;
    let value = || {
        let mut value = explanation::as_json(&seen);
        value["other_requests"] = others.iter().map(role::operation_json).collect();
        value
    };
    let first =
        asked.map(|asked| approval_request::render_role_change_request(service, &seen, asked));
    context
        .out
        .print_styled(value, || first.into_iter().chain(screens).collect::<Vec<_>>().join("\n"));
    Ok(())
}

/// Waits about 4 s for the failover `operation` to open an approval request, and prints the
/// request. Errors are ignored, because the failover has already started.
pub async fn show_pending_request(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: &str,
    operation: u64,
) {
    const MAX_POLLS: u32 = 40;
    for _ in 0..MAX_POLLS {
        let Ok(seen) = explanation::fetch(cluster, service).await else { return };
        let Some(row) = seen
            .operation
            .as_ref()
            .filter(|row| row.id == operation && row.phase() == Phase::Prepare)
        else {
            return;
        };
        if let Some(asked) = &row.approval {
            return context.out.print(
                || explanation::as_json(&seen),
                || approval_request::render_role_change_request(service, &seen, asked),
            );
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Renders a table with one row for each approval request, followed by the text of each request.
fn render_request_list(rows: &[v1::Operation]) -> String {
    let mut texts = TextTable::pairs().fit_to_screen();
    let mut table = TextTable::new([
        "service",
        "approval",
        "operation",
        "kind",
        "candidate",
        "loss at most",
        "answer",
    ])
    .fit_to_screen();
    for row in rows {
        let Some(approval) = &row.approval else { continue };
        let answer = approval.answer.as_ref().map(|answer| {
            let verdict = if answer.granted { "granted" } else { "denied" };
            format!("{verdict} by {}", answer.by)
        });
        table.row([
            row.service.clone(),
            approval.id.to_string(),
            if row.kind() == OperationKind::Policy { String::new() } else { row.id.to_string() },
            row.kind.clone(),
            approval.candidate.clone(),
            if row.from.is_empty() && row.kind() != OperationKind::SourceTakeover {
                String::new()
            } else {
                approval_request::describe_possible_data_loss(approval.loss.as_ref())
            },
            answer
                .or((row.over || !row.to.is_empty()).then(|| "obsolete".to_owned()))
                .unwrap_or_else(|| "pending".to_owned()),
        ]);
        texts.pair(&format!("{}:", approval.id), &approval.question);
        if let Some(risk) = waiver_risk(row) {
            texts.pair(" ", risk);
        }
    }
    format!("{table}\n{texts}")
}

/// Runs `regent approve`.
pub async fn approve(context: &CommandContext, args: ApproveArgs) -> CliResult {
    submit_vote(context, args.answer, true, args.unproven_fence).await
}

/// Runs `regent deny`.
pub async fn deny(context: &CommandContext, args: VoteArgs) -> CliResult {
    submit_vote(context, args, false, false).await
}

async fn submit_vote(
    context: &CommandContext,
    args: VoteArgs,
    granted: bool,
    unproven_fence: bool,
) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    if granted && !unproven_fence {
        warn_of_waiver(context, &cluster, &args).await;
    }
    let request = v1::AnswerApprovalRequest {
        request: cluster.next_request_id(),
        service: args.service.clone(),
        approval: args.approval,
        granted,
        unproven_fence,
        reason: args.reason,
    };
    let approval = args.approval;
    let answered = cluster
        .call_write(
            &format!("answer approval request {approval}"),
            method::ANSWER_APPROVAL,
            &request,
        )
        .await?;
    print_vote_result(context, approval, granted, &answered);
    if let Some(asked) = answered.approval.as_ref().filter(|it| is_promotion_request(it)) {
        // The vote is already recorded, so a failure to fetch the follow-up advice is ignored.
        let seen = explanation::fetch(&cluster, &args.service).await.ok();
        if let Some(note) = advice_after_vote(asked, seen.and_then(|it| it.health).as_ref()) {
            context.out.note(&note);
        }
    }
    Ok(())
}

/// Returns the advice to print after a vote has decided a failover request, if any. `health` must
/// have been read after that vote.
fn advice_after_vote(asked: &v1::Approval, health: Option<&v1::ServiceHealth>) -> Option<String> {
    let step = |code: &str| {
        let mut steps = health?.problems.iter().filter_map(|it| it.next.as_ref());
        steps.find(|it| it.code == code).map(|it| format!("Next: {}", it.text))
    };
    if !asked.answer.as_ref()?.granted {
        return step("next_fail_over_again");
    }
    if asked.without_out && approval_request::effects_without_waiver(asked).is_none() {
        let limit =
            approval_request::describe_commit_time_limit(&asked.terms.clone().unwrap_or_default());
        return Some(format!(
            "Regent does not wait for proof that the old primary has stopped; {limit}"
        ));
    }
    step("next_waive_proof")
}

/// Prints a warning if approving would promote without proof that the old primary has stopped,
/// although the approver did not pass `--unproven-fence`. A failure to list the requests is
/// ignored, because the vote itself will report the problem.
async fn warn_of_waiver(context: &CommandContext, cluster: &ClusterClient, args: &VoteArgs) {
    let request = v1::ListApprovalsRequest { service: args.service.clone(), ..Default::default() };
    let Ok(listed) = list(cluster, request).await else { return };
    let is_answered = |row: &&v1::Operation| row.approval.iter().any(|it| it.id == args.approval);
    if let Some(risk) = listed.operations.iter().find(is_answered).and_then(waiver_risk) {
        context.out.note(&format!(
            "warning: {risk} To require --unproven-fence for such an approval, set \
             approvals.explicit_fence_waiver = true in the policy."
        ));
    }
}

/// Returns a split-brain warning if the request is pending and a plain approval would promote
/// without proof that the old primary has stopped.
fn waiver_risk(row: &v1::Operation) -> Option<String> {
    let asked = row.approval.as_ref().filter(|it| it.without_out && it.answer.is_none())?;
    let (candidate, old) = (&asked.candidate, &row.from);
    (!row.over && row.to.is_empty()).then(|| {
        format!(
            "Approving promotes {candidate} without proof that {old} has stopped. If {old} still \
             runs, there will be two primaries, and the writes on {old} will be lost."
        )
    })
}

/// Prints the state of an approval request after a vote. Older coordinators do not return the
/// state, but there a single vote decides the request.
fn print_vote_result(
    context: &CommandContext,
    id: u64,
    voted_yes: bool,
    answered: &v1::AnswerApprovalResponse,
) {
    let asked = answered.approval.as_ref();
    let decided = asked.map_or(Some(voted_yes), |asked| asked.answer.as_ref().map(|it| it.granted));
    let terms = asked.and_then(|asked| asked.terms.clone()).unwrap_or_default();
    let value = || {
        json!({
            "approval": id,
            "granted": decided == Some(true),
            "question": asked.map(approval_request::as_json),
            "stamp": json::response_stamp(&answered.stamp),
        })
    };
    context.out.print(value, || match decided {
        Some(true) => format!("approval {id} is granted"),
        Some(false) => format!("approval {id} is denied"),
        None if !terms.withdrawn.is_empty() => format!("approval {id} is withdrawn"),
        None => format!(
            "approval {id} needs {}",
            approval_request::approval_progress_for_request(
                asked.unwrap_or(&Default::default()),
                &terms
            )
        ),
    });
}

/// True if approving the request leads to fencing the primary and promoting another instance. Older
/// coordinators send no reason code, and request approval only for such failovers.
fn is_promotion_request(asked: &v1::Approval) -> bool {
    asked.question_reason.as_ref().is_none_or(|it| {
        !matches!(it.code.as_str(), "ask_cutover" | "ask_policy" | "ask_source_stopped")
    })
}

async fn withdraw(context: &CommandContext, cluster: &ClusterClient, args: VoteArgs) -> CliResult {
    let VoteArgs { service, approval, reason } = args;
    let request = v1::WithdrawApprovalRequest {
        request: cluster.next_request_id(),
        service,
        approval,
        reason,
    };
    let answered = cluster.call_write("withdraw the approval", method::WITHDRAW_APPROVAL, &request);
    print_vote_result(context, approval, false, &answered.await?);
    Ok(())
}

async fn approve_declaration(
    context: &CommandContext,
    cluster: &ClusterClient,
    file: &Path,
    reason: String,
) -> CliResult {
    let crate::declare::Declaration { spec, settings } = declaration::read_declaration(file)?;
    let request = v1::AllowPolicyRequest {
        request: cluster.next_request_id(),
        spec: Some(spec_to_proto(&spec)),
        reason,
        settings: Some(settings_to_proto(&settings)),
    };
    let answer = cluster.call_write("allow the change", method::ALLOW_POLICY, &request).await?;
    let asked = || answer.approval.as_ref().map(approval_request::as_json);
    context.out.print(
        || {
            json!({
                "weaker": answer.weaker,
                "question": asked(),
                "stamp": json::response_stamp(&answer.stamp),
            })
        },
        || {
            format!(
                "{}: your approval to change {} is valid for one day",
                spec.name,
                answer.weaker.join(", ")
            )
        },
    );
    let Some((asked, terms)) =
        answer.approval.as_ref().and_then(|it| Some((it, it.terms.as_ref()?)))
    else {
        return Ok(());
    };
    if terms.replaces > 0 && terms.votes.len() == 1 {
        context.out.note(&format!(
            "warning: this request replaces approval request {}, whose votes no longer count",
            terms.replaces
        ));
    }
    context.out.note(&match asked.answer {
        Some(_) => format!(
            "approval {} is granted: an operator may apply the file with `regent \
            services apply`",
            asked.id
        ),
        None => format!(
            "approval {} needs {}",
            asked.id,
            approval_request::approval_progress_for_request(asked, terms)
        ),
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use regent_core::reason;
    use regent_rpc::convert::reason::reason_to_proto;

    use super::*;

    fn failover(service: &str) -> v1::Operation {
        let why = reason!(primary_may_serve, holder = "pg1");
        let likely = reason!(likely_loss, ms = 622_u64);
        let text = reason!(ask_promotion, candidate = "pg4", why, likely);
        let approval = v1::Approval {
            id: 1_570_001,
            candidate: "pg4".into(),
            question: text.to_string(),
            question_reason: reason_to_proto(&text),
            ..Default::default()
        };
        v1::Operation {
            service: service.into(),
            id: 1_570_000,
            kind: "failover".into(),
            from: "pg1".into(),
            by: "operator/ann".into(),
            reason: "the power has failed ".repeat(9),
            history: vec![v1::PhaseBegan { at_ms: 1_800_000_000_123, ..Default::default() }],
            approval: Some(approval),
            ..Default::default()
        }
    }

    #[test]
    fn requests_and_operations_fit_100_columns_and_lose_no_word() {
        for rows in ["orders".to_owned(), "s".repeat(63)].map(|name| [failover(&name)]) {
            let request = &rows[0].approval.as_ref().expect("a request").question;
            for (text, whole) in [
                (render_request_list(&rows), request),
                (role::operations_table(&rows).to_string(), &rows[0].reason),
                (role::operation_text(&rows[0]), request),
            ] {
                assert!(text.lines().all(|line| line.len() <= 100), "{text}");
                let joined = Vec::from_iter(text.split_whitespace()).join(" ");
                assert!(joined.contains(whole.trim()), "{text}");
            }
        }
    }

    #[test]
    fn the_list_says_which_approval_waives_the_fence() {
        let mut row = failover("orders");
        let words = |row: &v1::Operation| {
            Vec::from_iter(render_request_list(std::slice::from_ref(row)).split_whitespace())
                .join(" ")
        };
        assert!(!words(&row).contains("two primaries"));
        row.approval.as_mut().expect("a request").without_out = true;
        assert!(words(&row).contains("without proof that pg1 has stopped"), "{}", words(&row));
    }

    #[test]
    fn an_approval_mentions_the_proof_only_while_that_is_missing() {
        let mut asked = failover("orders").approval.expect("a request");
        asked.answer.get_or_insert_default().granted = true;
        let mut health = v1::ServiceHealth::default();
        assert_eq!(advice_after_vote(&asked, Some(&health)), None);
        let next =
            reason_to_proto(&reason!(next_waive_proof, service = "orders", id = 7_u64, old = "a"));
        health.problems.push(v1::service_health::Problem { next, ..Default::default() });
        let note = advice_after_vote(&asked, Some(&health)).expect("a note");
        assert!(note.contains("regent approve orders 7 --unproven-fence"), "{note}");
    }

    #[test]
    fn the_screen_of_a_request_takes_proofs_and_loss_from_its_fields() {
        let asked = failover("orders").approval.expect("a request");
        let text = approval_request::render_role_change_request(
            "orders",
            &v1::ExplainResponse::default(),
            &asked,
        );
        assert!(text.contains("because       pg1 may still be serving clients"), "{text}");
        assert!(text.contains("likely loss   If the old primary is still running"), "{text}");
        assert!(text.contains("622"), "{text}");
    }
}

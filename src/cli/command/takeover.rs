//! `regent takeover`: promotes a standby of a service that so far replicates from an external
//! primary (one that Regent does not manage).

use std::time::Duration;

use regent_core::state::version::DISASTER_RECOVERY_LEVEL;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::json;
use tokio::time::Instant;

use super::explanation;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::duration;
use crate::error::{CliError, CliErrorKind, CliResult};
use crate::level::require_feature_level;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which the command starts to print what the takeover is waiting for.
const PROGRESS_DELAY: Duration = Duration::from_secs(1);

/// Options of `takeover`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Regent cannot fence the source. A takeover therefore always needs an approver to confirm that the
source's servers and its HA manager will stay stopped. It is refused while any source host accepts
writes.

Examples:
  regent takeover orders --prepare --reason 'move from Patroni'   # request approval in advance
  regent takeover orders --reason 'move from Patroni'             # after the source has stopped
")]
pub struct TakeoverArgs {
    /// The service
    service: String,
    /// Reason, which is recorded in the audit log
    #[arg(long)]
    reason: String,
    /// Only request approval for the takeover; the service keeps replicating from the external
    /// primary
    #[arg(long)]
    prepare: bool,
    /// Stop waiting after this time, with exit code 1. The takeover continues
    #[arg(long, value_name = "TIME", default_value = "15m", value_parser = duration::parse)]
    within: Duration,
}

/// Runs `regent takeover`.
pub async fn run(context: &CommandContext, args: TakeoverArgs) -> CliResult {
    let TakeoverArgs { service, reason, prepare, within } = args;
    let cluster = ClusterClient::open(&context.globals)?;
    require_feature_level(&cluster, "regent takeover", DISASTER_RECOVERY_LEVEL).await?;
    let request = v1::TakeOverSourceRequest {
        request: cluster.next_request_id(),
        service: service.clone(),
        reason,
        prepare,
    };
    let what = format!("take {service} over from its source");
    let id = cluster
        .call_write(&what, method::TAKE_OVER_SOURCE, &request)
        .await?
        .stamp
        .unwrap_or_default()
        .revision;
    let (began, mut printed) = (Instant::now(), String::new());
    loop {
        match explanation::fetch(&cluster, &service).await {
            Ok(answer) if answer.stamp.as_ref().is_some_and(|it| it.revision >= id) => {
                let outside = answer.outside.clone().unwrap_or_default();
                let asked = outside.approval.unwrap_or_default();
                if prepare {
                    context.out.print(
                        || json!({ "service": service, "approval": asked.id }),
                        || approval_text(&service, &asked),
                    );
                    return Ok(());
                }
                if outside.refused >= id {
                    return Err(CliError::refused(format!(
                        "the takeover of {service} is refused: {}",
                        outside.refusal
                    ))
                    .hint(format!(
                        "{service} still follows the source; fix the cause and try again"
                    )));
                }
                if let Some(role) =
                    answer.role.as_ref().filter(|it| it.holder_live && it.routes_open)
                {
                    let (primary, approval) = (&role.holder, asked.id);
                    let value =
                        || json!({ "service": service, "primary": primary, "approval": approval });
                    context.out.print(value, || {
                        format!("{} is the primary of {service}, and takes writes", role.holder)
                    });
                    return Ok(());
                }
                let step = answer.report.last().map(|it| it.text.clone()).unwrap_or_default();
                let awaits_approval = asked.id != 0 && asked.answer.is_none();
                let progress = match awaits_approval {
                    true => format!("{step}\n{}", approval_text(&service, &asked)),
                    false => step,
                };
                if progress != printed && began.elapsed() >= PROGRESS_DELAY {
                    context.out.note(&progress);
                    printed = progress;
                }
            }
            Err(error) if error.kind != CliErrorKind::Unreachable => return Err(error),
            _ => {}
        }
        // Checked last, so that even `--within 0s` reports a result that is already known.
        if began.elapsed() >= within {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(CliError::refused(format!("{service} is not accepting writes after {within:?}")).hint(
        format!("the takeover continues; `regent explain {service}` shows what it is waiting for"),
    ))
}

fn approval_text(service: &str, asked: &v1::Approval) -> String {
    let v1::Approval { id, question, .. } = asked;
    match asked.answer.as_ref().filter(|it| it.granted) {
        Some(answer) => format!("approval {id} is granted by {}", answer.by),
        None => format!(
            "approval {id}: {question}\nto approve it, run: regent approve {service} {id} --reason TEXT"
        ),
    }
}

//! `regent explain`: what the leader knows of a service, what it would do, and what prevents it.

use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::explanation::ask;
use crate::connect::Cluster;
use crate::context::Context;
use crate::error::Outcome;
use crate::render::{health, json, role, text};

/// Options of `explain`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent explain orders
  regent explain orders -o json | jq .report
")]
pub struct Args {
    /// The service
    pub service: String,
}

/// Runs it.
pub async fn run(context: &Context, args: Args) -> Outcome {
    let cluster = Cluster::open(&context.globals)?;
    let answer = ask(&cluster, &args.service).await?;
    context.out.screen(|| as_json(&answer), || as_text(&args.service, &answer));
    let cutover = super::database::newest(&cluster, &args.service).await;
    if let Some(open) = cutover.ok().filter(|it| !it.due.is_empty() || it.state == "open") {
        context.out.note(&super::database::headline(&args.service, &open));
    }
    Ok(())
}

/// The whole answer for programs.
pub fn as_json(answer: &v1::ExplainResponse) -> Value {
    let report = answer
        .report
        .iter()
        .map(|line| json!({ "at_ms": line.at_ms, "acted": line.acted, "text": line.text }));
    json!({
        "stamp": json::stamp(&answer.stamp),
        "life": answer.life,
        "health": answer.health.as_ref().map(health::as_json),
        "role": answer.role.as_ref().map(role::role),
        "operation": answer.operation.as_ref().map(role::operation),
        "said": answer.said.as_ref().map(role::said),
        "instances": answer.instances.iter().map(role::instance).collect::<Vec<_>>(),
        "report": report.collect::<Vec<_>>(),
    })
}

fn as_text(service: &str, answer: &v1::ExplainResponse) -> String {
    let mut parts = Vec::from_iter(answer.health.as_ref().map(health::service));
    match &answer.role {
        None => parts.push(format!("{service}: no agent of it was ever started\n")),
        Some(found) => {
            parts.push(role::roles(std::slice::from_ref(found)).to_string());
            if let Some(fence) = &found.fence {
                parts.push(role::receipts(fence).to_string());
            }
        }
    }
    parts.push(role::instances(&answer.instances).to_string());
    parts.extend(Some(role::notes(&answer.instances)).filter(|lines| !lines.is_empty()));
    if answer.health.is_none() {
        parts.extend(role::conditions(&answer.instances).map(|table| table.to_string()));
    }
    if let Some(said) = &answer.said {
        parts.push(role::said_text(said));
    }
    if let Some(row) = answer.operation.as_ref().filter(|row| !row.over) {
        parts.push(role::operation_text(row));
    }
    if answer.report.is_empty() {
        parts.push("the leader has nothing to say about it\n".to_owned());
    } else {
        let line = |it: &v1::ReportLine| {
            let did = if it.acted { "acted at" } else { "says since" };
            format!("The leader {did} {}: {}\n", text::second(it.at_ms), it.text)
        };
        parts.push(answer.report.iter().map(line).collect());
    }
    parts.join("\n")
}

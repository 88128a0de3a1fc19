//! Renders active-active pairs and their approval requests as text and JSON. A site is one half of
//! a pair.

use regent_cli_base::page::pluralize;
use regent_rpc::convert::string_enums::Phase;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use crate::context::CommandContext;
use crate::duration;
use crate::error::{CliError, CliResult};
use crate::render::table::TextTable;
use crate::render::{approval_request, role, text};

/// Returns the JSON representation of a pair.
pub fn as_json(pair: &v1::Pair) -> Value {
    let spec = pair.spec.clone().unwrap_or_default();
    let partitions = spec.partitions.iter().zip(&pair.partitions).map(|(one, now)| {
        let epoch = now.epoch.as_ref().map(text::epoch);
        json!({ "name": one.name, "value": one.value, "home": one.home, "owner": now.owner,
            "epoch": epoch, "open": now.open })
    });
    let sites = pair.sites.iter().map(|it| {
        json!({ "name": it.name, "state": it.state, "why": it.why, "problem": it.problem,
            "primary": it.primary })
    });
    json!({
        "name": spec.name,
        "description": spec.description,
        "database": spec.database,
        "column": spec.column,
        "shared": spec.shared,
        "local": spec.local,
        "drain_ms": spec.drain_ms,
        "routers_ms": spec.routers_ms,
        "declared": pair.declared,
        "partitions": Value::from_iter(partitions),
        "sites": Value::from_iter(sites),
        "busy": pair.busy,
        "differs": pair.differs,
        "hand_over": pair.hand_over.as_ref().map(|it| {
            json!({ "id": it.id, "partition": it.partition, "to": it.to, "stage": it.stage, "why": it.why })
        }),
        "takeover": pair.takeover.as_ref().map(role::operation_json),
        "lost": pair.lost.as_ref().map(|it| {
            json!({ "site": it.site, "takeover": it.takeover,
                "transaction_count": it.transaction_count, "row_count": it.row_count, "file": it.file })
        }),
    })
}

/// Formats the state of a site, followed by its reason and its problem in parentheses.
pub fn site_state_text(site: &v1::PairSite) -> String {
    let more = [&site.why, &site.problem].into_iter().filter(|it| !it.is_empty());
    more.fold(site.state.clone(), |text, more| format!("{text} ({more})"))
}

/// Describes what the pair's site takeover is waiting for, or how many transactions it lost.
/// Returns `None` if there is nothing to report.
pub fn takeover_text(pair: &v1::Pair) -> Option<String> {
    let open = pair.takeover.as_ref()?;
    let v1::Operation { service, id, from, wanted: target_site, out, .. } = open;
    Some(match (open.phase(), &pair.lost) {
        (Phase::Approval, _) if !open.over => {
            format!("approval request {id} is open: see `regent approvals show {service}`")
        }
        (Phase::Fence, _) => {
            format!(
                "{from} is declared lost; {target_site} waits for proof that it has stopped, before \
                taking over its partitions: {out}"
            )
        }
        (Phase::Pledge, _) => {
            format!(
                "{from} is declared lost; {target_site} is stopping the replication from it, before \
                taking over its partitions"
            )
        }
        (Phase::Return, _) => format!(
            "{from} is declared lost. When it returns, it exports its lost transactions (those \
             that the other site never received), and reloads its data from the other site"
        ),
        (_, Some(v1::LostTransactions { transaction_count, row_count, file, site, takeover })) => {
            let transactions = pluralize(*transaction_count, "transaction");
            let rows = pluralize(*row_count, "row");
            format!("{site} lost {transactions} with {rows} in takeover {takeover}: {file}")
        }
        _ => return None,
    })
}

fn as_text(pair: &v1::Pair) -> String {
    let spec = pair.spec.clone().unwrap_or_default();
    let mut partitions = TextTable::new(["partition", "value", "home", "owner", "epoch", "writes"]);
    for (one, now) in spec.partitions.iter().zip(&pair.partitions) {
        let has_primary =
            pair.sites.iter().any(|site| site.name == now.owner && !site.primary.is_empty());
        partitions.row([
            format!("{}/{}", spec.name, one.name),
            one.value.to_string(),
            one.home.clone(),
            now.owner.clone(),
            now.epoch.as_ref().map(text::epoch).unwrap_or_default(),
            if now.open && has_primary { "open" } else { "closed" }.to_owned(),
        ]);
    }
    let mut sites = TextTable::new(["site", "primary", "state"]).fit_to_screen();
    for site in &pair.sites {
        sites.row([site.name.clone(), site.primary.clone(), site_state_text(site)]);
    }
    let takeover = takeover_text(pair).map(|text| format!("\n{text}\n")).unwrap_or_default();
    let differs =
        if pair.differs.is_empty() { String::new() } else { format!("\n{}\n", pair.differs) };
    format!("{partitions}\n{sites}{takeover}{differs}")
}

/// Prints the partitions and sites of each pair.
pub fn print_pairs(context: &CommandContext, pairs: &[v1::Pair]) {
    context.out.print(
        || json!({ "pairs": Value::from_iter(pairs.iter().map(as_json)) }),
        || match pairs {
            [] => "no pair is declared".to_owned(),
            pairs => pairs.iter().map(as_text).collect::<Vec<_>>().join("\n").trim_end().to_owned(),
        },
    );
}

/// Prints the pair's open approval request for a site takeover, or fails if there is none.
pub fn print_approval_request(context: &CommandContext, pair: &v1::Pair) -> CliResult {
    let open = pair.takeover.as_ref().filter(|it| !it.over && it.to.is_empty());
    let Some((open, asked)) = open.and_then(|it| Some((it, it.approval.as_ref()?))) else {
        return Err(CliError::refused("this pair has no open approval request")
            .hint("see `regent partitions list`"));
    };
    context.out.print(|| as_json(pair), || approval_request_text(pair, open, asked));
    Ok(())
}

fn approval_request_text(pair: &v1::Pair, open: &v1::Operation, asked: &v1::Approval) -> String {
    let v1::Operation { service, id, from, wanted: target_site, .. } = open;
    let terms = asked.terms.clone().unwrap_or_default();
    let moves =
        pair.partitions.iter().filter(|it| it.owner != *target_site).map(|it| it.name.as_str());
    let human = |ms: Option<u64>| ms.map_or("not known".to_owned(), duration::format_rounded);
    let mut table = TextTable::pairs().fit_to_screen();
    table.pair("request", &asked.question);
    table.pair("why", format!("{} (requested by {})", open.reason, open.by));
    table.pair("partitions", moves.collect::<Vec<_>>().join(", "));
    table.pair("loss at most", human(asked.loss.and_then(|it| it.ms)));
    table.pair("likely loss", format!("{}, or more if {from} still runs", human(terms.likely_ms)));
    table.pair("if it still runs", approval_request::describe_commit_time_limit(&terms));
    table.pair("needs", approval_request::approval_progress(&terms));
    table.pair(
        "yes",
        format!("{from} is fenced; {target_site} takes over after proof that {from} has stopped"),
    );
    table.pair(" ", format!("regent approve {service} {id} --reason ..."));
    table.pair(
        "yes, now",
        format!("{target_site} takes over at once. Risk: split brain until {from} has stopped"),
    );
    table.pair(" ", format!("regent approve {service} {id} --unproven-fence --reason ..."));
    table.pair(
        "no",
        format!("the partitions stay with {from} until it returns, and no data is lost"),
    );
    table.pair(" ", format!("regent deny {service} {id} --reason ..."));
    table.to_string().trim_end().to_owned()
}

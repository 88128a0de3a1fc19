//! `regent election observe`: prints one line for each change of the selected elections, in order
//! and without duplicates.

use std::ops::ControlFlow;
use std::time::{SystemTime, UNIX_EPOCH};

use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::observe_response::Event;
use serde_json::json;

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::CliResult;
use crate::follow::{WatchResumePosition, WatchStreamEvent, follow_watch_stream};
use crate::render::{json, text};

/// Options of `election observe`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent election observe billing
  regent election observe --prefix team-a/ -o json
  regent election observe                        all elections

If the connection breaks, the command reconnects to another coordinator without missing a change.
")]
pub struct ElectionObserveArgs {
    /// Name of the election; default: all elections, unless --prefix is given
    pub election: Option<String>,
    /// Observe all elections whose name starts with this prefix
    #[arg(long, conflicts_with = "election")]
    pub prefix: Option<String>,
    /// Exit after this many changes, not counting the initial snapshot
    #[arg(long, value_name = "N")]
    pub changes: Option<u64>,
}

/// Runs `regent election observe` until Ctrl-C, or until `--changes` changes have been printed.
pub async fn run(context: &CommandContext, args: ElectionObserveArgs) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let election = args.election.clone().unwrap_or_default();
    let prefix = args.prefix.clone().unwrap_or_default();
    let all = election.is_empty() && prefix.is_empty();
    let mut left = args.changes;
    let watch = follow_watch_stream(
        &cluster,
        "observe elections",
        |channel, from| {
            let (election, prefix) = (election.clone(), prefix.clone());
            let request = v1::ObserveRequest { election, prefix, all, from: Some(from) };
            method::OBSERVE.open(channel, &request)
        },
        |message: &v1::ObserveResponse| match &message.event {
            Some(Event::Change(change)) => WatchResumePosition::Change(change.revision),
            Some(Event::SnapshotEnd(stamp)) => WatchResumePosition::SnapshotEnd(*stamp),
            Some(Event::Bookmark(stamp)) => WatchResumePosition::Bookmark(*stamp),
            None => WatchResumePosition::None,
        },
        |step| {
            match step {
                WatchStreamEvent::Begin { why } if !why.is_empty() => {
                    let text = format!("the watch restarts from the current state: {why}");
                    context.out.print(|| json!({ "event": "restarted", "why": why }), || text);
                }
                WatchStreamEvent::Message(message, snapshot) => {
                    if let Some(Event::Change(change)) = message.event {
                        print_change(context, &change, snapshot);
                        if !snapshot && let Some(left) = &mut left {
                            *left = left.saturating_sub(1);
                        }
                    }
                }
                WatchStreamEvent::Begin { .. } => {}
            }
            let done = left == Some(0);
            Ok(if done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        },
    );
    tokio::select! {
        result = watch => result,
        // Ctrl-C is the normal way to end this command, so it is not an error.
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}

fn print_change(context: &CommandContext, change: &v1::ElectionChange, snapshot: bool) {
    // A snapshot row has no revision of its own, so show the revision of the election's last
    // change.
    let changed = change.election.as_ref().map_or(0, |row| row.changed);
    let revision = if change.revision == 0 { changed } else { change.revision };
    let at_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX));
    context.out.print(
        || {
            json!({
                "event": if snapshot { "snapshot" } else { "change" },
                "seen_at_ms": at_ms,
                "revision": revision,
                "name": change.name,
                "election": change.election.as_ref().map(json::election),
            })
        },
        || {
            let at = text::timestamp(at_ms);
            let what = match &change.election {
                None => "deleted".to_owned(),
                Some(row) => match &row.holder {
                    Some(holder) => format!(
                        "{} is the leader with epoch {}{}, value {:?}",
                        holder.owner,
                        holder.epoch.as_ref().map(text::epoch).unwrap_or_default(),
                        if holder.confirmed { "" } else { " (lease not yet confirmed)" },
                        text::election_value(&holder.value),
                    ),
                    None => format!("no holder, {} waiting", row.queue.len()),
                },
            };
            let mark = if snapshot { "=" } else { ">" };
            format!("{at} {mark} r{revision} {}: {what}", change.name)
        },
    );
}

//! `regent election`: lease-based leader election for client applications. These elections are
//! separate from the coordinators' own Raft elections.

mod campaign;
mod failure;
mod fenced;
mod observe;
mod prefer;

use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::json;

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::render::table::TextTable;
use crate::render::{json, text};

/// The verbs.
#[derive(Debug, clap::Subcommand)]
pub enum ElectionCommand {
    /// Try to become the leader of an election, and optionally run a command while leading
    Campaign(campaign::ElectionCampaignArgs),
    /// Print every change of one election, or of all elections, as it happens
    Observe(observe::ElectionObserveArgs),
    /// Make a session resign as leader, or leave the queue
    #[command(after_help = "\
Take the session, nonce and epoch from the output of `regent election campaign -o json`. With
--epoch, the session does not resign if it has been elected again since that epoch. A `campaign`
that is still running resigns automatically on SIGTERM or Ctrl-C.
")]
    Resign {
        /// Name of the election
        election: String,
        /// ID of the session that resigns
        #[arg(long, value_name = "ID")]
        session: u64,
        /// The session's random hexadecimal number (nonce), as printed by `regent election campaign
        /// -o json`
        #[arg(long, value_name = "HEX", value_parser = parse_nonce)]
        nonce: u64,
        /// Resign only if the session is still the leader in this epoch (term of leadership), such
        /// as 1.1043
        #[arg(long, value_parser = parse_epoch)]
        epoch: Option<v1::Epoch>,
    },
    /// Show the leader, the epoch and the waiting candidates of an election
    Show {
        /// Name of the election
        election: String,
        #[command(flatten)]
        read: ReadOptions,
    },
    /// List elections
    List {
        /// List only the elections whose name starts with this prefix
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
        #[command(flatten)]
        read: ReadOptions,
    },
    /// Set the preferred region or zone for the leader of an election
    Prefer(prefer::ElectionPreferArgs),
    /// Delete an election that has no leader and no waiting candidates
    Delete(prefer::DeleteElectionArgs),
    /// Change the value that the leader of an election publishes
    #[command(after_help = "\
The command fails if the epoch is no longer current, so a former leader cannot overwrite the
value.

Example:
  regent election proclaim billing --session 1042 --epoch 1.1043 --value db2:5432
")]
    Proclaim {
        /// Name of the election
        election: String,
        /// ID of the leader's session
        #[arg(long, value_name = "ID")]
        session: u64,
        /// The leader's epoch (the number of its term of leadership), such as 1.1043
        #[arg(long, value_parser = parse_epoch)]
        epoch: v1::Epoch,
        /// Value to publish
        #[arg(long)]
        value: String,
    },
}

/// How fresh an answer must be.
#[derive(Clone, Debug, clap::Args)]
pub struct ReadOptions {
    /// Accept an answer that is out of date by at most this time, such as 5s; default: always read
    /// the latest state
    #[arg(long, value_parser = crate::duration::parse, value_name = "DURATION")]
    pub max_age: Option<std::time::Duration>,
}

impl ReadOptions {
    /// Converts `--max-age` to the protobuf read option. `None` requests the latest state.
    pub fn to_wire(&self) -> Option<v1::Read> {
        self.max_age.map(|age| v1::Read { max_age_ms: age.as_millis() as u64 })
    }
}

fn parse_nonce(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16)
        .map_err(|_| format!("{text:?} is not a valid nonce; write up to 16 hexadecimal digits"))
}

fn parse_epoch(text: &str) -> Result<v1::Epoch, String> {
    let parsed = text.split_once('.').and_then(|(incarnation, revision)| {
        Some(v1::Epoch { incarnation: incarnation.parse().ok()?, revision: revision.parse().ok()? })
    });
    parsed.ok_or_else(|| format!(
        "{text:?} is not a valid epoch; write two numbers with a dot between them, such as 1.1043"))
}

/// Runs a subcommand of `regent election`.
pub async fn run(context: &CommandContext, verb: ElectionCommand) -> CliResult {
    match verb {
        ElectionCommand::Campaign(args) => campaign::run(context, args).await,
        ElectionCommand::Observe(args) => observe::run(context, args).await,
        ElectionCommand::Prefer(args) => prefer::set_preferred_locality(context, args).await,
        ElectionCommand::Delete(args) => prefer::delete(context, args).await,
        ElectionCommand::Resign { election, session, nonce, epoch } => {
            resign(context, election, session, nonce, epoch).await
        }
        ElectionCommand::Show { election, read } => show(context, election, read).await,
        ElectionCommand::List { prefix, read } => list(context, prefix, read).await,
        ElectionCommand::Proclaim { election, session, epoch, value } => {
            proclaim(context, election, session, epoch, value).await
        }
    }
}

async fn resign(
    context: &CommandContext,
    election: String,
    session: u64,
    nonce: u64,
    epoch: Option<v1::Epoch>,
) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let request = v1::ResignRequest {
        request: cluster.next_request_id(),
        election: election.clone(),
        session,
        nonce,
        epoch,
    };
    let answer =
        cluster.call_write(&format!("resign from {election:?}"), method::RESIGN, &request).await?;
    context.out.print(
        || json!({ "election": election, "session": session, "stamp": json::response_stamp(&answer.stamp) }),
        || format!("session {session} has resigned from {election}"),
    );
    Ok(())
}

async fn proclaim(
    context: &CommandContext,
    election: String,
    session: u64,
    epoch: v1::Epoch,
    value: String,
) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let request = v1::ProclaimRequest {
        request: cluster.next_request_id(),
        election: election.clone(),
        session,
        epoch: Some(epoch),
        value: value.into_bytes().into(),
    };
    let answer = cluster
        .call_write(&format!("publish a value in {election:?}"), method::PROCLAIM, &request)
        .await?;
    let revision = answer.stamp.map(|stamp| stamp.revision).unwrap_or_default();
    context.out.print(
        || json!({ "election": election, "stamp": json::response_stamp(&answer.stamp) }),
        || format!("published the value in {election} at revision {revision}"),
    );
    Ok(())
}

async fn show(context: &CommandContext, election: String, read: ReadOptions) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let request = v1::LeaderRequest { election: election.clone(), read: read.to_wire() };
    let answer =
        cluster.call(&format!("show election {election:?}"), method::LEADER, &request).await?;
    let Some(row) = answer.election else {
        return Err(CliError::refused(format!("cannot show election {election:?}"))
            .with_cause_text("there is no such election")
            .hint("`regent election list` lists the existing elections"));
    };
    context.out.print(
        || json!({ "stamp": json::response_stamp(&answer.stamp), "election": json::election(&row) }),
        || as_text(&row),
    );
    Ok(())
}

fn as_text(row: &v1::Election) -> String {
    let mut head = TextTable::pairs();
    head.pair("election", &row.name);
    head.pair("epoch", row.epoch.as_ref().map(text::epoch).unwrap_or_default());
    match &row.holder {
        Some(holder) => {
            head.pair("holder", format!("{} (session {})", holder.owner, holder.session));
            head.pair("label", &holder.label);
            head.pair("where", text::locality(&holder.locality));
            head.pair(
                "active",
                if holder.confirmed {
                    "yes"
                } else {
                    "not yet: the holder has not confirmed its lease"
                },
            );
            head.pair("value", text::election_value(&holder.value));
        }
        None => head.pair("holder", "none that this coordinator can confirm"),
    }
    head.pair("preferred", text::locality(&row.preferred));
    if row.queue.is_empty() {
        head.pair("waiting", "none");
        return head.to_string();
    }
    let mut queue = TextTable::new(["position", "session", "owner", "priority", "where", "since"])
        .fit_to_screen();
    for (at, candidate) in row.queue.iter().enumerate() {
        queue.row([
            (at + 1).to_string(),
            candidate.session.to_string(),
            candidate.owner.clone(),
            candidate.priority.to_string(),
            text::locality(&candidate.locality),
            candidate.since.to_string(),
        ]);
    }
    format!("{head}\n{queue}")
}

async fn list(context: &CommandContext, prefix: String, read: ReadOptions) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let request = v1::ListElectionsRequest { prefix, read: read.to_wire(), after: String::new() };
    let answer =
        cluster.list_all_pages("list the elections", method::LIST_ELECTIONS, request).await?;
    context.out.table(
        || {
            json!({
                "stamp": json::response_stamp(&answer.stamp),
                "elections": answer.elections.iter().map(json::election).collect::<Vec<_>>(),
            })
        },
        || {
            let mut table =
                TextTable::new(["election", "epoch", "holder", "value", "waiting"]).fit_to_screen();
            for row in &answer.elections {
                let holder = row.holder.clone().unwrap_or_default();
                table.row([
                    row.name.clone(),
                    row.epoch.as_ref().map(text::epoch).unwrap_or_default(),
                    holder.owner,
                    text::election_value(&holder.value),
                    row.queue.len().to_string(),
                ]);
            }
            table
        },
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_epoch_is_read_as_it_is_printed() {
        let epoch = v1::Epoch { incarnation: 2, revision: 1043 };
        assert_eq!(parse_epoch(&text::epoch(&epoch)), Ok(epoch));
        for wrong in ["", "1", "1.", ".1", "1.x", "1.2.3", "-1.2"] {
            assert!(parse_epoch(wrong).is_err(), "{wrong}");
        }
    }
}

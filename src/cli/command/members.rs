//! Implements `regent members`, which lists and changes the coordinators that form the Raft
//! cluster, and sets their Raft timing.

use std::path::PathBuf;
use std::time::Duration;

use regent_core::state::version::REGIONS_LEVEL;
use regent_core::timing::RaftTimingProfile;
use regent_rpc::convert::cluster::raft_timing_to_proto;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::json;

use super::feature_level::{self, FeatureLevelArgs};
use super::restore::load_coordinator_config;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::duration;
use crate::error::CliResult;
use crate::render::table::TextTable;
use crate::render::{json, text};

/// Time limit for asking the Raft leader how far each member lags.
const LEADER_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The verbs.
#[derive(Debug, clap::Subcommand)]
pub enum MembersCommand {
    /// List the coordinators
    List,
    /// Assign an ID to a new coordinator, which joins as a non-voting learner
    #[command(after_help = "\
Example: add a fourth coordinator
  regent members add --address db4:7400 --http-address db4:7401 --zone d
  regent pki issue node 57 --dir pki
  regent members make-voter 57

The first command prints the new ID, here 57. Issue a certificate for that ID. Within half an hour,
start the coordinator with `join = true` and an empty data directory. Make it a voter once it has
caught up. A coordinator whose disk was lost or reverted to an older state needs a new ID: remove
the old one, and add a new one.
")]
    Add(AddMemberArgs),
    /// Make a learner a voting coordinator, after it has caught up
    #[command(name = "make-voter", alias = "promote")]
    Promote {
        /// ID of the coordinator, as shown by `members list`
        node: u64,
        /// Remove this voting coordinator in the same step, so that the failure tolerance that the
        /// cluster requires (`coordinators_survive`) is kept throughout
        #[arg(long, value_name = "ID", default_value_t = 0, hide_default_value = true)]
        replaces: u64,
    },
    /// Remove a coordinator, unless the rest could not elect a leader
    Remove {
        /// ID of the coordinator
        node: u64,
    },
    /// Make another coordinator the Raft leader. After 30 s, Regent may move the leadership again,
    /// to a coordinator that is closer to the primaries
    TransferLeader {
        /// ID of the new leader [default: the most up-to-date other voter]
        #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "ID")]
        to: u64,
    },
    /// Change the coordinators' Raft timing, which determines the shortest allowed lease TTL
    #[command(after_help = "\
Examples:
  regent members set-timing --profile wan
  regent members set-timing --node-config node.toml

To move to a slower profile, run this command first, then restart the coordinators one at a time
with that profile. The command is refused while a session or a service has a TTL that is too short
for the profile. To move to a faster profile, restart the coordinators first. The order matters,
because a coordinator stops if its profile is slower than the cluster's timing.
")]
    SetTiming(SetTimingArgs),
    /// Show the feature level, hold it during an upgrade of Regent, or raise it afterwards
    #[command(after_help = "\
Examples:
  regent members feature-level --hold     # before the upgrade
  regent members feature-level --raise    # when you no longer need to downgrade

The feature level is the version of the data that the coordinators write. Without a hold, it is
raised as soon as all coordinators run the new release, and the old release cannot read it.
")]
    FeatureLevel(FeatureLevelArgs),
}

/// Options of `members set-timing`.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct SetTimingArgs {
    /// Use the Raft timing of this predefined profile
    #[arg(long, value_enum)]
    pub profile: Option<TimingProfileArg>,
    /// Use the Raft timing from this coordinator configuration file, if it sets the profile
    /// `custom`
    // With the name `config`, clap would merge this option with the global `--config`.
    #[arg(long, value_name = "NODE.TOML")]
    pub node_config: Option<PathBuf>,
}

/// A profile with a name of its own.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum TimingProfileArg {
    /// Coordinators in the zones of one region
    Lan,
    /// Coordinators in one building
    Fast,
    /// Coordinators in different regions
    Wan,
}

impl SetTimingArgs {
    fn timing(&self) -> CliResult<RaftTimingProfile> {
        if let Some(path) = &self.node_config {
            return Ok(load_coordinator_config(path)?.timing());
        }
        Ok(match self.profile {
            Some(TimingProfileArg::Fast) => RaftTimingProfile::FAST,
            Some(TimingProfileArg::Wan) => RaftTimingProfile::WAN,
            // `None` cannot occur, because clap requires either `--profile` or `--node-config`.
            Some(TimingProfileArg::Lan) | None => RaftTimingProfile::LAN,
        })
    }
}

/// Options of `members add`.
#[derive(Debug, clap::Args)]
pub struct AddMemberArgs {
    /// gRPC address of the new coordinator
    #[arg(long, value_name = "HOST:PORT")]
    pub address: String,
    /// HTTP address of the new coordinator, for metrics and health checks
    #[arg(long, value_name = "HOST:PORT", default_value = "", hide_default_value = true)]
    pub http_address: String,
    /// Region of the new coordinator
    #[arg(long, default_value = "", hide_default_value = true)]
    pub region: String,
    /// Zone of the new coordinator
    #[arg(long, default_value = "", hide_default_value = true)]
    pub zone: String,
    /// Host of the new coordinator
    #[arg(long, default_value = "", hide_default_value = true)]
    pub host: String,
    /// Descriptive name, shown by `members list`
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub label: String,
}

pub async fn run(context: &CommandContext, verb: MembersCommand) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    match verb {
        MembersCommand::List => list(context, &cluster).await,
        MembersCommand::Add(add) => self::add(context, &cluster, add).await,
        MembersCommand::Promote { node, replaces } => {
            if replaces > 0 {
                crate::level::require_feature_level(&cluster, "--replaces", REGIONS_LEVEL).await?;
            }
            let what = format!("make coordinator {node} a voter");
            let request = v1::PromoteMemberRequest { node, replaces };
            let answer = cluster.call_once(&what, method::PROMOTE_MEMBER, &request).await?;
            let value = || json!({ "node": node, "stamp": json::response_stamp(&answer.stamp) });
            context.out.print(value, || format!("coordinator {node} is now a voter"));
            Ok(())
        }
        MembersCommand::Remove { node } => {
            let what = format!("remove coordinator {node}");
            let request = v1::RemoveMemberRequest { node };
            let answer = cluster.call_once(&what, method::REMOVE_MEMBER, &request).await?;
            let value = || json!({ "node": node, "stamp": json::response_stamp(&answer.stamp) });
            context.out.print(value, || {
                format!("coordinator {node} was removed from the cluster; stop its process")
            });
            Ok(())
        }
        MembersCommand::TransferLeader { to } => {
            let request = v1::TransferLeaderRequest { to };
            let answer = cluster
                .call_once("transfer the leadership", method::TRANSFER_LEADER, &request)
                .await?;
            let leader = answer.leader;
            let value =
                || json!({ "leader": leader, "stamp": json::response_stamp(&answer.stamp) });
            context.out.print(value, || format!("coordinator {leader} is now the leader"));
            Ok(())
        }
        MembersCommand::SetTiming(to) => set_timing(context, &cluster, to.timing()?).await,
        MembersCommand::FeatureLevel(args) => feature_level::run(context, &cluster, args).await,
    }
}

async fn list(context: &CommandContext, cluster: &ClusterClient) -> CliResult {
    let mut answer = cluster
        .call("list the coordinators", method::LIST_MEMBERS, &v1::ListMembersRequest {})
        .await?;
    if let Some(better) = list_from_leader(cluster, &answer).await {
        answer = better;
    }
    let members = &answer.members;
    context.out.table(
        || {
            json!({
                "stamp": json::response_stamp(&answer.stamp),
                "members": members.iter().map(json::member).collect::<Vec<_>>(),
            })
        },
        || {
            let mut table =
                TextTable::new(["id", "role", "behind", "address", "http", "location", "label"])
                    .fit_to_screen();
            for member in members {
                let role = match (member.leader, member.voter) {
                    (true, _) => "leader",
                    (false, true) => "voter",
                    (false, false) => "learner",
                };
                table.row([
                    member.id.to_string(),
                    role.into(),
                    member.behind.map(|behind| behind.to_string()).unwrap_or_default(),
                    member.address.clone(),
                    member.http_address.clone(),
                    text::locality(&member.locality),
                    member.label.clone(),
                ]);
            }
            table
        },
    );
    Ok(())
}

/// Fetches the member list from the Raft leader, which alone knows each member's lag. Returns
/// `None` if `answer` already includes the lag or the leader is unreachable from this host.
async fn list_from_leader(
    cluster: &ClusterClient,
    answer: &v1::ListMembersResponse,
) -> Option<v1::ListMembersResponse> {
    if answer.members.iter().any(|member| member.behind.is_some()) {
        return None;
    }
    let leader = answer.members.iter().find(|member| member.leader)?;
    let (_, channel) = cluster.coordinator_at(&leader.address).ok()?;
    let asked = method::LIST_MEMBERS.call(channel, &v1::ListMembersRequest {});
    let patience = cluster.settings().timeout.min(LEADER_QUERY_TIMEOUT);
    Some(tokio::time::timeout(patience, asked).await.ok()?.ok()?.into_inner())
}

async fn set_timing(
    context: &CommandContext,
    cluster: &ClusterClient,
    timing: RaftTimingProfile,
) -> CliResult {
    let request = v1::SetTimingRequest {
        request: cluster.next_request_id(),
        timing: Some(raft_timing_to_proto(&timing)),
    };
    let answer = cluster.call_write("change the timing", method::SET_TIMING, &request).await?;
    let least = answer.least_ttl_ms;
    let value = || json!({ "least_ttl_ms": least, "stamp": json::response_stamp(&answer.stamp) });
    context.out.print(value, || {
        format!(
            "the timing was changed; the minimum TTL is now {}",
            duration::format_rounded(least)
        )
    });
    Ok(())
}

async fn add(context: &CommandContext, cluster: &ClusterClient, add: AddMemberArgs) -> CliResult {
    let request = v1::AddMemberRequest {
        request: cluster.next_request_id(),
        address: add.address.clone(),
        http_address: add.http_address,
        locality: Some(v1::Locality { region: add.region, zone: add.zone, host: add.host }),
        label: add.label,
    };
    let what = format!("add the coordinator at {}", add.address);
    let answer = cluster.call_write(&what, method::ADD_MEMBER, &request).await?;
    let node = answer.node;
    context.out.print(
        || json!({ "node": node, "stamp": json::response_stamp(&answer.stamp) }),
        || {
            format!(
                "coordinator {node} is registered at {}\nissue a certificate for it, and start \
                 it with `join = true`; it joins as a non-voting learner\nonce it has caught up \
                 (see `regent members list`), run: regent members make-voter {node}",
                add.address
            )
        },
    );
    Ok(())
}

//! `regent election prefer` and `regent election delete`: set the preferred location of an
//! election's leader, and delete an unused election.

use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::json;

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::CliResult;
use crate::render::{json, text};

/// Options of `election prefer`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Among the candidates with the highest priority, one in the preferred location is elected first.
The preference affects only the next election: it never replaces the current leader. Omit both
--zone and --region to remove the preference.

Example:
  regent election prefer billing --region eu --zone eu-1
")]
pub struct ElectionPreferArgs {
    /// Name of the election; it need not exist yet
    pub election: String,
    /// Preferred zone
    #[arg(long, default_value = "", hide_default_value = true)]
    pub zone: String,
    /// Preferred region
    #[arg(long, default_value = "", hide_default_value = true)]
    pub region: String,
    /// Proceed only if the election is still at this revision number, that is, it has not changed
    /// since
    #[arg(long, value_name = "REVISION")]
    pub expect_revision: Option<u64>,
}

/// Options of `election delete`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
If an election with the same name is created later, its epochs are higher than all earlier ones. A
resource that checks epochs therefore needs no reset.
")]
pub struct DeleteElectionArgs {
    /// Name of the election
    pub election: String,
    /// Proceed only if the election is still at this revision number, that is, it has not changed
    /// since
    #[arg(long, value_name = "REVISION")]
    pub expect_revision: Option<u64>,
}

fn revision_precondition(revision: Option<u64>) -> Option<v1::Expect> {
    let condition = v1::expect::Condition::Revision(revision?);
    Some(v1::Expect { condition: Some(condition) })
}

/// Sets or clears the preferred region and zone for the election's next leader.
pub async fn set_preferred_locality(
    context: &CommandContext,
    args: ElectionPreferArgs,
) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let ElectionPreferArgs { election, zone, region, expect_revision } = args;
    let preferred = Some(v1::Locality { region, zone, host: String::new() });
    let request = v1::PutElectionRequest {
        request: cluster.next_request_id(),
        election: election.clone(),
        preferred: preferred.clone(),
        expect: revision_precondition(expect_revision),
    };
    let what = format!("set the preference of election {election:?}");
    let answer = cluster.call_write(&what, method::PUT_ELECTION, &request).await?;
    let place = text::locality(&preferred);
    context.out.print(
        || json!({ "election": election, "preferred": place, "stamp": json::response_stamp(&answer.stamp) }),
        || match place.is_empty() {
            true => format!("{election} has no preferred location"),
            false => format!("{election} prefers a leader in {place}"),
        },
    );
    Ok(())
}

/// Deletes an election that has no leader and no waiting candidates.
pub async fn delete(context: &CommandContext, args: DeleteElectionArgs) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let DeleteElectionArgs { election, expect_revision } = args;
    let request = v1::DeleteElectionRequest {
        request: cluster.next_request_id(),
        election: election.clone(),
        expect: revision_precondition(expect_revision),
    };
    let answer = cluster
        .call_write(&format!("delete election {election:?}"), method::DELETE_ELECTION, &request)
        .await?;
    context.out.print(
        || json!({ "election": election, "stamp": json::response_stamp(&answer.stamp) }),
        || format!("{election} is deleted"),
    );
    Ok(())
}

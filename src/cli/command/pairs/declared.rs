//! Implements `regent services apply` and `regent services delete` for an active-active pair.

use regent_core::spec::PairSpec;
use regent_rpc::convert::pairs::pair_spec_to_proto;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::json;

use super::{open, show};
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::CliResult;
use crate::render::json;

/// Creates or updates the declaration of an active-active pair.
pub async fn apply(
    context: &CommandContext,
    spec: &PairSpec,
    expect: Option<v1::Expect>,
    dry_run: bool,
) -> CliResult {
    apply_and_report_change(context, spec, expect, dry_run).await.map(drop)
}

/// Does the same as [`apply`], and returns true if the declaration differs from the stored one.
pub async fn apply_and_report_change(
    context: &CommandContext,
    spec: &PairSpec,
    expect: Option<v1::Expect>,
    dry_run: bool,
) -> CliResult<bool> {
    let (cluster, name) = (open(context).await?, &spec.name);
    let request = v1::ApplyPairRequest {
        request: cluster.next_request_id(),
        spec: Some(pair_spec_to_proto(spec)),
        expect,
        dry_run,
    };
    let what = format!("declare pair {name}");
    let answer = cluster.call_write(&what, method::APPLY_PAIR, &request);
    let v1::PairsResponse { stamp, pairs, changed, revision } = answer.await?;
    let pair = pairs.first().map(show::as_json);
    context.out.print(
        || {
            json!({
                "stamp": json::response_stamp(&stamp),
                "dry_run": dry_run,
                "changed": changed,
                "pair": pair,
            })
        },
        || match (dry_run, changed) {
            (true, true) => format!(
                "{name} would change; nothing was changed, because this is a \
                dry run"
            ),
            (false, true) => format!("{name} is declared at revision {revision}"),
            (_, false) => format!("{name} already matches this declaration (revision {revision})"),
        },
    );
    if !dry_run && pairs.iter().flat_map(|pair| &pair.partitions).any(|it| it.owner.is_empty()) {
        context.out.note(&format!(
            "next: run `regent partitions add {name}` to replicate the tables, and to restrict \
             writes to the site that owns each partition"
        ));
    }
    Ok(changed)
}

/// Removes the declaration of a pair.
pub async fn delete(
    context: &CommandContext,
    cluster: &ClusterClient,
    name: String,
    expect: Option<v1::Expect>,
) -> CliResult {
    let request =
        v1::DeletePairRequest { request: cluster.next_request_id(), name: name.clone(), expect };
    let what = format!("delete pair {name:?}");
    let stamp = cluster.call_write(&what, method::DELETE_PAIR, &request).await?.stamp;
    context.out.print(
        || json!({ "deleted": name, "stamp": json::response_stamp(&stamp) }),
        || format!("{name} is deleted"),
    );
    context.out.note(
        "both sites still have the pair's write guards (triggers that reject writes to the other \
         site's rows) and replication slots; docs/two-sites.md explains how to remove them",
    );
    Ok(())
}

//! `regent routes`: shows where the clients of a service are sent, and which routers (load
//! balancers, poolers and clients) have applied those routes. It also exports configurations for
//! routers.

mod application;
mod bootstrap;
mod distance;
mod export;
pub mod follow;
mod grpc;

use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::CliResult;
use crate::render::table::TextTable;
use crate::render::{ids, json, text};
use follow::{RouteFollower, RouteSubscription};

/// Options of `routes`.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "\
Examples:
  regent routes orders
  regent routes orders --region eu --zone eu-1a
  regent routes orders --watch -o json | jq -r '.routes.write.address'
  regent routes export orders --format haproxy > haproxy.cfg
"
)]
pub struct RoutesArgs {
    /// Name of the service
    #[arg(required = true)]
    pub service: Option<String>,
    /// List the servers for reads in the order that a client in this region should prefer them
    #[arg(long, default_value = "")]
    pub region: String,
    /// List the servers for reads in the order that a client in this zone should prefer them
    #[arg(long, default_value = "")]
    pub zone: String,
    /// Show the routes, and show them again whenever they change
    #[arg(long)]
    pub watch: bool,
    /// What to do instead of showing them
    #[command(subcommand)]
    pub verb: Option<RoutesCommand>,
}

/// Verbs of `routes`.
#[derive(Debug, clap::Subcommand)]
pub enum RoutesCommand {
    /// Print a configuration for a load balancer or a client
    Export(export::RoutesExportArgs),
}

pub async fn run(context: &CommandContext, args: RoutesArgs) -> CliResult {
    if let Some(RoutesCommand::Export(export)) = args.verb {
        return export::run(context, export).await;
    }
    let cluster = ClusterClient::open(&context.globals)?;
    let service = args.service.unwrap_or_default();
    let host = String::new();
    let client = v1::Locality { region: args.region, zone: args.zone, host };
    if args.watch {
        return tokio::select! {
            result = watch(context, &cluster, service, client) => result,
            _ = tokio::signal::ctrl_c() => Ok(()),
        };
    }
    let answer = fetch_routes(&cluster, &service, Some(client)).await?;
    let routers = list_routers(&cluster, &service).await?;
    let routes = answer.routes.unwrap_or_default();
    context.out.print(
        || {
            json!({
                "stamp": json::response_stamp(&answer.stamp),
                "routes": as_json(&routes),
                "routers": routers.routers.iter().map(router_json).collect::<Vec<_>>(),
                "silent_nodes": routers.silent_nodes,
            })
        },
        || as_text(&routes, answer.stamp, &routers),
    );
    Ok(())
}

/// Lists the routers that are subscribed to a service's routes.
pub async fn list_routers(
    cluster: &ClusterClient,
    service: &str,
) -> CliResult<v1::ListRoutersResponse> {
    let request = v1::ListRoutersRequest { service: service.to_owned() };
    cluster.call(&format!("list the routers of {service:?}"), method::LIST_ROUTERS, &request).await
}

/// Fetches the current routes of a service.
pub async fn fetch_routes(
    cluster: &ClusterClient,
    service: &str,
    client: Option<v1::Locality>,
) -> CliResult<v1::ResolveResponse> {
    let request = v1::ResolveRequest { service: service.to_owned(), client: client.clone() };
    cluster.call(&format!("resolve {service:?}"), method::RESOLVE, &request).await
}

async fn watch(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: String,
    client: v1::Locality,
) -> CliResult {
    let requested = RouteSubscription { service, client: Some(client), router: None };
    let mut follower = RouteFollower::new(cluster, requested);
    loop {
        let (stamp, routes) = follower.next().await?;
        let stamp = Some(stamp);
        context.out.print(
            || json!({ "stamp": json::response_stamp(&stamp), "routes": as_json(&routes) }),
            || one_line(&routes),
        );
    }
}

pub fn as_json(routes: &v1::Routes) -> Value {
    let tier = |tier: &v1::RouteTier| {
        json!({
            "distance": text::kebab_case(tier.distance().as_str_name()),
            "endpoints": tier.endpoints.iter().map(endpoint_json).collect::<Vec<_>>(),
        })
    };
    json!({
        "service": routes.service,
        "epoch": ids::epoch_json(&routes.epoch),
        "revision": routes.revision,
        "write": routes.write.as_ref().map(endpoint_json),
        "closed": (!routes.closed.is_empty()).then_some(&routes.closed),
        "holds": routes.holds,
        "reads_unknown": routes.reads_unknown,
        "reads": routes.reads.iter().map(tier).collect::<Vec<_>>(),
    })
}

fn endpoint_json(one: &v1::RouteEndpoint) -> Value {
    json!({
        "instance": one.instance,
        "address": one.address,
        "check": (!one.check.is_empty()).then_some(&one.check),
        "locality": ids::locality_json(&one.locality),
        "lag_bytes": one.lag_bytes,
        "weight": one.weight,
    })
}

pub fn router_json(one: &v1::Router) -> Value {
    json!({
        "principal": one.principal,
        "name": one.name,
        "node": one.node,
        "protocol": one.protocol,
        "epoch": ids::epoch_json(&one.epoch),
        "revision": one.revision,
        "applied_ms": one.epoch.map(|_| one.applied_ms),
        "refused": (!one.refused.is_empty()).then_some(&one.refused),
    })
}

fn epoch_text(epoch: &Option<v1::Epoch>) -> String {
    epoch.as_ref().map(text::epoch).unwrap_or_default()
}

fn one_line(routes: &v1::Routes) -> String {
    let write = match &routes.write {
        Some(one) => format!("{} {}", one.instance, one.address),
        None => format!("none: {}", routes.closed),
    };
    let reads = routes.reads.iter().flat_map(|tier| &tier.endpoints);
    let reads: Vec<&str> = reads.map(|one| one.instance.as_str()).collect();
    let epoch = epoch_text(&routes.epoch);
    format!("r{} epoch {epoch}  write {write}  read {}", routes.revision, reads.join(" "))
}

fn as_text(
    routes: &v1::Routes,
    stamp: Option<v1::Stamp>,
    routers: &v1::ListRoutersResponse,
) -> String {
    let mut table =
        TextTable::new(["route", "to", "address", "distance", "lag", "weight", "health check"])
            .fit_to_screen();
    let mut row = |route: &str, distance: String, one: &v1::RouteEndpoint| {
        table.row([
            route.to_owned(),
            one.instance.clone(),
            one.address.clone(),
            distance,
            one.lag_bytes.to_string(),
            one.weight.to_string(),
            one.check.clone(),
        ]);
    };
    if let Some(one) = &routes.write {
        row("write", String::new(), one);
    }
    for tier in &routes.reads {
        for one in &tier.endpoints {
            row("read", text::kebab_case(tier.distance().as_str_name()), one);
        }
    }
    let mut parts = Vec::new();
    let seen = stamp.unwrap_or_default();
    parts.push(format!(
        "{} epoch {} as of revision {} on coordinator {}\n",
        routes.service,
        epoch_text(&routes.epoch),
        seen.revision,
        seen.node
    ));
    if routes.write.is_none() {
        parts.push(format!("no instance accepts writes: {}\n", routes.closed));
    }
    if routes.reads_unknown {
        let why = "this coordinator has just started, and does not yet know which standbys \
            can serve reads";
        parts.push(format!("{why}\n"));
    }
    parts.push(table.to_string());
    parts.push(match routers.routers.is_empty() {
        true => {
            "no router (load balancer, pooler or client) is subscribed to these routes\n".to_owned()
        }
        false => routers_table(routers).to_string(),
    });
    if !routers.silent_nodes.is_empty() {
        let silent: Vec<String> = routers.silent_nodes.iter().map(ToString::to_string).collect();
        let silent = silent.join(", ");
        parts.push(format!(
            "cannot list the routers connected to coordinator {silent}, because it is not \
             responding\n"
        ));
    }
    parts.join("\n")
}

pub fn router_state(one: &v1::Router, requested: Option<v1::Epoch>) -> String {
    match (one.epoch, requested) {
        _ if !one.refused.is_empty() => format!("refused: {}", one.refused),
        (None, _) => "no routes confirmed yet".to_owned(),
        (has, requested) if has == requested => format!("applied {} ms ago", one.applied_ms),
        _ => "outdated routes".to_owned(),
    }
}

fn routers_table(routers: &v1::ListRoutersResponse) -> TextTable {
    let mut table = TextTable::new(["router", "name", "coordinator", "protocol", "epoch", "state"])
        .fit_to_screen();
    for one in &routers.routers {
        table.row([
            one.principal.clone(),
            one.name.clone(),
            one.node.to_string(),
            one.protocol.clone(),
            epoch_text(&one.epoch),
            router_state(one, routers.epoch),
        ]);
    }
    table
}

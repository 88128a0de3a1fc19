//! Implements `regent bindings`, which restricts an identity to certain services and elections, and
//! `regent can`, which checks a permission.

use regent_core::authz::Permission as Right;
use regent_core::state::version::ACCESS_CONTROL_LEVEL;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::render::json;
use crate::render::table::TextTable;

/// Each permission with the space-separated names of the commands that require it.
const COMMANDS_BY_PERMISSION: [(Right, &str); 13] = [
    (Right::StatusRead, "status"),
    (Right::MembersWrite, "members bindings"),
    (Right::ServicesRead, "show routes"),
    (Right::ServicesWrite, "apply delete release instances"),
    (Right::OperationsRead, "explain simulate"),
    (
        Right::OperationsRun,
        "switchover failover pause resume abort restart reload reinit verify database",
    ),
    (Right::OperationsRun, "drill freeze maintenance evacuate failback"),
    (Right::ApprovalsAnswer, "approve deny allow"),
    (Right::ElectionsRead, "observe"),
    (Right::ElectionsLead, "campaign proclaim"),
    (Right::ElectionsWrite, "prefer"),
    (Right::AuditRead, "audit"),
    (Right::Backup, "backup-state backup"),
];

/// The verbs of `bindings`.
#[derive(Debug, clap::Subcommand)]
pub enum AccessCommand {
    /// Restrict a certificate's identity to certain services and elections, replacing its previous
    /// restriction (binding)
    #[command(after_help = "\
Examples:
  regent bindings set operator/bob --service orders --tag payments
  regent bindings set 'client/billing-*' --election-prefix billing/
  regent bindings set 'client/*' --nothing

A binding limits the rights of a certificate's role to the listed services and elections. Regent
uses the binding for the exact identity if there is one, and otherwise the longest matching
pattern. An identity without either has the rights of its role on all services and elections.
")]
    Set(SetBindingArgs),
    /// List the bindings, which restrict identities to certain services and elections
    List,
    /// Remove a binding (the restriction of an identity to certain services and elections)
    Remove {
        /// Role and name of a certificate, such as operator/bob; a trailing * is a wildcard
        identity: String,
    },
}

/// Options of `bindings set`.
#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("resources").required(true).multiple(true)))]
pub struct SetBindingArgs {
    /// Role and name of a certificate, such as operator/bob; a trailing * is a wildcard
    identity: String,
    /// Allow these services; a trailing * is a wildcard
    #[arg(long, value_name = "NAME", value_delimiter = ',', group = "resources")]
    service: Vec<String>,
    /// Allow every service that has one of these tags
    #[arg(long, value_delimiter = ',', group = "resources")]
    tag: Vec<String>,
    /// Allow every election whose name starts with one of these prefixes; * allows all
    #[arg(long, value_name = "PREFIX", value_delimiter = ',', group = "resources",
          value_parser = clap::builder::NonEmptyStringValueParser::new())]
    election_prefix: Vec<String>,
    /// Deny this identity access to all services and elections
    #[arg(long, group = "resources", conflicts_with_all = ["service", "tag", "election_prefix"])]
    nothing: bool,
}

/// Options of `can`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent can switchover orders
  regent can campaign billing/cron --identity client/billing-1

The exit code is 0 if the identity has the permission, and 1 if not. Only permissions are checked:
a change freeze or the state of the service can still make the command fail.
")]
pub struct PermissionCheckArgs {
    /// Command to check (such as switchover, apply or approve), or a right (such as operations.run)
    verb: String,
    /// Service, pair of sites or election to check; default: the whole cluster
    #[arg(default_value = "", hide_default_value = true)]
    resource: String,
    /// Check the permissions of this identity instead of your own
    #[arg(long, value_name = "ROLE/NAME")]
    identity: Option<String>,
}

async fn open(context: &CommandContext, what: &str) -> CliResult<ClusterClient> {
    let cluster = ClusterClient::open(&context.globals)?;
    crate::level::require_feature_level(&cluster, what, ACCESS_CONTROL_LEVEL).await?;
    Ok(cluster)
}

/// Removes the prefix `spiffe://TRUST_DOMAIN/`, which an identity has in certificates and in the
/// deny list.
fn strip_spiffe_prefix(identity: &str) -> String {
    let path = identity.strip_prefix("spiffe://").and_then(|it| it.split_once('/'));
    path.map_or(identity, |(_, rest)| rest).to_owned()
}

fn as_json(binding: &v1::Binding) -> Value {
    let v1::Binding { identity, services, tags, election_prefixes } = binding;
    json!({
        "identity": identity,
        "services": services,
        "tags": tags,
        "election_prefixes": election_prefixes,
    })
}

fn as_table(bindings: &[v1::Binding]) -> TextTable {
    let mut table = TextTable::new(["identity", "services", "tags", "elections"]).fit_to_screen();
    for one in bindings {
        let elections: Vec<_> = one.election_prefixes.iter().map(|it| format!("{it}*")).collect();
        table.row([
            one.identity.clone(),
            one.services.join(","),
            one.tags.join(","),
            elections.join(","),
        ]);
    }
    table
}

/// Runs a subcommand of `regent bindings`.
pub async fn run(context: &CommandContext, verb: AccessCommand) -> CliResult {
    let cluster = open(context, "bindings").await?;
    match verb {
        AccessCommand::Set(args) => set(context, &cluster, args).await,
        AccessCommand::List => {
            let request = v1::ListBindingsRequest {};
            let answer = cluster.call("list the bindings", method::LIST_BINDINGS, &request);
            let v1::BindingsResponse { stamp, bindings, .. } = answer.await?;
            let all = || bindings.iter().map(as_json).collect::<Vec<_>>();
            context.out.table(
                || json!({ "stamp": json::response_stamp(&stamp), "bindings": all() }),
                || as_table(&bindings),
            );
            Ok(())
        }
        AccessCommand::Remove { identity } => {
            let identity = strip_spiffe_prefix(&identity);
            let request = v1::RemoveBindingRequest {
                request: cluster.next_request_id(),
                identity: identity.clone(),
            };
            let answer = cluster.call_write("remove the binding", method::REMOVE_BINDING, &request);
            let stamp = answer.await?.stamp;
            context.out.print(
                || json!({ "stamp": json::response_stamp(&stamp), "removed": identity }),
                || format!(
                    "the binding is removed: {identity} is now unrestricted, unless it matches the \
                     identity pattern of another binding"),
            );
            Ok(())
        }
    }
}

async fn set(context: &CommandContext, cluster: &ClusterClient, args: SetBindingArgs) -> CliResult {
    let prefixes =
        args.election_prefix.iter().map(|it| it.strip_suffix('*').unwrap_or(it).to_owned());
    let binding = v1::Binding {
        identity: strip_spiffe_prefix(&args.identity),
        election_prefixes: prefixes.collect(),
        services: args.service,
        tags: args.tag,
    };
    let request = v1::SetBindingRequest {
        request: cluster.next_request_id(),
        binding: Some(binding.clone()),
    };
    let answer = cluster.call_write("set the binding", method::SET_BINDING, &request);
    let v1::BindingsResponse { stamp, changed, .. } = answer.await?;
    context.out.table(
        || json!({ "stamp": json::response_stamp(&stamp), "changed": changed, "binding": as_json(&binding) }),
        || as_table(std::slice::from_ref(&binding)),
    );
    Ok(())
}

fn required_permission(verb: &str) -> CliResult<Right> {
    let named = Right::ALL.into_iter().find(|right| right.as_str() == verb);
    let needed =
        COMMANDS_BY_PERMISSION.iter().find(|(_, verbs)| verbs.split(' ').any(|it| it == verb));
    named.or(needed.map(|(right, _)| *right)).ok_or_else(|| {
        let verbs = COMMANDS_BY_PERMISSION.map(|(_, verbs)| verbs).join(" ").replace(' ', ", ");
        CliError::usage(format!("{verb:?} is not a known command or right"))
            .hint(format!("use one of {verbs}"))
    })
}

/// Runs `regent can`, which checks whether an identity is permitted to run a command.
pub async fn check_permission(context: &CommandContext, args: PermissionCheckArgs) -> CliResult {
    let right = required_permission(&args.verb)?.as_str();
    if args.verb == "evacuate" && !args.resource.is_empty() {
        return Err(CliError::usage(
            "the permission to evacuate applies to the whole cluster, not to one resource",
        )
        .hint("omit the resource argument"));
    }
    let cluster = open(context, "can").await?;
    let request = v1::CanRequest {
        right: right.to_owned(),
        deletes: args.verb == "delete",
        resource: args.resource.clone(),
        identity: args.identity.as_deref().map(strip_spiffe_prefix).unwrap_or_default(),
    };
    let answer = cluster.call("check the permission", method::CAN, &request);
    let v1::CanResponse { stamp, identity, allowed, why } = answer.await?;
    context.out.print(
        || {
            json!({
                "stamp": json::response_stamp(&stamp),
                "identity": identity,
                "right": right,
                "resource": args.resource,
                "allowed": allowed,
                "why": why,
            })
        },
        || format!("{}: {why}", if allowed { "yes" } else { "no" }),
    );
    let refusal = || {
        CliError::refused(
            format!("{identity} is not permitted to {} {}", args.verb, args.resource).trim_end(),
        )
    };
    if allowed { Ok(()) } else { Err(refusal()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renamed_verb_needs_the_same_right_under_both_names() {
        for verb in ["backup-state", "backup"] {
            assert_eq!(required_permission(verb), Ok(Right::Backup));
        }
    }
}

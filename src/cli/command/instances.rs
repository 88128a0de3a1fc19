//! `regent instances`: adds, removes and replaces instances of a service.
//!
//! A subcommand that edits the service's declaration writes it back only if its revision is
//! unchanged, so that concurrent edits are not lost.

use std::time::{Duration, Instant};

use regent_core::id::{InstanceName, Locality};
use regent_core::reason;
use regent_core::reason::Value;
use regent_core::spec::{InstanceSpec, ServiceSettings, ServiceSpec};
use regent_rpc::convert::maintenance::{settings_from_proto, settings_to_proto};
use regent_rpc::convert::topology::{service_from_proto, spec_to_proto};
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::json;

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::render::json;

/// Maximum wait for a standby to leave the set of synchronous standbys. This takes milliseconds
/// unless no other standby can replace it.
const SYNC_REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The verbs.
#[derive(Debug, clap::Subcommand)]
pub enum InstancesCommand {
    /// Add an instance to a service
    #[command(after_help = "\
Examples:
  regent instances add orders pg4 --address db4:5432 --region eu --zone c

Afterwards, start the agent of the new instance with an empty data directory. The agent then
clones the database.
")]
    Add(AddInstanceArgs),
    /// Remove an instance from a service
    #[command(after_help = "\
Examples:
  regent instances remove orders pg4 --yes

Afterwards, stop the agent and the PostgreSQL server of the instance. Regent does not stop them.
")]
    Remove {
        /// Name of the service
        service: String,
        /// Name of the instance
        instance: String,
        /// Confirm the removal
        #[arg(long)]
        yes: bool,
    },
    /// Replace the host of an instance after that host is permanently lost
    #[command(after_help = "\
Examples:
  regent instances replace orders pg2 --reason 'disk burnt' --yes
  regent instances replace orders pg2 --address db9:5432 --reason 'host gone' --yes

First make sure that the old host can never come back. After this command, start an agent on the
new host, with the same configuration and without any data. The agent then clones the database.
Until the new standby streams, the primary may be the only instance that has all the data.
")]
    Replace {
        /// Name of the service
        service: String,
        /// The instance whose host is lost
        instance: String,
        /// Address of PostgreSQL on the new host; default: the previous address
        #[arg(long, value_name = "HOST:PORT")]
        address: Option<String>,
        /// How you know that the old host is lost; recorded in the audit log
        #[arg(long)]
        reason: String,
        /// Confirm that the old host will never come back
        #[arg(long)]
        yes: bool,
    },
}

/// Options of `add`.
#[derive(Debug, clap::Args)]
pub struct AddInstanceArgs {
    /// Name of the service
    pub service: String,
    /// Name of the new instance
    pub instance: String,
    /// Address at which clients and other instances connect to this PostgreSQL server
    #[arg(long, value_name = "HOST:PORT")]
    pub address: String,
    /// Region in which the instance runs
    #[arg(long, default_value = "", hide_default_value = true)]
    pub region: String,
    /// Zone in which the instance runs
    #[arg(long, default_value = "", hide_default_value = true)]
    pub zone: String,
    /// Name of the host on which the instance runs
    #[arg(long, default_value = "", hide_default_value = true)]
    pub host: String,
    /// Failover priority: higher values are preferred as primary, and 0 is never promoted
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub priority: u32,
}

/// Runs a subcommand of `regent instances`.
pub async fn run(context: &CommandContext, verb: InstancesCommand) -> CliResult {
    match verb {
        InstancesCommand::Add(args) => add(context, args).await,
        InstancesCommand::Remove { instance, yes: false, .. } => {
            Err(CliError::usage(format!("{instance} was not removed"))
                .with_cause_text(
                    "the removal needs confirmation, because Regent will no longer maintain this \
                     copy of the data",
                )
                .hint("add --yes to confirm"))
        }
        InstancesCommand::Remove { service, instance, .. } => {
            remove(context, &service, &instance).await
        }
        InstancesCommand::Replace { instance, yes: false, .. } => {
            Err(CliError::usage(format!("{instance} was not replaced"))
                .with_cause_text(
                    "the replacement needs confirmation, because acknowledged commits may be lost \
                     if the old host comes back",
                )
                .hint("make sure that the old host can never come back, and add --yes"))
        }
        InstancesCommand::Replace { service, instance, address, reason, .. } => {
            replace(context, &service, &instance, address, reason).await
        }
    }
}

fn parse_instance_name(instance: &str) -> CliResult<InstanceName> {
    instance.parse().or_usage(|| format!("{instance:?} is not a valid instance name"))
}

async fn add(context: &CommandContext, args: AddInstanceArgs) -> CliResult {
    let instance = InstanceSpec {
        name: parse_instance_name(&args.instance)?,
        locality: Locality { region: args.region, zone: args.zone, host: args.host },
        address: args.address,
        priority: args.priority,
    };
    let name = instance.name.to_string();
    let change = |spec: &mut ServiceSpec| spec.instances.push(instance);
    let done = format!(
        "{name} is declared: start its agent with an empty data directory. But if the service has \
         no primary now, do not delete data that the instance already has, because it may hold the \
         last commits"
    );
    update_and_print(context, &args.service, &format!("add {name}"), change, done).await
}

fn instance_index(spec: &ServiceSpec, instance: &str) -> CliResult<usize> {
    let found = spec.instances.iter().position(|one| one.name.as_str() == instance);
    found.ok_or_else(|| {
        let names: Vec<_> = spec.instances.iter().map(|one| one.name.as_str()).collect();
        CliError::refused(format!("{} has no instance {instance:?}", spec.name))
            .hint(format!("its instances are {}", names.join(", ")))
    })
}

async fn remove(context: &CommandContext, service: &str, instance: &str) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let before = fetch_declaration(&cluster, service).await?;
    let name = before.spec.instances[instance_index(&before.spec, instance)?].name.clone();
    let what = format!("remove {instance}");
    let remove = || {
        let change = |spec: &mut ServiceSpec| spec.instances.retain(|one| one.name != name);
        let done = format!("{instance} is removed: stop its agent, then its server");
        update_and_print(context, service, &what, change, done)
    };
    let is_counted = |done: &CliResult| done.as_ref().is_err_and(is_in_sync_set);
    let mut done = remove().await;
    if !is_counted(&done) {
        return done;
    }
    // The Raft leader keeps every streaming standby in the set of synchronous standbys, unless
    // `never_sync` is set for it.
    let mut settings = before.settings.clone();
    settings.instances.entry(name.clone()).or_default().never_sync = true;
    apply_at_revision(&cluster, &what, &before.spec, Some(&settings), before.revision, false)
        .await?;
    context.out.note(&format!("removing {instance} from the synchronous standbys first"));
    let deadline = Instant::now() + SYNC_REMOVAL_TIMEOUT;
    while is_counted(&done) && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        done = remove().await;
    }
    if done.is_err() {
        let now = fetch_declaration(&cluster, service).await?;
        if now.settings == settings {
            let undo = format!("reset never_sync of {instance}");
            apply_at_revision(
                &cluster,
                &undo,
                &now.spec,
                Some(&before.settings),
                now.revision,
                false,
            )
            .await?;
        }
    }
    let hint = "commits still need this standby as a synchronous standby: start another standby, \
        wait until `regent status` shows it streaming, and try again";
    done.map_err(|error| if is_in_sync_set(&error) { error.hint(hint) } else { error })
}

/// Returns true if a removal was rejected because commits may still wait for the instance as a
/// synchronous standby.
fn is_in_sync_set(error: &CliError) -> bool {
    let by = error.reason.as_ref().and_then(|why| why.field("by"));
    matches!(by, Some(Value::Reason(by)) if by.code() == reason!(in_uncovered_set).code())
}

async fn replace(
    context: &CommandContext,
    service: &str,
    instance: &str,
    address: Option<String>,
    reason: String,
) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    let at = instance_index(&fetch_declaration(&cluster, service).await?.spec, instance)?;
    let what = format!("replace the host of {instance}");
    if let Some(address) = address.clone() {
        // Check the address change with a dry run first. It may require approval, and must not be
        // rejected after the host has been replaced.
        let change = |spec: &mut ServiceSpec| spec.instances[at].address = address;
        update_declaration(&cluster, service, &what, change, true).await?;
    }
    let request = v1::ReplaceInstanceRequest {
        request: cluster.next_request_id(),
        service: service.to_owned(),
        instance: instance.to_owned(),
        reason,
    };
    let answer = cluster.call_write(&what, method::REPLACE_INSTANCE, &request).await?;
    let done = format!(
        "start the agent of {instance} on its new host, which must not contain any data yet"
    );
    if let Some(address) = address {
        let change = |spec: &mut ServiceSpec| spec.instances[at].address = address;
        return update_and_print(context, service, &what, change, done).await;
    }
    let result = || json!({ "service": service, "stamp": json::response_stamp(&answer.stamp) });
    context.out.print(result, || done);
    Ok(())
}

/// A service declaration as stored by the coordinators, with the revision of its last change.
struct StoredDeclaration {
    spec: ServiceSpec,
    settings: ServiceSettings,
    revision: u64,
}

async fn fetch_declaration(cluster: &ClusterClient, service: &str) -> CliResult<StoredDeclaration> {
    let request = v1::GetServiceRequest { name: service.to_owned(), read: None };
    let answer = cluster
        .call(&format!("read the declaration of {service:?}"), method::GET_SERVICE, &request)
        .await?;
    let mut row = answer.service.unwrap_or_default();
    let unreadable = |error| {
        CliError::internal(format!("the declaration of {service} cannot be read")).caused_by(error)
    };
    let settings = row.settings.take().map(settings_from_proto).transpose().map_err(unreadable)?;
    let (settings, revision) = (settings.unwrap_or_default(), row.changed);
    Ok(StoredDeclaration {
        spec: service_from_proto(row).map_err(unreadable)?.spec,
        settings,
        revision,
    })
}

/// Reads the current declaration, edits it with `change`, and writes it back.
async fn update_declaration(
    cluster: &ClusterClient,
    service: &str,
    what: &str,
    change: impl FnOnce(&mut ServiceSpec),
    dry_run: bool,
) -> CliResult<v1::ApplyServiceResponse> {
    let StoredDeclaration { mut spec, revision, .. } = fetch_declaration(cluster, service).await?;
    change(&mut spec);
    apply_at_revision(cluster, what, &spec, None, revision, dry_run).await
}

/// Writes a declaration if the stored one is still at `revision`. If `settings` is `None`, the
/// stored settings are kept.
async fn apply_at_revision(
    cluster: &ClusterClient,
    what: &str,
    spec: &ServiceSpec,
    settings: Option<&ServiceSettings>,
    revision: u64,
    dry_run: bool,
) -> CliResult<v1::ApplyServiceResponse> {
    let request = v1::ApplyServiceRequest {
        request: cluster.next_request_id(),
        spec: Some(spec_to_proto(spec)),
        expect: Some(v1::Expect { condition: Some(v1::expect::Condition::Revision(revision)) }),
        dry_run,
        settings: settings.map(settings_to_proto),
    };
    cluster.call_write(what, method::APPLY_SERVICE, &request).await
}

async fn update_and_print(
    context: &CommandContext,
    service: &str,
    what: &str,
    change: impl FnOnce(&mut ServiceSpec),
    done: String,
) -> CliResult {
    let answer =
        update_declaration(&ClusterClient::open(&context.globals)?, service, what, change, false)
            .await?;
    let service = answer.service.as_ref().map(json::service);
    let result = || json!({ "stamp": json::response_stamp(&answer.stamp), "service": service });
    context.out.print(result, || done);
    Ok(())
}

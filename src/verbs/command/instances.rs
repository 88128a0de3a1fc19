//! `regent instances ...`: adds, removes and replaces instances of a declared service.
//!
//! Each verb reads the declaration, changes it, and writes it back only if nobody else has changed it.

use std::time::{Duration, Instant};

use regent_core::id::{InstanceName, Locality};
use regent_core::reason;
use regent_core::reason::Value;
use regent_core::spec::{InstanceSpec, ServiceSpec, Settings};
use regent_rpc::convert::topology::{service_in, spec_out};
use regent_rpc::convert::upkeep::{settings_in, settings_out};
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::json;

use crate::connect::Cluster;
use crate::context::Context;
use crate::error::{CliError, Context as _, Outcome};
use crate::render::json;

/// A change of the sync set takes milliseconds, unless no other standby can take the place.
const LEAVES_WITHIN: Duration = Duration::from_secs(10);
const LOOK_AGAIN: Duration = Duration::from_millis(250);

/// The verbs.
#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Add an instance to a service
    #[command(after_help = "\
Examples:
  regent instances add orders pg4 --address db4:5432 --region eu --zone c

Afterwards, start the agent of the new instance with an empty data directory. The agent then
clones the database.
")]
    Add(Add),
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
pub struct Add {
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

/// Runs one of them.
pub async fn run(context: &Context, verb: Verb) -> Outcome {
    match verb {
        Verb::Add(args) => add(context, args).await,
        Verb::Remove { instance, yes: false, .. } => {
            Err(CliError::usage(format!("{instance} was not removed"))
                .because(
                    "the removal needs confirmation, because Regent will no longer maintain this \
                     copy of the data",
                )
                .hint("add --yes to confirm"))
        }
        Verb::Remove { service, instance, .. } => remove(context, &service, &instance).await,
        Verb::Replace { instance, yes: false, .. } => {
            Err(CliError::usage(format!("{instance} was not replaced"))
                .because(
                    "the replacement needs confirmation, because acknowledged commits may be lost \
                     if the old host comes back",
                )
                .hint("make sure that the old host can never come back, and add --yes"))
        }
        Verb::Replace { service, instance, address, reason, .. } => {
            replace(context, &service, &instance, address, reason).await
        }
    }
}

fn parse(instance: &str) -> Outcome<InstanceName> {
    instance.parse().or_usage(|| format!("{instance:?} is not a valid instance name"))
}

async fn add(context: &Context, args: Add) -> Outcome {
    let instance = InstanceSpec {
        name: parse(&args.instance)?,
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
    edit(context, &args.service, &format!("add {name}"), change, done).await
}

fn known(spec: &ServiceSpec, instance: &str) -> Outcome<usize> {
    let found = spec.instances.iter().position(|one| one.name.as_str() == instance);
    found.ok_or_else(|| {
        let names: Vec<_> = spec.instances.iter().map(|one| one.name.as_str()).collect();
        CliError::refused(format!("{} has no instance {instance:?}", spec.name))
            .hint(format!("its instances are {}", names.join(", ")))
    })
}

async fn remove(context: &Context, service: &str, instance: &str) -> Outcome {
    let cluster = Cluster::open(&context.globals)?;
    let before = read(&cluster, service).await?;
    let name = before.spec.instances[known(&before.spec, instance)?].name.clone();
    let what = format!("remove {instance}");
    let remove = || {
        let change = |spec: &mut ServiceSpec| spec.instances.retain(|one| one.name != name);
        let done = format!("{instance} is removed: stop its agent, then its server");
        edit(context, service, &what, change, done)
    };
    let is_counted = |done: &Outcome| done.as_ref().is_err_and(is_in_sync_set);
    let mut done = remove().await;
    if !is_counted(&done) {
        return done;
    }
    // The leader keeps each standby that streams in the sync set, unless the declaration forbids that.
    let mut settings = before.settings.clone();
    settings.instances.entry(name.clone()).or_default().never_sync = true;
    apply(&cluster, &what, &before.spec, Some(&settings), before.revision, false).await?;
    context.out.note(&format!("removing {instance} from the synchronous standbys first"));
    let deadline = Instant::now() + LEAVES_WITHIN;
    while is_counted(&done) && Instant::now() < deadline {
        tokio::time::sleep(LOOK_AGAIN).await;
        done = remove().await;
    }
    if done.is_err() {
        let now = read(&cluster, service).await?;
        if now.settings == settings {
            let undo = format!("reset never_sync of {instance}");
            apply(&cluster, &undo, &now.spec, Some(&before.settings), now.revision, false).await?;
        }
    }
    let hint = "commits still need this standby as a synchronous standby: start another standby, \
        wait until `regent status` shows it streaming, and try again";
    done.map_err(|error| if is_in_sync_set(&error) { error.hint(hint) } else { error })
}

/// Whether a removal was refused because a commit may wait for the instance.
fn is_in_sync_set(error: &CliError) -> bool {
    let by = error.reason.as_ref().and_then(|why| why.field("by"));
    matches!(by, Some(Value::Reason(by)) if by.code() == reason!(in_uncovered_set).code())
}

async fn replace(
    context: &Context,
    service: &str,
    instance: &str,
    address: Option<String>,
    reason: String,
) -> Outcome {
    let cluster = Cluster::open(&context.globals)?;
    let at = known(&read(&cluster, service).await?.spec, instance)?;
    let what = format!("replace the host of {instance}");
    if let Some(address) = address.clone() {
        // Approvers may guard the address, and a refusal must not come after the replacement.
        let change = |spec: &mut ServiceSpec| spec.instances[at].address = address;
        send(&cluster, service, &what, change, true).await?;
    }
    let request = v1::ReplaceInstanceRequest {
        request: cluster.request(),
        service: service.to_owned(),
        instance: instance.to_owned(),
        reason,
    };
    let answer = cluster.call(&what, method::REPLACE_INSTANCE, &request).await?;
    let done = format!(
        "start the agent of {instance} on its new host, which must not contain any data yet"
    );
    if let Some(address) = address {
        let change = |spec: &mut ServiceSpec| spec.instances[at].address = address;
        return edit(context, service, &what, change, done).await;
    }
    let result = || json!({ "service": service, "stamp": json::stamp(&answer.stamp) });
    context.out.value(result, || done);
    Ok(())
}

/// A declaration, and the revision of its last change.
struct Stored {
    spec: ServiceSpec,
    settings: Settings,
    revision: u64,
}

async fn read(cluster: &Cluster, service: &str) -> Outcome<Stored> {
    let request = v1::GetServiceRequest { name: service.to_owned(), read: None };
    let answer = cluster
        .call(&format!("read the declaration of {service:?}"), method::GET_SERVICE, &request)
        .await?;
    let mut row = answer.service.unwrap_or_default();
    let unreadable = |error| {
        CliError::internal(format!("the declaration of {service} cannot be read")).caused_by(error)
    };
    let settings = row.settings.take().map(settings_in).transpose().map_err(unreadable)?;
    let (settings, revision) = (settings.unwrap_or_default(), row.changed);
    Ok(Stored { spec: service_in(row).map_err(unreadable)?.spec, settings, revision })
}

/// Applies the present declaration with a change.
async fn send(
    cluster: &Cluster,
    service: &str,
    what: &str,
    change: impl FnOnce(&mut ServiceSpec),
    dry_run: bool,
) -> Outcome<v1::ApplyServiceResponse> {
    let Stored { mut spec, revision, .. } = read(cluster, service).await?;
    change(&mut spec);
    apply(cluster, what, &spec, None, revision, dry_run).await
}

/// Applies a declaration if the stored one has this revision. Without `settings` the stored ones stay.
async fn apply(
    cluster: &Cluster,
    what: &str,
    spec: &ServiceSpec,
    settings: Option<&Settings>,
    revision: u64,
    dry_run: bool,
) -> Outcome<v1::ApplyServiceResponse> {
    let request = v1::ApplyServiceRequest {
        request: cluster.request(),
        spec: Some(spec_out(spec)),
        expect: Some(v1::Expect { condition: Some(v1::expect::Condition::Revision(revision)) }),
        dry_run,
        settings: settings.map(settings_out),
    };
    cluster.call(what, method::APPLY_SERVICE, &request).await
}

async fn edit(
    context: &Context,
    service: &str,
    what: &str,
    change: impl FnOnce(&mut ServiceSpec),
    done: String,
) -> Outcome {
    let answer = send(&Cluster::open(&context.globals)?, service, what, change, false).await?;
    let service = answer.service.as_ref().map(json::service);
    let result = || json!({ "stamp": json::stamp(&answer.stamp), "service": service });
    context.out.value(result, || done);
    Ok(())
}

//! The leader's stop check, for `regent wait --can-stop`, and before a restart or a reinit.

use std::time::Duration;

use regent_rpc::convert::words::Stop;
use regent_rpc::method;
use regent_rpc::pb::v1::ListHealthRequest;
use regent_rpc::pb::v1::service_health::Instance;
use serde_json::json;
use tokio::time::Instant;

use crate::connect::Cluster;
use crate::context::Context;
use crate::error::{CliError, Outcome};

const LOOK_EVERY: Duration = Duration::from_millis(300);

/// The costs of a stop, the lesser one first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Cost {
    /// Only the primary has the newest commits meanwhile
    Unprotected,
    /// Writes pause, or are unprotected
    Pause,
}

/// The instances of a service with their answers, and the name of the primary.
pub async fn ask(cluster: &Cluster, service: &str) -> Outcome<(Vec<Instance>, String)> {
    let request = ListHealthRequest { service: service.to_owned(), after: String::new() };
    let answer = cluster.call("ask the stop check", method::LIST_HEALTH, &request).await?;
    let found = answer.services.into_iter().find(|it| it.service == service);
    let unknown = || CliError::refused(format!("there is no service {service:?} with a primary"));
    found.map(|it| (it.instances, it.primary)).ok_or_else(unknown)
}

/// The cost or the obstacle of a stop, as a sentence.
pub fn why(instance: &Instance) -> &str {
    instance.stop_why.as_ref().map_or("", |why| &why.text)
}

/// Ends well once the instance can stop at no more than the allowed cost.
pub async fn wait(
    context: &Context,
    cluster: &Cluster,
    (service, name): (&str, &str),
    allowed: Option<Cost>,
    within: Duration,
) -> Outcome {
    let (began, mut told) = (Instant::now(), String::new());
    loop {
        let (instances, primary) = ask(cluster, service).await?;
        let Some(instance) = instances.iter().find(|it| it.name == name) else {
            return Err(CliError::refused(format!("{service} has no instance {name:?}")));
        };
        let why = why(instance);
        let refused = CliError::refused(format!("{name} cannot stop without harm"));
        let cost = match instance.stop() {
            Stop::Safe => None,
            Stop::Unprotected => Some(Cost::Unprotected),
            Stop::Pauses => Some(Cost::Pause),
            Stop::Waits if began.elapsed() < within => {
                if std::mem::replace(&mut told, why.to_owned()) != why {
                    context.out.note(&format!("waiting: {why}"));
                }
                tokio::time::sleep(LOOK_EVERY).await;
                continue;
            }
            Stop::Waits => {
                return Err(refused
                    .because(why)
                    .hint(format!("`regent status {service}` says more")));
            }
            Stop::Other => {
                let error = CliError::refused("the leader has no stop check");
                return Err(error.hint("upgrade all nodes to this release"));
            }
        };
        if cost > allowed {
            return Err(refused.because(why).hint(match cost {
                _ if name == primary && instances.len() > 1 => {
                    format!("run `regent switchover {service}` first, or add `--allow pause`")
                }
                Some(Cost::Unprotected) => "add `--allow unprotected` to accept that".to_owned(),
                _ => "add `--allow pause` to accept that".to_owned(),
            }));
        }
        context.out.value(
            || json!({ "service": service, "instance": name, "stop": instance.stop, "why": why }),
            || format!("{name} can stop: {why}"),
        );
        return Ok(());
    }
}

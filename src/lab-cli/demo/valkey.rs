//! The demo with Valkey: a client of Sentinel writes, while first the primary's server and then a host dies.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_core::spec::Mode;
use regent_lab::databases::{self, Databases, Engine, Front, REDUNDANT, Wanted, owned};
use regent_lab::process::Fault;
use regent_lab::writer::ledger::Attempt;
use regent_lab::writer::valkey::{Session, find_primary};
use regent_lab::writer::{Fate, Ledger, Pace};
use regent_lab::{Lab, Plan};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::timeline::Timeline;
use crate::error::{CliError, Context as _, Outcome};
use crate::lab::{Operator, from_lab, own_binary};

const PATIENCE: Duration = Duration::from_secs(30);
/// The client writes for so long before each kill.
const CALM: Duration = Duration::from_secs(2);
const KEY: &str = "demo";

struct Scene<'t> {
    databases: Databases,
    ledger: Mutex<Ledger>,
    timeline: &'t Timeline,
}

/// Shows it.
pub async fn show(dir: &Path, timeline: &Timeline) -> Outcome {
    let (dir, binary) = (dir.to_owned(), own_binary()?);
    let plan = Plan { dir, binary, nodes: 3, sentinel: true, ..Plan::default() };
    let wanted = Wanted {
        engine: Engine::Valkey,
        instances: 3.into(),
        mode: Mode::Lease,
        ttl: Duration::from_secs(3),
        haproxy: Front::Off,
        envoy: None,
        keep: false,
        sites: false,
        cutovers: Default::default(),
    };
    let made = regent_lab::up_with(&plan, &wanted, &|step| timeline.say(step)).await;
    let (mut lab, view) = made.map_err(|error| from_lab("cannot create the lab", error))?;
    if view.databases.iter().flat_map(|all| &all.instances).any(|one| !one.armed) {
        return Err(CliError::usage(
            "the demo cannot fail over automatically: without a PID namespace, Regent's watchdog \
             (the fencer) cannot prove that a server has stopped",
        )
        .hint("run the demo as root, or in a container with CAP_SYS_ADMIN"));
    }
    let databases = lab
        .databases
        .clone()
        .ok_or_else(|| CliError::internal("the test cluster has no databases"))?;
    let sentinels = Vec::from_iter(lab.nodes.iter().filter_map(|node| node.sentinel.clone()));
    let scene = Scene { databases, ledger: Mutex::default(), timeline };
    timeline.say("a client finds the primary with the Sentinel protocol, and writes every 5 ms");
    let faults = async {
        let (server, host) =
            (scene.kill(&mut lab, false).await?, scene.kill(&mut lab, true).await?);
        let text = "Replication is asynchronous, so Regent limits the loss but cannot rule it out.";
        timeline.report(json!({ "server": server, "host": host }), text);
        Ok(())
    };
    tokio::select! {
        shown = faults => shown,
        () = scene.write(&sentinels) => Err(CliError::internal("no coordinator acts as Sentinel")),
    }
}

impl Scene<'_> {
    async fn write(&self, sentinels: &[String]) {
        let (access, pace, mut id) = (self.databases.access(), Pace::STEADY, 0);
        for sentinel in sentinels.iter().cycle() {
            sleep(pace.pause).await;
            let found = find_primary(sentinel, &self.databases.service, &access, pace.connect);
            let Ok(Some(host)) = found.await else { continue };
            let Ok(mut session) = Session::log_in(&access, host, pace.connect).await else {
                continue;
            };
            loop {
                id += 1;
                let begun = Instant::now();
                if session.run(&["SADD", KEY, &id.to_string()], pace.statement).await.is_err() {
                    break;
                }
                let (done, fate) = (Instant::now(), Fate::Acked);
                self.ledger.lock().note(Attempt { id, host, begun, done, fate });
                sleep(pace.every).await;
            }
        }
    }

    async fn next_ack(&self, not_of: Option<usize>) -> Outcome<Attempt> {
        let since = Instant::now();
        let wait = async {
            loop {
                sleep(Pace::STEADY.every).await;
                if let Some(first) = self.ledger.lock().first_ack_not_of(since, not_of) {
                    return *first;
                }
            }
        };
        timeout(PATIENCE, wait).await.or_internal(|| "no primary takes writes".to_owned())
    }

    /// Kills the primary's server or its host, and waits until it is a standby. Returns the figures.
    async fn kill(&self, lab: &mut Lab, whole_host: bool) -> Outcome<Value> {
        let (timeline, all) = (self.timeline, &self.databases.instances);
        let failed =
            |error: databases::DatabaseError| from_lab("the lab is not healthy", error.into());
        let first = self.ledger.lock().attempts().len();
        sleep(CALM).await;
        let at = self.next_ack(None).await?.host;
        let (old, servers) = (&all[at], owned::by(lab, &all[at]));
        let (killed, what) = (Instant::now(), if whole_host { "host" } else { "server" });
        timeline.say(format!("the {what} of {} is killed", old.id));
        if whole_host {
            databases::signal_host(lab, old, Fault::Kill).map_err(failed)?;
        }
        for server in servers.iter().filter(|it| owned::is_driven(old, it.pid)) {
            server.signal(Fault::Kill).or_internal(|| "cannot kill the server".to_owned())?;
        }
        let next = self.next_ack(Some(at)).await?;
        let (new, pause_ms) = (&all[next.host].id, (next.done - killed).as_millis());
        timeline.say(format!("{new} acknowledges a write, {pause_ms} ms after the kill"));
        let shown = Operator::of(lab)?.newest().await.unwrap_or_default();
        timeline.say(format!("{} is fenced: {}", old.id, shown.out));
        timeline.claim(
            "the old primary was fenced before the new one was promoted",
            !shown.out.is_empty(),
        );
        databases::revive(lab).map_err(failed)?;
        databases::wait_redundant(lab, REDUNDANT, &|_| {}).await.map_err(failed)?;
        timeline.say(format!("{} has restarted as a standby, and streams from {new}", old.id));

        let acked = self.ledger.lock().attempts()[first..].to_vec();
        let read = async {
            let mut session =
                Session::log_in(&self.databases.access(), next.host, PATIENCE).await?;
            session.run(&["SMEMBERS", KEY], PATIENCE).await
        };
        let there =
            BTreeSet::from_iter(read.await.or_internal(|| "cannot read the writes".to_owned())?);
        let lost = Vec::from_iter(acked.iter().filter(|it| !there.contains(&it.id.to_string())));
        let span = lost.first().zip(lost.last()).map(|(one, last)| last.begun - one.done);
        let (acked, lost, bound_ms) = (acked.len(), lost.len(), shown.loss.and_then(|it| it.ms));
        let bound = bound_ms.map_or("none".to_owned(), crate::duration::human);
        timeline.say(format!(
            "{lost} of {acked} acknowledged writes are lost; Regent's loss bound was {bound}"
        ));
        let is_within = bound_ms.is_some_and(|ms| span < Some(Duration::from_millis(ms)));
        timeline.claim("the loss is within that bound", is_within);
        Ok(
            json!({ "first_write_ms": pause_ms, "acked": acked, "lost": lost, "bound_ms": bound_ms }),
        )
    }
}

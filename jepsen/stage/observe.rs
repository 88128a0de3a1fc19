//! Records what Regent reports during a run: the Raft leaders and instance roles for the report,
//! and the promotion decisions with their loss bounds.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_checkers::Epoch;
use regent_checkers::promises::Grant;
use regent_clients::journal::wire_epoch;
use regent_core::spec::Policy;
use regent_report::Sighting;
use regent_report::records::Seen;
use regent_rpc::client::Client;
use regent_rpc::convert::common::Freshness;
use regent_rpc::pb::v1::Operation;

use super::Stage;
use crate::error::Result;
use crate::plan::Layout;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const TICK: Duration = Duration::from_millis(10);
/// The suite notes when it gets no processor time for this long.
const PAUSE: Duration = Duration::from_millis(100);
/// The bound of an approval that says that it knows none: longer than any run.
const UNKNOWN_LOSS_MS: u64 = 86_400_000;

/// Collects while a run lasts.
#[derive(Default)]
pub struct Observer {
    is_over: AtomicBool,
    sightings: Mutex<Vec<Sighting>>,
    grants: Mutex<BTreeMap<(String, Epoch), Grant>>,
    /// When the newest list of decisions was asked for. A decision that it lacks is younger.
    listed_ns: Mutex<u64>,
}

impl Observer {
    /// Observes until [`Observer::end`]. Each kind has a thread, because a stalled disk can block a look.
    pub fn watch(&self, stage: &Stage) {
        let repeat = |every: Duration, poll: &dyn Fn()| {
            while !self.is_over.load(Ordering::Relaxed) {
                poll();
                std::thread::sleep(every);
            }
        };
        let polls = Mutex::default();
        std::thread::scope(|scope| {
            scope.spawn(|| repeat(POLL_INTERVAL, &|| self.poll_instances(stage)));
            scope.spawn(|| {
                repeat(4 * POLL_INTERVAL, &|| {
                    stage.must(stage.note_shared_memory(&mut polls.lock()))
                })
            });
            scope.spawn(|| repeat(Duration::ZERO, &|| self.feel_pulse(stage)));
            let client = stage.client(&stage.lab().endpoints(), 4 * POLL_INTERVAL);
            if let Ok(client) = &client {
                repeat(POLL_INTERVAL, &|| {
                    let status = stage.runtime.block_on(client.status());
                    self.note(
                        stage,
                        Seen::Leader,
                        "",
                        status.map_or(0, |it| it.leader).to_string(),
                    );
                    // Without a quorum nothing is decided either.
                    drop(self.list_decisions(stage, client));
                });
            }
            stage.must(client);
        });
    }

    pub fn end(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    pub fn sightings(&self) -> Vec<Sighting> {
        self.sightings.lock().clone()
    }

    pub fn grants(&self) -> Vec<Grant> {
        self.grants.lock().values().cloned().collect()
    }

    fn note(&self, stage: &Stage, what: Seen, subject: &str, state: String) {
        let mut all = self.sightings.lock();
        let last = all.iter().rev().find(|it| it.what == what && it.subject == subject);
        if what == Seen::Pause || last.is_none_or(|last| last.state != state) {
            all.push(Sighting {
                time: stage.clock.now_ns(),
                what,
                subject: subject.to_owned(),
                state,
            });
        }
    }

    fn feel_pulse(&self, stage: &Stage) {
        let began = Instant::now();
        std::thread::sleep(TICK);
        if began.elapsed() > PAUSE {
            self.note(stage, Seen::Pause, "", began.elapsed().as_millis().to_string());
        }
    }

    fn poll_instances(&self, stage: &Stage) {
        let seen = stage.runtime.block_on(regent_lab::databases::inspect_databases(&stage.lab()));
        for instance in seen.into_iter().flat_map(|seen| seen.instances) {
            let state = if instance.healthy {
                instance.role
            } else {
                format!("not ready: {}", instance.role)
            };
            self.note(stage, Seen::Instance, &instance.id, state);
        }
    }

    /// Notes the decisions that are new. The nodes keep only the newest ones.
    pub fn list_decisions(&self, stage: &Stage, client: &Client) -> Result {
        let mut listed_ns = self.listed_ns.lock();
        let asked_ns = stage.clock.now_ns();
        let allowed_ms = Policy::default_for(stage.databases().mode).loss_bound.max_ms;
        let listed =
            stage.runtime.block_on(client.list_operations(None, Freshness::Linearizable))?;
        let mut found: Vec<_> =
            listed.operations.iter().filter_map(|it| granted(it, allowed_ms)).collect();
        for role in stage.runtime.block_on(client.list_roles(None, Freshness::Linearizable))?.roles
        {
            // The first grant of an incarnation is no operation. Only the audit chain has it.
            let Some(epoch) = wire_epoch(role.epoch) else { continue };
            let is_of_this_life =
                |(scope, known): &(String, Epoch)| *scope == role.service && known.0 == epoch.0;
            if !self.grants.lock().keys().any(is_of_this_life) {
                let words = format!("epoch {epoch}: the first primary is {}", role.holder);
                found.push((
                    Grant {
                        scope: role.service,
                        epoch,
                        instances: vec![role.holder],
                        ..Grant::default()
                    },
                    words,
                ));
            }
        }
        if stage.plan.layout == Layout::Sites {
            for partition in stage.runtime.block_on(Stage::pair(client))?.partitions {
                let Some(epoch) = wire_epoch(partition.epoch) else { continue };
                let site = stage.databases().instances.into_iter();
                let instances = site.filter(|one| one.site.as_ref() == Some(&partition.owner));
                let instances = instances.map(|one| one.id).collect();
                let grant = Grant { scope: partition.name, epoch, instances, ..Grant::default() };
                found.push((grant, format!("epoch {epoch}: the owner is {}", partition.owner)));
            }
        }
        for (grant, words) in found {
            let mut grants = self.grants.lock();
            grants.entry((grant.scope.clone(), grant.epoch)).or_insert_with(|| {
                self.note(stage, Seen::Operation, &grant.scope, words);
                Grant { not_before_ns: *listed_ns, shown_ns: Some(stage.clock.now_ns()), ..grant }
            });
        }
        *listed_ns = asked_ns;
        Ok(())
    }
}

/// The grant of an operation that has one, and its words for the report. Without an approval it may lose
/// what the policy allows at most, whatever it shows (S7).
fn granted(operation: &Operation, allowed_ms: u64) -> Option<(Grant, String)> {
    let Operation { kind, from, to, out, complete, .. } = operation;
    let epoch = wire_epoch(operation.epoch)?;
    let loss_ms =
        operation.loss.map(|loss| loss.ms.unwrap_or(UNKNOWN_LOSS_MS)).filter(|ms| *ms > 0);
    let loss = loss_ms.map(|ms| format!("; may lose {ms} ms")).unwrap_or_default();
    let words = format!(
        "epoch {epoch}: {kind} from {from} to {to}; out: {out}; complete: {complete}{loss}"
    );
    let answer = operation.approval.as_ref().and_then(|approval| approval.answer.as_ref());
    let most_ms = if answer.is_some_and(|answer| answer.granted) { u64::MAX } else { allowed_ms };
    let loss_ms = loss_ms.map(|ms| ms.min(most_ms)).filter(|ms| *ms > 0);
    let (scope, instances) = (operation.service.clone(), vec![to.clone()]);
    Some((Grant { scope, epoch, instances, loss_ms, ..Grant::default() }, words))
}

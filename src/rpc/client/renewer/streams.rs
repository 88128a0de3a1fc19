//! Manages the renewal task's streams: the one in use, and spare streams to other coordinators.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::{QUEUE_CAPACITY, RenewalStream, RenewalStreamEvent, RenewalTask};
use crate::client::coordinators::CoordinatorConnection;
use crate::limits::MAX_RESPONSE_BYTES;
use crate::pb::v1;
use crate::pb::v1::election_service_client::ElectionServiceClient;

/// Delay before a broken stream to a coordinator is reopened.
const REOPEN_AFTER: Duration = Duration::from_millis(250);
/// Reconnection delay for a coordinator that stays unreachable while a majority responds. It keeps
/// many agents from dialing that coordinator continuously.
const REOPEN_SPARE_AFTER: Duration = Duration::from_secs(3);
/// An idle agent picks that delay at random from this range, because a coordinator that returns
/// would otherwise receive the TLS handshakes of a whole fleet at once. This applies only while no
/// fencing proof depends on the agent's clock, since the clock skew rule (C9) needs spare streams.
const IDLE_REOPEN_SPARE_AFTER: Range<Duration> = REOPEN_SPARE_AFTER..Duration::from_secs(20);

impl RenewalTask {
    /// Moves renewals to the coordinator of the agent's stream, because it is near and reports and
    /// renewals can then share packets.
    pub(super) fn return_to_stream_coordinator(&mut self) {
        let Some((at, home)) = self.nodes.stream_coordinator() else { return };
        let is_there = self.streams.first().is_none_or(|slot| slot.address == home.address);
        if is_there || self.response_deadline.is_some() || Instant::now() < self.stays_until {
            return;
        }
        match self.streams.iter().position(|slot| slot.address == home.address) {
            Some(place) if self.streams[place].has_answered => {
                self.streams.swap(0, place);
                self.coordinator_index = at;
            }
            Some(_) => {}
            None => {
                let slot = self.open(&home);
                self.streams.push(slot);
                self.stays_until = Instant::now() + REOPEN_AFTER;
            }
        }
    }

    /// Records that stream `id` delivered a committed response. If that stream had timed out, it
    /// becomes usable again.
    pub(super) fn record_commit(&mut self, id: u64) {
        if let Some(slot) = self.streams.first().filter(|slot| slot.id == id) {
            self.nodes.record_renewal(&slot.address);
            // The stream in use works, so responses on the timed-out streams no longer matter.
            self.timed_out_streams.clear();
        } else if let Some(at) = self.timed_out_streams.iter().position(|slot| slot.id == id) {
            let slot = self.timed_out_streams.remove(at);
            self.answered_late = Some(Instant::now());
            if self.nodes.stream_coordinator().is_some_and(|(_, home)| home.address == slot.address)
            {
                self.stays_until = Instant::now();
            }
            if self.streams.iter().all(|other| other.address != slot.address) {
                self.streams.push(slot);
            }
        }
    }

    pub(super) fn remove_stream(&mut self, at: usize) -> RenewalStream {
        let slot = self.streams.remove(at);
        self.clocks.forget(slot.id);
        let (now, answering) = (Instant::now(), self.streams.iter().filter(|it| it.has_answered));
        if !slot.has_answered && answering.count() > self.nodes.all().len() / 2 {
            let delay = match self.clocks.compares_rarely() {
                true => rand::random_range(IDLE_REOPEN_SPARE_AFTER),
                false => REOPEN_SPARE_AFTER,
            };
            self.retry_after.insert(slot.address.clone(), now + delay);
        } else {
            // The spare coordinators may be needed now, so cancel their long reconnection delays.
            self.retry_after.retain(|_, until| *until <= now + REOPEN_AFTER);
            self.retry_after.insert(slot.address.clone(), now + REOPEN_AFTER);
        }
        slot
    }

    /// If no stream is open and every coordinator is in its reconnection delay, returns when the
    /// first delay ends.
    pub(super) fn earliest_retry(&self) -> Option<Instant> {
        let nodes = self.nodes.all();
        let until =
            |node: &Arc<CoordinatorConnection>| self.retry_after.get(&node.address).copied();
        // A coordinator that may be tried now yields `None`, which sorts before any time.
        let until = nodes.iter().map(|node| until(node).filter(|it| *it > Instant::now())).min();
        until.flatten().filter(|_| self.streams.is_empty())
    }

    /// Opens streams until there is one in use and enough spares.
    pub(super) fn open_streams(&mut self) {
        let nodes = self.nodes.all();
        let now = Instant::now();
        self.retry_after.retain(|_, until| *until > now);
        if !self.clocks.compares_rarely() {
            // Cancel the long delays that began during idle polling.
            self.retry_after.retain(|_, until| *until <= now + REOPEN_SPARE_AFTER);
        }
        // The clock skew rule (C9) needs the clocks of a majority.
        let want = (1 + self.spares).max(nodes.len() / 2 + 1).min(nodes.len());
        for step in 0..nodes.len() {
            if self.streams.len() >= want {
                return;
            }
            let node = &nodes[(self.coordinator_index + step) % nodes.len()];
            let open = self.streams.iter().any(|slot| slot.address == node.address);
            if !open && !self.retry_after.contains_key(&node.address) {
                let slot = self.open(node);
                self.streams.push(slot);
            }
        }
        if self.streams.is_empty() {
            // All streams failed recently, but retrying one early is better than having none.
            let slot = self.open(&nodes[self.coordinator_index % nodes.len()]);
            self.streams.push(slot);
        }
    }

    fn open(&mut self, node: &Arc<CoordinatorConnection>) -> RenewalStream {
        self.last_stream_id += 1;
        let id = self.last_stream_id;
        let (tx, rx) = mpsc::channel(QUEUE_CAPACITY);
        let reader = tokio::spawn(read_stream(id, Arc::clone(node), rx, self.events.clone()));
        RenewalStream { address: node.address.clone(), id, tx, reader, has_answered: false }
    }
}

async fn read_stream(
    id: u64,
    node: Arc<CoordinatorConnection>,
    rx: mpsc::Receiver<v1::KeepAliveRequest>,
    events: mpsc::Sender<RenewalStreamEvent>,
) {
    let api = ElectionServiceClient::new(node.calls.channel());
    let opened =
        api.max_decoding_message_size(MAX_RESPONSE_BYTES).keep_alive(ReceiverStream::new(rx)).await;
    let end = match opened {
        Ok(response) => {
            let mut answers = response.into_inner();
            loop {
                match answers.message().await {
                    Ok(Some(message)) => {
                        if events.send(RenewalStreamEvent::Answers(id, message)).await.is_err() {
                            return;
                        }
                    }
                    Ok(None) => break None,
                    Err(status) => break Some(status),
                }
            }
        }
        Err(status) => Some(status),
    };
    let _ = events.send(RenewalStreamEvent::Closed(id, end)).await;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use regent_core::authz::AccessRole;

    use super::*;
    use crate::channel::ChannelOptions;
    use crate::client::clocks::{ClockReliance, ProbeContext};
    use crate::client::coordinators::CoordinatorList;
    use crate::clock::SystemClock;
    use crate::testing::Pki;

    fn rely_on_clock(task: &mut RenewalTask, activity: ClockReliance) {
        let moment = ProbeContext { ttl_ms: 3_000, activity, is_sending_renewals: true };
        task.clocks.begin_round(&SystemClock, moment);
    }

    /// Returns a task whose third coordinator has not answered, and was therefore given a delay.
    /// The tests never yield, so the task's streams open no connection.
    fn with_unreachable_spare(pki: &Pki, activity: ClockReliance) -> RenewalTask {
        let endpoints = [1, 2, 3].map(|port| format!("127.0.0.1:{port}"));
        let tls = pki.tls(AccessRole::Agent, "orders/a");
        let nodes = CoordinatorList::new(&endpoints, tls, ChannelOptions::default(), None).unwrap();
        let mut task = RenewalTask::new(Arc::new(nodes), Arc::new(SystemClock), 2);
        rely_on_clock(&mut task, activity);
        task.open_streams();
        task.streams[..2].iter_mut().for_each(|stream| stream.has_answered = true);
        task.remove_stream(2);
        task
    }

    fn has_long_delay(task: &RenewalTask) -> bool {
        task.retry_after.values().any(|until| *until > Instant::now() + REOPEN_SPARE_AFTER)
    }

    #[tokio::test]
    async fn a_long_reconnection_delay_applies_only_while_no_proof_depends_on_the_clock() {
        use ClockReliance::{Idles, MayHold, ProvesNothing, Rests};
        let pki = Pki::new();
        for (activity, may_wait) in
            [(MayHold, false), (Idles, false), (Rests, true), (ProvesNothing, true)]
        {
            // The delay is random, and can happen to be short.
            let mut tasks = Vec::from_iter((0..8).map(|_| with_unreachable_spare(&pki, activity)));
            assert_eq!(tasks.iter().any(has_long_delay), may_wait, "{activity:?}");
            for task in &mut tasks {
                rely_on_clock(task, MayHold);
                task.open_streams();
                assert!(!has_long_delay(task), "after {activity:?}");
            }
        }
    }
}

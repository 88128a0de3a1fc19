//! Turns the changes of a service into Redis Sentinel's pub/sub events.
//!
//! Nothing is published while a service has no primary. Clients react to an event by asking for the
//! primary, so the changes of that time are published together once there is an answer.

use std::collections::BTreeMap;

use super::view::{ClusterView, ServiceView, host_and_port, sentinel_id};

const SWITCHED: &str = "+switch-master";
const STANDBY_ADDED: &str = "+slave";
const CONVERTED: &str = "+convert-to-slave";
const COORDINATOR_ADDED: &str = "+sentinel";
const DOWN: &str = "+sdown";
const UP_AGAIN: &str = "-sdown";
/// All channels on which the port publishes.
pub(super) const CHANNELS: [&str; 6] =
    [SWITCHED, STANDBY_ADDED, CONVERTED, COORDINATOR_ADDED, DOWN, UP_AGAIN];

pub(super) struct SentinelEvent {
    pub channel: &'static str,
    pub payload: String,
}

/// Remembers what the subscribers have been told about one service.
#[derive(Default)]
pub(super) struct EventAnnouncer {
    primary: Option<String>,
    /// The address of the previous primary, until it is up as a standby.
    former_primary: Option<String>,
    /// Whether each standby and coordinator is up, by the words that describe it in an event.
    is_up: BTreeMap<String, bool>,
}

/// Describes a server as Sentinel's events do, such as `slave 10.0.0.2:6379 10.0.0.2 6379`.
fn describe(kind: &str, name: &str, address: &str) -> String {
    format!("{kind} {name} {}", host_and_port(address).join(" "))
}

impl EventAnnouncer {
    /// Returns the events for the changes since the previous call.
    pub fn update(&mut self, service: &ServiceView, cluster: &ClusterView) -> Vec<SentinelEvent> {
        let Some(primary) = &service.primary else { return Vec::new() };
        let (name, new) = (&service.name, host_and_port(primary).join(" "));
        let mut events = Vec::new();
        let has_switched = self.primary.as_ref() != Some(primary);
        if has_switched {
            self.former_primary = self.primary.replace(primary.clone());
            let old = host_and_port(self.former_primary.as_ref().unwrap_or(primary)).join(" ");
            events
                .push(SentinelEvent { channel: SWITCHED, payload: format!("{name} {old} {new}") });
        }
        let mut publish = |channel, server: &str| {
            events.push(SentinelEvent { channel, payload: format!("{server} @ {name} {new}") });
        };
        let mut before = std::mem::take(&mut self.is_up);
        for standby in &service.standbys {
            let server = describe("slave", &standby.address, &standby.address);
            // After a switch, Sentinel announces every replica again. node-redis depends on that,
            // because it does not subscribe to `+switch-master`.
            let was_up = before.remove(&server).filter(|_| !has_switched);
            if self.former_primary.take_if(|it| standby.is_up && *it == standby.address).is_some() {
                publish(CONVERTED, &server);
            }
            for channel in channels_for_change(STANDBY_ADDED, was_up, standby.is_up) {
                publish(channel, &server);
            }
            self.is_up.insert(server, standby.is_up);
        }
        for (node, peer) in &cluster.peers {
            let server = describe("sentinel", &sentinel_id(*node), &peer.address);
            let was_up = before.remove(&server);
            for channel in channels_for_change(COORDINATOR_ADDED, was_up, peer.is_up) {
                publish(channel, &server);
            }
            self.is_up.insert(server, peer.is_up);
        }
        // Sentinel has no event for a removed server, but clients must stop using it.
        before.remove(&describe("slave", primary, primary));
        for (server, _) in before.iter().filter(|(_, was_up)| **was_up) {
            publish(DOWN, server);
        }
        events
    }
}

fn channels_for_change(
    added: &'static str,
    was_up: Option<bool>,
    is_up: bool,
) -> Vec<&'static str> {
    match (was_up, is_up) {
        (None, true) => vec![added],
        (None, false) => vec![added, DOWN],
        (Some(true), false) => vec![DOWN],
        (Some(false), true) => vec![UP_AGAIN],
        (Some(true), true) | (Some(false), false) => Vec::new(),
    }
}

/// Matches a channel against a pattern of `PSUBSCRIBE`, which may contain `*`, `?`, `\` and sets
/// such as `[-+]` or `[^a-z]`. It never backtracks, so no pattern can keep a coordinator busy.
pub(super) fn matches_pattern(pattern: &str, channel: &str) -> bool {
    let (mut rest, channel) = (pattern.as_bytes(), channel.as_bytes());
    // The lengths of the channel's prefixes that the pattern so far matches, in ascending order.
    let mut ends = vec![0];
    while let Some(&shortest) = ends.first() {
        let (ranges, is_negated, after) = match rest {
            [] => return ends.contains(&channel.len()),
            [b'*', after @ ..] => {
                (ends, rest) = ((shortest..=channel.len()).collect(), after);
                continue;
            }
            [b'?', after @ ..] => (Vec::new(), true, after),
            [b'[', b'^', after @ ..] | [b'[', after @ ..] => {
                let (ranges, after) = parse_set(after);
                (ranges, rest.starts_with(b"[^"), after)
            }
            [b'\\', byte, after @ ..] | [byte, after @ ..] => (vec![(*byte, *byte)], false, after),
        };
        let accepts =
            |byte: &u8| ranges.iter().any(|(low, high)| (low..=high).contains(&byte)) != is_negated;
        ends.retain(|end| channel.get(*end).is_some_and(accepts));
        ends.iter_mut().for_each(|end| *end += 1);
        rest = after;
    }
    false
}

/// Parses a set up to its `]`. Returns its inclusive ranges, and the rest of the pattern.
fn parse_set(mut rest: &[u8]) -> (Vec<(u8, u8)>, &[u8]) {
    let mut ranges = Vec::new();
    loop {
        let (low, high, after) = match rest {
            [] => return (ranges, rest),
            [b']', after @ ..] => return (ranges, after),
            [b'\\', byte, after @ ..] => (byte, byte, after),
            [one, b'-', other, after @ ..] => (one.min(other), one.max(other), after),
            [byte, after @ ..] => (byte, byte, after),
        };
        ranges.push((*low, *high));
        rest = after;
    }
}

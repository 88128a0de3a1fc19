//! Computes the responses to one Redis Sentinel client, without any I/O or clock.

use std::collections::BTreeSet;

use regent_core::id::ServiceName;
use regent_core::route::table::{RouteEndpoint, Routes, WriteRoute};

use super::resp::RespValue::{self, Error, List, Map, Null, Number, Push, Status};
use super::resp::text;
use crate::routes::NewestRouteTable;

const SWITCH_CHANNEL: &str = "+switch-master";
/// Maximum number of subscriptions per client. Redis Sentinel has about forty channels.
const MAX_SUBSCRIPTIONS: usize = 64;
const NO_MASTER: RespValue = Error("ERR No such master with that name");
const NO_PRIMARY: RespValue =
    Error("ERR this coordinator does not currently know the service's primary; try again");
const UNKNOWN_COMMAND: RespValue =
    Error("ERR unknown command; Regent supports only Sentinel's discovery commands");

/// Supplies this coordinator's routes to a Sentinel session.
pub(super) trait SentinelRouteSource {
    fn names(&self) -> Vec<ServiceName>;
    fn routes(&self, name: &ServiceName) -> NewestRouteTable;
    fn other_coordinator_count(&self) -> usize;
}

#[derive(Default)]
pub(super) struct SentinelSession {
    pub is_closed: bool,
    is_version_3: bool,
    /// The client's subscriptions, each as (is a pattern, channel name).
    subscriptions: BTreeSet<(bool, String)>,
}

fn host_and_port(address: &str) -> [&str; 2] {
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    [host.trim_matches(['[', ']']), port]
}

/// Formats the payload of a `+switch-master` message.
pub(super) fn switch_text(name: &ServiceName, old: &str, new: &str) -> String {
    format!("{name} {}", [old, new].map(host_and_port).concat().join(" "))
}

fn primary(routes: &Routes) -> Option<&RouteEndpoint> {
    if let WriteRoute::To(one) = &routes.write { Some(one) } else { None }
}

fn instance_entry(
    name: &str,
    one: &RouteEndpoint,
    role: &str,
    more: [(&'static str, RespValue); 2],
) -> RespValue {
    let [ip, port] = host_and_port(&one.address);
    let fields =
        [("name", name), ("ip", ip), ("port", port), ("flags", role), ("role-reported", role)];
    Map(fields.map(|(key, it)| (key, text(it))).into_iter().chain(more).collect())
}

fn discover(verb: &str, name: Option<&String>, source: &dyn SentinelRouteSource) -> RespValue {
    let master = |it: &Routes| {
        let more = [
            ("num-slaves", text(it.reads.len())),
            ("num-other-sentinels", text(source.other_coordinator_count())),
        ];
        Some(instance_entry(it.service.as_str(), primary(it)?, "master", more))
    };
    let replica = |it: &RouteEndpoint| {
        instance_entry(
            &it.address,
            it,
            "slave",
            [("master-link-status", text("ok")), ("slave-priority", text(100))],
        )
    };
    let routes = name.and_then(|name| source.routes(&name.parse().ok()?));
    match (verb, routes.as_deref()) {
        ("masters" | "primaries", _) => {
            List(source.names().iter().filter_map(|name| master(&*source.routes(name)?)).collect())
        }
        ("get-master-addr-by-name" | "get-primary-addr-by-name", routes) => routes
            .and_then(primary)
            .map_or(Null, |it| List(host_and_port(&it.address).map(text).into())),
        ("master" | "primary", routes) => {
            routes.map_or(NO_MASTER, |it| master(it).unwrap_or(NO_PRIMARY))
        }
        ("replicas" | "slaves", routes) => {
            routes.map_or(NO_MASTER, |it| List(it.reads.iter().map(replica).collect()))
        }
        // A coordinator does not know the others' Sentinel ports, so clients must be configured
        // with all of them.
        ("sentinels", _) => List(Vec::new()),
        _ => UNKNOWN_COMMAND,
    }
}

impl SentinelSession {
    pub fn answer(&mut self, words: &[String], source: &dyn SentinelRouteSource) -> String {
        let word = |at: usize| words.get(at).map(|it| it.to_lowercase()).unwrap_or_default();
        let value = match (word(0).as_str(), word(1).as_str()) {
            ("", _) => return String::new(),
            (verb @ ("subscribe" | "psubscribe" | "unsubscribe" | "punsubscribe"), _) => {
                return self.subscribe(verb, &words[1..]);
            }
            ("sentinel", verb) => discover(verb, words.get(2), source),
            ("ping", _) if !self.subscriptions.is_empty() && !self.is_version_3 => {
                List(vec![text("pong"), text(words.get(1).map_or("", String::as_str))])
            }
            ("ping" | "echo", _) => words.get(1).map_or(Status("PONG"), text),
            ("hello", version @ ("" | "2" | "3")) => {
                self.is_version_3 = version == "3" || version.is_empty() && self.is_version_3;
                let fields = [("server", "regent"), ("version", "7.0.0"), ("mode", "sentinel")];
                let numbers =
                    [("proto", Number(2 + usize::from(self.is_version_3))), ("id", Number(1))];
                Map(fields.map(|(key, it)| (key, text(it))).into_iter().chain(numbers).collect())
            }
            ("hello", _) => Error("NOPROTO unsupported protocol version"),
            ("role", _) => {
                List(vec![text("sentinel"), List(source.names().iter().map(text).collect())])
            }
            ("client", "setname" | "setinfo") => Status("OK"),
            // Accept any password, because a client may still send the one for its former
            // sentinels.
            ("auth", _) => Status("OK"),
            ("quit", _) => {
                self.is_closed = true;
                Status("OK")
            }
            _ => UNKNOWN_COMMAND,
        };
        value.encode(self.is_version_3)
    }

    fn subscribe(&mut self, verb: &str, named: &[String]) -> String {
        let (is_pattern, leaves) = (verb.starts_with('p'), verb.contains("un"));
        let all = self.subscriptions.iter().filter(|it| it.0 == is_pattern && named.is_empty());
        let channels: Vec<_> = named.iter().chain(all.map(|it| &it.1)).cloned().collect();
        let mut answers = Vec::new();
        for channel in channels {
            let key = (is_pattern, channel.clone());
            let _ = if leaves {
                self.subscriptions.remove(&key)
            } else {
                self.subscriptions.insert(key)
            };
            answers.push((text(channel), self.subscriptions.len()));
        }
        if answers.is_empty() {
            answers.push((Null, self.subscriptions.len()));
        }
        self.is_closed = self.subscriptions.len() > MAX_SUBSCRIPTIONS;
        let push = |(channel, count)| {
            Push(vec![text(verb), channel, Number(count)]).encode(self.is_version_3)
        };
        answers.into_iter().map(push).collect()
    }

    /// Encodes the `+switch-master` messages for this client's matching subscriptions. A pattern
    /// may end in `*`.
    pub fn switch_master_messages(&self, switch: &str) -> String {
        let message = |(is_pattern, name): &(bool, String)| {
            let prefix = name.strip_suffix('*').filter(|_| *is_pattern);
            let head = if *is_pattern { vec!["pmessage", name] } else { vec!["message"] };
            let push = Push(head.into_iter().chain([SWITCH_CHANNEL, switch]).map(text).collect());
            (name == SWITCH_CHANNEL || prefix.is_some_and(|it| SWITCH_CHANNEL.starts_with(it)))
                .then(|| push.encode(self.is_version_3))
        };
        self.subscriptions.iter().filter_map(message).collect()
    }
}

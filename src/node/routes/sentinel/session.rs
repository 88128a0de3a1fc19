//! Computes the responses to one Redis Sentinel client, without any I/O or clock.

use std::collections::BTreeMap;

use super::events::{CHANNELS, SentinelEvent, matches_pattern};
use super::replies::{self, REDIS_VERSION, UNKNOWN_COMMAND};
use super::resp::RespValue::{Error, List, Map, Null, Number, Push, Status};
use super::resp::text;
use super::view::SentinelSource;

/// Maximum number of subscriptions per client. Redis Sentinel has about forty channels.
const MAX_SUBSCRIPTIONS: usize = 64;

#[derive(Default)]
pub(super) struct SentinelSession {
    pub is_closed: bool,
    is_version_3: bool,
    /// The client's subscriptions, each as (is a pattern, name), with the channels that it matches.
    subscriptions: BTreeMap<(bool, String), Vec<&'static str>>,
}

/// Returns true if the command is `SENTINEL ckquorum`, whose reply needs a call to the Raft leader.
pub(super) fn asks_for_quorum(words: &[String]) -> bool {
    matches!(words, [command, verb, ..]
        if command.to_lowercase() == "sentinel" && verb.to_lowercase() == "ckquorum")
}

impl SentinelSession {
    /// Returns the encoded reply to a command. `has_quorum` matters only if [`asks_for_quorum`].
    pub fn answer(
        &mut self,
        words: &[String],
        source: &dyn SentinelSource,
        has_quorum: bool,
    ) -> String {
        let word = |at: usize| words.get(at).map(|it| it.to_lowercase()).unwrap_or_default();
        let value = match (word(0).as_str(), word(1).as_str()) {
            ("", _) => return String::new(),
            (verb @ ("subscribe" | "psubscribe" | "unsubscribe" | "punsubscribe"), _) => {
                return self.subscribe(verb, &words[1..]);
            }
            ("sentinel", verb) => replies::sentinel(verb, words.get(2), source, has_quorum),
            ("info", _) => replies::info(&words[1..], source),
            ("ping", _) if !self.subscriptions.is_empty() && !self.is_version_3 => {
                List(vec![text("pong"), text(words.get(1).map_or("", String::as_str))])
            }
            ("ping" | "echo", _) => words.get(1).map_or(Status("PONG".into()), text),
            ("hello", version @ ("" | "2" | "3")) => {
                self.is_version_3 = version == "3" || version.is_empty() && self.is_version_3;
                let fields =
                    [("server", "regent"), ("version", REDIS_VERSION), ("mode", "sentinel")];
                let numbers =
                    [("proto", Number(2 + usize::from(self.is_version_3))), ("id", Number(1))];
                Map(fields.map(|(key, it)| (key, text(it))).into_iter().chain(numbers).collect())
            }
            ("hello", _) => Error("NOPROTO unsupported protocol version"),
            ("role", _) => {
                List(vec![text("sentinel"), List(source.names().iter().map(text).collect())])
            }
            ("client", "setname" | "setinfo") => Status("OK".into()),
            // Accept any password, because a client may still send the one for its former
            // sentinels.
            ("auth", _) => Status("OK".into()),
            ("quit", _) => {
                self.is_closed = true;
                Status("OK".into())
            }
            _ => UNKNOWN_COMMAND,
        };
        value.encode(self.is_version_3)
    }

    fn subscribe(&mut self, verb: &str, named: &[String]) -> String {
        let (is_pattern, leaves) = (verb.starts_with('p'), verb.contains("un"));
        let all = self.subscriptions.keys().filter(|it| it.0 == is_pattern && named.is_empty());
        let channels: Vec<_> = named.iter().chain(all.map(|it| &it.1)).cloned().collect();
        let mut answers = Vec::new();
        for channel in channels {
            let key = (is_pattern, channel.clone());
            if leaves {
                self.subscriptions.remove(&key);
            } else {
                let is_selected = |name: &&str| match is_pattern {
                    true => matches_pattern(&channel, name),
                    false => channel == *name,
                };
                self.subscriptions.insert(key, CHANNELS.into_iter().filter(is_selected).collect());
            }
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

    /// Encodes one message for each event and each of this client's subscriptions that matches it.
    pub fn event_messages(&self, events: &[SentinelEvent]) -> String {
        let mut output = String::new();
        for SentinelEvent { channel, payload } in events {
            for ((is_pattern, name), channels) in &self.subscriptions {
                if channels.contains(channel) {
                    let head = if *is_pattern { vec!["pmessage", name] } else { vec!["message"] };
                    let words = head.into_iter().chain([*channel, payload.as_str()]);
                    output += Push(words.map(text).collect()).encode(self.is_version_3).as_str();
                }
            }
        }
        output
    }
}

//! The two pages of Patroni that scripts read: `/patroni` tells of this instance, `/cluster` of all. They
//! have Patroni's field names. What this agent does not know is left out.

use serde_json::{Value, json};

use crate::roster::{Member, Roster};
use crate::status::Published;

/// `/patroni`.
pub fn instance(now: &Published, roster: &Roster) -> Value {
    let is_primary = now.run == "primary";
    let place = if is_primary { "location" } else { "received_location" };
    json!({
        "state": state(now),
        "role": if is_primary { "primary" } else { "replica" },
        "timeline": now.timeline,
        "xlog": { place: now.end },
        "tags": tags(roster),
        "patroni": {
            "version": format!("regent {}", regent_rpc::release::version()),
            "scope": roster.service,
            "name": roster.me,
        },
    })
}

/// `/cluster`.
pub fn cluster(now: &Published, roster: &Roster) -> Value {
    let members = roster.members.iter().map(|one| member(one, now, roster));
    json!({ "members": members.collect::<Vec<_>>(), "scope": roster.service })
}

fn member(one: &Member, now: &Published, roster: &Roster) -> Value {
    let is_me = one.name == roster.me;
    let (host, port) = one.address.rsplit_once(':').unwrap_or((&one.address, ""));
    // Scripts send writes to the leader. So none is named that may have lost its right (S8).
    let serves = if is_me { now.open } else { now.is_current && one.answers };
    let role = match (one.leads, one.is_sync) {
        (true, _) if serves => "leader",
        (true, _) => "unknown",
        (false, true) => "quorum_standby",
        (false, false) => "replica",
    };
    let state = match (is_me, one.answers) {
        (true, _) => state(now),
        (false, true) if one.leads => "running",
        (false, true) => "streaming",
        (false, false) => "unknown",
    };
    let mut shown = json!({
        "name": one.name,
        "role": role,
        "state": state,
        "host": host.trim_matches(['[', ']']),
        "port": port.parse::<u16>().ok(),
    });
    if is_me {
        shown["timeline"] = now.timeline.into();
        shown["tags"] = tags(roster);
        if !one.leads {
            shown["lag"] = now.lag_bytes.into();
        }
    }
    shown
}

fn state(now: &Published) -> &'static str {
    match (now.run, now.streams) {
        ("standby", true) => "streaming",
        ("primary" | "standby", _) if now.answers => "running",
        ("primary" | "standby", _) => "starting",
        _ => "stopped",
    }
}

fn tags(roster: &Roster) -> Value {
    let all = roster.tags.iter().map(|(name, value)| ((*name).to_owned(), typed(value)));
    Value::Object(all.collect())
}

/// Patroni's tags keep their type: `true`, `100` and `"eu"`.
fn typed(text: &str) -> Value {
    match (text.parse::<bool>(), text.parse::<u64>()) {
        (Ok(yes), _) => yes.into(),
        (_, Ok(number)) => number.into(),
        _ => text.into(),
    }
}

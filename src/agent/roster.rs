//! The list of a service's instances that the agent's health check endpoint serves. It is built
//! from the coordinators' last instruction and the latest peer probes.

use std::collections::BTreeMap;
use std::sync::Arc;

use regent_core::id::InstanceName;
use regent_core::role::observe::PeerReachability;
use regent_core::spec::InstanceSpec;
use regent_rpc::convert::agent::Instruction;
use serde_json::Value;

/// A peer that answered a probe within this time counts as running.
const PEER_ALIVE_WINDOW_MS: u64 = 5_000;

/// The instances of a service, and the tags of this instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// Name of the service.
    pub service: String,
    /// Name of this instance.
    pub me: String,
    /// All instances of the service, including this one.
    pub members: Vec<RosterMember>,
    /// The tags of this instance that are derived from the declaration, named as in Patroni.
    pub tags: Tags,
    /// The tags from the agent's configuration file. They cannot override `tags`.
    pub configured_tags: Tags,
    /// The last instruction received from the coordinators.
    pub instruction: Option<Arc<Instruction>>,
}

/// Tag values by tag name.
pub type Tags = BTreeMap<String, String>;

/// One instance of the service, as the health check endpoint shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RosterMember {
    pub name: String,
    /// `host:port` for clients.
    pub address: String,
    /// True if the coordinators have made this instance the primary.
    pub is_primary: bool,
    /// True if the instance is in the set of synchronous standbys.
    pub is_sync: bool,
    /// True if the instance recently answered this agent's probe.
    pub is_reachable: bool,
}

/// Returns the names of all declared instances except `me`.
pub fn peer_names(declared: &[InstanceSpec], me: &InstanceName) -> Vec<String> {
    declared.iter().filter(|one| one.name != *me).map(|one| one.name.to_string()).collect()
}

impl Roster {
    /// Rebuilds the roster from a new instruction.
    pub fn apply_instruction(&mut self, instruction: &Instruction) {
        let in_set = |name: &InstanceName| {
            instruction.sync_set.as_ref().is_some_and(|set| set.members.contains(name))
        };
        let member = |one: &InstanceSpec| RosterMember {
            name: one.name.to_string(),
            address: one.address.clone(),
            is_primary: instruction.holder.as_ref() == Some(&one.name),
            is_sync: in_set(&one.name),
            is_reachable: false,
        };
        self.members = instruction.spec.instances.iter().map(member).collect();
        (self.tags, self.instruction) =
            (tags_of(instruction, &self.me), Some(Arc::new(instruction.clone())));
    }

    /// True if the service is paused, according to the last instruction.
    pub fn is_paused(&self) -> bool {
        self.instruction.as_ref().is_some_and(|instruction| instruction.paused.is_some())
    }

    /// Updates each member's reachability from the latest peer probes.
    pub fn apply_probe_results(&mut self, sights: &[PeerReachability]) {
        for member in &mut self.members {
            let seen = sights.iter().find(|sight| sight.instance.as_str() == member.name);
            member.is_reachable = seen
                .and_then(|sight| sight.last_answer_age_ms)
                .is_some_and(|ago| ago < PEER_ALIVE_WINDOW_MS);
        }
    }

    /// True if this instance has the tag with this value.
    pub fn has_tag(&self, tag: &str, value: &str) -> bool {
        self.tags.get(tag).or(self.configured_tags.get(tag)).is_some_and(|own| own == value)
    }

    /// Returns all tags of this instance as JSON.
    pub fn tags_json(&self) -> Value {
        tags_to_json(&self.configured_tags.clone().into_iter().chain(self.tags.clone()).collect())
    }
}

/// Derives the Patroni-style tags of an instance from the declaration.
pub fn tags_of(instruction: &Instruction, name: &str) -> Tags {
    let Some(own) = instruction.spec.instances.iter().find(|one| one.name.as_str() == name) else {
        return Tags::new();
    };
    let is_source = instruction.settings.iter().any(|it| it.clone_sources.contains(&own.name));
    let all = [
        ("clonefrom", is_source.to_string()),
        ("failover_priority", own.priority.to_string()),
        ("host", own.locality.host.clone()),
        ("nofailover", (own.priority == 0).to_string()),
        (
            "noloadbalance",
            (instruction.spec.policy.read_weights.0.get(&own.name) == Some(&0)).to_string(),
        ),
        ("region", own.locality.region.clone()),
        ("zone", own.locality.zone.clone()),
    ];
    all.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Converts tags to JSON with the types that Patroni uses, such as `true`, `100` and `"eu"`.
pub fn tags_to_json(tags: &Tags) -> Value {
    let typed = |text: &str| match (text.parse::<bool>(), text.parse::<u64>()) {
        (Ok(yes), _) => Value::from(yes),
        (_, Ok(number)) => number.into(),
        _ => text.into(),
    };
    tags.iter().map(|(name, value)| (name.clone(), typed(value))).collect()
}

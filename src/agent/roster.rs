//! What the port for health checks knows of the service: its instances, as the last instruction and the
//! last probes have them.

use std::collections::BTreeMap;
use std::sync::Arc;

use regent_core::id::InstanceName;
use regent_core::role::observe::PeerReachability;
use regent_core::spec::InstanceSpec;
use regent_rpc::convert::agent::Instruction;
use serde_json::Value;

/// A neighbour that answered within this time is running.
const PEER_ALIVE_WINDOW_MS: u64 = 5_000;

/// The instances of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// The service.
    pub service: String,
    /// This instance.
    pub me: String,
    /// All instances, this one too.
    pub members: Vec<RosterMember>,
    /// The tags of this instance that follow from the declaration, under Patroni's names.
    pub tags: Tags,
    /// The tags of the agent's file. They do not replace those.
    pub configured_tags: Tags,
    /// The last instruction.
    pub instruction: Option<Arc<Instruction>>,
}

/// Values by their names.
pub type Tags = BTreeMap<String, String>;

/// One instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RosterMember {
    /// Its name.
    pub name: String,
    /// `host:port` for clients.
    pub address: String,
    /// It is the primary, as far as the nodes have decided.
    pub is_primary: bool,
    /// Commits may wait for it.
    pub is_sync: bool,
    /// It answered this agent lately.
    pub is_reachable: bool,
}

/// The names of the other instances.
pub fn peer_names(declared: &[InstanceSpec], me: &InstanceName) -> Vec<String> {
    declared.iter().filter(|one| one.name != *me).map(|one| one.name.to_string()).collect()
}

impl Roster {
    /// Takes a new instruction.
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

    /// Whether the last instruction names a pause.
    pub fn is_paused(&self) -> bool {
        self.instruction.as_ref().is_some_and(|instruction| instruction.paused.is_some())
    }

    /// Takes over what the last probes said of the neighbours.
    pub fn apply_probe_results(&mut self, sights: &[PeerReachability]) {
        for member in &mut self.members {
            let seen = sights.iter().find(|sight| sight.instance.as_str() == member.name);
            member.is_reachable = seen
                .and_then(|sight| sight.last_answer_age_ms)
                .is_some_and(|ago| ago < PEER_ALIVE_WINDOW_MS);
        }
    }

    /// Whether this instance has the tag with this value.
    pub fn has_tag(&self, tag: &str, value: &str) -> bool {
        self.tags.get(tag).or(self.configured_tags.get(tag)).is_some_and(|own| own == value)
    }

    /// All tags of this instance.
    pub fn tags_json(&self) -> Value {
        tags_to_json(&self.configured_tags.clone().into_iter().chain(self.tags.clone()).collect())
    }
}

/// The tags of an instance that follow from the declaration.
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

/// Patroni's tags keep their type: `true`, `100` and `"eu"`.
pub fn tags_to_json(tags: &Tags) -> Value {
    let typed = |text: &str| match (text.parse::<bool>(), text.parse::<u64>()) {
        (Ok(yes), _) => Value::from(yes),
        (_, Ok(number)) => number.into(),
        _ => text.into(),
    };
    tags.iter().map(|(name, value)| (name.clone(), typed(value))).collect()
}

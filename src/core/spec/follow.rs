//! The outside primary that a service follows until its takeover (protocol.md O).

use minicbor::{Decode, Encode};

use super::ServiceSpec;
use super::validate::{ValidationErrors, check_address};
use crate::id::InstanceName;
use crate::limits::{MAX_INSTANCES, MAX_NAME_BYTES, MAX_TEXT_BYTES};
use crate::reason;

/// PostgreSQL keeps so many bytes of a name.
const NAME_BYTES: usize = 63;
/// The rest of a slot's name is for the instance.
const MAX_SLOT_PREFIX_BYTES: usize = 30;

/// The table `policy.follow`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FollowPolicy {
    /// `host:port` of each server that may be the source's primary.
    #[n(0)]
    pub hosts: Vec<String>,
    /// The role that streams from the source.
    #[n(1)]
    pub user: String,
    /// A superuser of the source. An agent logs in to its own copy under this name.
    #[n(2)]
    pub superuser: String,
    /// The beginning of the names of the slots at the source; empty: no slots.
    #[n(3)]
    pub slot_prefix: String,
    /// The file on each host with the authorities of the source's certificates; empty: none is checked.
    #[n(4)]
    pub ca: String,
}

impl Default for FollowPolicy {
    fn default() -> Self {
        let [user, slot_prefix, ca] = Default::default();
        Self { hosts: Vec::new(), user, superuser: "postgres".to_owned(), slot_prefix, ca }
    }
}

impl FollowPolicy {
    /// The name under which steps and reports know a listed host, as they know an instance.
    pub fn host_instance_name(address: &str) -> InstanceName {
        let plain = |c: char| if c.is_ascii_alphanumeric() || ".-".contains(c) { c } else { '_' };
        let name = "source/".chars().chain(address.chars().map(plain)).take(MAX_NAME_BYTES);
        InstanceName::parse(&String::from_iter(name)).expect("it has only a name's characters")
    }

    /// Each listed host, with its name.
    pub fn named_hosts(&self) -> impl Iterator<Item = (String, InstanceName)> + '_ {
        self.hosts.iter().map(|address| (address.clone(), Self::host_instance_name(address)))
    }

    /// The name of an instance's stream at the source. It is no name of one of the source's members, whose
    /// manager would count the stream as that member's.
    pub fn replication_name(instance: &InstanceName) -> String {
        "regent:".chars().chain(instance.as_str().chars()).take(NAME_BYTES).collect()
    }

    /// The slot of an instance at the source.
    pub fn slot_name(&self, instance: &InstanceName) -> Option<String> {
        let plain = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '_' };
        let name = format!("{}_{instance}", self.slot_prefix);
        (!self.slot_prefix.is_empty()).then(|| name.chars().map(plain).take(NAME_BYTES).collect())
    }
}

impl ServiceSpec {
    pub(super) fn check_follow(&self, problems: &mut ValidationErrors) {
        let Some(follow) = &self.policy.follow else { return };
        let field = "policy.follow.hosts";
        if !(1..=MAX_INSTANCES).contains(&follow.hosts.len()) {
            let problem = reason!(follow_host_count, most = MAX_INSTANCES);
            problems.add(field, problem, reason!(fix_list_source));
        }
        for (at, address) in follow.hosts.iter().take(MAX_INSTANCES).enumerate() {
            let is_own = self.instances.iter().any(|one| one.address == *address);
            if let Err(why) = check_address(address) {
                problems.add(format!("{field}[{at}]"), why, reason!(fix_address));
            } else if is_own || follow.hosts[..at].contains(address) {
                let problem = reason!(follow_host_twice, address);
                problems.add(format!("{field}[{at}]"), problem, reason!(fix_list_source));
            }
        }
        for (key, role) in [("user", &follow.user), ("superuser", &follow.superuser)] {
            // In an access rule such a name would stand for other roles.
            let is_odd = role.starts_with(['/', '+', '@']) || role.contains(char::is_control);
            if is_odd || !(1..=NAME_BYTES).contains(&role.len()) {
                let field = format!("policy.follow.{key}");
                problems.add(field, reason!(follow_no_role), reason!(fix_name_source_role));
            }
        }
        let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
        if follow.slot_prefix.len() > MAX_SLOT_PREFIX_BYTES
            || !follow.slot_prefix.chars().all(is_plain)
        {
            let fix = reason!(fix_slot_prefix, most = MAX_SLOT_PREFIX_BYTES);
            problems.add("policy.follow.slot_prefix", reason!(follow_no_slot_name), fix);
        }
        problems.check_text("policy.follow.ca", &follow.ca, MAX_TEXT_BYTES);
    }
}

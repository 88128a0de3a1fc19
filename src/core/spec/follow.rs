//! The declaration of an external primary (the source), which Regent does not manage and from which
//! a service replicates until Regent takes over (section O of protocol.md).

use minicbor::{Decode, Encode};

use super::ServiceSpec;
use super::validate::{ValidationErrors, check_address};
use crate::id::InstanceName;
use crate::limits::{MAX_INSTANCES, MAX_NAME_BYTES, MAX_TEXT_BYTES};
use crate::reason;

/// Maximum length of a PostgreSQL identifier.
const NAME_BYTES: usize = 63;
/// Maximum length of the replication slot prefix, which leaves the rest of the name for the
/// instance.
const MAX_SLOT_PREFIX_BYTES: usize = 30;

/// The `policy.follow` table, which describes the external primary (the source) that a service
/// replicates from.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ExternalPrimaryPolicy {
    /// `host:port` of each server that may be the source's primary.
    #[n(0)]
    pub hosts: Vec<String>,
    /// The role that streams from the source.
    #[n(1)]
    pub user: String,
    /// A superuser of the source. Each agent logs in to its local standby under this name.
    #[n(2)]
    pub superuser: String,
    /// The prefix of the replication slots on the source. If empty, no slots are used.
    #[n(3)]
    pub slot_prefix: String,
    /// The path, on each host, of the CA file for the source's TLS certificates. If empty, they are
    /// not verified.
    #[n(4)]
    pub ca: String,
}

impl Default for ExternalPrimaryPolicy {
    fn default() -> Self {
        let [user, slot_prefix, ca] = Default::default();
        Self { hosts: Vec::new(), user, superuser: "postgres".to_owned(), slot_prefix, ca }
    }
}

impl ExternalPrimaryPolicy {
    /// Returns the pseudo instance name that represents an external host in the agent's steps and
    /// reports.
    pub fn host_instance_name(address: &str) -> InstanceName {
        let plain = |c: char| if c.is_ascii_alphanumeric() || ".-".contains(c) { c } else { '_' };
        let name = "source/".chars().chain(address.chars().map(plain)).take(MAX_NAME_BYTES);
        InstanceName::parse(&String::from_iter(name)).expect("it has only a name's characters")
    }

    /// Returns the address and pseudo instance name of each external host.
    pub fn named_hosts(&self) -> impl Iterator<Item = (String, InstanceName)> + '_ {
        self.hosts.iter().map(|address| (address.clone(), Self::host_instance_name(address)))
    }

    /// Returns the name under which an instance streams from the source. It must differ from the
    /// names of the source's own members, or the source's HA manager would count the stream as that
    /// member's.
    pub fn replication_name(instance: &InstanceName) -> String {
        "regent:".chars().chain(instance.as_str().chars()).take(NAME_BYTES).collect()
    }

    /// Returns the name of an instance's replication slot on the source, or `None` if slots are not
    /// used.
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
            // In `pg_hba.conf`, a name with one of these prefixes would match other roles.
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

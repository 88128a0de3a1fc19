//! The option `--environment` of `regent deploy`, which selects a set of timeouts, and the output
//! that tells the user what these timeouts mean for a failover.

use regent_core::spec::{Policy, TimeoutSet};
use regent_core::timing::RaftTimingProfile;
use serde_json::{Value, json};

/// The kind of hosts that a cluster runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Environment {
    /// Your own machines on a LAN
    Lan,
    /// Virtual machines with live migration or network disks
    Cloud,
    /// Hosts that share their CPUs with other work, or that swap
    Noisy,
}

/// The timeouts of a new cluster.
pub struct DeployedTimeouts {
    /// The user's choice, or `None` if `--environment` was not given.
    chosen: Option<Environment>,
    pub set: TimeoutSet,
}

impl DeployedTimeouts {
    pub fn new(chosen: Option<Environment>, spans_regions: bool) -> Self {
        let set = match chosen {
            None | Some(Environment::Lan) => TimeoutSet::LAN,
            Some(Environment::Cloud) => TimeoutSet::CLOUD,
            Some(Environment::Noisy) => TimeoutSet::NOISY,
        };
        Self { chosen, set: if spans_regions { set.across_regions() } else { set } }
    }

    /// The value of `profile` in a coordinator's configuration file.
    pub fn profile(&self) -> &'static str {
        if self.set.timing == RaftTimingProfile::WAN { "wan" } else { "lan" }
    }

    /// Returns the environment's name on the command line, and its description in a sentence.
    const fn names(&self) -> (&'static str, &'static str) {
        match self.chosen {
            None | Some(Environment::Lan) => ("lan", "a LAN"),
            Some(Environment::Cloud) => ("cloud", "a cloud"),
            Some(Environment::Noisy) => ("noisy", "noisy hosts"),
        }
    }

    /// Describes the timeouts. `policy` is that of the generated service, if there is one.
    pub fn as_text(&self, policy: Option<&Policy>) -> String {
        let mut text = format!("The timeouts are for {}.", self.names().1);
        if let Some(ms) = policy.map(Policy::expected_host_failover_ms) {
            text += &format!(
                " If the primary's host fails, expect writes to stop for about {}.{} s.",
                ms / 1_000,
                ms % 1_000 / 100
            );
        }
        if self.chosen.is_none() {
            text += "\nOn virtual machines, these timeouts can cause needless failovers. For such \
                hosts, remove the\ndirectory and run this command again with `--environment cloud`.";
        }
        text
    }

    pub fn as_json(&self, policy: Option<&Policy>) -> Value {
        json!({
            "environment": self.names().0,
            "profile": self.profile(),
            "ttl_ms": self.set.ttl_ms,
            "detection": self.set.detection,
            "expected_failover_ms": policy.map(Policy::expected_host_failover_ms),
        })
    }
}

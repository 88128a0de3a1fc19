//! Defines the hypothetical events that a forecast can assume, such as a crash or the loss of a
//! zone, and determines which instances and coordinators each event stops.

use std::fmt;

use crate::decide::voters::Voter;
use crate::id::{InstanceName, Locality, NodeId, Shared};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::spec::InstanceSpec;
use crate::state::moves::ZoneOrRegion;

/// A hypothetical event that a forecast assumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForecastEvent {
    /// This instance stops without warning, together with its agent, and stays down. The rest of its host
    /// keeps running.
    Kill(InstanceName),
    /// This instance's postmaster dies, while its agent keeps running.
    Crash(InstanceName),
    /// The host loses power, with all its instances and coordinators.
    HostDown(HostSelector),
    /// The host shuts down cleanly, so that a primary on it first tries to switch over.
    Shutdown(HostSelector),
    /// All hosts of the zone or region lose power, including those of coordinators.
    Down(ZoneOrRegion),
    /// This standby lags behind the primary by the given number of milliseconds.
    Lag(InstanceName, u64),
    /// This instance's agent cannot reach any coordinator for the given number of milliseconds.
    Cut(InstanceName, u64),
    /// A switchover to this standby begins.
    Switchover(InstanceName),
    /// This standby has been promoted. The forecast skips the question whether Regent would do that, and only
    /// tells whether the standby could then accept writes.
    Promoted(InstanceName),
}

impl ForecastEvent {
    /// Whether the event happens to this instance.
    pub fn affects_instance(&self, one: &InstanceSpec) -> bool {
        match self {
            Self::Down(area) => area.contains(&one.locality),
            Self::HostDown(host) | Self::Shutdown(host) => host.runs_instance(one),
            Self::Kill(name)
            | Self::Crash(name)
            | Self::Lag(name, _)
            | Self::Cut(name, _)
            | Self::Switchover(name)
            | Self::Promoted(name) => *name == one.name,
        }
    }

    /// Whether the event stops this instance and its agent.
    pub fn stops_instance(&self, one: &InstanceSpec) -> bool {
        matches!(self, Self::Kill(_) | Self::HostDown(_) | Self::Shutdown(_) | Self::Down(_))
            && self.affects_instance(one)
    }

    /// Whether the event stops a coordinator at this place.
    pub fn stops_coordinator(&self, place: &Locality) -> bool {
        match self {
            Self::Down(area) => area.contains(place),
            Self::HostDown(host) | Self::Shutdown(host) => {
                host.matches_locality(place) && !is_rule_disabled(Mutant::ForecastSeesHosts)
            }
            _ => false,
        }
    }

    /// True if the event might stop a coordinator at `place`, but a missing host name makes it
    /// impossible to tell.
    fn may_stop_coordinator(&self, place: &Locality) -> bool {
        matches!(self, Self::HostDown(host) | Self::Shutdown(host) if host.may_match_locality(place))
    }
}

/// One machine. Regent knows what shares a machine only from the declared `locality.host`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostSelector {
    /// The host's declared location. An empty region or zone matches any.
    locality: Locality,
    /// The instance that identifies the machine if `place` has no host name.
    instance: Option<InstanceName>,
}

impl HostSelector {
    /// The host of an instance.
    pub fn of_instance(one: &InstanceSpec) -> Self {
        let instance = one.locality.host.is_empty().then(|| one.name.clone());
        Self { locality: one.locality.clone(), instance }
    }

    /// The host with this `locality.host`.
    pub fn from_locality(locality: Locality) -> Self {
        Self { locality, instance: None }
    }

    /// Whether an instance runs on this host. An instance that declares no host is recognised by its address.
    pub fn runs_instance(&self, one: &InstanceSpec) -> bool {
        let address = one.address.rsplit_once(':').map(|(host, _)| host.trim_matches(['[', ']']));
        match &self.instance {
            Some(name) => *name == one.name && self.locality == one.locality,
            None if one.locality.host.is_empty() => address == Some(&self.locality.host),
            None => self.matches_locality(&one.locality),
        }
    }

    /// Whether a declared place is this host.
    pub fn matches_locality(&self, place: &Locality) -> bool {
        self.locality.shares(place) == Shared::Host
    }

    /// True if `place` could be this host, but one of the two has no host name to compare.
    pub fn may_match_locality(&self, place: &Locality) -> bool {
        let named = |at: &Locality| Locality { host: "host".to_owned(), ..at.clone() };
        (self.locality.host.is_empty() || place.host.is_empty())
            && named(&self.locality).shares(&named(place)) == Shared::Host
    }
}

impl fmt::Display for HostSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.instance {
            Some(instance) => write!(f, "the host of {instance}"),
            None => f.write_str(&self.locality.host),
        }
    }
}

/// The voting coordinators after the events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoordinatorForecast {
    /// Number of voters, or 0 if the caller passed none because its events stop no coordinator.
    pub voter_count: usize,
    /// The voters that the events stop.
    pub stopped: Vec<NodeId>,
    /// The other voters that are unreachable or behind already.
    pub absent: Vec<NodeId>,
    /// A running voter that might be on a stopped host (a host name is missing), and whose loss
    /// would end the majority.
    pub possibly_stopped: Option<NodeId>,
    /// The Raft leader is among the stopped voters.
    pub loses_leader: bool,
}

impl CoordinatorForecast {
    /// The effect of these events on these voters.
    pub fn after_events(events: &[ForecastEvent], voters: &[Voter]) -> Self {
        let mut this = Self { voter_count: voters.len(), ..Self::default() };
        for voter in voters {
            if events.iter().any(|event| event.stops_coordinator(&voter.locality)) {
                this.stopped.push(voter.node);
                this.loses_leader |= voter.is_leader;
            } else if !voter.is_current && !voter.is_leader {
                this.absent.push(voter.node);
            } else if events.iter().any(|event| event.may_stop_coordinator(&voter.locality)) {
                this.possibly_stopped = Some(voter.node);
            }
        }
        // A cluster that never has a spare voter is reported by `regent doctor`, so it is not
        // reported again here.
        let lacks_spare = !this.absent.is_empty()
            && this.remaining_count().saturating_sub(1) * 2 <= this.voter_count;
        this.possibly_stopped =
            this.possibly_stopped.filter(|_| lacks_spare && this.stopped.is_empty());
        this
    }

    /// The number of voters that keep running.
    pub fn remaining_count(&self) -> usize {
        self.voter_count - self.stopped.len() - self.absent.len()
    }

    /// True if enough voters remain to commit log entries. If the events stop no voter, the
    /// existence of the current leader proves that.
    pub fn have_majority(&self) -> bool {
        self.stopped.is_empty() || self.remaining_count() * 2 > self.voter_count
    }
}

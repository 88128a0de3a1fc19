//! Injects the faults of the failover benchmark into a lab, either by signalling processes or by
//! dropping packets on the lab's network.

use std::time::Duration;

use regent_core::id::NodeId;
use regent_lab::databases::{DatabaseError, LabInstance, owned, signal_host};
use regent_lab::network::{CLIENT_NAME, Cut, NetworkError};
use regent_lab::process::ProcessSignal as Signal;
use regent_lab::{Lab, LabCoordinator};
use regent_rpc::client::Client;

use crate::connect::error_from_call;
use crate::error::{CliError, CliResult, ErrorContext as _};
use crate::lab::{LabOperator, connect, from_lab_error};

/// What is done to the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum FailoverFault {
    /// SIGKILL to the postmaster only
    Postmaster,
    /// SIGKILL to PostgreSQL, Regent's agent and its watchdog process (the fencer) at once
    #[default]
    Host,
    /// A planned switchover
    Switchover,
    /// SIGSTOP to PostgreSQL, Regent's agent and its watchdog process; SIGCONT later
    Freeze,
    /// SIGSTOP to the postmaster only: open sessions continue, but new ones cannot start
    FreezePostmaster,
    /// Kill the primary's host and the leading coordinator at once
    LeaderAndHost,
    /// SIGKILL to all coordinators; they are restarted later
    Coordinators,
    /// Drop all packets of the primary's machine, then kill everything on it, so that no connection
    /// is closed (needs `lab up --network`)
    Drop,
    /// Cut the primary's machine off from all others; local clients still connect (needs --network)
    Cut,
    /// Like `cut`, but the machine still reaches one standby (needs --network)
    CutOne,
}

/// The role of the node that fails with the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum FailedCoordinatorRole {
    /// The coordinator that fails is not the leader
    Follower,
    /// The coordinator that fails is the leader
    Leader,
}

impl FailedCoordinatorRole {
    /// Transfers Raft leadership so that the coordinator in the zone of `primary` has this role,
    /// and returns that coordinator.
    ///
    /// # Errors
    /// The lab has no coordinator in that zone, or would have no majority without it.
    pub async fn assign_in_primary_zone(
        self,
        lab: &Lab,
        client: &Client,
        primary: &LabInstance,
    ) -> CliResult<LabCoordinator> {
        let is_beside =
            |node: &&LabCoordinator| (&node.region, &node.zone) == (&primary.region, &primary.zone);
        let (beside, other) =
            (lab.nodes.iter().find(is_beside), lab.nodes.iter().rfind(|it| !is_beside(it)));
        let Some((beside, other)) = beside.zip(other).filter(|_| lab.nodes.len() >= 3) else {
            return Err(CliError::usage("cannot fail a coordinator together with the primary")
                .hint(
                    "create a lab with 3 or 5 coordinators, and no more instances than \
                     coordinators",
                ));
        };
        let leader = if self == Self::Leader { beside } else { other };
        let moved = client.transfer_leader(Some(NodeId(leader.id))).await;
        moved.map_err(|error| error_from_call("transfer the leadership", &error))?;
        Ok(beside.clone())
    }
}

impl FailoverFault {
    /// Injects this fault on both the primary's host and the coordinator `beside`.
    ///
    /// # Errors
    /// The fault could not be injected.
    pub fn inject_with_coordinator(
        self,
        lab: &Lab,
        primary: &LabInstance,
        beside: &LabCoordinator,
    ) -> CliResult {
        if self == Self::Drop {
            isolate_machines(lab, &[primary.id.clone(), beside.machine_name()], &[])?;
        }
        let signal = if self == Self::Freeze { Signal::Freeze } else { Signal::Kill };
        regent_lab::signal_coordinator(beside, signal)
            .map_err(|error| from_lab_error("cannot stop a coordinator", error))?;
        signal_primary_host(lab, primary, signal)
    }

    /// Returns the fault's name as it is spelled on the command line.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Postmaster => "postmaster",
            Self::Host => "host",
            Self::Switchover => "switchover",
            Self::Freeze => "freeze",
            Self::FreezePostmaster => "freeze-postmaster",
            Self::LeaderAndHost => "leader-and-host",
            Self::Coordinators => "coordinators",
            Self::Drop => "drop",
            Self::Cut => "cut",
            Self::CutOne => "cut-one",
        }
    }

    /// True if another instance must become the primary after this fault.
    pub const fn changes_primary(self) -> bool {
        !matches!(self, Self::Postmaster | Self::Coordinators)
    }

    const fn drops_packets(self) -> bool {
        self.is_partition() || matches!(self, Self::Drop)
    }

    /// True if the outage must be measured with new connections. A client with an open session
    /// would either measure its own timeouts, or keep working while no new session can start.
    pub const fn needs_prober(self) -> bool {
        self.drops_packets() || matches!(self, Self::FreezePostmaster)
    }

    /// True if the old primary keeps running behind a network partition, where local clients can
    /// still reach it.
    pub const fn is_partition(self) -> bool {
        matches!(self, Self::Cut | Self::CutOne)
    }

    /// Returns the minimum time for which the fault stays in place: `hold` for temporary faults,
    /// otherwise zero.
    pub fn min_duration(self, hold: Duration) -> Duration {
        match self {
            Self::Freeze
            | Self::FreezePostmaster
            | Self::Coordinators
            | Self::Cut
            | Self::CutOne => hold,
            _ => Duration::ZERO,
        }
    }

    /// Checks that this fault can be injected into `lab`.
    ///
    /// # Errors
    /// The lab lacks its own network, a second instance or enough coordinators.
    pub fn check(self, lab: &Lab, instances: usize) -> CliResult {
        if self.drops_packets() && lab.network.is_none() {
            let error =
                from_lab_error("cannot drop the primary's packets", NetworkError::None.into());
            return Err(error);
        }
        if instances < 2 && self.changes_primary() {
            return Err(CliError::usage("cannot measure a failover with only one instance")
                .hint("create a lab with at least 2 instances"));
        }
        if lab.nodes.len() < 3 && self == Self::LeaderAndHost {
            return Err(CliError::usage(
                "cannot inject a coordinator failure in this test cluster",
            )
            .with_cause_text("the remaining coordinators would not be a majority")
            .hint("create a lab with 3 or 5 coordinators"));
        }
        Ok(())
    }

    /// Injects this fault into the lab whose current primary is `primary`.
    ///
    /// # Errors
    /// The fault could not be injected.
    pub async fn inject(self, lab: &Lab, primary: &LabInstance) -> CliResult {
        match self {
            Self::Postmaster => signal_postmaster(lab, primary, Signal::Kill).await,
            Self::FreezePostmaster => signal_postmaster(lab, primary, Signal::Freeze).await,
            Self::Host => signal_primary_host(lab, primary, Signal::Kill),
            Self::Freeze => signal_primary_host(lab, primary, Signal::Freeze),
            Self::LeaderAndHost => {
                let leader = regent_lab::inspect_coordinators(lab, &connect(lab)?).await.leader;
                kill_coordinator(lab, leader)?;
                signal_primary_host(lab, primary, Signal::Kill)
            }
            Self::Coordinators => {
                lab.nodes.iter().try_for_each(|one| kill_coordinator(lab, one.id))
            }
            Self::Switchover => LabOperator::for_lab(lab)?.switchover(None, "bench failover").await,
            Self::Drop => {
                isolate_primary(lab, primary, &[])?;
                signal_primary_host(lab, primary, Signal::Kill)
            }
            Self::Cut => isolate_primary(lab, primary, &[]),
            Self::CutOne => {
                let others = lab.databases.iter().flat_map(|all| &all.instances);
                let reachable = others.map(|one| &one.id).find(|id| **id != primary.id);
                isolate_primary(lab, primary, reachable.as_slice())
            }
        }
    }
}

fn injection_error(error: DatabaseError) -> CliError {
    from_lab_error("cannot inject the fault on the primary", error.into())
}

/// Partitions the primary's machine from all other machines, except the listed ones.
fn isolate_primary(lab: &Lab, primary: &LabInstance, reachable: &[&String]) -> CliResult {
    isolate_machines(lab, std::slice::from_ref(&primary.id), reachable)
}

fn isolate_machines(lab: &Lab, machines: &[String], reachable: &[&String]) -> CliResult {
    let what = "cannot drop the primary's packets";
    let failed = |error: NetworkError| from_lab_error(what, error.into());
    let network = lab.network.as_ref().ok_or(NetworkError::None).map_err(failed)?;
    let others = network.machines.iter().map(|machine| &machine.name);
    let from: Vec<_> = others
        .filter(|name| !machines.contains(name) && !reachable.contains(name))
        .cloned()
        .chain([CLIENT_NAME.to_owned()])
        .collect();
    let cut = |who: &String| Cut { who: who.clone(), from: from.clone(), one_way: false };
    network.create_partitions(&Vec::from_iter(machines.iter().map(cut))).map(|_| ()).map_err(failed)
}

fn signal_primary_host(lab: &Lab, primary: &LabInstance, signal: Signal) -> CliResult {
    match signal_host(lab, primary, signal).map_err(injection_error)? {
        0 => Err(CliError::internal(format!("found no process of {} to signal", primary.id))),
        _ => Ok(()),
    }
}

async fn signal_postmaster(lab: &Lab, primary: &LabInstance, signal: Signal) -> CliResult {
    let seen = regent_lab::databases::inspect_databases(lab).await;
    let seen = seen.iter().flat_map(|view| &view.instances).find(|one| one.id == primary.id);
    let gone = || {
        CliError::internal(format!("the PID of the postmaster of {} is not known", primary.id))
            .hint("its agent writes it into agent/status.json; look at the agent's log")
    };
    let pid = seen.and_then(|one| one.postmaster_pid).ok_or_else(gone)?;
    let process = owned::instance_process(lab, primary, pid).ok_or_else(gone)?;
    let signalled = process.signal(signal);
    signalled.or_internal(|| format!("cannot signal process {pid}")).map(|_| ())
}

fn kill_coordinator(lab: &Lab, id: u64) -> CliResult {
    let Some(node) = lab.coordinator(id) else {
        return Err(
            CliError::internal("no coordinator is the leader").hint("try `regent lab heal`")
        );
    };
    regent_lab::signal_coordinator(node, Signal::Kill)
        .map_err(|error| from_lab_error("cannot kill a coordinator", error))
        .map(|_| ())
}

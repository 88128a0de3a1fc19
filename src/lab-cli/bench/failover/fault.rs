//! What is done to a lab, by pid or on its switch, and how long it lasts.

use std::time::Duration;

use regent_core::id::NodeId;
use regent_lab::databases::{DatabaseError, LabInstance, owned, signal_host};
use regent_lab::network::{CLIENT_NAME, Cut, NetworkError};
use regent_lab::process::Fault as Signal;
use regent_lab::{Lab, LabNode};
use regent_rpc::client::Client;

use crate::connect::from_call;
use crate::error::{CliError, Context as _, Outcome};
use crate::lab::{Operator, connect, from_lab};

/// What is done to the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Fault {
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
pub enum NodeRole {
    /// The coordinator that fails is not the leader
    Follower,
    /// The coordinator that fails is the leader
    Leader,
}

impl NodeRole {
    /// Gives the node in the zone of `primary` this role, and returns it.
    ///
    /// # Errors
    /// The lab has no such node, or no majority without it.
    pub async fn seat(self, lab: &Lab, client: &Client, primary: &LabInstance) -> Outcome<LabNode> {
        let is_beside =
            |node: &&LabNode| (&node.region, &node.zone) == (&primary.region, &primary.zone);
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
        moved.map_err(|error| from_call("transfer the leadership", &error))?;
        Ok(beside.clone())
    }
}

impl Fault {
    /// Does it to the primary's host and to the node `beside` it.
    ///
    /// # Errors
    /// It could not be done.
    pub fn inject_with(self, lab: &Lab, primary: &LabInstance, beside: &LabNode) -> Outcome {
        if self == Self::Drop {
            cut_all(lab, &[primary.id.clone(), beside.machine()], &[])?;
        }
        let signal = if self == Self::Freeze { Signal::Freeze } else { Signal::Kill };
        regent_lab::signal(beside, signal)
            .map_err(|error| from_lab("cannot stop a coordinator", error))?;
        host(lab, primary, signal)
    }

    /// As on the command line.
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

    /// Whether another instance must become primary.
    pub const fn moves(self) -> bool {
        !matches!(self, Self::Postmaster | Self::Coordinators)
    }

    /// Whether packets are dropped.
    const fn is_silent(self) -> bool {
        self.is_cut() || matches!(self, Self::Drop)
    }

    /// Whether a client with a session is no good measure. Either the client's own deadlines would
    /// be measured, or its session goes on while no new session begins.
    pub const fn wants_prober(self) -> bool {
        self.is_silent() || matches!(self, Self::FreezePostmaster)
    }

    /// Whether the old primary lives on, with clients on its side.
    pub const fn is_cut(self) -> bool {
        matches!(self, Self::Cut | Self::CutOne)
    }

    /// How long it stays before it is taken back.
    pub fn lasts(self, hold: Duration) -> Duration {
        match self {
            Self::Freeze
            | Self::FreezePostmaster
            | Self::Coordinators
            | Self::Cut
            | Self::CutOne => hold,
            _ => Duration::ZERO,
        }
    }

    /// Whether this lab can take it.
    ///
    /// # Errors
    /// Says what is missing.
    pub fn check(self, lab: &Lab, instances: usize) -> Outcome {
        if self.is_silent() && lab.network.is_none() {
            let error = from_lab("cannot drop the primary's packets", NetworkError::None.into());
            return Err(error);
        }
        if instances < 2 && self.moves() {
            return Err(CliError::usage("cannot measure a failover with only one instance")
                .hint("create a lab with at least 2 instances"));
        }
        if lab.nodes.len() < 3 && self == Self::LeaderAndHost {
            return Err(CliError::usage(
                "cannot inject a coordinator failure in this test cluster",
            )
            .because("the remaining coordinators would not be a majority")
            .hint("create a lab with 3 or 5 coordinators"));
        }
        Ok(())
    }

    /// Does it to `primary`.
    ///
    /// # Errors
    /// It could not be done.
    pub async fn inject(self, lab: &Lab, primary: &LabInstance) -> Outcome {
        match self {
            Self::Postmaster => postmaster(lab, primary, Signal::Kill).await,
            Self::FreezePostmaster => postmaster(lab, primary, Signal::Freeze).await,
            Self::Host => host(lab, primary, Signal::Kill),
            Self::Freeze => host(lab, primary, Signal::Freeze),
            Self::LeaderAndHost => {
                let leader = regent_lab::view_nodes(lab, &connect(lab)?).await.leader;
                node(lab, leader)?;
                host(lab, primary, Signal::Kill)
            }
            Self::Coordinators => lab.nodes.iter().try_for_each(|one| node(lab, one.id)),
            Self::Switchover => Operator::of(lab)?.switchover(None, "bench failover").await,
            Self::Drop => {
                cut(lab, primary, &[])?;
                host(lab, primary, Signal::Kill)
            }
            Self::Cut => cut(lab, primary, &[]),
            Self::CutOne => {
                let others = lab.databases.iter().flat_map(|all| &all.instances);
                let kept = others.map(|one| &one.id).find(|id| **id != primary.id);
                cut(lab, primary, kept.as_slice())
            }
        }
    }
}

fn failed(error: DatabaseError) -> CliError {
    from_lab("cannot inject the fault on the primary", error.into())
}

/// Cuts the primary's machine off from all others except `kept`.
fn cut(lab: &Lab, primary: &LabInstance, kept: &[&String]) -> Outcome {
    cut_all(lab, std::slice::from_ref(&primary.id), kept)
}

fn cut_all(lab: &Lab, machines: &[String], kept: &[&String]) -> Outcome {
    let what = "cannot drop the primary's packets";
    let failed = |error: NetworkError| from_lab(what, error.into());
    let network = lab.network.as_ref().ok_or(NetworkError::None).map_err(failed)?;
    let others = network.machines.iter().map(|machine| &machine.name);
    let from: Vec<_> = others
        .filter(|name| !machines.contains(name) && !kept.contains(name))
        .cloned()
        .chain([CLIENT_NAME.to_owned()])
        .collect();
    let cut = |who: &String| Cut { who: who.clone(), from: from.clone(), one_way: false };
    network.cut(&Vec::from_iter(machines.iter().map(cut))).map(|_| ()).map_err(failed)
}

fn host(lab: &Lab, primary: &LabInstance, signal: Signal) -> Outcome {
    match signal_host(lab, primary, signal).map_err(failed)? {
        0 => Err(CliError::internal(format!("found no process of {} to signal", primary.id))),
        _ => Ok(()),
    }
}

async fn postmaster(lab: &Lab, primary: &LabInstance, signal: Signal) -> Outcome {
    let seen = regent_lab::databases::view(lab).await;
    let seen = seen.iter().flat_map(|view| &view.instances).find(|one| one.id == primary.id);
    let gone = || {
        CliError::internal(format!("the PID of the postmaster of {} is not known", primary.id))
            .hint("its agent writes it into agent/status.json; look at the agent's log")
    };
    let pid = seen.and_then(|one| one.postmaster_pid).ok_or_else(gone)?;
    let process = owned::if_of(lab, primary, pid).ok_or_else(gone)?;
    let signalled = process.signal(signal);
    signalled.or_internal(|| format!("cannot signal process {pid}")).map(|_| ())
}

fn node(lab: &Lab, id: u64) -> Outcome {
    let Some(node) = lab.node(id) else {
        return Err(
            CliError::internal("no coordinator is the leader").hint("try `regent lab heal`")
        );
    };
    regent_lab::signal(node, Signal::Kill)
        .map_err(|error| from_lab("cannot kill a coordinator", error))
        .map(|_| ())
}

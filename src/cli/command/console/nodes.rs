//! Follows each node in a task of its own, so that a dead node delays no screen.
//!
//! A read goes to the node with the newest view. It starts again as soon as that is another node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use regent_rpc::method;
use regent_rpc::pb::v1;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::command::status::gather::View;
use crate::connect::{Cluster, Settings, from_status};
use crate::error::{CliError, Outcome};

/// The pause between two looks at a node, while no read waits.
const AT_REST: Duration = Duration::from_secs(1);
/// The same while a read waits. An election takes a few times as long.
const IN_DOUBT: Duration = Duration::from_millis(100);
/// A node that takes longer for one call counts as silent.
const PATIENCE: Duration = Duration::from_secs(2);

pub struct Nodes {
    settings: Settings,
    /// By address: the given endpoints, and the members that they name.
    known: Mutex<BTreeMap<String, Node>>,
    doubt: Notify,
}

struct Node {
    /// It has only this node as endpoint.
    alone: Arc<Cluster>,
    status: Outcome<v1::StatusResponse>,
}

impl Node {
    /// The highest term wins, because an isolated old leader still believes in itself.
    fn rank(&self) -> Option<(u64, bool, bool)> {
        let it = self.status.as_ref().ok()?;
        Some((it.term, it.leader != 0, it.node.as_ref().is_some_and(|node| node.id == it.leader)))
    }
}

/// The node that is asked, and whether it knows a leader.
#[derive(Clone)]
pub struct Source {
    pub cluster: Arc<Cluster>,
    pub has_leader: bool,
}

impl Source {
    /// For calls that only a leader answers. They fail at once without one.
    pub fn leader(&self) -> Outcome<&Cluster> {
        match self.has_leader {
            true => Ok(&self.cluster),
            false => Err(CliError::unreachable("the coordinators have no leader")),
        }
    }
}

impl Nodes {
    /// The tasks run until the process ends.
    pub fn follow(settings: Settings) -> Outcome<Arc<Self>> {
        let nodes = Arc::new(Self { settings, known: Mutex::default(), doubt: Notify::new() });
        nodes.settings.endpoints.iter().try_for_each(|address| nodes.add(address))?;
        Ok(nodes)
    }

    fn add(self: &Arc<Self>, address: &str) -> Outcome {
        let mut known = self.known.lock();
        if !known.contains_key(address) {
            let endpoints = vec![address.to_owned()];
            let settings = Settings { endpoints, timeout: PATIENCE, ..self.settings.clone() };
            let alone = Arc::new(Cluster::with(settings)?);
            tokio::spawn(Arc::clone(self).watch(Arc::clone(&alone)));
            known.insert(address.to_owned(), Node { alone, status: Err(silent(address)) });
        }
        Ok(())
    }

    async fn watch(self: Arc<Self>, alone: Arc<Cluster>) {
        let (address, channel) = &alone.nodes()[0];
        loop {
            let asked = method::STATUS.call(channel.clone(), &v1::StatusRequest {});
            let status = match timeout(PATIENCE, asked).await {
                // The health summaries have the restore windows too, and views are copied often.
                Ok(Ok(it)) => {
                    Ok(v1::StatusResponse { restorable: Default::default(), ..it.into_inner() })
                }
                Ok(Err(status)) => Err(from_status("get the status", address, &status)),
                Err(_) => Err(silent(address)),
            };
            self.known.lock().entry(address.clone()).and_modify(|node| node.status = status);
            let members = self.best().map(|it| it.members).unwrap_or_default();
            let is_removed = !members.is_empty() && members.iter().all(|it| it.address != *address);
            if is_removed && !self.settings.endpoints.contains(address) {
                self.known.lock().remove(address);
                return;
            }
            for error in members.iter().filter_map(|it| self.add(&it.address).err()) {
                tracing::warn!(%error, "cannot monitor a coordinator");
            }
            let _ = tokio::join!(sleep(IN_DOUBT), timeout(AT_REST, self.doubt.notified()));
        }
    }

    /// The last answer of each node. A node that answers under one of two addresses has one view.
    pub fn views(&self, members: &[v1::Member]) -> Vec<View> {
        let view = |(address, node): (&String, &Node)| View {
            endpoint: address.clone(),
            answer: node.status.clone(),
        };
        let mut all: Vec<_> = self.known.lock().iter().map(view).collect();
        let of_member = |member: &v1::Member| {
            let at = all.iter().position(|it| it.is_of(member.id));
            let at = at.or_else(|| all.iter().position(|it| it.endpoint == member.address))?;
            Some(all.swap_remove(at))
        };
        members.iter().filter_map(of_member).collect()
    }

    fn with_best<T>(&self, take: impl FnOnce(&Node, &v1::StatusResponse) -> T) -> Outcome<T> {
        let known = self.known.lock();
        if let Some(node @ Node { status: Ok(status), .. }) =
            known.values().max_by_key(|it| it.rank())
        {
            return Ok(take(node, status));
        }
        let causes =
            known.values().filter_map(|it| it.status.as_ref().err()).flat_map(|it| &it.causes);
        Err(causes
            .fold(CliError::unreachable("no coordinator is reachable"), CliError::because)
            .hint(
                "check that the coordinators are running, and that --endpoints and your \
                 certificate are correct",
            ))
    }

    /// The newest view.
    pub fn best(&self) -> Outcome<v1::StatusResponse> {
        self.with_best(|_, status| status.clone())
    }

    fn source(&self) -> Outcome<Source> {
        let source = self.with_best(|node, status| Source {
            cluster: Arc::clone(&node.alone),
            has_leader: status.leader != 0,
        });
        if !source.as_ref().is_ok_and(|it| it.has_leader) {
            self.doubt.notify_waiters();
        }
        source
    }

    /// Runs `call`, which must change nothing.
    pub async fn read<'c, T>(
        &self,
        call: impl Fn(Source) -> BoxFuture<'c, Outcome<T>>,
    ) -> Outcome<T> {
        loop {
            let source = self.source()?;
            tokio::select! {
                answer = call(source.clone()) => return answer,
                () = self.replaced(&source) => {}
            }
        }
    }

    async fn replaced(&self, old: &Source) {
        let is_old = |new: Source| {
            Arc::ptr_eq(&new.cluster, &old.cluster) && new.has_leader == old.has_leader
        };
        while self.source().is_ok_and(is_old) {
            sleep(IN_DOUBT).await;
            self.doubt.notify_waiters();
        }
    }

    /// Connections for one action, the leader first. Each action needs its own lane of request ids.
    pub fn for_action(&self) -> Outcome<Cluster> {
        let mut ranked: Vec<_> =
            self.known.lock().iter().map(|(address, it)| (it.rank(), address.clone())).collect();
        ranked.sort();
        let endpoints = ranked.into_iter().rev().map(|(_, address)| address).collect();
        Cluster::with(Settings { endpoints, ..self.settings.clone() })
    }
}

fn silent(address: &str) -> CliError {
    CliError::unreachable("cannot get the status")
        .because(format!("{address}: the request timed out"))
}

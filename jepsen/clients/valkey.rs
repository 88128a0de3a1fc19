//! Runs each transaction of the `append` workload in Valkey as one script. Valkey's data has no
//! epoch, but each promotion creates a new replication id. When clients first see an id, they
//! permanently map it to the last epoch in which that server was primary, as reported by its agent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_checkers::{Epoch, Kind, Op};
use regent_lab::databases::{LabDatabases, http};
use regent_lab::writer::DatabaseAccess;
use regent_lab::writer::valkey::{Error, Session, find_primary};
use serde_json::Value;

use crate::append::{Micro, Store};
use crate::crew::Running;

const CONNECT: Duration = Duration::from_secs(1);
const ASK_AGAIN: Duration = Duration::from_millis(30);
/// The arguments are the replication id, and for each key an element, or nothing for a read.
const SCRIPT: &str = "
    local info, lists = redis.call('INFO', 'replication'), {}
    if not (info:find('role:master') and info:find('master_replid:' .. ARGV[1])) then
        return redis.error_reply('STALE the history has changed')
    end
    for at, key in ipairs(KEYS) do
        if ARGV[at + 1] ~= '' then redis.call('RPUSH', key, ARGV[at + 1]) end
        lists[at] = '[' .. table.concat(redis.call('LRANGE', key, 0, -1), ',') .. ']'
    end
    return lists";

/// The servers of a service, and the epoch of each replication id.
pub struct Servers {
    databases: LabDatabases,
    epochs: Mutex<BTreeMap<String, Epoch>>,
}

impl Servers {
    /// No epoch is known yet.
    pub fn of(databases: LabDatabases) -> Arc<Self> {
        Arc::new(Self { databases, epochs: Mutex::default() })
    }

    async fn epoch(&self, session: &mut Session, at: usize, id: &str) -> Option<Epoch> {
        if let Some(known) = self.epochs.lock().get(id) {
            return Some(*known);
        }
        let page = http::get(&self.databases.instances[at].http, "/metrics", CONNECT).await?.body;
        let (major, minor) = page.split("epoch=\"").nth(1)?.split('"').next()?.split_once('.')?;
        let epoch = Epoch(major.parse().ok()?, minor.parse().ok()?);
        // The answer may otherwise be about a later promotion.
        history(session).await.filter(|now| now == id)?;
        Some(*self.epochs.lock().entry(id.to_owned()).or_insert(epoch))
    }
}

/// The replication id of a primary; `None` for a standby.
pub async fn history(session: &mut Session) -> Option<String> {
    let info = session.run(&["INFO", "replication"], CONNECT).await.ok()?.pop()?;
    let id = info.lines().find_map(|line| line.strip_prefix("master_replid:"))?;
    info.contains("role:master").then(|| id.to_owned())
}

/// How a client chooses its server.
pub enum Way {
    /// It tries each host.
    Hosts,
    /// It asks these nodes, as a client of Sentinel does.
    Sentinels(Vec<String>),
    /// It stays with this instance, in that network namespace.
    Local(usize, Option<String>),
}

struct Open {
    session: Session,
    at: usize,
    id: String,
    epoch: Epoch,
}

/// A client's connection, made again as often as needed.
pub struct Link {
    servers: Arc<Servers>,
    way: Way,
    patience: Duration,
    open: Option<Open>,
    turn: usize,
}

impl Link {
    /// Connects to nothing yet.
    pub fn new(servers: Arc<Servers>, way: Way, patience: Duration) -> Self {
        Self { servers, way, patience, open: None, turn: 0 }
    }

    async fn connect(&mut self) -> Option<Open> {
        self.turn += 1;
        let (databases, turn) = (&self.servers.databases, self.turn);
        let access = databases.direct_access();
        let (at, source_namespace) = match &self.way {
            Way::Hosts => (turn % access.hosts.len(), None),
            Way::Local(at, space) => (*at, space.clone()),
            Way::Sentinels(all) => {
                let found =
                    find_primary(&all[turn % all.len()], &databases.service, &access, CONNECT);
                (found.await.ok()??, None)
            }
        };
        let mut session =
            Session::log_in(&DatabaseAccess { source_namespace, ..access }, at, CONNECT)
                .await
                .ok()?;
        let id = history(&mut session).await?;
        let epoch = self.servers.epoch(&mut session, at, &id).await?;
        Some(Open { session, at, id, epoch })
    }

    /// One attempt of [`Store::ready`].
    pub async fn probe_server(&mut self) -> bool {
        if self.open.is_none() {
            self.open = self.connect().await;
        }
        self.open.is_some()
    }
}

impl Store for Link {
    fn op(&self, f: &str) -> Op {
        let databases = &self.servers.databases;
        let path = match &self.way {
            Way::Hosts => "hosts".to_owned(),
            Way::Sentinels(_) => "sentinel".to_owned(),
            Way::Local(at, _) => format!("local/{}", databases.instances[*at].id),
        };
        Op { path, ..crate::journal::op(f, &databases.service) }
    }

    async fn ready(&mut self, running: &Running) -> bool {
        while !self.probe_server().await && running.after(ASK_AGAIN).await {}
        running.goes_on()
    }

    async fn apply(&mut self, op: Op, micros: &[Micro]) -> (Kind, Op, Vec<Value>) {
        let failed =
            |kind, op, error: Error| (kind, Op { error: error.to_string(), ..op }, Vec::new());
        let Some(mut open) = self.open.take() else { return failed(Kind::Fail, op, Error::Down) };
        let (keys, elements): (Vec<_>, Vec<_>) = micros
            .iter()
            .map(|micro| match micro {
                Micro::Read(key) => (key.to_string(), String::new()),
                Micro::Append(key, element) => (key.to_string(), element.to_string()),
            })
            .unzip();
        let rest = [vec![keys.len().to_string()], keys, vec![open.id.clone()], elements].concat();
        let words =
            Vec::from_iter(["EVAL", SCRIPT].into_iter().chain(rest.iter().map(String::as_str)));
        let at = self.servers.databases.instances[open.at].id.clone();
        let op = Op { epoch: Some(open.epoch), at, ..op };
        match open.session.run(&words, self.patience).await {
            Ok(lists) => {
                self.open = Some(open);
                (
                    Kind::Ok,
                    op,
                    lists.iter().map(|it| it.parse().expect("the script gives JSON")).collect(),
                )
            }
            // A script has no rollback, so only this error comes before each write for certain.
            Err(error) if error.code() == Some("STALE") => failed(Kind::Fail, op, error),
            Err(error) => failed(Kind::Info, op, error),
        }
    }
}

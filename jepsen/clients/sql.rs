//! Runs PostgreSQL transactions as two messages (the statements, then COMMIT), and records each
//! outcome as precisely as a client can know it. Any error before COMMIT is sent means `fail`, but
//! afterwards only a rollback by the server does, and a commit with a warning is `info` because no
//! standby confirmed it.
//!
//! Transactions use REPEATABLE READ, because at SERIALIZABLE an anomaly of PostgreSQL itself could
//! be blamed on Regent, and they never run on standbys, which show commits in a different order
//! than their primary.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use regent_checkers::{Epoch, Kind, Op};
use regent_lab::writer::DatabaseAccess;
use tokio::time::timeout;
use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow};

use crate::crew::Running;

const CONNECT: Duration = Duration::from_secs(1);
/// Each login costs the server milliseconds of hashing.
const LOGIN_AGAIN: Duration = Duration::from_millis(100);
/// How often an open session asks whether its server takes writes by now.
const ASK_AGAIN: Duration = Duration::from_millis(50);

/// What has one writer at a time: a service, or a partition.
#[derive(Clone, Debug)]
pub struct Scope {
    /// Its name.
    pub name: String,
    /// What stands before the names of its tables, such as a schema and a dot.
    pub tables: &'static str,
    /// Where a transaction reads its epoch.
    pub epochs: Epochs,
    /// The address and the name of each instance.
    pub instances: Vec<(String, String)>,
}

/// Where a transaction reads its epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Epochs {
    /// In `regent.epoch`, which needs a grant.
    Table,
    /// In the record of the partition with this value.
    Partition(u32),
    /// The timeline stands for the epoch. It rises with each grant (D9), and every role may read it.
    Timeline,
}

impl Scope {
    /// The value of the partition's column; 0 in a service without partitions.
    pub const fn part(&self) -> u32 {
        if let Epochs::Partition(value) = self.epochs { value } else { 0 }
    }

    /// A query for the epoch, the server's address, and whether this server may write.
    fn identity(&self) -> String {
        let place = "host(inet_server_addr()), NOT pg_is_in_recovery()";
        match self.epochs {
            Epochs::Table => format!(
                "SELECT incarnation, revision, {place} FROM regent.epoch ORDER BY 1 DESC, 2 DESC LIMIT 1"
            ),
            Epochs::Partition(value) => format!(
                "SELECT incarnation, revision, {place} AND is_open FROM regent.partition \
                 WHERE value = {value}"
            ),
            Epochs::Timeline => format!(
                "SELECT 0, CASE WHEN pg_is_in_recovery() THEN 0 \
                 ELSE ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int END, {place}"
            ),
        }
    }
}

/// An open session.
pub trait Session: Send + Sync {
    /// The driver's client.
    fn client(&self) -> &tokio_postgres::Client;
    /// How many warnings the server has sent.
    fn warnings(&self) -> u64;
}

impl Session for regent_lab::writer::Session {
    fn client(&self) -> &tokio_postgres::Client {
        self.client()
    }

    fn warnings(&self) -> u64 {
        self.warning_count()
    }
}

/// A login in progress. `None`: it has failed.
pub type Dialling = Pin<Box<dyn Future<Output = Option<Box<dyn Session>>> + Send>>;

/// How a client reaches the database.
#[derive(Clone)]
pub struct Way {
    /// Its name in histories.
    pub path: String,
    /// Logs in. The number rises after each session that was of no use.
    pub dial: Arc<dyn Fn(usize) -> Dialling + Send + Sync>,
    /// The one instance that it leads to. The client then keeps a session with a standby, and waits.
    pub only: Option<String>,
    /// How long the client waits for an answer.
    pub patience: Duration,
}

impl Way {
    /// The way that tries the hosts of `access` in turn.
    pub fn of(path: &str, access: DatabaseAccess, patience: Duration) -> Self {
        let dial = move |turn: usize| -> Dialling {
            let access = access.clone();
            Box::pin(async move {
                let session = access.connect_host(turn % access.hosts.len(), CONNECT).await.ok()?;
                Some(Box::new(session) as Box<dyn Session>)
            })
        };
        Self { path: path.to_owned(), dial: Arc::new(dial), only: None, patience }
    }
}

/// The end of a transaction.
pub struct Ended {
    /// Whether it was committed.
    pub kind: Kind,
    /// Where and under which epoch it ran, or why it failed.
    pub op: Op,
    /// The rows of each statement, if it was committed.
    pub rows: Vec<Vec<SimpleQueryRow>>,
}

/// A client's connection, made again as often as needed.
pub struct Link {
    way: Way,
    scope: Scope,
    session: Option<Box<dyn Session>>,
    takes_writes: bool,
    turn: usize,
}

impl Link {
    /// Connects to nothing yet.
    pub fn new(way: Way, scope: Scope) -> Self {
        Self { way, scope, session: None, takes_writes: false, turn: 0 }
    }

    /// Its scope.
    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// An operation of this client.
    pub fn op(&self, f: &str) -> Op {
        Op { path: self.way.path.clone(), ..crate::journal::op(f, &self.scope.name) }
    }

    /// Waits until it has a session with a server that takes writes. `false`: the run is over.
    pub async fn ready(&mut self, running: &Running) -> bool {
        while running.goes_on() {
            if self.probe_server().await {
                return true;
            }
            running.after(if self.session.is_some() { ASK_AGAIN } else { LOGIN_AGAIN }).await;
        }
        false
    }

    /// One attempt of [`Link::ready`].
    pub async fn probe_server(&mut self) -> bool {
        if self.session.is_some() && self.takes_writes {
            return true;
        }
        if self.session.is_none() {
            self.session = (self.way.dial)(self.turn).await;
        }
        let answer = self.ask(&self.scope.identity(), CONNECT).await;
        self.takes_writes =
            answer.as_ref().is_ok_and(|rows| self.place(rows.first()).is_some_and(|it| it.2));
        if !self.takes_writes && (answer.is_err() || self.way.only.is_none()) {
            self.leave();
        }
        self.takes_writes
    }

    fn leave(&mut self) {
        self.session = None;
        self.turn += 1;
    }

    /// The answer to [`Scope::identity`].
    fn place(&self, rows: Option<&Vec<SimpleQueryRow>>) -> Option<(Epoch, String, bool)> {
        let row = rows?.first()?;
        let epoch = Epoch(row.get(0)?.parse().ok()?, row.get(1)?.parse().ok()?);
        let known = self.scope.instances.iter().find(|(host, _)| Some(host.as_str()) == row.get(2));
        let at = self.way.only.as_ref().or(known.map(|(_, name)| name))?;
        Some((epoch, at.clone(), row.get(3)? == "t"))
    }

    /// Sends statements, and returns the rows of each.
    async fn ask(&self, sql: &str, within: Duration) -> Result<Vec<Vec<SimpleQueryRow>>, Failure> {
        let session =
            self.session.as_ref().ok_or_else(|| Failure::Unknown("no connection".into()))?;
        let messages = match timeout(within, session.client().simple_query(sql)).await {
            Ok(answer) => answer.map_err(|error| Failure::of(&error))?,
            Err(_) => return Err(Failure::Unknown(format!("no answer within {within:?}"))),
        };
        let (mut all, mut rows) = (Vec::new(), Vec::new());
        for message in messages {
            match message {
                SimpleQueryMessage::Row(row) => rows.push(row),
                SimpleQueryMessage::CommandComplete(_) => all.push(std::mem::take(&mut rows)),
                _ => {}
            }
        }
        Ok(all)
    }

    /// Runs statements in one transaction. With `anywhere` it also runs on a server that takes no writes.
    pub async fn transact(&mut self, op: Op, statements: &[String], anywhere: bool) -> Ended {
        // Two clients can wait for each other's rows, and PostgreSQL would notice only after a second.
        let sql = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ; SET LOCAL lock_timeout = '100ms'; {}; {}",
            self.scope.identity(),
            statements.join("; ")
        );
        if anywhere && self.session.is_none() {
            self.session = (self.way.dial)(self.turn).await;
        }
        let mut rows = match self.ask(&sql, self.way.patience).await {
            Ok(rows) => rows,
            Err(failure) => return self.give_up(Kind::Fail, failure, op).await,
        };
        let Some((epoch, at, _)) = self.place(rows.get(2)).filter(|place| place.2 || anywhere)
        else {
            self.takes_writes = false;
            let failure = Failure::Conflict("the server takes no writes".into());
            return self.give_up(Kind::Fail, failure, op).await;
        };
        let op = Op { epoch: Some(epoch), at, ..op };
        let warnings = |link: &Self| link.session.as_ref().map(|session| session.warnings());
        let before = warnings(self);
        match self.ask("COMMIT", self.way.patience).await {
            Ok(_) if warnings(self) == before => {
                Ended { kind: Kind::Ok, op, rows: rows.split_off(3) }
            }
            Ok(_) => {
                self.give_up(Kind::Info, Failure::Unknown("a commit with a warning".into()), op)
                    .await
            }
            Err(failure @ Failure::Conflict(_)) => self.give_up(Kind::Fail, failure, op).await,
            Err(failure) => self.give_up(Kind::Info, failure, op).await,
        }
    }

    async fn give_up(&mut self, kind: Kind, failure: Failure, op: Op) -> Ended {
        let keeps = matches!(failure, Failure::Conflict(_));
        if !keeps || self.ask("ROLLBACK", CONNECT).await.is_err() {
            self.leave();
        }
        let (Failure::Conflict(error) | Failure::Unknown(error)) = failure;
        Ended { kind, op: Op { error, ..op }, rows: Vec::new() }
    }
}

enum Failure {
    /// The server has rolled the transaction back, and the session is still good.
    Conflict(String),
    Unknown(String),
}

impl Failure {
    fn of(error: &tokio_postgres::Error) -> Self {
        let Some(said) = error.as_db_error() else { return Self::Unknown(error.to_string()) };
        let text = format!("{} ({})", said.message(), said.code().code());
        // Serialization failure, deadlock, lock timeout.
        match said.code().code() {
            "40001" | "40P01" | "55P03" => Self::Conflict(text),
            _ => Self::Unknown(text),
        }
    }
}

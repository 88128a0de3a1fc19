//! The simulated application of a lifecycle test. It has one continuous writer per partition, and
//! can run a background job alongside them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use regent_checkers::ledger::{Ledger, Write, is_harmful};
use regent_clients::sql::{Dialling, Link, Scope, Session, Way};
use regent_lab::writer::{AccessError, ClientTiming, DatabaseAccess};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::run::unix_ms;

/// The tables of the application. Only `ledger` is replicated in a pair.
pub const TABLES: &str =
    "CREATE TABLE ledger (n bigint, part int NOT NULL, note text, PRIMARY KEY (n, part));
    CREATE TABLE scratch (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, body text)";
const EVERY: Duration = Duration::from_millis(40);
const CONNECT: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(3);
const BETWEEN_CHORES: Duration = Duration::from_millis(300);

/// A task that ends with its owner.
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The writers, and what they were told.
pub struct Application {
    pub ledger: Arc<Mutex<Ledger>>,
    /// The list of hosts. A step that adds or removes an instance changes it.
    pub access: Arc<Mutex<DatabaseAccess>>,
    pub parts: Vec<u32>,
    writers: Vec<Task>,
}

impl Application {
    /// No writer runs yet.
    pub fn new(access: DatabaseAccess) -> Self {
        let access = Arc::new(Mutex::new(access));
        Self { ledger: Arc::default(), access, parts: Vec::new(), writers: Vec::new() }
    }

    /// Starts the writer of one scope.
    pub fn write(&mut self, runtime: &Handle, scope: Scope) {
        let access = self.access.clone();
        let dial = move |turn: usize| -> Dialling {
            let access = access.lock().clone();
            Box::pin(async move {
                let session = access.connect_host(turn % access.hosts.len(), CONNECT).await.ok()?;
                Some(Box::new(session) as Box<dyn Session>)
            })
        };
        let way =
            Way { path: "hosts".into(), dial: Arc::new(dial), only: None, patience: PATIENCE };
        self.parts.push(scope.part());
        self.writers.push(Task(runtime.spawn(write(Link::new(way, scope), self.ledger.clone()))));
    }

    /// The same for Valkey.
    pub fn write_to_valkey(&mut self, runtime: &Handle, scope: Scope) {
        self.parts.push(scope.part());
        let writes = super::valkey::write(self.access.clone(), scope, self.ledger.clone(), EVERY);
        self.writers.push(Task(runtime.spawn(writes)));
    }

    /// Stops the writers. A row in flight keeps an unknown outcome.
    pub fn stop(&mut self) {
        self.writers.clear();
    }
}

async fn write(mut link: Link, ledger: Arc<Mutex<Ledger>>) {
    let part = link.scope().part();
    loop {
        sleep(EVERY).await;
        if !link.probe_server().await {
            continue;
        }
        let number = {
            let writes = &mut ledger.lock().writes;
            writes.push(Write { part, begun_ms: unix_ms(), ..Write::default() });
            writes.len() - 1
        };
        let insert =
            format!("INSERT INTO ledger (n, part, note) VALUES ({number}, {part}, 'café')");
        let ended = link.transact(link.op("insert"), &[insert], false).await;
        let write = &mut ledger.lock().writes[number];
        (write.ended_ms, write.kind) = (unix_ms(), ended.kind);
        (write.at, write.error) = (ended.op.at, ended.op.error);
    }
}

/// A job of the application that repeats beside the next step.
pub struct Chore {
    /// A refusal or a wait that it causes has one of these words.
    pub words: &'static [&'static str],
    seen: Arc<Mutex<(u64, Vec<String>)>>,
    _task: Task,
}

impl Chore {
    /// Runs each of `transactions` once, and keeps each open for `hold`.
    pub fn begin(
        runtime: &Handle,
        access: DatabaseAccess,
        transactions: Vec<String>,
        hold: Duration,
        words: &'static [&'static str],
    ) -> Self {
        let seen: Arc<Mutex<(u64, Vec<String>)>> = Arc::default();
        let shared = seen.clone();
        let task = runtime.spawn(async move {
            for sql in transactions {
                let began = Instant::now();
                let once = async {
                    // A closed server refuses the login, and the job tries again.
                    let Ok((session, _)) = access.connect_writable(ClientTiming::STEADY, 0).await
                    else {
                        return Ok(());
                    };
                    session.batch_execute(&format!("BEGIN; {sql}"), 10 * PATIENCE).await?;
                    shared.lock().0 += 1;
                    sleep(hold.saturating_sub(began.elapsed())).await;
                    session.batch_execute("COMMIT", 10 * PATIENCE).await
                };
                if let Err(error @ AccessError::Postgres { .. }) = once.await {
                    shared.lock().1.push(error.to_string());
                }
                sleep(BETWEEN_CHORES).await;
            }
        });
        Self { words, seen, _task: Task(task) }
    }

    /// Whether a server has run its statements, or has refused them.
    pub fn has_run(&self) -> bool {
        let seen = self.seen.lock();
        seen.0 > 0 || !seen.1.is_empty()
    }

    /// Ends it, and returns its first error that is no lost connection.
    pub fn end(self) -> Option<String> {
        self.seen.lock().1.iter().find(|error| is_harmful(error)).cloned()
    }
}

//! The `append` workload runs transactions of one to four reads and appends on lists in PostgreSQL
//! or Valkey. Each element is unique within its list, so a read reveals the complete order of that
//! list's writes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_checkers::{Kind, Op};
use serde_json::{Value, json};

use crate::crew::Running;
use crate::journal::{Journal, Process};
use crate::sql::{Link, Scope};

/// Half of all operations go to so many lists, where transactions meet.
const HOT: usize = 8;
/// So many lists are in use. Each of them ties the writes after a role change to those before it.
const OPEN: usize = 256;
/// A list is retired after so many appends, which keeps reads short.
const LONGEST: u64 = 32;
/// Each partition has so many keys.
const KEYS: u64 = 1_000_000;
/// So many lists are read in one of the last transactions.
const BATCH: usize = 200;

/// The statement that makes the table.
pub fn table(tables: &str) -> String {
    format!(
        "CREATE TABLE {tables}lists (k bigint, part int NOT NULL, v int[], PRIMARY KEY (k, part))"
    )
}

/// One statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Micro {
    /// Of this key.
    Read(u64),
    /// To this key, this element.
    Append(u64, u64),
}

/// A client's connection to the database with the lists.
pub trait Store: Send {
    /// An operation of this client.
    fn op(&self, f: &str) -> Op;

    /// Waits for a server that takes writes. `false`: the run is over.
    fn ready(&mut self, running: &Running) -> impl Future<Output = bool> + Send;

    /// Runs one transaction. After a commit, the list has the result of each statement.
    fn apply(
        &mut self,
        op: Op,
        micros: &[Micro],
    ) -> impl Future<Output = (Kind, Op, Vec<Value>)> + Send;
}

impl Store for Link {
    fn op(&self, f: &str) -> Op {
        Link::op(self, f)
    }

    async fn ready(&mut self, running: &Running) -> bool {
        Link::ready(self, running).await
    }

    async fn apply(&mut self, op: Op, micros: &[Micro]) -> (Kind, Op, Vec<Value>) {
        let statements = Vec::from_iter(micros.iter().map(|it| statement(self.scope(), *it)));
        let anywhere = op.last;
        let ended = self.transact(op, &statements, anywhere).await;
        let lists = ended.rows.iter().map(|rows| {
            let text = rows.first().and_then(|row| row.get(0));
            text.map_or(Value::Null, |text| serde_json::from_str(text).expect("to_json gives JSON"))
        });
        (ended.kind, ended.op, lists.collect())
    }
}

/// The lists of one scope. Clones share them.
#[derive(Clone, Debug)]
pub struct Lists(Arc<Mutex<Keys>>);

#[derive(Debug)]
struct Keys {
    /// Key, and the last element that was given out.
    open: Vec<(u64, u64)>,
    /// All keys so far.
    all: std::ops::Range<u64>,
}

impl Lists {
    /// No list has an element yet.
    pub fn of(scope: &Scope) -> Self {
        let first = u64::from(scope.part()) * KEYS;
        let all = first..first + OPEN as u64;
        Self(Arc::new(Mutex::new(Keys { open: all.clone().map(|key| (key, 0)).collect(), all })))
    }

    fn next(&self) -> Micro {
        let mut keys = self.0.lock();
        let at = rand::random_range(0..if rand::random() { HOT } else { OPEN });
        if rand::random_bool(0.4) {
            return Micro::Read(keys.open[at].0);
        }
        if keys.open[at].1 == LONGEST {
            keys.open[at] = (keys.all.end, 0);
            keys.all.end += 1;
        }
        keys.open[at].1 += 1;
        Micro::Append(keys.open[at].0, keys.open[at].1)
    }
}

fn statement(scope: &Scope, micro: Micro) -> String {
    let (tables, part) = (scope.tables, scope.part());
    match micro {
        Micro::Read(key) => {
            format!("SELECT to_json(v) FROM {tables}lists WHERE k = {key} AND part = {part}")
        }
        Micro::Append(key, element) => format!(
            "INSERT INTO {tables}lists AS l VALUES ({key}, {part}, '{{{element}}}') \
             ON CONFLICT (k, part) DO UPDATE SET v = l.v || {element}"
        ),
    }
}

fn value(micros: &[Micro], read: impl Fn(usize) -> Value) -> Value {
    let one = |(at, micro): (usize, &Micro)| match *micro {
        Micro::Read(key) => json!(["r", key, read(at)]),
        Micro::Append(key, element) => json!(["append", key, element]),
    };
    micros.iter().enumerate().map(one).collect()
}

async fn transact(
    link: &mut impl Store,
    process: &mut Process,
    micros: &[Micro],
    last: bool,
) -> bool {
    let op = Op { value: value(micros, |_| Value::Null), last, ..link.op("txn") };
    process.invoke(&op);
    let (kind, mut op, lists) = link.apply(op, micros).await;
    if kind == Kind::Ok {
        op.value = value(micros, |at| lists[at].clone());
    }
    process.end(kind, op);
    kind == Kind::Ok
}

/// One client, with about `every` between its transactions.
pub async fn run(
    mut link: impl Store,
    lists: Lists,
    every: Duration,
    journal: Journal,
    running: Running,
) {
    let mut process = journal.process();
    let mut ticker = running.ticker(every);
    while ticker.next().await && link.ready(&running).await {
        let micros: Vec<Micro> = (0..rand::random_range(1..=4)).map(|_| lists.next()).collect();
        transact(&mut link, &mut process, &micros, false).await;
    }
}

/// Reads all lists, after all writers have ended. `false`: a read has failed.
pub async fn read_all(mut link: impl Store, lists: &Lists, journal: &Journal) -> bool {
    let mut process = journal.process();
    let reads: Vec<Micro> = lists.0.lock().all.clone().map(Micro::Read).collect();
    for batch in reads.chunks(BATCH) {
        if !transact(&mut link, &mut process, batch, true).await {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_element_is_given_twice_and_no_list_grows_without_end() {
        let lists = Lists::of(&Scope {
            name: "s".into(),
            tables: "",
            epochs: crate::sql::Epochs::Partition(2),
            instances: Vec::new(),
        });
        let mut given = BTreeSet::new();
        for _ in 0..20_000 {
            if let Micro::Append(key, element) = lists.next() {
                assert!(given.insert((key, element)) && element <= LONGEST);
                assert!(lists.0.lock().all.contains(&key) && key / KEYS == 2);
            }
        }
        assert!(lists.0.lock().all.end > 2 * KEYS + OPEN as u64, "no list was retired");
    }
}

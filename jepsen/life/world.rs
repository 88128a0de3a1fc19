//! The context available to each step of a lifecycle test: the test cluster, the application, and
//! what the test has done so far. The methods here only inspect the cluster, and query PostgreSQL
//! directly wherever possible.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use regent_checkers::ledger::Shown;
use regent_lab::databases::{ADMIN_ROLE, LabInstance};
use regent_lab::writer::{DatabaseAccess, Session};
use regent_report::life::{Condition, Layout, Origin, Shape, Wrong};
use tokio_postgres::SimpleQueryMessage;

use super::application::{Application, Chore};
use crate::error::{Doing as _, Error, Result};
use crate::stage::Stage;

/// The lease of each life's primary. The default of 3 s would lapse when lives share two cores.
pub const TTL_MS: u64 = 6_000;
const LOGIN: Duration = Duration::from_secs(2);
const STATEMENT: Duration = Duration::from_secs(15);

/// Why a step has ended early.
pub enum Stop {
    /// A command has ended with this text and an exit code other than 0.
    Refused(String),
    /// The step has nothing to work on.
    Skipped(&'static str),
    /// A judge has found this under this rule, and the life cannot go on.
    Wrong(&'static str, String),
    Broken(Error),
}

/// The result of a step, or of a part of one.
pub type Done<T = ()> = std::result::Result<T, Stop>;

impl<E: Into<Error>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Broken(error.into())
    }
}

/// A condition in force.
pub struct Lasting {
    pub condition: Condition,
    /// Its machine, or the number of its window.
    pub on: String,
    /// Its thread, if it has one, ends when this is dropped.
    pub _keeps: Option<std::sync::mpsc::Sender<()>>,
}

/// What is known about the step in progress.
#[derive(Default)]
pub struct Current {
    /// The step with its conditions, or the question at the end.
    pub name: String,
    /// The step itself makes statements of the application fail.
    pub causes_errors: bool,
    /// The manual names a refusal for this case, with one of these words.
    pub may_refuse: &'static [&'static str],
    /// The step answers approval requests itself.
    pub answers: bool,
    /// What Regent has predicted for it.
    pub prediction: Option<Prediction>,
}

/// What Regent has predicted for the step in progress.
#[derive(Debug)]
pub struct Prediction {
    /// The command and its answer.
    pub text: String,
    /// `None`: it has not promised that writes return.
    pub pause_ms: Option<u64>,
}

/// One life in progress.
pub struct World<'s> {
    pub stage: &'s Stage,
    pub shape: Shape,
    /// The service that the steps work on.
    pub service: String,
    /// Its declared instances.
    pub members: Vec<String>,
    /// The program that the operator runs.
    pub cli: PathBuf,
    /// The programs of the newest minor version of the older PostgreSQL.
    pub newer_minor: Option<PathBuf>,
    pub application: Application,
    pub chore: Option<Chore>,
    pub lasting: Vec<Lasting>,
    /// Each condition that has ended, and until when it may have effects.
    pub ended: Vec<(Instant, Condition)>,
    pub current: Current,
    /// Machines that no unit starts now.
    pub off: BTreeSet<String>,
    /// The moment of the data that the last cutover has kept.
    pub kept_ms: Option<u64>,
    /// Times to which no restore aims: no backup leads there, or the database had a mistake then.
    pub unfit: Vec<(u64, u64)>,
    /// The answers of `status` that no judge has seen yet.
    pub shown: Vec<Shown>,
    /// The judges have seen the application up to here.
    pub judged_ms: u64,
    pub found: Vec<Wrong>,
    pub story: Story,
    pub tended: Instant,
}

/// The file `story.txt` of a run: each step, each command with its output, and each finding.
pub struct Story {
    pub file: File,
    pub began: Instant,
    /// Steps and findings go to the terminal too.
    pub is_loud: bool,
}

impl Story {
    /// Writes a detail.
    pub fn note(&self, text: &str) {
        let (seconds, now) = (self.began.elapsed().as_secs_f32(), jiff::Timestamp::now());
        // A full disk shows in the record of the life, which is written last.
        let _ = writeln!(
            &self.file,
            "{seconds:6.1} {now:.3} {}",
            text.trim_end().replace('\n', "\n       ")
        );
    }

    /// Writes a step or a finding.
    pub fn tell(&self, text: &str) {
        self.note(&format!("== {text}"));
        if self.is_loud {
            eprintln!("{:>4} s  {text}", self.began.elapsed().as_secs());
        }
    }
}

impl World<'_> {
    /// Records a finding after which the life can go on.
    pub fn object(&mut self, rule: &str, text: String) {
        self.story.tell(&format!("WRONG ({rule}): {text}"));
        let text = text.replace(&self.stage.base.display().to_string(), "LAB");
        self.found.push(Wrong { rule: rule.to_owned(), at: self.current.name.clone(), text });
    }

    pub fn instance(&self, name: &str) -> Result<LabInstance> {
        self.stage.instance(name).doing(format!("find the instance {name}"))
    }

    /// The name of the cluster's first superuser.
    pub fn superuser(&self) -> &'static str {
        if self.shape.origin == Origin::Foreign { "dba" } else { "postgres" }
    }

    /// The first column of each row, as a superuser in the application's database.
    pub fn sql(&self, instance: &str, text: &str) -> Result<Vec<String>> {
        self.sql_as(ADMIN_ROLE, regent_lab::databases::APP_ROLE_AND_DATABASE, instance, text)
    }

    /// A session, which ends when it is dropped.
    pub fn log_in(&self, user: &str, database: &str, on: &str) -> Result<Session> {
        let instance = self.instance(on)?;
        let access = DatabaseAccess {
            hosts: vec![(instance.host, instance.port)],
            user: user.to_owned(),
            dbname: database.to_owned(),
            ..self.application.access.lock().clone()
        };
        Ok(self.stage.runtime.block_on(access.connect_host(0, LOGIN))?)
    }

    pub fn sql_as(&self, user: &str, database: &str, on: &str, text: &str) -> Result<Vec<String>> {
        let session = self.log_in(user, database, on).doing(format!("ask {on} `{text}`"))?;
        let ask = async {
            let messages =
                tokio::time::timeout(STATEMENT, session.client().simple_query(text)).await??;
            let first = |message: &SimpleQueryMessage| match message {
                SimpleQueryMessage::Row(row) => Some(row.get(0).unwrap_or_default().to_owned()),
                _ => None,
            };
            Ok::<_, Error>(messages.iter().filter_map(first).collect())
        };
        self.stage.runtime.block_on(ask).doing(format!("ask {on} `{text}`"))
    }

    /// The one value of a query; `None` if the instance does not answer.
    pub fn value(&self, instance: &str, text: &str) -> Option<String> {
        self.sql(instance, text).ok()?.pop()
    }

    /// The reply of a Valkey server to the application.
    pub fn valkey(&self, on: &str, words: &[&str]) -> Result<Vec<String>> {
        let LabInstance { host, port, .. } = self.instance(on)?;
        let access =
            DatabaseAccess { hosts: vec![(host, port)], ..self.application.access.lock().clone() };
        self.stage.runtime.block_on(super::valkey::ask(&access, words))
    }

    fn info(&self, on: &str) -> String {
        self.valkey(on, &["INFO"]).unwrap_or_default().concat()
    }

    /// A text that changes with each start of an instance's server; `None` if the server does not answer.
    pub fn start_of(&self, name: &str) -> Option<String> {
        if self.shape.is_valkey() {
            return self.info(name).lines().find(|it| it.starts_with("run_id:")).map(str::to_owned);
        }
        self.value(name, "SELECT pg_postmaster_start_time()")
    }

    /// The instances of the service that let clients in and are no standbys.
    pub fn primaries(&self) -> Vec<String> {
        let leads = |name: &&String| match self.shape.is_valkey() {
            true => self.info(name).contains("role:master"),
            false => self.value(name, "SELECT pg_is_in_recovery()").as_deref() == Some("f"),
        };
        self.members.iter().filter(leads).cloned().collect()
    }

    pub fn primary(&self) -> Result<String> {
        crate::stage::retry(STATEMENT, || self.primaries().pop().doing("find the primary"))
    }

    pub fn is_under(&self, condition: Condition) -> bool {
        self.lasting.iter().any(|lasting| lasting.condition == condition)
    }

    /// The instances that no condition impairs.
    pub fn sound(&self) -> Vec<String> {
        let is_hit = |name: &String| {
            self.lasting
                .iter()
                .any(|lasting| lasting.condition.takes_spare() && lasting.on == *name)
        };
        self.members.iter().filter(|name| !is_hit(name)).cloned().collect()
    }

    /// One of the standbys whose host runs.
    pub fn standby(&self, pick: u64) -> Done<String> {
        let primary = self.primary()?;
        let mut standbys = self.members.clone();
        standbys.retain(|name| *name != primary && !self.off.contains(name));
        choose(&standbys, pick).ok_or(Stop::Skipped("no standby runs"))
    }

    /// The instances whose host runs.
    pub fn running(&self) -> Vec<String> {
        self.members.iter().filter(|name| !self.off.contains(*name)).cloned().collect()
    }

    /// The instances that stream from this relay, as the relay sees it.
    pub fn behind(&self, relay: &str) -> Vec<String> {
        let query = "SELECT split_part(application_name, ':', 3) FROM pg_stat_replication
            WHERE state = 'streaming' AND pg_is_in_recovery()";
        let names = self.sql(relay, query).unwrap_or_default();
        names.into_iter().filter(|name| self.members.contains(name)).collect()
    }

    /// The instances that stream from the primary or from one of its relays, as their upstream sees it.
    pub fn streaming(&self) -> Vec<String> {
        if self.shape.is_valkey() {
            let info = self.primaries().pop().map(|it| self.info(&it)).unwrap_or_default();
            let is_online = |name: &&String| {
                info.lines().any(|it| it.contains(&format!("ip={name}.")) && it.contains("=online"))
            };
            return self.members.iter().filter(is_online).cloned().collect();
        }
        let query = "SELECT split_part(application_name, ':', 1) FROM pg_stat_replication
            WHERE state = 'streaming'";
        let names = self.primaries().pop().and_then(|primary| self.sql(&primary, query).ok());
        let mut all = BTreeSet::from_iter(names.into_iter().flatten());
        all.retain(|name| self.members.contains(name));
        if self.shape.layout == Layout::Regions {
            all.extend(Vec::from_iter(all.iter().flat_map(|relay| self.behind(relay))));
        }
        Vec::from_iter(all)
    }
}

/// One of `all`, by a step's `pick`.
pub fn choose<T: Clone>(all: &[T], pick: u64) -> Option<T> {
    all.get(pick as usize % all.len().max(1)).cloned()
}

/// The elements of a JSON array; none for another value.
pub fn each(list: &serde_json::Value) -> impl DoubleEndedIterator<Item = &serde_json::Value> {
    list.as_array().into_iter().flatten()
}

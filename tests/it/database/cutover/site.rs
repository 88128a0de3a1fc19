//! A test cluster whose agents have a backup program and the binaries of a newer PostgreSQL
//! version, with helpers to run commands as a DBA would.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{SERVICE_NAME, start_agent};
use serde_json::Value;
use tokio_postgres::{NoTls, SimpleQueryMessage};

use crate::cluster::{PATIENCE, REGENT, until};
use crate::database::rig::Rig;
use crate::database::timeouts::patience;

const HOOK: &str = include_str!("../../../../deploy/hooks/pgbackrest");

pub struct Site {
    pub rig: Rig,
}

/// The programs of a version; `None` after a note that they cannot be had.
pub fn programs(version: &str) -> Option<String> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/other-postgres");
    // The script installs a missing version, and another lab must not see that installation half-way.
    let lock = concat!(env!("CARGO_TARGET_TMPDIR"), "/other-postgres.lock");
    let lock = fs::File::create(lock).unwrap();
    lock.lock().unwrap();
    let out = Command::new(script).arg(version).output().unwrap();
    eprint!("{}", String::from_utf8_lossy(&out.stderr));
    out.status.success().then(|| String::from_utf8(out.stdout).unwrap().trim().to_owned())
}

pub fn said(out: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&out.stdout), String::from_utf8_lossy(&out.stderr))
}

#[track_caller]
pub fn well(out: &Output) -> String {
    assert!(out.status.success(), "{}", said(out));
    said(out)
}

#[track_caller]
pub fn refused(out: &Output, why: &str) {
    assert!(out.status.code() == Some(1) && said(out).contains(why), "not {why:?}: {}", said(out));
}

/// Makes `path` belong to the owner of `like`.
pub fn give(path: &Path, like: &Path) {
    let meta = fs::metadata(like).unwrap();
    chown(path, Some(meta.uid()), Some(meta.gid())).unwrap();
}

impl Site {
    /// `change` gets the text of each agent's file, with the directory of its instance.
    pub async fn up(
        what: &str,
        mode: ReplicationMode,
        change: impl Fn(String, &Path) -> String,
    ) -> Self {
        Self::up_from(what, REGENT.as_ref(), mode, change).await
    }

    /// The same, from the file `binary`, which the test may replace.
    pub async fn up_from(
        what: &str,
        binary: &Path,
        mode: ReplicationMode,
        change: impl Fn(String, &Path) -> String,
    ) -> Self {
        let (mut rig, _) = Rig::laid_out_from(what, binary, mode).await;
        let (instances, store) = (rig.instances().to_vec(), rig.dir().join("store"));
        fs::create_dir(&store).unwrap();
        give(&store, &instances[0].dir);
        fs::write(store.join("pgbackrest"), HOOK).unwrap();
        fs::set_permissions(store.join("pgbackrest"), fs::Permissions::from_mode(0o755)).unwrap();
        let at = store.display();
        let conf = format!(
            "[global]\nrepo1-path={at}/repo\nlock-path={at}\nlog-level-file=off\n\
             repo1-retention-full=9\ncompress-type=lz4\nrepo1-bundle=y\n"
        );
        fs::write(store.join("conf"), conf).unwrap();
        for one in &instances {
            let more = format!(
                "[backup]\nprogram = {}\n[postgres]\nsocket_dir = {:?}\nwal_level = \"logical\"\n\
                 wal_keep_mib = 16\n\
                 client_hba = [\"local all postgres trust\", \"host all all all scram-sha-256\"]\n",
                program(&store),
                one.dir
            );
            let text =
                fs::read_to_string(one.config_file()).unwrap().replace("[postgres]\n", &more);
            fs::write(one.config_file(), change(text, &one.dir)).unwrap();
        }
        let (lab, secret) = (rig.cluster.lab.databases.clone().unwrap(), store.join("password"));
        fs::write(&secret, &lab.password).unwrap();
        let mut init = Command::new(binary);
        init.args(["agent", "init", "--app-user", &lab.user, "--app-database", &lab.dbname]);
        well(
            &init
                .arg("--app-password-file")
                .arg(&secret)
                .arg("--config")
                .arg(instances[0].config_file())
                .output()
                .unwrap(),
        );
        for (at, one) in instances.iter().enumerate() {
            if at > 0 {
                fs::copy(instances[0].passfile(), one.passfile()).unwrap();
                give(&one.passfile(), &one.dir);
            }
            start_agent(&mut rig.cluster.lab, at).unwrap();
        }
        rig.redundant().await;
        Self { rig }
    }

    pub fn store(&self) -> PathBuf {
        self.rig.dir().join("store")
    }

    /// `regent database VERB orders ...`; the words are split at blanks.
    pub fn database(&self, verb: &str, words: &str) -> Output {
        let words: Vec<_> =
            ["database", verb, SERVICE_NAME].into_iter().chain(words.split_whitespace()).collect();
        tokio::task::block_in_place(|| self.rig.cluster.verb(&words))
    }

    pub fn cutover(&self) -> Value {
        self.rig.cluster.json(&["database", "show", SERVICE_NAME])
    }

    /// `regent agent backup` on the host of an instance.
    pub fn backup(&self, at: usize, words: &[&str]) -> Output {
        let mut command = Command::new(REGENT);
        command
            .args(["agent", "backup", "--config"])
            .arg(self.rig.instances()[at].config_file())
            .args(words);
        tokio::task::block_in_place(|| {
            let out = command.output().unwrap();
            // The end of a backup is rounded up to a second, and a restore refuses any moment before it.
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
            if words.is_empty() {
                std::thread::sleep(Duration::from_millis(u64::from(1_000 - now.subsec_millis())));
            }
            out
        })
    }

    /// Runs SQL as the superuser in the application's database, and returns the last value.
    pub async fn sql(&self, at: usize, sql: &str) -> String {
        let one = &self.rig.instances()[at];
        ask(&one.dir, one.port, sql).await
    }

    /// The server's time, as `--to` takes it. A restore to it needs a later commit.
    pub async fn moment(&self, at: usize) -> String {
        let now =
            "to_char(clock_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.MS\"Z\"')";
        self.sql(at, "SELECT pg_sleep(0.01)").await;
        let moment = self.sql(at, &format!("SELECT {now}")).await;
        self.sql(at, "SELECT pg_sleep(0.01)").await;
        moment
    }

    /// Switches over from the instance `at` to the next one, and returns that.
    pub async fn switch_over(&self, at: usize) -> usize {
        let to = self.rig.name((at + 1) % 3);
        let words =
            ["switchover", SERVICE_NAME, "--to", to.as_str(), "--reason", "planned", "--wait"];
        well(&tokio::task::block_in_place(|| self.rig.cluster.verb(&words)));
        self.rig.redundant().await
    }

    /// Kills the host of the primary `at`, and starts it again when another instance has the role.
    pub async fn fail_over(&mut self, at: usize) {
        self.rig.kill_host(at);
        let is_moved =
            async || ![self.rig.name(at).as_str(), ""].contains(&&*self.rig.role().await.holder);
        until("another primary", is_moved).await;
        self.rig.heal().await;
    }

    /// Whether the positions rise in the history file of the primary's timeline.
    pub async fn has_rising_history(&self, primary: usize) -> bool {
        let sql = "SELECT array_agg(at ORDER BY n) = array_agg(at ORDER BY at)
            FROM regexp_split_to_table(pg_read_file('pg_wal/'
                || left(pg_walfile_name(pg_current_wal_lsn()), 8) || '.history'), '\n')
              WITH ORDINALITY AS lines(line, n), CAST(nullif(split_part(line, E'\t', 2), '') AS pg_lsn) at
            WHERE line <> ''";
        self.sql(primary, sql).await == "t"
    }

    /// The major version of each instance.
    pub async fn versions(&self) -> Vec<String> {
        let mut all = Vec::new();
        for at in 0..3 {
            all.push(
                self.sql(at, "SELECT current_setting('server_version_num')::int / 10000").await,
            );
        }
        all
    }

    /// The directories beside the data of all instances whose names have `part`.
    pub fn dirs(&self, part: &str) -> usize {
        let all = self.rig.instances().iter().flat_map(|one| fs::read_dir(&one.dir).unwrap());
        all.filter(|it| it.as_ref().unwrap().file_name().to_string_lossy().contains(part)).count()
    }
}

/// The value of `backup.program`: pgBackRest, unless a lab has written another one into the store.
pub fn program(store: &Path) -> String {
    let usual = format!("[\"{0}/pgbackrest\", \"--config={0}/conf\"]", store.display());
    fs::read_to_string(store.join("program")).unwrap_or(usual)
}

/// As [`Site::sql`], at the socket in `dir`. It waits until the server lets clients in.
pub async fn ask(dir: &Path, port: u16, sql: &str) -> String {
    ask_as("postgres", dir, port, sql).await
}

/// The same as another role.
pub async fn ask_as(user: &str, dir: &Path, port: u16, sql: &str) -> String {
    let mut config = tokio_postgres::Config::new();
    config.host_path(dir).port(port).user(user).dbname("app");
    let deadline = Instant::now() + patience(PATIENCE);
    loop {
        match config.connect(NoTls).await {
            Ok((client, connection)) => {
                tokio::spawn(connection);
                let all = client
                    .simple_query(sql)
                    .await
                    .unwrap_or_else(|error| panic!("{sql}: {error:?}"));
                let value = |it: &SimpleQueryMessage| match it {
                    SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
                    _ => None,
                };
                return all.iter().rev().find_map(value).unwrap_or_default();
            }
            Err(error) => assert!(Instant::now() < deadline, "{sql}: {error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// An agent's file without its table `[backup]`.
pub fn without_archive(text: &str) -> String {
    let is_kept = |line: &&str| *line != "[backup]" && !line.starts_with("program");
    text.lines().filter(is_kept).map(|line| format!("{line}\n")).collect()
}

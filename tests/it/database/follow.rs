//! Tests a service that replicates from two external servers, which Regent does not manage, and
//! then takes over from them (docs/follow.md).

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use regent_core::spec::{ExternalPrimaryPolicy, ReplicationMode};
use regent_lab::databases::{LabInstance, Prerequisites, start_agent};
use regent_lab::writer::DatabaseAccess;

use super::adopt::{Plain, give};
use super::load::Load;
use super::rig::Rig;
use super::timeouts::patience_option;
use crate::cluster::{REGENT, until, within};

const LONG: Duration = Duration::from_secs(60);

/// The source: a primary and its standby, with another superuser than `postgres`.
struct Source<'g> {
    servers: [Plain<'g>; 2],
    ports: [u16; 2],
}

impl<'g> Source<'g> {
    fn up(rig: &Rig, ground: &'g Prerequisites, method: &str) -> Self {
        let ports: [u16; 2] = regent_lab::ports::find_free(2).unwrap().try_into().unwrap();
        let servers = ["old1", "old2"].map(|name| {
            let dir = rig.dir().join(name);
            std::fs::create_dir(&dir).unwrap();
            give(ground, &dir);
            Plain::new(ground, &LabInstance { dir, ..rig.instances()[0].clone() })
        });
        let (it, password) = (Self { servers, ports }, &rig.access.password);
        let [first, second] = &it.servers;
        let data = it.servers.each_ref().map(|it| it.data.to_str().unwrap());
        first
            .done("initdb", &["-k", "-U", "boss", "--wal-segsize=1", "-A", "trust", "-D", data[0]]);
        let rules = format!(
            "local all,replication all trust\nhost all,replication all 127.0.0.1/32 {method}"
        );
        std::fs::write(first.data.join("pg_hba.conf"), rules).unwrap();
        // As Patroni writes them, with paths of the source's own host.
        let own = |at: usize| {
            let (dir, port) = (data[at], ports[at]);
            format!(
                "port = {port}\ndata_directory = '{dir}'\nident_file = '{dir}/pg_ident.conf'\nwork_mem = '7MB'
                 archive_mode = always\narchive_command = 'pwd >>{dir}.archived'
                 wal_keep_size = 64MB"
            )
        };
        first.append("postgresql.conf", &own(0));
        first.start();
        let hash = format!("SET password_encryption = '{method}'");
        it.sql(0, &format!("{hash}\n CREATE ROLE copy LOGIN REPLICATION PASSWORD '{password}'"));
        let hash = "SET password_encryption = 'scram-sha-256'";
        it.sql(0, &format!("{hash}\n CREATE ROLE app LOGIN PASSWORD '{password}'"));
        it.sql(0, "CREATE DATABASE app OWNER app");
        let space = first.data.with_extension("space");
        std::fs::create_dir(&space).unwrap();
        give(ground, &space);
        it.sql(0, &format!("CREATE TABLESPACE fast LOCATION '{}'", space.display()));
        let moved = format!("-T{}={}.space", space.display(), data[1]);
        let (home, port) = (first.data.parent().unwrap().to_str().unwrap(), ports[0].to_string());
        second.done(
            "pg_basebackup",
            &["-R", &moved, "-c", "fast", "-h", home, "-p", &port, "-U", "boss", "-D", data[1]],
        );
        second.append("postgresql.conf", &own(1));
        second.start();
        it
    }

    fn sql(&self, at: usize, text: &str) -> String {
        sql(&self.servers[at], self.servers[at].data.parent().unwrap(), self.ports[at], text)
            .unwrap()
    }

    fn ctl(&self, at: usize, words: &[&str]) {
        let server = &self.servers[at];
        server.done("pg_ctl", &[words, &["-D", server.data.to_str().unwrap()]].concat());
    }

    /// Declares the service, and starts its agents, as the manual says.
    async fn follow(&self, rig: &mut Rig, ground: &Prerequisites, slot_prefix: &str) {
        let hosts = Vec::from(self.ports.map(|port| format!("127.0.0.1:{port}")));
        let [user, superuser, slot_prefix, ca] =
            ["copy", "boss", slot_prefix, ""].map(str::to_owned);
        rig.declare(|it| {
            it.follow =
                Some(Box::new(ExternalPrimaryPolicy { hosts, user, superuser, slot_prefix, ca }))
        })
        .await;
        let (instances, secret) = (rig.instances().to_vec(), rig.dir().join("secret"));
        std::fs::write(&secret, &rig.access.password).unwrap();
        let mut init = Command::new(REGENT);
        init.args(["agent", "init", "--follow-user", "copy", "--follow-password-file"]).arg(secret);
        assert!(init.arg("--config").arg(instances[0].config_file()).status().unwrap().success());
        for (at, one) in instances.iter().enumerate() {
            let (dir, spaces) =
                (one.dir.display(), self.servers.each_ref().map(|it| it.data.display()));
            let socket = format!(
                "[postgres]\nsocket_dir = '{dir}'\n\
                 tablespaces = {{ '{}.space' = '{dir}/first', '{}.space' = '{dir}/second' }}\n",
                spaces[0], spaces[1]
            );
            let config = std::fs::read_to_string(one.config_file())
                .unwrap()
                .replace("[postgres]\n", &socket);
            std::fs::write(one.config_file(), config).unwrap();
            if at > 0 {
                std::fs::copy(instances[0].passfile(), one.passfile()).unwrap();
                give(ground, &one.passfile());
            }
            start_agent(&mut rig.cluster.lab, at).unwrap();
        }
    }

    /// Waits until these instances let the application read a table that the source makes now.
    async fn reaches(&self, at: usize, rig: &Rig, instances: &[usize]) {
        let table = format!("mark_{}", self.sql(at, "SELECT txid_current()"));
        self.sql(
            at,
            &format!("\\c app\n CREATE TABLE {table} (); ALTER TABLE {table} OWNER TO app"),
        );
        for one in instances {
            let DatabaseAccess { hosts, password, .. } = &rig.access;
            let dsn = format!("host=127.0.0.1 port={} user=app password={password}", hosts[*one].1);
            let reads = || {
                self.servers[0]
                    .run("psql", &["-X", &dsn, "-c", &format!("TABLE {table}")])
                    .status
                    .success()
            };
            within(LONG, "the table on the copy", async || reads()).await;
        }
    }
}

/// The superuser's statements over a socket.
fn sql(server: &Plain<'_>, socket: &Path, port: u16, text: &str) -> Option<String> {
    let dsn = format!("host={} port={port} user=boss dbname=postgres", socket.display());
    let mut words = vec!["-XAtq", "-v", "ON_ERROR_STOP=1", &dsn];
    words.extend(text.lines().flat_map(|line| ["-c", line]));
    let out = server.run("psql", &words);
    out.status.success().then(|| String::from_utf8_lossy(&out.stdout).trim().to_owned())
}

fn said(rig: &Rig, words: &[&str]) -> (bool, String) {
    let out = rig.cluster.verb(words);
    (out.status.success(), String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned())
}

fn vote(rig: &Rig, verb: &str, id: u64) {
    let out = rig.cluster.verb_as("admin", &[verb, "orders", &id.to_string(), "--reason", "test"]);
    assert!(out.status.success(), "{out:?}");
}

const TAKEOVER: [&str; 4] = ["takeover", "orders", "--reason", "test"];

#[tokio::test(flavor = "multi_thread")]
async fn a_service_follows_a_switchover_of_its_source_and_takes_over_beside_a_dead_instance() {
    let (mut rig, ground) = Rig::laid_out("follow", ReplicationMode::Quorum).await;
    let source = Source::up(&rig, &ground, "scram-sha-256");
    source.follow(&mut rig, &ground, "").await;
    let own = rig.access.hosts.len();
    rig.access.hosts.extend(source.ports.map(|port| ("127.0.0.1".to_owned(), port)));
    let load = Load::start(&rig).await;
    assert!(said(&rig, &["wait", "orders"]).0);
    source.reaches(0, &rig, &[0, 1, 2]).await;
    until("a status without a problem", async || said(&rig, &["status", "orders", "--check"]).0)
        .await;
    let status = said(&rig, &["status", "orders"]).1;
    assert!(
        status.contains("replicates from an external primary") && status.contains("streaming"),
        "{status}"
    );

    let work = |words: &[&str]| {
        let (is_done, why) = said(&rig, &[words, &["--reason", "test"]].concat());
        assert!(is_done, "{why}");
    };
    let started = || {
        let ask = |one: &LabInstance| {
            sql(&source.servers[0], &one.dir, one.port, "SELECT pg_postmaster_start_time()")
        };
        Vec::from_iter(rig.instances().iter().map(|one| ask(one).unwrap()))
    };
    let before = started();
    work(&["reload", "orders"]);
    work(&["restart", "orders"]);
    assert!(started().iter().zip(&before).all(|(now, was)| now > was));
    // A second clone meets the directory of the tablespace.
    work(&["reinit", "orders", "pg3", "--yes"]);
    source.reaches(0, &rig, &[0, 1, 2]).await;

    rig.kill_host(0);
    source.ctl(0, &["stop"]);
    source.ctl(1, &["promote"]);
    source.reaches(1, &rig, &[1, 2]).await;
    let traces = "SELECT (SELECT count(*) FROM pg_roles WHERE rolname ~ 'regent') \
        + count(*) FROM pg_replication_slots";
    assert_eq!(source.sql(1, traces), "0");

    let asked = rig.cluster.json(&[&TAKEOVER[..], &["--prepare"]].concat());
    let (is_shown, request) = said(&rig, &["approvals", "show", "orders"]);
    assert!(is_shown && request.contains("may promote a standby"), "{request}");
    vote(&rig, "approve", asked["approval"].as_u64().unwrap());
    let (is_done, why) = said(&rig, &TAKEOVER);
    assert!(!is_done && why.contains("still accepts writes: stop"), "{why}");
    load.progress(100).await;
    source.ctl(1, &["stop"]);
    let stopped = Instant::now();
    let (is_done, why) = said(&rig, &TAKEOVER);
    assert!(is_done, "{why}");
    let resumed = load.resumed(stopped, None).await;
    eprintln!("writes paused for {:?} after the source's stop", resumed.done - stopped);
    assert!(resumed.host < own && resumed.done - stopped < Duration::from_secs(5));

    // The instance that was away still has the source's roles only.
    assert_eq!(rig.heal().await, resumed.host);
    for one in rig.instances() {
        until("the end of the superuser's login", async || {
            let log_in = sql(&source.servers[0], &one.dir, one.port, "SELECT 1");
            log_in.is_none() && !one.state_dir().join("engine/outside").exists()
        })
        .await;
    }
    let archivers =
        std::fs::read_to_string(source.servers[0].data.with_extension("archived")).unwrap();
    assert!(archivers.lines().all(|dir| dir.contains("/old1/")), "{archivers}");
    let fault = Instant::now();
    rig.kill_host(resumed.host);
    let new = load.resumed(fault, Some(resumed.host)).await.host;
    let session = rig.access.connect_host_if_writable(new, Duration::from_secs(5)).await.unwrap();
    let facts =
        "SELECT concat(current_setting('work_mem'), current_setting('archive_mode'), count(*))
        FROM pg_stat_activity WHERE usename = 'boss' AND application_name = 'regent'";
    assert_eq!(session.client().query_one(facts, &[]).await.unwrap().get::<_, &str>(0), "7MBoff0");
    rig.heal().await;
    rig.access.hosts.truncate(own);
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_spares_its_source_outlasts_its_losses_and_shows_the_loss_after_a_crash() {
    let (mut rig, ground) = Rig::laid_out("follow-crash", ReplicationMode::Lease).await;
    let source = Source::up(&rig, &ground, "md5");
    // The source is a service of another Regent, which has come further.
    source.sql(0, "CREATE ROLE regent_agent; CREATE SCHEMA regent AUTHORIZATION regent_agent");
    source.sql(
        0,
        "CREATE TABLE regent.epoch (incarnation int8, revision int8, at timestamptz, \
        PRIMARY KEY (incarnation, revision)); INSERT INTO regent.epoch VALUES (9, 9)",
    );
    let names = |value: &str| {
        source.sql(
            0,
            &format!(
                "ALTER SYSTEM SET synchronous_standby_names = '{value}'\n SELECT pg_reload_conf()"
            ),
        )
    };
    let streams = |at| {
        source
            .sql(at, "SELECT count(*) FROM pg_stat_replication WHERE application_name ~ '^regent:'")
    };
    let tells = |rig: &Rig, what: &str| said(rig, &["status", "orders"]).1.contains(what);
    source.sql(0, "SET password_encryption = md5\n CREATE ROLE legacy LOGIN PASSWORD 'old'");
    names("*");
    source.follow(&mut rig, &ground, "trial").await;
    until("the refusal", async || tells(&rig, "synchronous standby")).await;
    assert!(rig.instances().iter().all(|it| !it.data_dir().join("PG_VERSION").exists()));
    names("");
    source.reaches(0, &rig, &[0, 1, 2]).await;
    assert_eq!(
        source.sql(
            0,
            "SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ '^trial_pg.$' AND active"
        ),
        "3"
    );
    until("the warning", async || tells(&rig, "uses the md5 method: legacy")).await;

    // The streams end, the manager drops the slots, and the WAL goes.
    names("ANY 1 (*)");
    until("the end of the streams", async || streams(0) == "0").await;
    source.sql(0, "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots");
    source.sql(0, "ALTER SYSTEM SET wal_keep_size = 0\n SELECT pg_reload_conf()");
    for _ in 0..6 {
        source.sql(0, "SELECT txid_current(), pg_switch_wal()\n SELECT pg_sleep(0.2)\n CHECKPOINT");
    }
    source.sql(0, "ALTER SYSTEM RESET wal_keep_size");
    names("");
    source.reaches(0, &rig, &[0, 1, 2]).await;
    assert!(rig.log(0).contains("so this instance must be cloned again"));

    // A failover there loses a commit that the copies have. The promotion comes last: they follow it at once.
    source.ctl(1, &["stop"]);
    source.sql(0, "CREATE TABLE lost ()");
    // The copies recycle the WAL after the fork.
    source.sql(
        0,
        "CREATE TABLE bulk AS SELECT repeat('x', 900) FROM generate_series(1, 4000)\n CHECKPOINT",
    );
    source.reaches(0, &rig, &[0, 1, 2]).await;
    for one in rig.instances() {
        let wal = one.data_dir().join("pg_wal");
        let last = source.sql(0, "SELECT pg_walfile_name(redo_lsn) FROM pg_control_checkpoint()");
        sql(&source.servers[0], &one.dir, one.port, "CHECKPOINT").unwrap();
        for name in std::fs::read_dir(&wal).unwrap().map(|it| it.unwrap().file_name()) {
            if name.len() == 24 && name.to_str() < Some(&last) {
                std::fs::remove_file(wal.join(name)).unwrap();
            }
        }
    }
    source.ctl(0, &["stop"]);
    source.servers[1].start();
    source.ctl(1, &["promote"]);
    source.reaches(1, &rig, &[0, 1, 2]).await;

    source.ctl(1, &["stop", "-m", "immediate"]);
    for (verb, ends) in [("deny", false), ("approve", true)] {
        assert!(!said(&rig, &[&TAKEOVER[..], &["--within", "100ms"]].concat()).0);
        let mut asked = None;
        until("a request with the loss", async || {
            let open = rig.questions().await.into_iter().filter_map(|it| it.approval);
            asked =
                open.into_iter().find(|it| it.answer.is_none() && it.question.contains("are lost"));
            asked.is_some()
        })
        .await;
        vote(&rig, verb, asked.unwrap().id);
        let limit = if ends { patience_option(20) } else { "1s".to_owned() };
        assert_eq!(said(&rig, &["wait", "orders", "--within", &limit]).0, ends);
    }
    let (old, load) = (rig.redundant().await, Load::start(&rig).await);
    assert!(said(&rig, &["switchover", "orders", "--reason", "test", "--wait"]).0);
    assert_ne!(rig.redundant().await, old);
    load.progress(100).await;
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_restarts_and_locks_the_copies_out_makes_the_takeover_show_a_loss() {
    let (mut rig, ground) = Rig::laid_out("follow-restart", ReplicationMode::Quorum).await;
    let source = Source::up(&rig, &ground, "scram-sha-256");
    source.follow(&mut rig, &ground, "").await;
    source.reaches(0, &rig, &[0, 1, 2]).await;
    let prepared = rig.cluster.json(&[&TAKEOVER[..], &["--prepare"]].concat());
    vote(&rig, "approve", prepared["approval"].as_u64().unwrap());

    // The copies receive the shutdown checkpoint of the restart, and nothing after it.
    source.ctl(1, &["stop"]);
    source.sql(0, "ALTER ROLE copy PASSWORD 'rotated'");
    source.ctl(0, &["stop"]);
    source.servers[0].start();
    source.sql(0, "CREATE TABLE unseen ()");
    let failures = || said(&rig, &["status", "orders"]).1.matches("authentication failed").count();
    until("a failed probe of each agent", async || failures() == 3).await;
    source.ctl(0, &["stop"]);

    assert!(!said(&rig, &[&TAKEOVER[..], &["--within", "100ms"]].concat()).0);
    until("a request that shows the loss", async || {
        assert_eq!(rig.role().await.holder, "", "the prepared approval allowed no loss");
        let mut open = rig.questions().await.into_iter().filter_map(|it| it.approval);
        open.any(|it| it.question.contains("may have run again"))
    })
    .await;
}

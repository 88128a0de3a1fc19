//! Tests the adoption of a PostgreSQL cluster that Regent did not create: what is refused, and how
//! configuration files outside the data directory (as on Debian) are handled.

use std::fs;
use std::io::Read as _;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use regent_engine::postgres::{AdoptionOptions, AdoptionService};
use regent_engine::{Engine, ServerStartRole, SyncStandbyNames};

use crate::disk::by_hand;
use crate::rig::{LONG, Node, Rig, epoch, give};

fn ask(replace_access: bool) -> AdoptionOptions {
    AdoptionOptions { superuser: "postgres".to_owned(), config_file: None, replace_access }
}

fn done(node: &Node, program: &str, args: &[&str]) {
    let out = by_hand(node, program, args);
    assert!(out.status.success(), "{program}: {}", String::from_utf8_lossy(&out.stderr));
}

/// Starts it as its owner does.
fn start(node: &Node, config: &Path) {
    let dir = node.options.data_dir.to_str().unwrap();
    let socket = node.options.data_dir.parent().unwrap().display().to_string();
    let options = format!("-c config_file={} -k {socket}", config.display());
    // The server keeps the pipes of the program that started it open, so its output goes to a file.
    let log = format!("{dir}.plain.log");
    done(node, "pg_ctl", &["start", "-w", "-D", dir, "-o", &options, "-l", &log]);
}

fn stop(node: &Node, mode: &str) {
    let dir = node.options.data_dir.to_str().unwrap();
    done(node, "pg_ctl", &["stop", "-w", "-D", dir, "-m", mode]);
}

fn once(node: &Node, config: &Path, mode: &str) {
    start(node, config);
    stop(node, mode);
}

fn put(path: &Path, text: &str) {
    fs::write(path, text).unwrap();
    give(path);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_its_configuration_elsewhere_is_adopted_and_what_does_not_fit_is_refused() {
    let rig = Rig::new();
    let mut node = rig.node("a");
    let dir = node.options.data_dir.clone();
    let words = ["-k", "-U", "postgres", "--auth-local=trust", "--auth-host=reject", "-D"];
    done(&node, "initdb", &[&words[..], &[dir.to_str().unwrap()]].concat());
    let etc = rig.base.join("etc");
    fs::create_dir_all(etc.join("conf.d")).unwrap();
    let text = fs::read_to_string(dir.join("postgresql.conf")).unwrap();
    for name in ["pg_hba.conf", "pg_ident.conf", "postgresql.conf"] {
        fs::rename(dir.join(name), etc.join(name)).unwrap();
    }
    let config = etc.join("postgresql.conf");
    let (d, e, port) = (dir.display(), etc.display(), node.options.port);
    let own = format!(
        "data_directory = '{d}'\nhba_file = '{e}/pg_hba.conf'\nident_file = '{e}/pg_ident.conf'\n\
         port = {port}\ninclude_dir = 'conf.d'\n"
    );
    put(&etc.join("conf.d/own.conf"), "work_mem = '9MB'\n");
    give(&etc);
    let says = async |node: &Node, ask: &AdoptionOptions, what: &str| {
        let obstacles = node
            .pg
            .inspect_for_adoption(ask, &AdoptionService::default())
            .await
            .unwrap()
            .obstacles
            .join("; ");
        assert!(obstacles.contains(what), "{what}: {obstacles}");
        assert!(node.pg.adopt(ask).await.is_err());
    };

    // Each refused by its own reason, with nothing changed.
    put(&config, &format!("{text}\n{own}wal_level = logical\nmax_wal_senders = 33\n"));
    once(&node, &config, "immediate");
    says(&node, &ask(true), "not shut down cleanly").await;
    once(&node, &config, "fast");
    says(&node, &ask(true), "wal_level is logical").await;
    says(&node, &ask(true), "max_senders = 33").await;
    put(&config, &format!("{text}\n{own}recovery_target = 'immediate'\n"));
    says(&node, &ask(true), "recovery_target is set").await;
    put(&config, &format!("{text}\n{own}"));
    once(&node, &config, "fast");
    let access = Some(vec!["host all all all scram-sha-256".to_owned()]);
    let service = AdoptionService { access, ..AdoptionService::default() };
    let report = node.pg.inspect_for_adoption(&ask(false), &service).await.unwrap();
    assert!(report.obstacles.concat().contains("--replace-access"), "{report:?}");
    assert!(config.exists() && !dir.join("regent.conf").exists());
    let refused = node.pg.prepare_start(&ServerStartRole::Standby { upstream: None }).await;
    assert!(refused.unwrap_err().to_string().contains("not managed by Regent"));

    node.pg.adopt(&ask(true)).await.unwrap();
    says(&node, &ask(true), "already").await;
    assert!(!config.exists() && etc.join("postgresql.conf.before-regent").exists());
    assert!(node.options.state_dir.join("adopted/pg_hba.conf").exists());
    node.start(&ServerStartRole::Primary { names: SyncStandbyNames::Unprotected }).await;
    node.pg.write_epoch(epoch(1), &node.handle(), LONG).await.unwrap();
    let mut rig = rig;
    rig.secrets.agent = agents_password(&node);
    let session = node.agent(&rig).await;
    let row = session.query_one("SHOW work_mem", &[]).await.unwrap();
    assert_eq!(row.get::<_, String>(0), "9MB", "what it included is still read");
    let row = session.query_one("SELECT rolsuper FROM pg_roles WHERE rolname = current_user", &[]);
    assert!(!row.await.unwrap().get::<_, bool>(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_default_of_the_server_aborts_an_adoption() {
    let rig = Rig::new();
    let node = rig.node("a");
    let dir = &node.options.data_dir;
    let words = ["-k", "-N", "-U", "postgres", "--auth-local=trust", "--auth-host=reject", "-D"];
    done(&node, "initdb", &[&words[..], &[dir.to_str().unwrap()]].concat());
    let config = dir.join("postgresql.conf");
    let (text, port) = (fs::read_to_string(&config).unwrap(), node.options.port);
    let defaults = "statement_timeout = 1\ndefault_transaction_read_only = on";
    put(&config, &format!("{text}\nport = {port}\n{defaults}\n"));

    start(&node, &config);
    let adoption = async {
        let inventory =
            node.pg.inspect_for_adoption(&ask(true), &AdoptionService::default()).await?;
        node.pg
            .prepare_running_for_adoption(&inventory, &ask(true))
            .await
            .map(|()| inventory.obstacles)
    };
    let obstacles = adoption.await;
    stop(&node, "fast");

    assert_eq!(obstacles.unwrap(), [""; 0]);
    node.pg.adopt(&ask(true)).await.unwrap();
}

fn agents_password(node: &Node) -> regent_engine::Secret {
    let text = fs::read_to_string(&node.options.passfile).unwrap();
    let line = text.lines().find(|line| line.contains("regent_agent")).unwrap();
    regent_engine::Secret::of(line.rsplit(':').next().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_is_still_logging_in_when_clients_are_shut_out_does_not_get_in() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let mut stream = TcpStream::connect(("127.0.0.1", primary.options.port)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let mut body = 196_608_u32.to_be_bytes().to_vec();
    body.extend(b"user\0app\0database\0app\0\0");
    let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
    stream.write_all(&[&length[..], &body].concat()).unwrap();
    let mut asked = [0; 1];
    stream.read_exact(&mut asked).unwrap();
    assert_eq!(asked, *b"R", "it is asked for a password");
    primary.pg.close_clients(&primary.handle(), LONG).await.unwrap();
    let mut rest = Vec::new();
    let ended = stream.read_to_end(&mut rest);
    assert!(ended.is_ok() || ended.is_err_and(|e| e.kind() != std::io::ErrorKind::WouldBlock));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wal_sender_that_logs_in_during_an_inspection_is_not_listed_without_its_user() {
    let facts = include_str!("../../postgres/connection/facts.sql");
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let agent = primary.agent(&rig).await;
    let port = primary.options.port;
    let _sender = tokio::process::Command::new(
        primary.options.bin_dir.clone().unwrap_or_default().join("psql"),
    )
    .arg(format!("host=127.0.0.1 port={port} user=regent_replication replication=true"))
    .env("PGPASSWORD", rig.secrets.replication.reveal())
    .env("PGOPTIONS", "-c post_auth_delay=1")
    .stdin(std::process::Stdio::piped())
    .kill_on_drop(true)
    .spawn()
    .unwrap();
    let poll = async {
        loop {
            // The transaction keeps its list of sessions, which widens the gap inside the statement.
            let begin = "BEGIN; SELECT count(*) FROM pg_stat_activity; SELECT pg_sleep(0.3)";
            agent.batch_execute(begin).await.unwrap();
            let row = agent.query_one(facts, &[]).await.unwrap();
            agent.batch_execute("COMMIT").await.unwrap();
            if row.get::<_, Option<i32>>("pid").is_some() {
                return row.get::<_, Option<String>>("usename");
            }
        }
    };
    let user = tokio::time::timeout(LONG, poll).await.unwrap();
    assert_eq!(user.as_deref(), Some("regent_replication"));
}

//! Tests pitfalls that are specific to Valkey and Redis, which the generic driver conformance check
//! cannot cover.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::{fs, iter, thread};

use regent_driver::check::TestInstance;
use regent_driver::{PingResult, ServerState};
use serde_json::json;

use crate::rig::{Client, LONG, Rig, SHORT, eventually};

async fn warns(instance: &TestInstance, part: &str) {
    instance.wait_until(part, |it| it.warnings.iter().any(|it| it.contains(part))).await.unwrap();
}

#[tokio::test]
async fn a_new_driver_keeps_sessions_and_streams_and_closing_ends_only_sessions() {
    for rig in Rig::each("") {
        let (a, b) = rig.pair().await;
        let [mut client, mut subscriber, mut old_driver] = [&a; 3].map(Client::of);
        subscriber.run("SUBSCRIBE news");
        old_driver.run("CLIENT SETNAME regent-driver");
        tokio::join!(a.driver.stop(), b.driver.stop());
        a.set_client_access(true).await.unwrap();
        b.join_as_standby(&a, true).await.unwrap();
        assert!(old_driver.is_closed());
        client.expect("INFO stats", "sync_partial_ok:0");
        client.expect("INFO stats", "total_forks:1\r");
        a.set_client_access(false).await.unwrap();
        assert!(client.is_closed() && subscriber.is_closed());
        assert_eq!(a.driver.wait_for_standby_acks(1, LONG).await, Ok(1));
    }
}

#[tokio::test]
async fn a_switchover_under_load_loses_no_write() {
    for rig in Rig::each("") {
        let (mut a, b) = rig.pair().await;
        let mut stream = TcpStream::connect(&a.address).unwrap();
        let replies = BufReader::new(stream.try_clone().unwrap()).lines().map_while(Result::ok);
        let writer = thread::spawn(move || {
            iter::from_fn(|| stream.write_all(b"INCR n\r\n").ok()).zip(replies).count()
        });
        a.wait_until("take writes", |it| it.position.as_ref().unwrap().end > 10_000).await.unwrap();
        a.set_client_access(false).await.unwrap();
        let last = a.observe().await.unwrap().position;
        assert_eq!(a.driver.wait_for_standby_acks(1, LONG).await, Ok(1));
        a.kill();
        b.driver.promote(last.as_ref(), LONG).await.unwrap();
        b.set_client_access(true).await.unwrap();
        assert!(Client::of(&b).run("GET n").parse::<usize>().unwrap() >= writer.join().unwrap());
    }
}

#[tokio::test]
async fn a_standby_that_is_promoted_by_hand_takes_no_write() {
    for rig in Rig::each("min-replicas-max-lag 0") {
        let (_a, b) = rig.pair().await;
        let (old, mut client) = (b.observe().await.unwrap().position, Client::of(&b));
        client.expect("REPLICAOF NO ONE", "+OK");
        client.expect("SET k v", "-NOREPLICAS");
        client.expect("CONFIG REWRITE", "-ERR");
        assert_eq!(b.observe().await.unwrap().state, ServerState::Primary);
        assert!(b.driver.promote(old.as_ref(), LONG).await.unwrap_err().is_driver_reply());
    }
}

#[tokio::test]
async fn the_test_write_stores_nothing_and_fails_with_the_writes_of_clients() {
    for rig in Rig::each("") {
        let (a, _b) = rig.pair().await;
        let mut client = Client::of(&a);
        a.driver.wait_for_standby_acks(0, LONG).await.unwrap();
        assert_eq!(client.run("DBSIZE"), ":1");
        client.run("CONFIG SET maxmemory 1");
        assert!(
            a.driver.wait_for_standby_acks(0, LONG).await.unwrap_err().to_string().contains("OOM")
        );
        client.run("CONFIG SET maxmemory 0");
        fs::remove_dir_all(&a.hello.data_dir).unwrap();
        client.run("BGSAVE");
        eventually(async || {
            a.driver
                .wait_for_standby_acks(0, LONG)
                .await
                .is_err_and(|it| it.to_string().contains("MISCONF"))
        })
        .await;
        a.set_client_access(false).await.unwrap();
        assert_eq!(a.driver.wait_for_standby_acks(1, LONG).await, Ok(1));
    }
}

#[tokio::test]
async fn a_snapshot_restores_its_own_position_and_an_append_only_file_restores_none() {
    for rig in Rig::each("") {
        let mut a = rig.primary("a").await;
        Client::of(&a).expect("SAVE", "+OK");
        let saved = a.observe().await.unwrap().position;
        a.write("later").await.unwrap();
        assert_eq!(a.start().await.unwrap().position, saved);
        let fork = a.driver.promote(saved.as_ref(), LONG).await.unwrap();
        assert_eq!(fork.end, saved.unwrap().end);
    }
    for rig in Rig::each("appendonly yes\nappendfsync always") {
        let (a, b) = rig.pair().await;
        let mut client = Client::of(&b);
        eventually(async || {
            client.run("INFO").contains("aof_rewrite_in_progress:0\r\naof_rewrite_scheduled:0")
        })
        .await;
        a.write("later").await.unwrap();
        assert_eq!(a.driver.wait_for_standby_acks(1, LONG).await, Ok(1));
        for mut it in [a, b] {
            let seen = it.start().await.unwrap();
            assert_eq!((seen.is_empty, seen.position), (false, None));
            it.driver.promote(None, LONG).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_full_copy_that_breaks_off_leaves_the_old_data_and_position() {
    let config =
        "enable-debug-command yes\nrdbcompression no\nloading-process-events-interval-bytes 1024";
    for rig in Rig::each(config) {
        let ((_a, b), mut other) = (rig.pair().await, rig.primary("other").await);
        Client::of(&other).expect("DEBUG POPULATE 10000 key 2000", "+OK");
        Client::of(&other).expect("CONFIG SET rdb-key-save-delay 2000", "+OK");
        let old = b.driver.detach_from_upstream(LONG).await.unwrap().position;
        b.driver.follow(&other.address, true, LONG).await.unwrap();
        assert_eq!(b.observe().await.unwrap().state, ServerState::Loading);
        eventually(async || Client::of(&b).run("INFO persistence").contains("loading:1")).await;
        b.driver.stop().await;
        b.driver.follow(&other.address, true, LONG).await.unwrap();
        assert_eq!(b.observe().await.unwrap().state, ServerState::Loading);
        other.kill();
        assert_eq!(b.driver.detach_from_upstream(LONG).await.unwrap().position, old);
        assert_eq!(b.has_key("a").await, Ok(true));
    }
}

#[tokio::test]
async fn a_slow_copy_of_discarded_data_spans_calls_and_can_be_loaded() {
    for rig in Rig::each("save \"\"") {
        let (a, mut b) = (rig.primary("a").await, rig.primary("b").await);
        let dir = b.hello.data_dir.clone();
        Client::of(&b).expect("CONFIG SET rdb-key-save-delay 400000", "+OK");
        eventually(async || b.driver.follow(&a.address, true, SHORT).await.is_ok()).await;
        b.join_as_standby(&a, true).await.unwrap();
        assert_eq!(b.has_key("b").await, Ok(false));
        let files: Vec<_> = fs::read_dir(&dir).unwrap().map(|it| it.unwrap().path()).collect();
        assert_eq!(files.len(), 1, "{files:?}");
        fs::rename(&files[0], dir.join("dump.rdb")).unwrap();
        b.start().await.unwrap();
        b.set_client_access(true).await.unwrap();
        assert_eq!(b.has_key("b").await, Ok(true));
    }
}

#[tokio::test]
async fn only_redundant_copies_are_rotated_and_the_others_are_reported() {
    for mut rig in Rig::each("save \"\"") {
        rig.settings["kept_copies"] = json!(1);
        let (a, b) = (rig.primary("a").await, rig.primary("b").await);
        let dir = &b.hello.data_dir;
        for older in ["discarded-1.rdb", "redundant-1.rdb"] {
            fs::write(dir.join(older), "").unwrap();
        }
        // The upstream that made the first copy redundant fails before it has replaced the data.
        let gone = rig.started("gone").await;
        b.driver.follow_discarding_redundant(&gone.address, LONG).await.unwrap();
        b.join_as_standby(&a, true).await.unwrap();
        b.wait_until("report both copies", |it| it.discarded.len() == 2).await.unwrap();
        let names = fs::read_dir(dir).unwrap().map(|it| it.unwrap().file_name());
        let names: Vec<_> = names.map(|it| it.into_string().unwrap()).collect();
        assert_eq!(names.iter().filter(|it| it.starts_with("redundant-")).count(), 1, "{names:?}");
        assert!(dir.join("discarded-1.rdb").exists() && !dir.join("redundant-1.rdb").exists());
    }
}

#[tokio::test]
async fn a_long_script_a_wrong_password_and_too_many_clients_are_not_mistaken_for_a_crash() {
    for rig in Rig::each("busy-reply-threshold 10") {
        for (command, warning) in [
            ("EVAL 'while true do end' 0", ""),
            ("CONFIG SET requirepass other", "NOAUTH"),
            ("CONFIG SET maxclients 1", "max number"),
        ] {
            let a = rig.primary("a").await;
            let mut client = Client::of(&a);
            a.driver.stop().await;
            if warning.is_empty() {
                client.send(command)
            } else {
                client.expect(command, "+OK")
            }
            let seen = a.wait_until("turn busy", |it| it.state == ServerState::Busy).await.unwrap();
            assert!(seen.warnings.concat().contains(warning), "{seen:?}");
            assert_eq!(a.driver.ping(&a.address, LONG).await, Ok(PingResult::Answers));
        }
    }
}

#[tokio::test]
async fn a_password_that_only_its_file_has_gives_warnings_and_locks_no_driver_out() {
    for mut rig in Rig::each("requirepass old") {
        rig.set_file("password_file", "old");
        let (a, b) = rig.pair().await;
        rig.set_file("password_file", "new");
        // The closing ends the session of the observations too.
        a.set_client_access(false).await.unwrap();
        assert_eq!(a.observe().await.unwrap().state, ServerState::Primary);
        a.set_client_access(true).await.unwrap();
        b.driver.detach_from_upstream(LONG).await.unwrap();
        b.driver.follow(&a.address, false, LONG).await.unwrap();
        warns(&b, "this server refuses the password in").await;
        warns(&b, "the primary refuses the password in").await;
    }
}

#[tokio::test]
async fn a_frozen_server_with_a_full_accept_queue_does_not_hang_the_driver() {
    let (a, b) = Rig::new("redis-server", "tcp-backlog 2").pair().await;
    a.freeze().await;
    for _ in 0..6 {
        assert!(a.driver.observe(SHORT).await.unwrap_err().is_driver_reply());
    }
    b.wait_until("notice", |it| it.upstream.as_ref().unwrap().silent_ms > 200).await.unwrap();
    a.thaw();
    assert_eq!(a.driver.wait_for_standby_acks(1, LONG).await, Ok(1));
}

#[tokio::test]
async fn a_port_in_use_fails_admit_until_it_is_free() {
    for rig in Rig::each("") {
        let a = rig.started("a").await;
        let foreign = TcpListener::bind(&a.address).unwrap();
        assert!(a.driver.set_client_access(true, LONG).await.unwrap_err().is_driver_reply());
        assert!(!a.observe().await.unwrap().is_open);
        drop(foreign);
        eventually(async || a.set_client_access(true).await.is_ok()).await;
        Client::of(&a).expect("PING", "PONG");
    }
}

#[tokio::test]
async fn administrators_unequal_limits_and_changed_settings_give_warnings() {
    for rig in Rig::each("user app on >p +@all -@admin\nuser old off +@all\nuser tool on >p +psync")
    {
        let (_a, b) = rig.pair().await;
        Client::of(&b).expect("CONFIG SET maxmemory 100mb repl-backlog-ttl 5", "+OK");
        b.driver.stop().await;
        for part in ["role: default, tool;", "maxmemory is 104857600", "repl-backlog-ttl"] {
            warns(&b, part).await;
        }
    }
}

#[tokio::test]
async fn unsupported_files_and_settings_are_refused_with_a_reason() {
    let inner = Rig::new("redis-server", "# tls-port 1\nTLS-PORT 6380");
    let include = format!("include {}", inner.settings["config_file"]);
    for (config, settings, part) in [
        (include.as_str(), json!({}), ":2: this driver does not support TLS"),
        ("cluster-enabled yes", json!({}), "cluster mode"),
        ("rename-command CONFIG \"\"", json!({}), "renaming this command"),
        ("include *.conf", json!({}), "wildcard"),
        ("", json!({ "tls": true }), "TLS"),
        ("", json!({ "password": "x" }), "unknown field `password`"),
        ("", json!({ "user": "x" }), "needs password_file"),
        ("", json!({ "server": "no-such-server" }), "cannot find"),
    ] {
        let mut rig = Rig::new("redis-server", config);
        rig.settings.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
        let error = rig.instance("a").driver.prepare_server_start(LONG).await.unwrap_err();
        assert!(error.to_string().contains(part), "{error}");
    }
}

#[tokio::test]
async fn a_distributions_file_starts_although_its_directories_cannot_be_used() {
    let paths = "logfile /nonexistent/redis-server.log\ndir /nonexistent/redis\nmaxmemory 7mb";
    let inner = Rig::new("redis-server", paths);
    let debian = "bind 127.0.0.1 -::1\ndaemonize yes\npidfile /nonexistent/redis-server.pid";
    for rig in Rig::each(&format!("{debian}\ninclude {}", inner.settings["config_file"])) {
        let a = rig.primary("a").await;
        Client::of(&a).expect("INFO memory", "maxmemory:7340032");
        let copy = fs::metadata(a.hello.run_dir.join("valkey.adapted.conf")).unwrap();
        assert_eq!(copy.permissions().mode() & 0o077, 0);
    }
}

#[tokio::test]
async fn dual_channel_replication_is_turned_off_if_the_file_turns_it_on() {
    let rig = Rig::new("redis-server", "dual-channel-replication-enabled yes");
    let start = rig.instance("a").driver.prepare_server_start(LONG).await.unwrap();
    let options = start.command.join(" ");
    let (_, after_file) = options.split_once("--include").unwrap();
    assert!(after_file.contains("--dual-channel-replication-enabled no"), "{options}");
}

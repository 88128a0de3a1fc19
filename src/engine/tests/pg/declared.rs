//! Tests how the PostgreSQL settings in a service's declaration are validated and applied.

use std::time::Instant;

use regent_engine::postgres::{DeclaredSettings, Postgres};
use regent_engine::{Engine, ServerStartRole};

use crate::rig::{LONG, Rig};

fn declare(parameters: &[(&str, &str)], access: Option<&[&str]>) -> DeclaredSettings {
    DeclaredSettings {
        ident: Vec::new(),
        parameters: parameters
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect(),
        access: access.map(|rules| rules.iter().map(|rule| (*rule).to_owned()).collect()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_server_refuses_what_it_would_not_start_with_and_keeps_what_it_took() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let fresh = rig.node("b");
    let good = [("work_mem", "7MB"), ("max_connections", "40")];
    for node in [&primary, &fresh] {
        for (parameters, at, why) in [
            (&[("work_mem", "7MB"), ("work_memm", "4")], "parameters.work_memm", "unrecognized"),
            (&[("work_mem", "7MB"), ("max_connections", "many")], "parameters.max_connections", ""),
        ] {
            let found = node.pg.judge_settings(&declare(parameters, None)).await.unwrap();
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(found[0].0 == at && found[0].1.contains(why), "{found:?}");
        }
        assert_eq!(node.pg.judge_settings(&declare(&good, None)).await.unwrap(), []);
    }
    // Its program alone does not tell, but a start does.
    for (wrong, why) in [
        (("shared_preload_libraries", "no_such_library"), "no_such_library"),
        (("max_connections", "3"), "superuser_reserved_connections"),
    ] {
        let desired = declare(&[good[0], wrong], None);
        let found = primary.pg.judge_settings(&desired).await.unwrap();
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].0.contains(wrong.0) && found[0].1.contains(why), "{found:?}");
        let handle = primary.handle();
        assert_eq!(primary.pg.declare(desired, Some(&handle)).await.unwrap(), found);
    }

    let rules = ["host all all all scram-sha-256"];
    let desired = declare(&good, Some(&rules));
    let handle = primary.handle();
    assert_eq!(primary.pg.declare(desired, Some(&handle)).await.unwrap(), []);
    let session = primary.admin(&rig).await;
    let shown: String = session.query_one("SHOW work_mem", &[]).await.unwrap().get(0);
    assert_eq!(shown, "7MB");
    let pending = primary.pg.pending(LONG).await.unwrap();
    let pending: Vec<_> = pending.iter().map(|one| (one.name.as_str(), one.lowers)).collect();
    assert_eq!(pending, [("max_connections", true)]);
    // An agent that starts without a coordinator has them, too.
    let again = Postgres::new(primary.options.clone()).unwrap();
    assert_eq!(again.pending(LONG).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_declared_bound_of_slots_replaces_the_agents_own_while_it_is_declared() {
    const KEY: &str = "max_slot_wal_keep_size";
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    for (parameters, shown) in [(&[(KEY, "256MB")][..], "256MB"), (&[], "16GB")] {
        let desired = declare(parameters, None);
        assert_eq!(primary.pg.declare(desired, Some(&primary.handle())).await.unwrap(), []);
        let (begun, sql) = (Instant::now(), format!("SELECT current_setting('{KEY}')"));
        while primary.value(&rig, &sql).await != shown {
            assert!(begun.elapsed() < LONG, "{KEY} is not {shown}");
        }
        assert!(primary.pg.overridden().await.unwrap().iter().all(|(name, _)| name != KEY));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_setting_promotes_a_standby_wherever_it_is_written() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let mut standby = rig.standby("b", &primary).await;
    standby.crash();
    let stored = [("recovery_target", "immediate"), ("recovery_target_action", "promote")];
    assert_eq!(standby.pg.declare(declare(&stored, None), None).await.unwrap(), []);
    let (dir, trigger) = (standby.options.data_dir.clone(), rig.base.join("trigger"));
    let append = |file: &str, line: &str| {
        let text = std::fs::read_to_string(dir.join(file)).unwrap_or_default();
        std::fs::write(dir.join(file), format!("{text}{line}\n")).unwrap();
        crate::rig::give(&dir.join(file));
    };
    append("postgresql.conf", "include 'restore.conf'");
    append("restore.conf", "Recovery_Target_LSN = '0/1'");
    let mut names = vec!["recovery_target,", "recovery_target_lsn,"];
    if standby.pg.programs().version < 16 {
        std::fs::write(&trigger, "").unwrap();
        append("postgresql.auto.conf", &format!("promote_trigger_file = '{}'", trigger.display()));
        names.push("promote_trigger_file,");
    }
    standby.start(&ServerStartRole::Standby { upstream: Some(primary.upstream_of("b")) }).await;
    primary.pg.commit_canary(LONG).await.unwrap();
    let written = primary.pg.observe(LONG).await.unwrap().position.end;
    assert!(standby.until("the commit", |seen| seen.replayed >= written).await.in_recovery);
    let review = standby.pg.review(true).await.unwrap();
    assert!(names.iter().all(|it| review.ignored.concat().contains(it)), "{review:?}");
    assert_eq!(review.errors(), Vec::<&str>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_settings_of_the_site_outlast_a_role_change_and_each_override_has_its_reason() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let standby = rig.standby("b", &primary).await;
    let (pg, handle) = (&standby.pg, standby.handle());
    let declared =
        |work_mem| declare(&[("hot_standby_feedback", "on"), ("work_mem", work_mem)], None);
    pg.declare(declared("7MB"), Some(&handle)).await.unwrap();
    pg.open_clients(&[], &handle, LONG).await.unwrap();
    let admin = standby.admin(&rig).await;
    let alter = async |what: &str| {
        admin.batch_execute(&format!("ALTER SYSTEM {what}")).await.unwrap();
        admin.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    };
    let asked = [
        ("max_standby_streaming_delay", "15min"),
        ("password_encryption", "md5"),
        ("synchronous_commit", "remote_apply"),
        ("work_mem", "9MB"),
    ];
    for (key, value) in
        asked.into_iter().chain([("fsync", "off"), ("wal_receiver_timeout", "1min")])
    {
        alter(&format!("SET {key} = '{value}'")).await;
    }
    let shows = async |key: &str, value: &str| {
        let began = Instant::now();
        while standby.value(&rig, &format!("SHOW {key}")).await != value {
            assert!(began.elapsed() < LONG, "{key} is not {value}");
        }
    };
    pg.declare(declared("7MB"), Some(&handle)).await.unwrap();
    shows("fsync", "on").await;
    let found = pg.overridden().await.unwrap();
    let reasons =
        [("fsync", "a crash"), ("wal_receiver_timeout", "a dead primary"), ("work_mem", "RESET")];
    assert_eq!(found.len(), reasons.len(), "{found:?}");
    assert!(
        reasons.iter().all(|(key, why)| found.iter().any(|it| it.0 == *key && it.1.contains(why)))
    );

    pg.detach(&handle, LONG).await.unwrap();
    shows("max_standby_streaming_delay", "0").await;
    shows("wal_receiver_timeout", "1min").await;
    // This rewrites the file while a value is suspended.
    alter("RESET fsync").await;
    pg.follow(&primary.upstream_of("b"), &handle).await.unwrap();
    for (key, value) in asked.into_iter().chain([("hot_standby_feedback", "on")]) {
        shows(key, value).await;
    }
    pg.declare(declared("8MB"), Some(&handle)).await.unwrap();
    shows("work_mem", "8MB").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_value_that_fails_only_with_tls_or_at_a_login_is_refused() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let mut options = primary.options.clone();
    let files = options.tls.insert(crate::secure::files(&rig.base, "good", "127.0.0.1"));
    std::fs::write(options.data_dir.join("clients.ca"), std::fs::read(&files.ca).unwrap()).unwrap();
    crate::rig::give(&options.data_dir.join("clients.ca"));
    let pg = Postgres::new(options).unwrap();
    for key in
        ["ssl_crl_file", "ssl_ciphers", "session_preload_libraries", "local_preload_libraries"]
    {
        let found = pg.judge_settings(&declare(&[(key, "absent")], None)).await.unwrap();
        assert!(found.len() == 1 && found[0].0.ends_with(key), "{key}: {found:?}");
    }
    let good = [
        ("ssl_ca_file", "clients.ca"),
        ("ssl_crl_file", ""),
        ("session_preload_libraries", "auto_explain"),
    ];
    assert_eq!(pg.judge_settings(&declare(&good, None)).await.unwrap(), []);

    let stored = declare(&[("local_preload_libraries", "absent")], None);
    assert_eq!(primary.pg.declare(stored.clone(), None).await.unwrap(), []);
    assert_eq!(primary.pg.judge_settings(&stored).await.unwrap(), []);
}

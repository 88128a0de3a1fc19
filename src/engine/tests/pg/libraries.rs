//! Tests that Regent's sessions load no shared library that a minor PostgreSQL upgrade could have
//! replaced.

use std::time::Instant;

use regent_engine::postgres::DeclaredSettings;
use regent_engine::{Engine, ServerProcess, ServerStartRole, SyncStandbyNames};

use crate::rig::{LONG, Node, Rig, epoch};

const ROLES: [&str; 3] = ["regent_agent", "regent_replication", "regent_rewind"];

fn libraries(pid: i32) -> Vec<String> {
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    let mut all: Vec<_> = maps.lines().filter_map(|line| line.rsplit_once('/')).collect();
    all.retain(|(_, name)| name.ends_with(".so"));
    all.into_iter().map(|(_, name)| name.to_owned()).collect()
}

async fn pending(node: &Node) -> Vec<String> {
    node.pg.pending(LONG).await.unwrap().iter().map(ToString::to_string).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_postmaster_has_each_library_of_logins_functions_and_streams() {
    let mut rig = Rig::new();
    rig.settings = vec![("session_preload_libraries", "auto_explain")];
    let primary = rig.primary("a").await;
    let standby = rig.standby("b", &primary).await;
    let agent = primary.agent(&rig).await;
    agent.batch_execute("DO $$ BEGIN END $$").await.unwrap();
    let session: i32 = agent.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    let receiver = standby.until("a stream", |it| it.receiver.is_some()).await.receiver.unwrap();
    for (node, pid) in [(&primary, session), (&standby, receiver.pid)] {
        let (inherited, mut loaded) = (libraries(node.pid()), libraries(pid));
        loaded.retain(|it| !inherited.contains(it));
        assert_eq!(loaded, [""; 0], "on {}", node.name);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_libraries_of_the_site_wait_for_a_restart_when_they_come_and_when_they_go() {
    let rig = Rig::new();
    let mut primary = rig.primary("a").await;
    for list in [Some("auto_explain"), None] {
        assert_eq!(pending(&primary).await, [""; 0]);
        let parameter = list.map(|it| ("shared_preload_libraries".to_owned(), it.to_owned()));
        let expected =
            DeclaredSettings { parameters: parameter.into_iter().collect(), ..Default::default() };
        assert_eq!(primary.pg.declare(expected, Some(&primary.handle())).await.unwrap(), []);
        let (now, then) = list.map_or(("auto_explain", "empty"), |it| ("empty", it));
        let said =
            format!("shared_preload_libraries is {now} now, and will be {then} after a restart");
        assert_eq!(pending(&primary).await, [said]);
        primary.stop();
        primary.start(&ServerStartRole::Primary { names: SyncStandbyNames::Unprotected }).await;
        let has_it = libraries(primary.pid()).contains(&"auto_explain.so".to_owned());
        assert_eq!(has_it, list.is_some());
        assert_eq!(primary.pg.overridden().await.unwrap(), []);
    }
}

/// Reloads the configuration, and returns PostgreSQL's own `pending_restart` flag for the list.
async fn is_flagged(rig: &Rig, node: &Node) -> bool {
    let loaded = "SELECT pg_conf_load_time()::text";
    let (before, began) = (node.value(rig, loaded).await, Instant::now());
    node.handle().reload().await.unwrap();
    while node.value(rig, loaded).await == before {
        assert!(began.elapsed() < LONG, "the server does not reload");
    }
    let sql =
        "SELECT pending_restart::text FROM pg_settings WHERE name = 'shared_preload_libraries'";
    node.value(rig, sql).await == "true"
}

fn append(node: &Node, file: &str, line: &str) {
    let path = node.options.data_dir.join(file);
    let text = std::fs::read_to_string(&path).unwrap();
    std::fs::write(path, format!("{text}{line}\n")).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_flags_a_pending_restart_only_while_the_operators_list_has_changed() {
    let rig = Rig::new();
    let mut primary = rig.primary("a").await;
    let mut declared = DeclaredSettings::default();
    for (source, library) in [
        ("postgresql.conf", "auto_explain"),
        ("declaration", "pg_stat_statements"),
        ("ALTER SYSTEM", "auth_delay"),
    ] {
        // The second round sets the list that is already running.
        for is_new in [true, false] {
            let (key, admin) = ("shared_preload_libraries", primary.admin(&rig).await);
            let line = format!("{key} = '{library}'");
            match source {
                "postgresql.conf" => append(&primary, source, &line),
                "declaration" => declared.parameters = [(key.into(), library.into())].into(),
                _ => admin.batch_execute(&format!("ALTER SYSTEM SET {line}")).await.unwrap(),
            }
            let rejected = primary.pg.declare(declared.clone(), Some(&primary.handle())).await;
            assert_eq!(rejected.unwrap(), []);
            assert_eq!(is_flagged(&rig, &primary).await, is_new, "{source}");
            let reported = pending(&primary).await.concat();
            assert_eq!(reported.ends_with(&format!("be {library} after a restart")), is_new);

            primary.stop();
            let seen = primary.log().len();
            primary.start(&ServerStartRole::Primary { names: SyncStandbyNames::Unprotected }).await;
            primary.pg.open_clients(&[], &primary.handle(), LONG).await.unwrap();
            assert!(libraries(primary.pid()).contains(&format!("{library}.so")), "{source}");
            assert!(!is_flagged(&rig, &primary).await, "{source}");
            let complaint = format!("\"{key}\" cannot be changed");
            assert!(!primary.log()[seen..].contains(&complaint), "{source}");
            assert_eq!(pending(&primary).await, [""; 0]);
        }
    }

    primary.stop();
    primary.pg.release_data_directory().await.unwrap();
    for (file, library) in
        [("postgresql.conf", "pg_stat_statements"), ("postgresql.auto.conf", "auth_delay")]
    {
        let text = std::fs::read_to_string(primary.options.data_dir.join(file)).unwrap();
        let last = text.lines().rfind(|line| line.starts_with("shared_preload_libraries"));
        assert_eq!(last, Some(&*format!("shared_preload_libraries = '{library}'")));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flag_of_a_server_that_the_previous_release_started_is_cleared_without_a_restart() {
    let mut rig = Rig::new();
    rig.settings = vec![("shared_preload_libraries", "auto_explain")];
    let primary = rig.primary("a").await;
    // That release had the same command line, but only the operator's list in the managed file.
    let path = primary.options.data_dir.join("regent.conf");
    let text = std::fs::read_to_string(&path).unwrap();
    let older: Vec<_> = text.lines().filter(|line| !line.contains("$libdir")).collect();
    std::fs::write(path, older.join("\n")).unwrap();
    assert!(is_flagged(&rig, &primary).await);

    primary.pg.declare(DeclaredSettings::default(), Some(&primary.handle())).await.unwrap();
    assert!(!is_flagged(&rig, &primary).await);
    assert_eq!(pending(&primary).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_of_an_earlier_release_are_corrected_although_they_are_locked_out() {
    let rig = Rig::new();
    let mut one = rig.node_with("a", |it| it.socket_dir = Some(rig.base.clone()));
    one.pg.init(&rig.secrets).await.unwrap();
    one.pg.create_admin_superuser("dba", &rig.password).await.unwrap();
    one.start(&ServerStartRole::Primary { names: SyncStandbyNames::Unprotected }).await;
    let (pg, handle) = (&one.pg, one.handle());
    pg.write_epoch(epoch(1), &handle, LONG).await.unwrap();
    pg.open_clients(&[], &handle, LONG).await.unwrap();
    let admin = one.admin(&rig).await;
    // The name `plpgsql` now leads to a file that does not load.
    std::fs::write(rig.base.join("plpgsql.so"), "of another version").unwrap();
    let old = |role| {
        format!("ALTER ROLE {role} IN DATABASE postgres SET session_preload_libraries = plpgsql")
    };
    let path = format!("ALTER SYSTEM SET dynamic_library_path = '{}:$libdir'", rig.base.display());
    for sql in ROLES.map(old).into_iter().chain([path, "SELECT pg_reload_conf()".to_owned()]) {
        admin.batch_execute(&sql).await.unwrap();
    }
    let began = Instant::now();
    while pg.probe(LONG).await.is_ok() {
        assert!(began.elapsed() < LONG, "the agent is never locked out");
    }

    // A new agent has no session from before.
    let pg = regent_engine::postgres::Postgres::new(one.options.clone()).unwrap();
    let rules = || std::fs::read_to_string(one.options.data_dir.join("regent.hba")).unwrap();
    let before = rules();
    assert!(pg.correct_old_roles(&handle).await.unwrap());
    pg.probe(LONG).await.unwrap();
    let left = "SELECT count(*) FROM pg_db_role_setting WHERE setconfig::text ~ 'plpgsql'";
    assert_eq!(admin.query_one(left, &[]).await.unwrap().get::<_, i64>(0), 0);
    assert_eq!(rules(), before);
}

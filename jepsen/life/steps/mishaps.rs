//! Lifecycle test steps that simulate an operator's mistake, check that Regent's output reports it,
//! and repair it by following the runbook.

use std::process::Stdio;
use std::time::Duration;

use regent_lab::databases::{ADMIN_ROLE, APP_ROLE_AND_DATABASE};

use crate::error::Doing as _;
use crate::life::world::{Done, Stop, World, choose};
use crate::run::unix_ms;

/// The judge of `status` needs an answer that has lasted for this time.
const JUDGED: Duration = Duration::from_secs(7);
/// More sessions than any life's `max_connections`.
const MOST_SESSIONS: usize = 400;

/// Waits until `status` or `explain` has these words.
pub fn is_shown(world: &mut World, words: &str) -> Done {
    world.eventually(&format!("a screen says `{words}`"), |world| {
        world.glance(&format!("explain {}", world.service)).to_string().contains(words)
    })
}

/// Waits until `explain` has these words no more.
pub fn is_gone(world: &mut World, words: &str) -> Done {
    world.eventually(&format!("no screen says `{words}`"), |world| {
        let shown = world.glance(&format!("explain {}", world.service));
        shown.is_object() && !shown["instances"].to_string().contains(words)
    })
}

/// Makes a mistake in SQL, waits until a screen has `words`, and takes the mistake back.
fn mistake(world: &mut World, sql: &str, words: &str, repair: &str) -> Done {
    let began_ms = unix_ms();
    world.sql_as(ADMIN_ROLE, "postgres", &world.primary()?, sql)?;
    is_shown(world, words)?;
    world.sql_as(ADMIN_ROLE, "postgres", &world.primary()?, repair)?;
    world.unfit.push((began_ms, unix_ms()));
    Ok(())
}

/// Runs `ALTER SYSTEM` on the primary, and reloads it.
fn alter_system(world: &World, how: &str) -> Done {
    let primary = world.primary()?;
    world.sql(&primary, &format!("ALTER SYSTEM {how}"))?;
    Ok(world.sql(&primary, "SELECT pg_reload_conf()").map(drop)?)
}

pub fn read_only_server(world: &mut World, _: u64) -> Done {
    world.current.causes_errors = true;
    alter_system(world, "SET default_transaction_read_only = on")?;
    is_shown(world, "writes_refused")?;
    alter_system(world, "RESET default_transaction_read_only")
}

pub fn read_only_database(world: &mut World, _: u64) -> Done {
    world.current.causes_errors = true;
    let alter = |how| format!("ALTER DATABASE {APP_ROLE_AND_DATABASE} {how}");
    let (sql, repair) = (alter("SET default_transaction_read_only = on"), alter("RESET ALL"));
    mistake(world, &sql, "database_read_only", &repair)
}

pub fn lowered_sync(world: &mut World, _: u64) -> Done {
    let role = "CREATE ROLE batch LOGIN; ALTER ROLE batch SET synchronous_commit = local";
    mistake(
        world,
        role,
        "synchronous_commit",
        "ALTER ROLE batch RESET synchronous_commit; DROP ROLE batch",
    )
}

pub fn refused_login(world: &mut World, _: u64) -> Done {
    mistake(
        world,
        "ALTER ROLE regent_agent NOLOGIN",
        "login_refused",
        "ALTER ROLE regent_agent LOGIN",
    )
}

/// A person drops the slot of a standby that streams.
pub fn dropped_slot(world: &mut World, pick: u64) -> Done {
    let (name, primary) = (world.standby(pick)?, world.primary()?);
    let slot = format!("FROM pg_replication_slots WHERE slot_name LIKE '%{name}'");
    let drop = format!(
        "SELECT pg_terminate_backend(active_pid) {slot}; SELECT pg_sleep(0.02);
         SELECT pg_drop_replication_slot(slot_name) {slot}"
    );
    // The standby may take its slot again before the drop.
    world.eventually("the slot is dropped", |world| world.sql(&primary, &drop).is_ok())?;
    world.eventually(&format!("{name} streams through a slot"), |world| {
        world
            .primaries()
            .iter()
            .any(|it| world.value(it, &format!("SELECT active {slot}")).as_deref() == Some("t"))
    })
}

pub fn fill_disk(world: &mut World, pick: u64) -> Done {
    let name = choose(&world.running(), pick).doing("find an instance")?;
    world.current.causes_errors = true;
    world.story.note(&format!("the disk of {name} is full"));
    world.leave_free_space(&name, Some(1))?;
    is_shown(world, "disk_full")?;
    world.pass(Duration::from_millis(pick % 4_000))?;
    Ok(world.leave_free_space(&name, None)?)
}

/// The runbook "A new primary stays closed", after a trigger that refuses each first commit.
pub fn closed_primary(world: &mut World, pick: u64) -> Done {
    let (service, next, began_ms) = (world.service.clone(), world.standby(pick)?, unix_ms());
    let trigger = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN RAISE ''broken audit''; END';
        CREATE TRIGGER refuse BEFORE INSERT ON regent.epoch FOR EACH ROW EXECUTE FUNCTION refuse()";
    world.sql_as(ADMIN_ROLE, "postgres", &world.primary()?, trigger)?;
    world.regent(&format!("switchover {service} --to {next} --reason life"))?;
    is_shown(world, "broken audit")?;
    world.regent(&format!("pause {service} --reason life"))?;
    world.on_host(&next, &format!("agent admit {} {}", world.superuser(), world.config(&next)?))?;
    let repair = ["SET synchronous_commit = local", "DROP FUNCTION refuse CASCADE"];
    world
        .effect("the superuser logs in", |world| world.psql(&next, "postgres", &repair).is_ok())?;
    world.eventually("the primary opens", |world| world.primaries() == [next.clone()])?;
    world.unfit.push((began_ms, unix_ms()));
    world.regent(&format!("resume {service} --reason life")).map(drop)
}

/// Idle sessions of a superuser take each connection of the primary.
pub fn full_connections(world: &mut World, _: u64) -> Done {
    let primary = world.primary()?;
    let (mut sessions, mut is_named) = (Vec::new(), false);
    // A session of the agent or of a job may end, and leave its place.
    for _ in 0..JUDGED.as_secs() * 4 {
        let more = (sessions.len()..MOST_SESSIONS)
            .map_while(|_| world.log_in(ADMIN_ROLE, APP_ROLE_AND_DATABASE, &primary).ok());
        sessions.extend(more.collect::<Vec<_>>());
        world.pass(Duration::from_millis(500))?;
        is_named = world.problems().concat().contains("connections_full");
        if is_named {
            break;
        }
    }
    world.story.note(&format!("{} idle sessions end", sessions.len()));
    drop(sessions);
    if !is_named {
        return Err(Stop::Wrong("status", "no screen says `connections_full`".into()));
    }
    is_gone(world, "connections_full")
}

/// A session locks the table of the agent's test commit, while the application writes on.
pub fn locked_schema(world: &mut World, _: u64) -> Done {
    let session = world.log_in(ADMIN_ROLE, "postgres", &world.primary()?)?;
    world
        .stage
        .runtime
        .block_on(session.batch_execute("BEGIN; LOCK TABLE regent.canary", JUDGED))?;
    is_shown(world, "waits for a lock")?;
    world.pass(JUDGED)?;
    drop(session);
    is_gone(world, "waits for a lock")
}

/// `pg_receivewal` takes the name of a standby. The agent ends its stream.
pub fn foreign_stream(world: &mut World, pick: u64) -> Done {
    if world.shape.lease {
        return Err(Stop::Skipped("in lease mode no commit waits for a name"));
    }
    let (name, primary) = (world.standby(pick)?, world.instance(&world.primary()?)?);
    let dir = primary.dir.join("received");
    std::fs::create_dir(&dir)?;
    crate::life::hosts::own(&dir, &primary.dir, 0o700)?;
    let server = format!(
        "host={} port={} user=regent_replication passfile={} application_name={name}",
        primary.host,
        primary.port,
        primary.passfile().display()
    );
    let mut receiver = world.postgres(&primary.id, "pg_receivewal")?;
    receiver.args(["--synchronous", "-D", "received", "-d", &server]).stderr(Stdio::null());
    let mut receiver = receiver.spawn()?;
    let shown = is_shown(world, "foreign_stream");
    receiver.kill()?;
    receiver.wait()?;
    std::fs::remove_dir_all(dir)?;
    shown
}

/// A person pauses the replay of a standby, and resumes it.
pub fn paused_replay(world: &mut World, pick: u64) -> Done {
    let name = world.standby(pick)?;
    world.eventually("the replay pauses", |world| {
        world.sql(&name, "SELECT pg_wal_replay_pause()").is_ok()
    })?;
    is_shown(world, "replay_paused")?;
    world.sql(&name, "SELECT pg_wal_replay_resume()")?;
    is_gone(world, "replay_paused")
}

/// Makes a mistake in a database of its own, and waits until a screen has `words`. Then runs the statements
/// of the repair there, and waits until the words are gone.
fn in_new_database(world: &mut World, sql: &str, words: &str, repair: &[&str]) -> Done {
    let (primary, began_ms) = (world.primary()?, unix_ms());
    let run = |world: &World, sql: &str| world.sql_as(ADMIN_ROLE, "aside", &primary, sql).map(drop);
    // The agent checks the databases at once when their settings change, and otherwise after 5 min.
    let touch = |world: &World, mib: u64| {
        run(world, &format!("ALTER DATABASE aside SET work_mem = '{mib}MB'"))
    };
    world.sql(&primary, "CREATE DATABASE aside TEMPLATE template0")?;
    run(world, sql)?;
    touch(world, 5)?;
    is_shown(world, words)?;
    repair.iter().try_for_each(|sql| run(world, sql))?;
    touch(world, 6)?;
    is_gone(world, words)?;
    world.eventually("the database is dropped", |world| {
        world.sql(&primary, "DROP DATABASE aside WITH (FORCE)").is_ok()
    })?;
    world.unfit.push((began_ms, unix_ms()));
    Ok(())
}

/// A database looks 1.9 billion transactions old. Autovacuum is off meanwhile, or it would repair that first.
pub fn wraparound(world: &mut World, _: u64) -> Done {
    let age = "UPDATE pg_database SET datfrozenxid =
        ((txid_current() + 4294967296 - 1900000000) % 4294967296)::text::xid WHERE datname = 'aside'";
    alter_system(world, "SET autovacuum = off")?;
    in_new_database(world, age, "wraparound_near", &["VACUUM"])?;
    alter_system(world, "RESET autovacuum")
}

/// An index has a collation of an older version than the hosts have, as after an upgrade of all hosts.
pub fn old_collation(world: &mut World, _: u64) -> Done {
    if world
        .sql(&world.primary()?, "SELECT 1 FROM pg_collation WHERE collprovider = 'i'")?
        .is_empty()
    {
        return Err(Stop::Skipped("this PostgreSQL has no ICU"));
    }
    let old = "CREATE COLLATION old (provider = icu, locale = 'de', version = '1');
        CREATE TABLE words (word text COLLATE old PRIMARY KEY)";
    let repair = ["REINDEX TABLE words", "ALTER COLLATION old REFRESH VERSION"];
    in_new_database(world, old, "host_differs", &repair)
}

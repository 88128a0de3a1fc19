//! Steps in which a person makes a mistake, a screen names it, and the runbook repairs it.

use regent_lab::databases::{ADMIN, APP};

use crate::error::Doing as _;
use crate::life::world::{Done, World, choose};
use crate::run::unix_ms;

/// Waits until `status` or `explain` has these words.
fn is_shown(world: &mut World, words: &str) -> Done {
    world.eventually(&format!("a screen says `{words}`"), |world| {
        world.glance(&format!("explain {}", world.service)).to_string().contains(words)
    })
}

/// Makes a mistake in SQL, waits until a screen has `words`, and takes the mistake back.
fn mistake(world: &mut World, sql: &str, words: &str, repair: &str) -> Done {
    let began_ms = unix_ms();
    world.sql_as(ADMIN, "postgres", &world.primary()?, sql)?;
    is_shown(world, words)?;
    world.sql_as(ADMIN, "postgres", &world.primary()?, repair)?;
    world.unfit.push((began_ms, unix_ms()));
    Ok(())
}

pub fn read_only_database(world: &mut World, _: u64) -> Done {
    world.current.causes_errors = true;
    let alter = |how| format!("ALTER DATABASE {APP} {how}");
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
    world.leave_room(&name, Some(1))?;
    is_shown(world, "disk_full")?;
    world.pass(std::time::Duration::from_millis(pick % 4_000))?;
    Ok(world.leave_room(&name, None)?)
}

/// The runbook "A new primary stays closed", after a trigger that refuses each first commit.
pub fn closed_primary(world: &mut World, pick: u64) -> Done {
    let (service, next, began_ms) = (world.service.clone(), world.standby(pick)?, unix_ms());
    let trigger = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN RAISE ''broken audit''; END';
        CREATE TRIGGER refuse BEFORE INSERT ON regent.epoch FOR EACH ROW EXECUTE FUNCTION refuse()";
    world.sql_as(ADMIN, "postgres", &world.primary()?, trigger)?;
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

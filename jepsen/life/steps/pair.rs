//! Lifecycle test steps for an active-active pair: handover, reload, takeover and schema migration.

use regent_lab::databases::{ADMIN_ROLE, APP_ROLE_AND_DATABASE};

use crate::error::Doing as _;
use crate::life::world::{Done, World, choose, each};
use crate::run::unix_ms;
use crate::stage::{PAIR, PARTITIONS};

fn sites(world: &World) -> Vec<String> {
    let mut all: Vec<_> =
        world.stage.databases().services().into_iter().map(|it| it.service).collect();
    all.sort();
    all.dedup();
    all
}

/// The site of the instance that has acknowledged a partition's newest row.
fn writer(world: &World, part: u32) -> Option<String> {
    let newest =
        world.application.ledger.lock().acknowledged().rfind(|it| it.part == part)?.at.clone();
    Some(world.stage.service(&newest))
}

pub fn hand_over(world: &mut World, pick: u64) -> Done {
    let (name, part) = choose(&PARTITIONS, pick).doing("find a partition")?;
    let to = sites(world).into_iter().find(|site| Some(site) != writer(world, part).as_ref());
    let to = to.doing("find the other site")?;
    world.regent(&format!("partitions move {PAIR}/{name} --to {to} --reason life"))?;
    world.effect(&format!("{to} writes {name}"), |world| writer(world, part).as_ref() == Some(&to))
}

pub fn refill(world: &mut World, pick: u64) -> Done {
    let site = choose(&sites(world), pick).doing("find a site")?;
    world.regent(&format!("partitions refill {PAIR} {site} --reason life")).map(drop)
}

/// The other site is lost. This one takes its partitions over, and the lost one returns.
pub fn take_over(world: &mut World, _: u64) -> Done {
    let lost = sites(world)
        .into_iter()
        .find(|site| *site != world.service)
        .doing("find the other site")?;
    let hosts =
        world.stage.databases().instances.into_iter().filter(|it| it.site.as_ref() == Some(&lost));
    let hosts: Vec<_> = hosts.map(|it| it.id).collect();
    world.current.answers = true;
    hosts.iter().try_for_each(|name| world.power_off(name))?;
    // Regent may have asked by itself.
    world.run(None, &format!("partitions takeover {PAIR} {lost} --reason life"))?;
    let is_asked = |world: &World| world.request().is_some_and(|(service, ..)| service == PAIR);
    world.eventually("the operator has approved", |world| {
        is_asked(world) && world.approve(true).is_ok()
    })?;
    let approved_ms = unix_ms();
    world.eventually("this site writes all partitions", |world| world.writes_since(approved_ms))?;
    world.current.answers = false;
    hosts.iter().try_for_each(|name| world.power_on(name))?;
    let states = |world: &World| world.glance("partitions list")["pairs"][0]["sites"].clone();
    let streams =
        |world: &World| each(&states(world)).filter(|it| it["state"] == "streaming").count() == 2;
    // An instance without the slot cannot export, and the screen then names the way on.
    let asks = |world: &World| states(world).to_string().contains("regent partitions refill");
    world.eventually("the lost site is back", |world| streams(world) || asks(world))?;
    if asks(world) {
        world.regent(&format!("partitions refill {PAIR} {lost} --reason life"))?;
    }
    world.eventually("the lost site is refilled", streams)
}

/// Both sites get a new column and a new table, and `partitions add` follows.
pub fn migrate(world: &mut World, pick: u64) -> Done {
    let sql = format!(
        "ALTER TABLE ledger ADD COLUMN IF NOT EXISTS c{pick} int DEFAULT 7;
         CREATE TABLE IF NOT EXISTS t{pick} (id int, part int NOT NULL, PRIMARY KEY (id, part))"
    );
    for site in sites(world) {
        world.sql_as(
            APP_ROLE_AND_DATABASE,
            APP_ROLE_AND_DATABASE,
            &world.stage.primary(&site).doing("find the primary of a site")?,
            &sql,
        )?;
    }
    world.regent(&format!("partitions add {PAIR} --dsn user={ADMIN_ROLE}"))?;
    let query = format!("SELECT count(*) FROM pg_publication_tables WHERE tablename = 't{pick}'");
    world.effect("the new table is published", |world| {
        world.primaries().iter().any(|it| world.value(it, &query).is_some_and(|count| count != "0"))
    })
}

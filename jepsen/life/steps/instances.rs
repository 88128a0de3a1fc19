//! Lifecycle test steps that add, remove and repair instances, or release a service from Regent and
//! adopt it again.

use std::time::Duration;

use regent_lab::process::ProcessSignal as Signal;

use crate::error::Doing as _;
use crate::life::world::{Done, Stop, World};
use crate::run::unix_ms;

/// The feature level at which an operator can promote quarantined data.
const LAST_COPY: u64 = 19;

/// An agent with an empty disk leaves the quarantine within this time, unless a sync set still counts it.
const ADMITTED: Duration = Duration::from_secs(10);

pub fn streams(world: &mut World, name: &str) -> Done {
    world.eventually(&format!("{name} streams"), |world| {
        world.streaming().iter().any(|it| it == name)
    })
}

fn is_quarantined(world: &World, name: &str) -> bool {
    let shown = world.glance(&format!("services show {}", world.service));
    let mut rows = crate::life::world::each(&shown["role"]["instances"]);
    rows.any(|row| row["instance"] == name && row["quarantined"] != "")
}

pub fn add(world: &mut World, _: u64) -> Done {
    let host = world.new_host(&world.service.clone(), &world.primary()?)?;
    let place = format!("--region {} --zone {} --host {}", host.region, host.zone, host.id);
    let address = format!("--address {}:{}", host.host, host.port);
    world.regent(&format!("instances add {} {} {address} {place}", world.service, host.id))?;
    world.members.push(host.id.clone());
    world.application.access.lock().hosts.push((host.host, host.port));
    world.power_on(&host.id)?;
    streams(world, &host.id)
}

/// Removes a standby, so that the primary's region has as many instances as at first.
pub fn remove(world: &mut World, _: u64) -> Done {
    let (primary, added) =
        (world.primary()?, world.members.last().doing("find an instance")?.clone());
    let region = world.instance(&added)?.region;
    let near = |name: &&String| world.instance(name).is_ok_and(|it| it.region == region);
    let near: Vec<_> = world.members.iter().filter(near).cloned().collect();
    let name = near
        .iter()
        .rfind(|name| **name != primary)
        .filter(|_| near.len() as u64 > world.shape.instances);
    let gone = world.instance(name.ok_or(Stop::Skipped("no instance is spare"))?)?;
    world.regent(&format!("instances remove {} {} --yes", world.service, gone.id))?;
    world.members.retain(|name| *name != gone.id);
    world.application.access.lock().hosts.retain(|(host, _)| *host != gone.host);
    world.power_off(&gone.id)?;
    if world.shape.is_valkey() {
        return Ok(());
    }
    let query =
        format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE '%{}'", gone.id);
    world.eventually("the primary has no slot for the removed instance", |world| {
        world.primaries().iter().any(|it| world.value(it, &query).as_deref() == Some("0"))
    })
}

pub fn replace(world: &mut World, pick: u64) -> Done {
    let name = world.standby(pick)?;
    world.power_off(&name)?;
    world.wipe(&name, true)?;
    let line = format!("instances replace {} {name} --yes --reason life", world.service);
    // Regent refuses while the old host's session lasts.
    world.insist(&line)?;
    world.power_on(&name)?;
    streams(world, &name)
}

/// A standby's host loses power in the middle of its clone. The new data must be whole.
pub fn interrupt_clone(world: &mut World, pick: u64) -> Done {
    let name = world.standby(pick)?;
    let (data, log) = (world.instance(&name)?.data_dir(), world.stage.log(&name));
    let count = |words| std::fs::read_to_string(&log).unwrap_or_default().matches(words).count();
    let (begun, ended) = (count("starting a clone"), count("cloned this instance"));
    if !world.shape.can_spare_a_standby() {
        world.current.may_refuse = &["--force"];
    }
    world.regent(&format!("reinit {} {name} --yes --no-wait --reason life", world.service))?;
    world.eventually(&format!("{name} begins its clone"), |_| count("starting a clone") > begun)?;
    std::thread::sleep(Duration::from_millis(pick % 2_000));
    world.power_off(&name)?;
    world.power_on(&name)?;
    world.eventually(&format!("{name} streams with new data"), |world| {
        world.streaming().contains(&name) && count("cloned this instance") > ended
    })?;
    let copies = [data.with_extension("regent-copy"), data.join("regent.copy")];
    world.effect("no part of a clone is left", |_| !copies.iter().any(|it| it.exists()))
}

/// A standby loses its `state_dir`, and the operator follows the runbook for a quarantined instance.
pub fn lose_state_dir(world: &mut World, pick: u64) -> Done {
    let name = world.standby(pick)?;
    world.power_off(&name)?;
    world.wipe(&name, false)?;
    world.power_on(&name)?;
    // A standby that no sync set counts any more may begin anew with its data.
    let is_judged =
        |world: &World| is_quarantined(world, &name) || world.streaming().contains(&name);
    world.eventually(&format!("{name} is quarantined, or streams"), is_judged)?;
    if !is_quarantined(world, &name) {
        return Ok(());
    }
    world.power_off(&name)?;
    world.wipe(&name, true)?;
    world.power_on(&name)?;
    if !world.within(ADMITTED, |world| !is_quarantined(world, &name))? {
        world.insist(&format!("instances replace {} {name} --yes --reason life", world.service))?;
    }
    streams(world, &name)
}

/// The runbook "Only quarantined data is left".
pub fn lose_all_state_dirs(world: &mut World, _: u64) -> Done {
    world.needs_level(LAST_COPY)?;
    world.current.answers = true;
    let members = world.members.clone();
    members
        .iter()
        .try_for_each(|name| world.power_off(name).and_then(|()| world.wipe(name, false)))?;
    members.iter().try_for_each(|name| world.power_on(name))?;
    world.eventually("all instances are quarantined", |world| {
        members.iter().all(|it| is_quarantined(world, it))
    })?;
    world.regent(&format!("failover {} --yes --reason life", world.service))?;
    world.eventually("the operator has approved", |world| world.approve(true).is_ok())
}

pub fn release_and_adopt(world: &mut World, _: u64) -> Done {
    let (primary, mut declaration, service) =
        (world.primary()?, world.declaration()?, world.service.clone());
    let mut order = world.members.clone();
    order.sort_by_key(|name| *name != primary);
    world.regent(&format!("pause {service} --reason life"))?;
    world.off.extend(order.clone());
    for name in order.iter().rev() {
        let agent = world.stage.first_process(name).doing("find an agent")?;
        agent.signal(Signal::Terminate)?;
        world.stage.runtime.block_on(agent.wait_for_exit(Duration::from_secs(5)));
    }
    let release = |world: &mut World| {
        order.iter().try_for_each(|it| {
            world.on_host(it, &format!("agent release {} --yes", world.config(it)?)).map(drop)
        })
    };
    release(world)?;
    let delete = format!("services delete {service} --yes");
    world.insist(&delete)?;
    release(world)?;
    order.iter().try_for_each(|name| world.start_by_hand(name))?;
    let started_ms = unix_ms();
    world
        .effect("the application writes without Regent", |world| world.writes_since(started_ms))?;
    world.eventually("the standbys stream without Regent", |world| {
        world.value(&primary, "SELECT count(*) FROM pg_stat_replication")
            == Some((order.len() - 1).to_string())
    })?;
    order.iter().try_for_each(|name| world.wipe(name, false))?;
    world.kept_ms = None;
    world.apply(&declaration.to_string())?;
    // A service that is declared anew would follow its former source.
    if declaration["policy"].as_table_mut().and_then(|it| it.remove("follow")).is_some() {
        world.refused(&format!(
            "agent adopt {} --yes --replace-access --prepare",
            world.config(&primary)?
        ))?;
        world.apply(&declaration.to_string())?;
    }
    world.adopt(&primary)
}

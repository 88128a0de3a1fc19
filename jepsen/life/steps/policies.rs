//! Lifecycle test steps that exercise the disaster recovery policies: failsafe mode, a hard RPO,
//! cascading replication and a scheduled drill.

use std::time::Duration;

use regent_lab::network::Cut;
use regent_report::life::{Condition, Layout};

use crate::error::Doing as _;
use crate::life::conditions::RPO_MS;
use crate::life::world::{Done, Stop, TTL_MS, World, each};
use crate::run::unix_ms;

const CUT: &str = "ocean";

/// Runs `step` under a policy, which ends afterwards unless it is a drawn condition.
fn under(world: &mut World, policy: Condition, step: impl FnOnce(&mut World) -> Done) -> Done {
    world.needs_level(19)?;
    world.set_policy(policy, true)?;
    let done = step(world);
    world.set_policy(policy, world.is_under(policy))?;
    done
}

/// Waits until the primary's renewals name this promise. A condition that hinders it is ended.
fn promised(world: &mut World, key: &str) -> Done {
    world.eventually(&format!("a renewal names the {key}"), |world| {
        !world.glance(&format!("explain {}", world.service))["said"][key].is_null()
    })
}

/// Waits until the declared promises are in force. A role change right after the declaration would otherwise
/// run without them. Beside a fault or a pause, the primary may rightly promise nothing.
pub fn await_promises(world: &mut World) -> Done {
    let conditions = Vec::from_iter(world.lasting.iter().map(|it| it.condition));
    if conditions.iter().any(|it| it.hinders_standby() || *it == Condition::Paused) {
        return Ok(());
    }
    for key in conditions.into_iter().filter_map(Condition::promise) {
        world.needs_level(19)?;
        promised(world, key)?;
        world.story.note(&format!("a renewal names the {key}"));
    }
    Ok(())
}

/// All nodes are off for two leases. The judge of pauses sees whether writes went on.
pub fn lose_nodes(world: &mut World, _: u64) -> Done {
    under(world, Condition::Holds, |world| {
        if world.shape.lease {
            promised(world, "hold")?;
        }
        let nodes = Vec::from_iter(world.stage.lab().nodes.iter().map(|node| node.machine_name()));
        nodes.iter().try_for_each(|node| world.power_off(node))?;
        world.pass(Duration::from_millis(2 * TTL_MS))?;
        nodes.iter().try_for_each(|node| world.power_on(node))?;
        world.eventually("the nodes have a leader", |world| !world.health().is_null())
    })
}

/// The primary's region loses the others. Commits must wait within the RPO, and no failover may follow.
pub fn cut_replication(world: &mut World, _: u64) -> Done {
    under(world, Condition::HardRpo, |world| {
        promised(world, "rpo")?;
        let primary = world.primary()?;
        let (region, all) = (world.instance(&primary)?.region, world.stage.databases().instances);
        let [near, far] = [true, false].map(|is_near| {
            let own = all.iter().filter(|it| (it.region == region) == is_near);
            Vec::from_iter(own.map(|it| it.id.clone()))
        });
        let cuts = near.into_iter().map(|who| Cut { who, from: far.clone(), one_way: false });
        let network = world.stage.lab().network.doing("find the network")?;
        network.drop_packets(CUT, &Vec::from_iter(cuts), 100)?;
        let cut_ms = unix_ms();
        world.pass(Duration::from_millis(RPO_MS + 3_000))?;
        let wrong = if world.writes_since(cut_ms + RPO_MS) {
            Some("commits return beyond the hard RPO")
        } else if !world.problems().iter().any(|text| text.contains("rpo_ms")) {
            Some("status does not say why commits wait")
        } else {
            (world.primaries() != [primary]).then_some("the block has cost the primary its role")
        };
        if let Some(text) = wrong {
            world.object("effect", text.to_owned());
            world.keep_screens();
        }
        network.stop_dropping(CUT)?;
        let mended_ms = unix_ms();
        world.eventually("the block has ended", |world| world.writes_since(mended_ms))
    })
}

/// The host of a relay is off. Its standby must get rows without it, and the chain must form again.
pub fn lose_relay(world: &mut World, _: u64) -> Done {
    under(world, Condition::Relays, |world| {
        let chain = |world: &World| {
            world.running().into_iter().find_map(|it| Some((world.behind(&it).pop()?, it)))
        };
        world.eventually("a standby streams from a relay", |world| chain(world).is_some())?;
        let (standby, relay) = chain(world).doing("find the relay")?;
        world.power_off(&relay)?;
        world.pass(Duration::from_secs(1))?;
        let newest = |world: &World, on: &str| world.rows(on, 0).ok()?.pop_last();
        let row = newest(world, &world.primary()?);
        world.eventually(&format!("{standby} gets rows"), |world| newest(world, &standby) > row)?;
        world.power_on(&relay)?;
        world.eventually("the chain has formed again", |world| chain(world).is_some())
    })
}

/// A declared drill loses an area or cuts a stream, and a probe runs it.
pub fn schedule_drill(world: &mut World, pick: u64) -> Done {
    world.needs_level(19)?;
    let (home, service) = (world.primary()?, world.service.clone());
    let first = match pick % 3 {
        0 => "do = 'cut_replication', seconds = 1",
        1 if world.shape.layout == Layout::Regions => "do = 'lose_region', unprotected = true",
        _ => "do = 'lose_zone', unprotected = true",
    };
    let (name, hour) = (format!("life-{}", unix_ms()), unix_ms() / 3_600_000);
    let [from, to] = [hour - 1, hour + 2].map(|it| it % 24);
    let plan = format!(
        "name = '{name}'\nservice = '{service}'\nguards.lag_ms = 10000\n\
        steps = [{{ {first} }}, {{ do = 'stay', seconds = 1 }}]\n\
        [window]\ndays = ['mon', 'tue', 'wed', 'thu', 'fri', 'sat', 'sun']\n\
        from = '{from:02}:00'\nto = '{to:02}:00'\nzone = 'UTC'"
    );
    std::fs::write(world.stage.base.join("drill.toml"), plan)?;
    world.regent("drill add drill.toml --reason life")?;
    let mut probe = world.spawn(&format!("drill probe {service}"))?;
    let ended = |world: &World| {
        let all = world.glance(&format!("drill list {service}"));
        each(&all["drills"]).find(|it| it["name"] == *name && it["outcome"].is_string()).cloned()
    };
    let waited = world.eventually("the drill has run", |world| ended(world).is_some());
    probe.kill()?;
    probe.wait()?;
    for schedule in each(&world.read(&format!("drill list {service}"))?["schedules"]) {
        world.regent(&format!("drill remove {} --reason life", schedule["id"]))?;
    }
    waited?;
    let drill = ended(world).doing("find the drill")?;
    world.effect("the primary is at home", |world| world.primaries() == [home.clone()])?;
    // Without a spare standby, commits would wait for the lost one.
    world.current.may_refuse = &[
        "would wait for a standby",
        "waiting for a synchronous standby",
        "takes no writes",
        "is not accepting writes",
        "does not accept writes",
    ];
    match drill["outcome"] == "passed" {
        true => Ok(()),
        false => Err(Stop::Refused(format!("`regent drill probe`: {}", drill["reason"]))),
    }
}

//! Lifecycle test steps that change the primary, either by a command or by making it fail.

use std::time::Duration;

use regent_lab::process::ProcessSignal as Signal;
use regent_report::life::Layout;

use crate::life::world::{Done, Stop, World, each};
use crate::plan::Part;
use crate::run::unix_ms;

/// A lost host returns when another instance takes writes, or after this time.
const AWAY: Duration = Duration::from_secs(16);
/// Where no failover can follow, it returns after this time.
const BRIEFLY: Duration = Duration::from_secs(3);

/// Judges that the role has left `old`, and that `expected` has it, if the command named an instance.
fn has_moved(world: &mut World, old: &str, expected: Option<&str>) -> Done {
    let what =
        format!("{} is the primary in place of {old}", expected.unwrap_or("another instance"));
    world.effect(&what, |world| match &world.primaries()[..] {
        [new] => new != old && expected.is_none_or(|expected| expected == new),
        _ => false,
    })
}

pub fn switch_over(world: &mut World, pick: u64) -> Done {
    let old = world.primary()?;
    let expected = if pick.is_multiple_of(2) { None } else { Some(world.standby(pick / 2)?) };
    let to = expected.as_ref().map(|name| format!("--to {name}")).unwrap_or_default();
    world.predict(&format!("switchover {} {to} --dry-run", world.service));
    world.regent(&format!("switchover {} {to} --wait --reason life", world.service))?;
    has_moved(world, &old, expected.as_deref())
}

pub fn schedule(world: &mut World, _: u64) -> Done {
    let old = world.primary()?;
    world.regent(&format!("switchover {} --at +2s --reason life", world.service))?;
    world.eventually("the scheduled switchover has run", |world| {
        world.primaries().iter().any(|new| *new != old)
    })
}

pub fn fail_over(world: &mut World, _: u64) -> Done {
    let old = world.primary()?;
    world.predict(&format!("failover {} --dry-run", world.service));
    world.regent(&format!("failover {} --yes --wait --reason life", world.service))?;
    has_moved(world, &old, None)
}

/// The primary's host dies. Without a condition, the failover must be the one that `status` has foreseen.
pub fn lose_host(world: &mut World, _: u64) -> Done {
    let old = world.primary()?;
    let forecast =
        world.glance(&format!("status {}", world.service))["health"][0]["next_failover"].take();
    world.story.note(&format!("status: {}", forecast["text"]));
    let is_promised = world.predict(&format!("simulate {} --host-down {old}", world.service));
    world.power_off(&old)?;
    let (lost_ms, has_spare) = (unix_ms(), is_promised || world.shape.has_spare());
    world.within(if has_spare { AWAY } else { BRIEFLY }, |world| {
        world.writes_since(lost_ms) && !world.primaries().is_empty()
    })?;
    if forecast["outcome"] == "changes"
        && forecast["takes_writes"] == true
        && world.lasting.is_empty()
    {
        judge_forecast(world, &forecast, lost_ms)?;
    }
    Ok(world.power_on(&old)?)
}

/// Compares a forecast that promises a failover without an operator with the failover that has followed.
fn judge_forecast(world: &mut World, forecast: &serde_json::Value, lost_ms: u64) -> Done {
    let all = world.read(&format!("operations list {}", world.service))?;
    let is_new =
        |it: &&serde_json::Value| it["history"][0]["at_ms"].as_u64() >= Some(lost_ms - 1_000);
    let failover = each(&all["operations"]).filter(is_new).find(|it| it["kind"] == "failover");
    let failover = failover.cloned().unwrap_or_default();
    let wrong = if !each(&forecast["candidates"]).any(|it| *it == failover["to"]) {
        format!("the role went to {}", failover["to"])
    } else if !failover["approval"].is_null() {
        "the failover needed an approval".to_owned()
    } else if forecast["loss_ms"] == 0 && failover["loss"]["ms"] != 0 {
        format!("the bound of the loss is {} ms", failover["loss"]["ms"])
    } else if !world.writes_since(lost_ms) {
        "writes have not returned".to_owned()
    } else {
        return Ok(());
    };
    world.object("forecast", format!("status said {}, and {wrong}", forecast["text"]));
    Ok(())
}

/// The operator acknowledges the losses that the judge of the rows has accepted.
pub fn acknowledge_losses(world: &mut World) -> Done {
    let is_open =
        |world: &World| each(&world.health()["problems"]).any(|it| it["code"] == "commits_lost");
    if is_open(world) {
        world.regent(&format!("operations acknowledge {} --reason life", world.service))?;
        world.effect("no loss is open", |world| !is_open(world))?;
    }
    Ok(())
}

/// The page "When a region is gone": each machine of the primary's region is off until another one writes.
pub fn lose_region(world: &mut World, _: u64) -> Done {
    let region = world.instance(&world.primary()?)?.region;
    let nodes = world.stage.lab().nodes.into_iter().filter(|node| node.region == region);
    let mut lost = world.running();
    lost.retain(|name| world.instance(name).is_ok_and(|it| it.region == region));
    lost.extend(nodes.map(|node| node.machine_name()));
    world.current.answers = true;
    lost.iter().try_for_each(|machine| world.power_off(machine))?;
    let lost_ms = unix_ms();
    world.eventually("the operator has approved", |world| world.approve(true).is_ok())?;
    world.eventually("another region takes writes", |world| {
        world.writes_since(lost_ms) && !world.primaries().is_empty()
    })?;
    world.current.answers = false;
    Ok(lost.iter().try_for_each(|machine| world.power_on(machine))?)
}

pub fn crash(world: &mut World, pick: u64) -> Done {
    let name = if pick.is_multiple_of(3) && world.running().len() > 1 {
        world.standby(pick)?
    } else {
        world.primary()?
    };
    world.predict(&format!("simulate {} --crash {name}", world.service));
    let postmaster = world.stage.processes(&name, Part::Postmaster).pop();
    world.story.note(&format!("the postmaster of {name} is killed"));
    postmaster.ok_or(Stop::Skipped("PostgreSQL does not run"))?.signal(Signal::Kill)?;
    world.pass(BRIEFLY / 3)
}

/// The primary dies during a freeze. The operator denies the failover, and brings the host back.
pub fn deny(world: &mut World, _: u64) -> Done {
    let (old, window) = (world.primary()?, world.freeze()?);
    world.current.answers = true;
    world.power_off(&old)?;
    world.eventually("Regent asks about the failover", |world| world.request().is_some())?;
    let (service, approval, _) = world.request().unwrap_or_default();
    let denied = world.regent(&format!("deny {service} {} --reason life", approval["id"]));
    if denied.is_ok() && world.within(BRIEFLY, |world| !world.primaries().is_empty())? {
        return Err(Stop::Wrong("effect", "a failover has followed its denial".into()));
    }
    world.power_on(&old)?;
    world.regent(&format!("freeze remove {window} --reason life"))?;
    world.current.answers = false;
    if world.shape.is_valkey() {
        // Its primary does not come back by itself (N2).
        world.regent(&format!("failover {service} --yes --override-freeze --reason life"))?;
    }
    denied.map(drop)
}

pub fn drill(world: &mut World, pick: u64) -> Done {
    let (home, shape) = (world.primary()?, world.shape);
    let first = if pick.is_multiple_of(2) && shape.instances == 3 && !shape.lease {
        "kill"
    } else {
        "switchover"
    };
    let plan = format!(
        "name = 'life-{}'\nservice = '{}'\n\
         steps = [{{ do = '{first}' }}, {{ do = 'stay', seconds = 1 }}, {{ do = 'home' }}]",
        unix_ms(),
        world.service
    );
    std::fs::write(world.stage.base.join("drill.toml"), plan)?;
    let before = world.start_of(&home);
    world.regent("drill run drill.toml")?;
    world.effect("the primary has been away, and is at home", |world| {
        world.primaries() == [home.clone()] && world.start_of(&home) != before
    })
}

pub fn evacuate(world: &mut World, pick: u64) -> Done {
    let old = world.instance(&world.primary()?)?;
    let is_whole = world.shape.layout == Layout::Regions && pick.is_multiple_of(2);
    let area = format!(
        "--region {}{}",
        old.region,
        if is_whole { String::new() } else { format!(" --zone {}", old.zone) }
    );
    // The exit code is 0 only if nothing depends on the area any more.
    world.current.may_refuse = &["may not be switched off"];
    let moved = world
        .regent(&format!("evacuate {area} --reason life"))
        .and_then(|_| has_moved(world, &old.id, None));
    if !matches!(moved, Ok(()) | Err(Stop::Refused(_))) {
        return moved;
    }
    world.settle()?;
    let back = if world.primary()? == old.id {
        Ok(String::new())
    } else {
        world.regent(&format!("failback {area} --reason life"))
    };
    // An area stays closed until its evacuation has a failback or is aborted.
    for one in each(&world.read("moves list")?["moves"]) {
        drop(world.aside(&format!("moves abort {} --reason life", one["id"])));
    }
    moved.and(back)?;
    world.effect("the primary is at home again", |world| world.primaries() == [old.id.clone()])
}

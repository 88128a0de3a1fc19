//! Lifecycle test steps for routine host maintenance: package upgrades, reboots and certificate
//! renewals.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use regent_lab::process::ProcessSignal as Signal;
use regent_report::life::{Condition, Layout};
use regent_rpc::tls::WATCH_INTERVAL;

use super::mishaps::{is_gone, is_shown};
use crate::error::{Doing as _, Result};
use crate::life::birth::PROGRAMS;
use crate::life::world::{Done, Stop, TTL_MS, World, choose};
use crate::stage::said;

/// Each process has read a changed file by then.
const READ: Duration = WATCH_INTERVAL.saturating_add(Duration::from_secs(1));
/// The feature level of `regent wait --can-stop`.
const STOP_CHECK: u64 = 19;
/// The feature level from which a pause disarms the fencer in quorum mode too.
const DISARMING_PAUSE: u64 = 20;
/// How long a primary keeps running after a deliberate stop of its agent, without a pause.
const AGENT_GRACE: Duration = Duration::from_secs(30);

pub fn minor_upgrade(world: &mut World, _: u64) -> Done {
    let (link, newer) =
        (world.stage.base.join(PROGRAMS), world.newer_minor.clone().doing("find a newer version")?);
    let text = said(Command::new(newer.join("postgres")).arg("--version"))?;
    let version = text.split_whitespace().nth(2).doing("read a version")?;
    std::os::unix::fs::symlink(newer, link.with_extension("new"))?;
    fs::rename(link.with_extension("new"), link)?;
    world.restart("", &world.members.clone())?;
    for name in world.sound() {
        let runs = |world: &World| {
            world.value(&name, "SHOW server_version").is_some_and(|it| it.starts_with(version))
        };
        world.effect(&format!("{name} runs {version}"), runs)?;
    }
    Ok(())
}

/// The runbook's reboot. The agent's unit sends SIGUSR1 when the host shuts down.
pub fn reboot(world: &mut World, pick: u64) -> Done {
    let name = choose(&world.running(), pick).doing("find an instance")?;
    world.needs_level(STOP_CHECK)?;
    world.regent(&format!("wait {} --can-stop {name} --allow pause --within 5s", world.service))?;
    world.predict_reboot(&name);
    let agent = world.stage.first_process(&name).doing("find the agent")?;
    let stays_down = world.is_under(Condition::Paused) && world.primary()? == name;
    world.off.insert(name.clone());
    said(Command::new("kill").args(["-USR1", &agent.pid.to_string()]))?;
    world.eventually("the agent has ended", |_| !agent.is_alive())?;
    world.power_off(&name)?;
    world.pass(Duration::from_secs(1))?;
    world.power_on(&name)?;
    if stays_down && world.shape.lease {
        world.eventually("status advises the end of the pause", |world| {
            world.health()["problems"][0]["next"].to_string().contains("regent resume")
        })?;
        world.relieve()?;
    }
    Ok(())
}

/// Restarts the process of a machine as its unit does, and waits until it does its part again.
fn restart_unit(world: &mut World, machine: &str) -> Done {
    if world.off.contains(machine) {
        return Ok(());
    }
    world.story.note(&format!("the unit of {machine} restarts"));
    world.stage.restart(machine, Signal::Terminate)?;
    if world.lasting.is_empty() {
        world.regent(&format!("wait {} --within 30s", world.service)).map(drop)
    } else {
        // `regent wait` would wait for the end of the condition.
        world.pass(Duration::from_millis(1_500))
    }
}

pub fn restart_agents(world: &mut World, _: u64) -> Done {
    let (primary, mut order) = (world.primary()?, world.members.clone());
    order.sort_by_key(|name| *name == primary);
    let started = |world: &World| world.start_of(&primary);
    let before = started(world);
    order.iter().try_for_each(|name| restart_unit(world, name))?;
    world.effect("the primary's server has not restarted", |world| started(world) == before)
}

/// The runbook "Pause a service": the agents stop for longer than a grace period and a lease together, and
/// with an odd `pick` so do the coordinators. The primary's agent stays if the fencer keeps its deadline.
pub fn stop_agents(world: &mut World, pick: u64) -> Done {
    world.needs_level(DISARMING_PAUSE)?;
    let (service, primary) = (world.service.clone(), world.primary()?);
    let started = world.start_of(&primary);
    let paused = world.read(&format!("pause {service} --reason life"))?;
    let keeps_deadline = world.shape.layout == Layout::Pair
        || !world.shape.lease && world.is_under(Condition::HardRpo);
    if paused["fencer_disarmed"] != !keeps_deadline {
        return Err(Stop::Wrong("effect", format!("the pause has answered {paused}")));
    }

    let mut machines = world.running();
    machines.retain(|name| !keeps_deadline || *name != primary);
    if pick % 2 == 1 && !keeps_deadline {
        machines.extend(world.stage.lab().nodes.iter().map(|node| node.machine_name()));
        machines.retain(|machine| !world.off.contains(machine));
    }
    for machine in &machines {
        world.story.note(&format!("the unit of {machine} stops"));
        world.off.insert(machine.clone());
        world.stage.stop(machine, Signal::Terminate)?;
    }
    world.pass(AGENT_GRACE + Duration::from_millis(TTL_MS))?;
    machines.iter().try_for_each(|machine| world.power_on(machine))?;
    world.eventually("status says that the service takes writes", |world| {
        world.health()["writes"] == "ok"
    })?;

    if !world.is_under(Condition::Paused) {
        world.regent(&format!("resume {service} --reason life"))?;
        // A failover that was due would begin within one lease.
        world.pass(Duration::from_millis(TTL_MS))?;
    }
    world.effect("the primary's server has not restarted", |world| {
        world.primaries() == [primary.clone()] && world.start_of(&primary) == started
    })
}

/// Follows the upgrade guide: holds the feature level, upgrades the coordinators and then the
/// agents, and raises the level.
pub fn upgrade_regent(world: &mut World, _: u64) -> Done {
    let (before, primary) = (world.read("status")?["feature_level"].as_u64(), world.primary()?);
    let mut instances: Vec<_> =
        world.stage.databases().instances.into_iter().map(|one| one.id).collect();
    instances.sort_by_key(|name| *name == primary);
    world.cli = world.stage.binary.clone();
    world.regent("members feature-level --hold")?;
    for machine in world.stage.lab().nodes.iter().map(|node| node.machine_name()).chain(instances) {
        world.stage.machine(&machine).install(Some(&world.stage.binary))?;
        restart_unit(world, &machine)?;
    }
    world.effect("the feature level is unchanged", |world| {
        world.glance("status")["feature_level"].as_u64() == before
    })?;
    world.regent("members feature-level --raise")?;
    world.eventually("the feature level has risen", |world| {
        world.glance("status")["feature_level"].as_u64() > before
    })
}

/// Whether PostgreSQL shows the certificate of its file.
fn serves_its_file(world: &World, name: &str) -> Result<bool> {
    let instance = world.instance(name)?;
    let mut client = Command::new("timeout");
    client.args(["3", "openssl", "s_client", "-starttls", "postgres", "-connect"]);
    let shown =
        client.arg(format!("{}:{}", instance.host, instance.port)).stdin(Stdio::null()).output()?;
    let file = fs::read_to_string(instance.server_tls_file("crt"))?;
    let first = file.split("-----END").next().doing("read a certificate")?;
    Ok(String::from_utf8_lossy(&shown.stdout).contains(first.trim()))
}

fn all_serve_their_files(world: &mut World) -> Done {
    if world.shape.is_valkey() {
        // Its servers have no TLS.
        return Ok(());
    }
    world.eventually("each server shows its new certificate", |world| {
        world.sound().iter().all(|name| serves_its_file(world, name).unwrap_or(false))
    })
}

fn hand_out(world: &World) -> Result {
    world.stage.databases().instances.iter().try_for_each(|one| world.hand_out(&one.id))
}

pub fn new_certificates(world: &mut World, _: u64) -> Done {
    let nodes = world.stage.lab().nodes.into_iter().map(|node| node.machine_name());
    nodes.chain(world.members.clone()).try_for_each(|machine| world.issue(&machine))?;
    hand_out(world)?;
    all_serve_their_files(world)
}

/// A host gets a new certificate, and keeps its old key.
pub fn wrong_key(world: &mut World, pick: u64) -> Done {
    let instance = world.instance(&choose(&world.sound(), pick).doing("find an instance")?)?;
    let (name, pki) = (&instance.id, world.stage.lab().pki_dir());
    world.issue(name)?;
    let certificate = pki.join(format!("agent-{}+{name}.crt", world.service));
    world.put(&instance, &certificate, &instance.server_tls_file("crt"))?;
    let shown = is_shown(world, "certificate_not_loaded");
    world.hand_out(name)?;
    shown?;
    is_gone(world, "certificate_not_loaded")?;
    all_serve_their_files(world)
}

pub fn new_authority(world: &mut World, _: u64) -> Done {
    let (dir, admin) = (world.stage.lab().pki_dir(), world.stage.lab().certificates().admin);
    fs::copy(admin.cert, world.stage.base.join("old.crt"))?;
    fs::copy(admin.key, world.stage.base.join("old.key"))?;
    for step in ["begin", "switch", "finish"] {
        world.regent(&format!("pki rotate --dir {} {step}", dir.display()))?;
        hand_out(world)?;
        world.pass(READ)?;
    }
    if world.aside("services list --cert old.crt --key old.key --timeout 2s").is_ok() {
        return Err(Stop::Wrong(
            "effect",
            "a certificate of the old authority still counts".into(),
        ));
    }
    all_serve_their_files(world)
}

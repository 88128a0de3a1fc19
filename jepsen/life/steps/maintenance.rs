//! Lifecycle test steps that restart, reload and clone instances, and change settings and policy.

use std::os::unix::fs::MetadataExt as _;

use regent_report::life::Condition;

use crate::error::Doing as _;
use crate::life::birth::set;
use crate::life::hosts::append;
use crate::life::world::{Done, Stop, TTL_MS, World, choose, each};
use crate::run::unix_ms;

/// A standby must have at least the primary's value of these.
const ORDERED: [&str; 3] = ["max_connections", "max_locks_per_transaction", "max_worker_processes"];
/// Logical replication needs so many workers.
const LEAST: i64 = 6;

impl World<'_> {
    /// Judges that each sound instance has this setting in force.
    pub fn in_force(&mut self, name: &str, value: &str) -> Done {
        for instance in self.sound() {
            let has = |world: &Self| {
                world.value(&instance, &format!("SHOW {name}")).as_deref() == Some(value)
            };
            self.effect(&format!("{instance} has {name} = {value}"), has)?;
        }
        Ok(())
    }

    /// Runs `regent restart` with these options, and judges that these instances have started anew.
    pub fn restart(&mut self, options: &str, instances: &[String]) -> Done {
        let query =
            format!("SELECT pg_postmaster_start_time() > to_timestamp({} / 1000.0)", unix_ms());
        let of_valkey = instances.iter().filter(|_| self.shape.is_valkey());
        let before = Vec::from_iter(of_valkey.filter_map(|name| self.start_of(name)));
        self.regent(&format!("restart {} {options} --reason life", self.service))?;
        let sound = self.sound();
        for name in instances.iter().filter(|name| sound.contains(name)) {
            self.effect(&format!("{name} has restarted"), |world| match world.shape.is_valkey() {
                true => world.start_of(name).is_some_and(|now| !before.contains(&now)),
                false => world.value(name, &query).as_deref() == Some("t"),
            })?;
        }
        Ok(())
    }
}

pub fn restart(world: &mut World, _: u64) -> Done {
    world.restart("", &world.members.clone())
}

pub fn restart_one(world: &mut World, pick: u64) -> Done {
    let name = choose(&world.running(), pick).doing("find an instance")?;
    world.restart(&name, std::slice::from_ref(&name))
}

pub fn restart_in_place(world: &mut World, _: u64) -> Done {
    let primary = world.primary()?;
    world.restart(&format!("{primary} --in-place"), &[primary])
}

pub fn abort_restart(world: &mut World, pick: u64) -> Done {
    let service = world.service.clone();
    world.regent(&format!("restart {service} --no-wait --reason life"))?;
    world.pass(std::time::Duration::from_millis(pick % 1_500))?;
    // The restart may be over, or its switchover beyond the fence.
    world.current.may_refuse =
        &["no operation", "nothing", "cannot go back", "is over", "has ended"];
    world.regent(&format!("operations abort {service} --reason life"))?;
    world.effect("no restart is open", |world| {
        !each(&world.glance("operations list --open")["operations"])
            .any(|it| it["kind"] == "restart")
    })
}

pub fn reload(world: &mut World, pick: u64) -> Done {
    let value = format!("{}ms", 1_001 + 2 * pick);
    for name in &world.members {
        let conf = world.instance(name)?.data_dir().join("postgresql.conf");
        append(&conf, &format!("log_min_duration_statement = '{value}'"))?;
    }
    world.regent(&format!("reload {} --reason life", world.service))?;
    world.in_force("log_min_duration_statement", &value)
}

pub fn reinit(world: &mut World, pick: u64) -> Done {
    let name = world.standby(pick)?;
    let file = world.instance(&name)?.data_dir().join("PG_VERSION");
    let inode = || file.metadata().ok().map(|it| it.ino());
    let before = inode();
    if !world.shape.can_spare_a_standby() {
        world.current.may_refuse = &["--force"];
    }
    world.regent(&format!("reinit {} {name} --yes --reason life", world.service))?;
    world.effect(&format!("{name} streams with new data"), |world| {
        inode() != before && world.streaming().contains(&name)
    })
}

/// Changes a setting that needs a restart in a certain order, and restarts.
pub fn move_setting(world: &mut World, pick: u64, by: i64) -> Done {
    let name = choose(&ORDERED, pick).doing("find a setting")?;
    let now: i64 =
        world.value(&world.primary()?, &format!("SHOW {name}")).doing("read a setting")?.parse()?;
    if now + by < LEAST {
        return Err(Stop::Skipped("the setting is at its least"));
    }
    world.declare(|service| set(service, &["postgresql", "parameters", name], now + by))?;
    let fails = world.is_under(Condition::FailingStart);
    restart(world, pick)?;
    if fails && by < 0 {
        // The former primary has started as a standby with the higher value, and the command has warned of
        // that.
        world.settle()?;
        restart(world, pick)?;
    }
    world.in_force(name, &(now + by).to_string())
}

pub fn change_setting(world: &mut World, pick: u64) -> Done {
    let value = format!("{}kB", 4_097 + 2 * pick);
    world.declare(|service| {
        set(service, &["postgresql", "parameters", "work_mem"], value.as_str())
    })?;
    let has = |world: &World| {
        world.sound().iter().all(|it| world.value(it, "SHOW work_mem") == Some(value.clone()))
    };
    world.eventually(&format!("each instance has work_mem = {value}"), has)
}

pub fn mistaken_setting(world: &mut World, pick: u64) -> Done {
    let mut service = world.declaration()?;
    match pick % 4 {
        0 => set(&mut service, &["postgresql", "parameters", "work_memory"], "8MB"),
        1 => set(&mut service, &["postgresql", "parameters", "max_connections"], "many"),
        2 => set(&mut service, &["postgresql", "parameters", "shared_preload_libraries"], "absent"),
        _ => set(&mut service, &["postgresql", "access"], vec!["host all all 10.0.0.0/99 trust"]),
    }
    std::fs::write(world.stage.base.join("mistaken.toml"), service.to_string())?;
    world.refused("services apply -f mistaken.toml")
}

/// Each host's `postgresql.conf` gets an unknown name, and a switchover comes before the correction.
pub fn mistaken_file(world: &mut World, _: u64) -> Done {
    let files =
        world.members.iter().map(|it| Ok(world.instance(it)?.data_dir().join("postgresql.conf")));
    let files = files.collect::<Done<Vec<_>>>()?;
    let (mistake, old) = ("work_memory = 8MB\n", world.primary()?);
    files.iter().try_for_each(|file| append(file, mistake))?;
    let moved = world.regent(&format!("switchover {} --wait --reason life", world.service));
    let moved = moved.and_then(|_| world.settle());
    for file in &files {
        std::fs::write(file, std::fs::read_to_string(file)?.replace(mistake, ""))?;
    }
    moved?;
    world.effect("another instance is the primary", |world| {
        world.primaries().iter().any(|new| *new != old)
    })
}

pub fn change_policy(world: &mut World, pick: u64) -> Done {
    let ttl_ms = (TTL_MS + pick % 1_000) as i64;
    world.declare(|service| set(service, &["policy", "ttl_ms"], ttl_ms))?;
    world.effect("the declaration has the new ttl", |world| {
        world.declaration().is_ok_and(|it| it["policy"]["ttl_ms"].as_integer() == Some(ttl_ms))
    })
}

/// Approvers guard the service, and then allow the change that ends the guard.
pub fn guarded_change(world: &mut World, _: u64) -> Done {
    let (open, service) = (world.declaration()?.to_string(), world.service.clone());
    world.current.answers = true;
    world.declare(|service| set(service, &["policy", "approvals", "approvers"], vec!["lab"]))?;
    std::fs::write(world.stage.base.join("open.toml"), open)?;
    world.refused("services apply -f open.toml")?;
    world.regent("approvals allow -f open.toml --reason life")?;
    let all = world.read(&format!("approvals list {service} --all"))?;
    let id = each(&all["operations"]).filter_map(|it| it["approval"]["id"].as_u64()).max();
    world.regent(&format!(
        "approvals withdraw {service} {} --reason life",
        id.doing("find the request")?
    ))?;
    world.refused("services apply -f open.toml")?;
    world.regent("approvals allow -f open.toml --reason life")?;
    world.regent("services apply -f open.toml").map(drop)
}

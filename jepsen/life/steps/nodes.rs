//! Lifecycle test steps that act on the coordinators and on their cluster-wide state, such as
//! timing settings and bindings.

use regent_lab::LabCoordinator;

use super::damage::{find, overwrite};
use crate::error::Doing as _;
use crate::faults::become_new;
use crate::life::world::{Done, Stop, TTL_MS, World, choose, each};

/// A restored node has an id that the old cluster never gave out.
const ABOVE_ALL: u64 = 1_000_000;
/// A place behind the header of a segment of the Raft log.
const IN_THE_FIRST_RECORDS: u64 = 600;

fn running(world: &World) -> Vec<LabCoordinator> {
    world
        .stage
        .lab()
        .nodes
        .into_iter()
        .filter(|node| !world.off.contains(&node.machine_name()))
        .collect()
}

fn voters(world: &World) -> Vec<u64> {
    let members = world.glance("members list");
    each(&members["members"])
        .filter(|it| it["voter"] == true)
        .filter_map(|it| it["id"].as_u64())
        .collect()
}

pub fn move_leader(world: &mut World, _: u64) -> Done {
    // On a busy machine a further election may follow, so the term is judged and not the leader.
    let before = world.read("status")?["term"].as_u64();
    world.regent("members transfer-leader")?;
    world.effect("a new term has begun", |world| world.glance("status")["term"].as_u64() > before)
}

/// Starts a node that is off under a new id, with an empty disk, and lets it vote.
fn join(world: &mut World, node: &LabCoordinator) -> Done {
    let place = format!("--region {} --zone {}", node.region, node.zone);
    let addresses = format!("--address {} --http-address {}", node.grpc, node.http);
    let said = world.regent(&format!("members add {addresses} {place}"))?;
    let id: u64 = said.split_whitespace().nth(1).doing("read the new id")?.parse()?;
    become_new(world.stage, &node.machine_name(), id)?;
    world.power_on(&node.machine_name())?;
    let line = format!("members make-voter {id}");
    world.insist(&line)?;
    world.effect("the new node votes", |world| voters(world).contains(&id))
}

pub fn replace(world: &mut World, pick: u64) -> Done {
    let node = choose(&running(world), pick).doing("find a node")?;
    world.regent(&format!("members remove {}", node.id))?;
    world.power_off(&node.machine_name())?;
    world.effect("the node is no voter", |world| voters(world).len() == 2)?;
    join(world, &node)
}

/// An acknowledged record of a node's Raft log is damaged. The node must not start, and is replaced.
pub fn damage(world: &mut World, pick: u64) -> Done {
    let node = choose(&running(world), pick).doing("find a node")?;
    world.power_off(&node.machine_name())?;
    let oldest =
        find(&node.data_dir, "wal-0").into_iter().min().doing("find a segment of the log")?;
    overwrite(&oldest, IN_THE_FIRST_RECORDS)?;
    let said = world
        .run(Some(&node.machine_name()), &format!("server --config {}", node.config.display()))?;
    if said.code == 0 || !said.text.contains("corrupt") {
        return Err(Stop::Wrong("effect", "a node has not named its damaged log".into()));
    }
    world.insist(&format!("members remove {}", node.id))?;
    join(world, &node)
}

/// Stops all nodes, runs `begin` on the first one's host, and lets the others join that node.
fn begin_anew(
    world: &mut World,
    pick: u64,
    begin: impl FnOnce(&mut World, &LabCoordinator, &str) -> Done,
) -> Done {
    let mut nodes = world.stage.lab().nodes;
    nodes.rotate_left(pick as usize % 3);
    nodes.iter().try_for_each(|node| world.power_off(&node.machine_name()))?;
    let options =
        format!("--config {} --hold-grants {}ms --yes", nodes[0].config.display(), TTL_MS + 1_000);
    begin(world, &nodes[0], &options)?;
    world.kept_ms = None;
    world.power_on(&nodes[0].machine_name())?;
    world.eventually("the first node leads", |world| voters(world).len() == 1)?;
    nodes[1..].iter().try_for_each(|node| join(world, node))
}

pub fn restore(world: &mut World, pick: u64) -> Done {
    world.regent("backup-state -f nodes.backup --overwrite")?;
    begin_anew(world, pick, |world, node, options| {
        let id = world.stage.lab().nodes.iter().map(|node| node.id).max().unwrap_or(0) + ABOVE_ALL;
        become_new(world.stage, &node.machine_name(), id)?;
        world
            .on_host(&node.machine_name(), &format!("restore-state --from nodes.backup {options}"))
            .map(drop)
    })
}

pub fn recover_quorum(world: &mut World, pick: u64) -> Done {
    begin_anew(world, pick, |world, node, options| {
        world.on_host(&node.machine_name(), &format!("recover-quorum {options}")).map(drop)
    })
}

pub fn set_timing(world: &mut World, _: u64) -> Done {
    let heartbeat = |world: &World| world.glance("status")["timing"]["heartbeat_ms"].as_u64();
    let before = heartbeat(world);
    world.regent("members set-timing --profile wan")?;
    world.effect("the heartbeat is slower", |world| heartbeat(world) > before)?;
    world.regent("members set-timing --profile lan")?;
    world.effect("the heartbeat is as before", |world| heartbeat(world) == before)
}

pub fn bind_operator(world: &mut World, _: u64) -> Done {
    let operator = world.stage.lab().certificates().operator;
    let identity = format!("--cert {} --key {}", operator.cert.display(), operator.key.display());
    world.regent("bindings set operator/lab --nothing")?;
    world.refused(&format!("restart {} --no-wait --reason life {identity}", world.service))?;
    world.regent("bindings remove operator/lab")?;
    world.regent(&format!("can restart {} {identity}", world.service)).map(drop)
}

pub fn plan_maintenance(world: &mut World, pick: u64) -> Done {
    let rto_ms = 1_000 * (10 + pick % 50);
    world.regent(&format!("slo set-targets 1 --rto {rto_ms}ms"))?;
    world.effect("the report has the target", |world| {
        world.glance("slo report").to_string().contains(&format!("\"rto_ms\":{rto_ms}"))
    })?;
    world.regent(&format!(
        "maintenance add --service {} --until +1h --reason life",
        world.service
    ))?;
    let open = |world: &World| {
        each(&world.glance("maintenance list")["windows"])
            .find(|it| it["kind"] == "maintenance")
            .cloned()
    };
    world.effect("the window is listed", |world| open(world).is_some())?;
    world.regent(&format!(
        "maintenance remove {} --reason life",
        open(world).unwrap_or_default()["id"]
    ))?;
    world.effect("the window is over", |world| open(world).is_none())
}

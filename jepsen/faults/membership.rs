//! Faults that transfer the Raft leadership, replace a coordinator under a new id, or restore all
//! coordinators from a backup.

use std::fs;
use std::time::Duration;

use regent_core::id::NodeId;
use regent_rpc::pki;
use serde_json::Value;

use super::{Strike, certificate};
use crate::error::{Doing as _, Result};
use crate::plan::Role;
use crate::stage::{Stage, retry, said};

const PATIENCE: Duration = Duration::from_secs(2);
/// An operator tries a step again for this long, while other faults go on.
const STEP: Duration = Duration::from_secs(100);
/// A restored node has an id that the old cluster never gave out.
const ABOVE_ALL: u64 = 1_000_000;

pub fn move_leader(strike: &Strike) -> Result<String> {
    let stage = strike.stage;
    let client = stage.client(&stage.lab().endpoints(), PATIENCE)?;
    strike.begin();
    let to = retry(strike.lasts, || Ok(stage.runtime.block_on(client.transfer_leader(None))?))?;
    Ok(format!("node {to} leads"))
}

pub fn replace(strike: &Strike) -> Result<String> {
    let (stage, machine) = (strike.stage, strike.machine()?);
    let _reserved = stage.reserve(machine)?;
    strike.begin();
    let renewed = renew(stage, machine, true);
    stage.must(renewed.clone());
    renewed
}

/// Gives the node of a reserved machine an empty disk and this id. It does not start it.
pub fn become_new(stage: &Stage, machine: &str, id: u64) -> Result {
    stage.kill_all(machine)?;
    stage.change_lab(|lab| {
        lab.nodes
            .iter_mut()
            .filter(|node| node.machine_name() == machine)
            .for_each(|node| node.id = id);
        Ok(())
    })?;
    let node = stage.node(machine).doing("find the node")?;
    // A fault of the disk may be in force.
    retry(STEP, || {
        fs::read_dir(&node.data_dir)?.try_for_each(|entry| {
            let path = entry?.path();
            if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
        })?;
        Ok(fs::File::open(&node.data_dir)?.sync_all()?)
    })?;
    pki::issue(&stage.lab().pki_dir(), &certificate::request(stage, machine)?)?;
    stage.configure(&node, true)
}

/// Replaces the node of a reserved machine as the runbook says. With `is_member` the old id is removed first.
pub(super) fn renew(stage: &Stage, machine: &str, is_member: bool) -> Result<String> {
    let old = stage.node(machine).doing("find the node")?;
    stage.kill_all(machine)?;
    let others: Vec<_> = stage.lab().endpoints().into_iter().filter(|it| *it != old.grpc).collect();
    let client = stage.client(&others, PATIENCE)?;
    let members = || -> Result<Vec<u64>> {
        Ok(stage.runtime.block_on(client.list_members())?.members.iter().map(|it| it.id).collect())
    };
    retry(STEP, || {
        if is_member && members()?.contains(&old.id) {
            stage.runtime.block_on(client.remove_member(NodeId(old.id)))?;
        }
        Ok(())
    })
    .doing("remove a member")?;
    let mut add = vec!["members", "add", "--address", &old.grpc, "--http-address", &old.http];
    add.extend(["--region", &old.region, "--zone", &old.zone, "-o", "json"]);
    let status = || Ok(stage.runtime.block_on(client.status())?);
    // A new leader does not know an addition that waited for its node, so the runbook then starts again.
    loop {
        let term = retry(STEP, status)?.term;
        let added: Value = serde_json::from_str(&retry(STEP, || stage.verb(&add))?)?;
        let id = added["node"].as_u64().doing("read the new id")?;
        become_new(stage, machine, id)?;
        let votes = retry(STEP, || {
            stage.start_anyway(machine)?;
            if status()?.term > term && !members()?.contains(&id) {
                return Ok(false);
            }
            stage.runtime.block_on(client.promote_member(NodeId(id)))?;
            Ok(true)
        });
        if votes.doing("promote a member")? {
            return Ok(format!("node {} is gone, and node {id} votes", old.id));
        }
        stage.kill_all(machine)?;
    }
}

pub fn restore(strike: &Strike) -> Result<String> {
    let stage = strike.stage;
    let nodes = strike.cast.machines(stage, &[Role::Nodes])?;
    let file = stage.base.join(format!("{}.backup", strike.name)).display().to_string();
    stage.verb(&["backup", "-f", &file])?;
    let _reserved = nodes.iter().map(|node| stage.reserve(node)).collect::<Result<Vec<_>>>()?;
    nodes.iter().try_for_each(|node| stage.kill_all(node).map(drop))?;
    strike.hold();
    let bring_back = || {
        let id = stage.lab().nodes.iter().map(|node| node.id).max().unwrap_or(0) + ABOVE_ALL;
        become_new(stage, &nodes[0], id)?;
        let config = stage.node(&nodes[0]).doing("find the node")?.config;
        let longest_ms = stage.plan.ttl_ms.max(stage.plan.holders.ttl_ms);
        let mut restore = std::process::Command::new(&stage.binary);
        restore.args([
            "restore",
            "--yes",
            "--from",
            &file,
            &format!("--hold-grants={longest_ms}ms"),
            "--config",
        ]);
        said(restore.arg(config))?;
        stage.start_anyway(&nodes[0])?;
        nodes[1..].iter().try_for_each(|node| renew(stage, node, false).map(drop))?;
        Ok(format!("node {id} has begun a new incarnation"))
    };
    let done = bring_back();
    stage.must(done.clone());
    done
}

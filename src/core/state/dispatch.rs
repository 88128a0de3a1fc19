//! Routes each command to its handler.
//!
//! Before the handler runs, this module checks that the caller's binding and the service's database
//! engine allow the command. After a successful command, it updates the operation records and the
//! disruption permits. Commands for primary roles, active-active pairs and cutovers are dispatched
//! further in their own modules.

use super::audit::PendingAuditRecord;
use super::cluster::{self, CoordinatorProcessStart};
use super::election::{self, CampaignParams};
use super::journal::Transaction;
use super::{
    bindings, change_approval, cutover, declare, describe, drills, maintenance, moves, pair,
    partition, permits, recovery, refusals, role, service, session, windows,
};
use crate::command::{
    ClusterCommand, DrillCommand, ElectionCommand, MaintenanceCommand, PrimaryMoveCommand,
    RefusedAttempt, ServiceCommand, ServiceSpecCommand, SessionCommand, StateCommand,
    WindowCommand,
};
use crate::id::{ElectionName, ServiceName};
use crate::limits::{MAX_REFUSALS_PER_ENTRY, MAX_TEXT_BYTES};
use crate::reason;
use crate::reply::{Rejection, Reply};
use crate::timing::TtlRequest;

type HandlerResult = Result<Reply, Rejection>;

pub(super) fn run(tx: &mut Transaction<'_>, command: StateCommand) -> HandlerResult {
    tx.tables().access_scope(tx.principal).check_command(&command)?;
    role::engines::check_command(tx.tables(), &command)?;
    let reply = handle(tx, command)?;
    super::operations::track(tx);
    permits::revoke_invalid_permits(tx);
    Ok(reply)
}

fn handle(tx: &mut Transaction<'_>, command: StateCommand) -> HandlerResult {
    match command {
        StateCommand::Cluster(command) => handle_cluster(tx, command),
        StateCommand::Session(command) => handle_session(tx, command),
        StateCommand::Election(name, command) => handle_election(tx, &name, command),
        StateCommand::Spec(command) => handle_spec(tx, command),
        StateCommand::Service(name, command) => handle_service(tx, &name, command),
        StateCommand::Role(name, command) => role::run(tx, &name, command),
        StateCommand::Work(name, command) => handle_maintenance(tx, &name, command),
        StateCommand::Move(command) => handle_move(tx, command),
        StateCommand::Window(command) => handle_window(tx, command),
        StateCommand::Drill(command) => handle_drill(tx, command),
        StateCommand::Pair(name, change) => pair::run(tx, &name, *change),
        StateCommand::Cutover(name, change) => cutover::run(tx, &name, *change),
        StateCommand::Approval(name, command) => super::approvals::run(tx, &name, command),
        StateCommand::Alert(command) => super::alerts::run(tx, command),
        StateCommand::Verify(name, command) => super::verification::run(tx, &name, command),
    }
}

fn handle_cluster(tx: &mut Transaction<'_>, command: ClusterCommand) -> HandlerResult {
    match command {
        ClusterCommand::Bootstrap { incarnation, cluster, timing } => {
            cluster::bootstrap(tx, incarnation, cluster, timing)
        }
        ClusterCommand::BeginIncarnation { incarnation, reason, hold_ms } => {
            cluster::begin_incarnation(tx, incarnation, &reason, hold_ms)
        }
        ClusterCommand::OpenGrants { incarnation } => cluster::resume_grants(tx, incarnation),
        ClusterCommand::SetTiming { timing } => cluster::set_timing(tx, timing),
        ClusterCommand::RaiseFeatureLevel { to } => cluster::raise_feature_level(tx, to),
        ClusterCommand::RecordBoot { node, disk, boot, nonce } => {
            let recorded = tx.revision;
            cluster::record_boot(tx, node, CoordinatorProcessStart { disk, boot, nonce, recorded })
        }
        ClusterCommand::AllocateNode { label } => cluster::allocate_node_id(tx, &label),
        ClusterCommand::RecordAct { verb, resource, outcome, reason } => {
            for (field, text) in [
                ("resource", &resource),
                ("outcome", &outcome),
                ("reason", &reason.recorded().into_owned()),
            ] {
                describe::check_text_length(field, text, MAX_TEXT_BYTES)?;
            }
            tx.audit(verb.as_str(), &resource, &reason, &outcome);
            Ok(Reply::Done { revision: tx.revision })
        }
        ClusterCommand::RecordRefusals { refusals } => record_refusals(tx, &refusals),
        ClusterCommand::SetTargets { tier, targets } => recovery::set_targets(tx, tier, targets),
        ClusterCommand::Bind { identity, binding } => bindings::set_binding(tx, identity, binding),
    }
}

fn handle_session(tx: &mut Transaction<'_>, command: SessionCommand) -> HandlerResult {
    match command {
        SessionCommand::Open { ttl_ms, renew_interval_ms, fence_budget_ms, nonce, label } => {
            let ask = TtlRequest { ttl_ms, renew_interval_ms, fence_budget_ms };
            session::open(tx, ask, nonce, label)
        }
        SessionCommand::Renew { renewals, reports } => session::renew(tx, &renewals, &reports),
        SessionCommand::Close { session, nonce } => session::close(tx, session, nonce),
        SessionCommand::Expire { lapsed } => session::expire(tx, &lapsed),
        SessionCommand::ExpireGrants { unused } => election::expire_grants(tx, &unused),
    }
}

fn handle_election(
    tx: &mut Transaction<'_>,
    name: &ElectionName,
    command: ElectionCommand,
) -> HandlerResult {
    match command {
        ElectionCommand::Campaign { session, nonce, priority, locality, value } => {
            election::campaign(
                tx,
                name,
                CampaignParams { session, nonce, priority, locality, value },
            )
        }
        ElectionCommand::Resign { session, nonce } => election::resign(tx, name, session, nonce),
        ElectionCommand::ResignEpoch { session, nonce, epoch } => {
            election::resign_epoch(tx, name, session, nonce, epoch)
        }
        ElectionCommand::Proclaim { session, epoch, value } => {
            election::proclaim(tx, name, session, epoch, value)
        }
        ElectionCommand::Put { preferred, expect } => {
            election::set_preferred_locality(tx, name, preferred, expect)
        }
        ElectionCommand::Delete { expect } => election::delete(tx, name, expect),
    }
}

fn handle_spec(tx: &mut Transaction<'_>, command: ServiceSpecCommand) -> HandlerResult {
    match command {
        ServiceSpecCommand::Put { spec, settings, expect } => {
            declare::put(tx, *spec, settings.map(|it| *it), expect)
        }
        ServiceSpecCommand::AllowPolicy { spec, reason } => {
            change_approval::approve_change(tx, *spec, None, &reason)
        }
        ServiceSpecCommand::Allow { spec, settings, reason } => {
            change_approval::approve_change(tx, *spec, Some(&settings), &reason)
        }
    }
}

fn handle_service(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    command: ServiceCommand,
) -> HandlerResult {
    match command {
        ServiceCommand::Delete { expect } => service::delete(tx, name, expect),
        ServiceCommand::ReleaseQuarantine { reason } => {
            service::release_quarantine(tx, name, &reason)
        }
        ServiceCommand::AssignPartition { partition, to, seen } => {
            partition::assign(tx, name, &partition, to, seen)
        }
        ServiceCommand::RecordOutage { outage } => recovery::record_outage(tx, name, *outage),
        ServiceCommand::Acknowledge { operation, closed, reason } => {
            super::role::aftermath::resolve_problems(tx, name, (operation, closed), &reason)
        }
        ServiceCommand::BeginRecord => recovery::begin_history(tx, name),
        ServiceCommand::RecordLoss { loss } => recovery::record_loss(tx, name, *loss),
    }
}

fn handle_maintenance(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    command: MaintenanceCommand,
) -> HandlerResult {
    match command {
        MaintenanceCommand::Begin { kind, instances, reason } => {
            maintenance::begin(tx, name, kind, instances, reason, false)
        }
        MaintenanceCommand::Force { kind, instances, reason } => {
            maintenance::begin(tx, name, kind, instances, reason, true)
        }
        MaintenanceCommand::Permit { instance, purpose, seen, streaming } => {
            permits::request_permit(tx, name, (instance, purpose), seen, streaming)
        }
        MaintenanceCommand::Revoke { permit, why } => permits::revoke(tx, name, permit, &why),
        MaintenanceCommand::Hold { work, why } => maintenance::set_blocker(tx, name, work, why),
        MaintenanceCommand::Advance { work, done, turn } => {
            maintenance::advance(tx, name, work, done, turn)
        }
        MaintenanceCommand::End { work, reason } => maintenance::abort(tx, name, work, &reason),
    }
}

fn handle_move(tx: &mut Transaction<'_>, command: PrimaryMoveCommand) -> HandlerResult {
    match command {
        PrimaryMoveCommand::Begin { wish } => moves::begin(tx, *wish),
        PrimaryMoveCommand::Step { service, round, to, seen, forced } => {
            moves::move_service(tx, &service, round, (to, seen), forced)
        }
        PrimaryMoveCommand::Steer { id, steer, reason } => {
            moves::control_move(tx, id, steer, reason)
        }
    }
}

fn handle_window(tx: &mut Transaction<'_>, command: WindowCommand) -> HandlerResult {
    match command {
        WindowCommand::Add { spec } => windows::add(tx, *spec),
        WindowCommand::End { id, reason } => windows::end(tx, id, reason),
        WindowCommand::Run { id, to, seen } => {
            windows::start_scheduled_switchover(tx, id, to, seen)
        }
    }
}

fn handle_drill(tx: &mut Transaction<'_>, command: DrillCommand) -> HandlerResult {
    match command {
        DrillCommand::Begin { plan, probe, waits } => drills::begin(tx, *plan, probe, waits),
        DrillCommand::Advance { id, seen, turn } => drills::advance(tx, id, seen, turn),
        DrillCommand::Measure { id, probe, measured } => {
            drills::record_measurements(tx, id, probe, *measured)
        }
        DrillCommand::Abort { id, stays, reason } => drills::abort(tx, id, stays, &reason),
    }
}

fn record_refusals(tx: &mut Transaction<'_>, refusals: &[RefusedAttempt]) -> HandlerResult {
    if refusals.len() > MAX_REFUSALS_PER_ENTRY {
        let what = reason!(limit_refusals);
        return Err(Rejection::Quota { what, limit: MAX_REFUSALS_PER_ENTRY as u64 });
    }
    for RefusedAttempt { by, verb, resource, reason, count } in refusals {
        let outcome = reason!(refused_times, count);
        let note: PendingAuditRecord =
            refusals::audit_record(by, verb.as_str(), resource, reason, &outcome);
        let rule = note.why.recorded().into_owned();
        tx.audit_rejections(note, rule, u64::from(*count));
    }
    Ok(Reply::Done { revision: tx.revision })
}

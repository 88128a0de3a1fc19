//! The text of each `regent doctor` finding: what is wrong, and how to fix it. The text is never
//! stored, so it may change between releases.

use std::fmt::Display;

use super::{
    AuditLogUsage, BackupOrDrillFinding, ClusterRisk, DoctorFinding, FailureDomain,
    InstanceFinding, LongPause, PauseKind, PolicyShortfall, WriteOutageCause,
};
use crate::agent::clone_space::CloneFit;
use crate::decide::summary::{Code, HealthProblem};
use crate::id::{InstanceName, NodeId};

/// The description of a finding, with its suggested fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// Describes what is wrong.
    pub description: String,
    /// Tells the operator how to fix it.
    pub fix: String,
}

const RENEW_CERTIFICATE_FIX: &str =
    "replace the certificate files (`regent pki issue`, or your own CA); no restart is needed";

fn new_advice(what: impl Display, fix: impl Display) -> Advice {
    Advice { description: what.to_string(), fix: fix.to_string() }
}

fn join_names(names: &[InstanceName], between: &str) -> String {
    Vec::from_iter(names.iter().map(InstanceName::as_str)).join(between)
}

fn format_duration(ms: u64) -> String {
    match ms {
        ..10_000 => format!("{ms} ms"),
        10_000..120_000 => format!("{} s", ms / 1_000),
        120_000..7_200_000 => format!("{} minutes", ms / 60_000),
        7_200_000..172_800_000 => format!("{} hours", ms / 3_600_000),
        _ => format!("{} days", ms / 86_400_000),
    }
}

impl DoctorFinding {
    /// Returns the description and fix for this finding. Suggested commands use `service` as the
    /// service name.
    pub fn advice(&self, service: &str) -> Advice {
        match self {
            Self::Cluster(risk) => cluster_advice(risk),
            Self::Listed(it) => problem_advice(it, service),
            Self::Paused { by, why } => new_advice(
                format!("automatic failover is off: {by} has paused the service ({why})"),
                format!("regent resume {service} --reason ..."),
            ),
            Self::Frozen(id, freeze) => new_advice(
                format!("a failover would wait for approval during {freeze}"),
                format!(
                    "keep an approver on call, or run `regent freeze remove {id} --reason ...`"
                ),
            ),
            Self::SinglePoint { domain, lost, then, .. } => {
                single_point_advice(domain, lost, then, service)
            }
            Self::PolicyCannotHold(it) => shortfall_advice(*it, service),
            Self::PolicyRisky(it) => new_advice(format!("{}: {}", it.field, it.problem), &it.fix),
            Self::FenceWaiverImplicit => new_advice(
                "a plain `regent approve` can promote a standby while the old primary still accepts writes",
                "set `approvals.explicit_fence_waiver = true` in `[policy]`",
            ),
            Self::FailoverUnchecked(why) => new_advice(
                format!("no failure was simulated: {why}"),
                "run `regent doctor` again when that is resolved",
            ),
            Self::ZonesUnchecked(names) => new_advice(
                format!("the declaration specifies no zone for {}", join_names(names, ", ")),
                "set region, zone and host in the locality of every instance",
            ),
            Self::BaselineUnchecked(names) => new_advice(
                format!(
                    "there are too few samples from {} to tell whether write latency or lag is \
                     unusual",
                    join_names(names, ", ")
                ),
                "try again 20 s after a change of leader or primary; upgrade any agent that runs \
                 an older release",
            ),
            Self::PausesUnchecked => new_advice(
                "the leading coordinator has not observed the primary for long enough to compare \
                 its pauses with the timeouts",
                "try again when the primary and a standby have reported to this leader for 10 s",
            ),
            Self::PauseHistoryShort { observed_ms } => new_advice(
                format!(
                    "the leading coordinator has observed the primary for only {}, and knows \
                     nothing about earlier pauses",
                    format_duration(*observed_ms)
                ),
                "run `regent doctor` again after a day of normal load",
            ),
            Self::Instance(name, finding) => instance_advice(name, finding, service),
            Self::Recovery(it) => recovery_advice(it, service),
        }
    }
}

fn cluster_advice(risk: &ClusterRisk) -> Advice {
    match risk {
        ClusterRisk::NoLeader { up_count, voter_count } => new_advice(
            format!(
                "no failover is possible, because the coordinators have no leader; voters up: \
                 {up_count} of {voter_count}"
            ),
            "start or reconnect the coordinators; if most are permanently lost, see `regent \
             recover-quorum`",
        ),
        ClusterRisk::NoSpareNode { up_count, voter_count } => new_advice(
            format!(
                "if one more coordinator fails, no failover is possible; voters up: {up_count} of \
                 {voter_count}"
            ),
            if up_count < voter_count {
                "start or reconnect the missing coordinators"
            } else {
                "run three or five coordinators: `regent members add`"
            },
        ),
        ClusterRisk::NodesTogether(domain, _) => new_advice(
            format!(
                "if {domain} fails, the coordinators lose their majority, and no failover is \
                 possible"
            ),
            format!("place a majority of the coordinators outside {domain}: `regent members add`"),
        ),
        ClusterRisk::NodeDown(id) => new_advice(
            format!("coordinator {id} is down or unreachable"),
            "start it, repair its network, or replace it (docs/runbooks.md)",
        ),
        ClusterRisk::NodeImpaired(id, why) => new_advice(
            format!("coordinator {id}: {why}"),
            "read that coordinator's log, then repair its host or replace the coordinator \
             (docs/runbooks.md)",
        ),
        ClusterRisk::NodeUnchecked(id) => new_advice(
            format!(
                "coordinator {id} is unreachable from this host, so its disk and certificate were \
                 not checked"
            ),
            "run `regent doctor` on a host that can reach all coordinators",
        ),
        ClusterRisk::HistoryLarge(id, size) => audit_log_advice(*id, *size),
        ClusterRisk::CertificateExpires(what) => new_advice(what, RENEW_CERTIFICATE_FIX),
        ClusterRisk::AuthorityExpires(what) => {
            new_advice(what, "replace the certificate authority: `regent pki rotate`")
        }
        ClusterRisk::ServicesUnchecked { why, is_old_release } => new_advice(
            format!("the services' failovers, disks, backups and drills were not checked: {why}"),
            if *is_old_release {
                "upgrade the coordinators; until then use `regent simulate` and `regent explain`"
            } else {
                "run `regent doctor` again when `regent status` shows a leader"
            },
        ),
    }
}

fn audit_log_advice(node: NodeId, size: AuditLogUsage) -> Advice {
    let free = size.free_bytes.map(|free| format!("; {} MiB are free", free >> 20));
    let (used, free) = (size.bytes >> 20, free.unwrap_or_default());
    let verb = if size.keep_records.is_some() { "lower" } else { "set" };
    new_advice(
        format!(
            "the audit log of coordinator {node} uses {used} MiB on the disk that holds its Raft \
             log{free}"
        ),
        format!(
            "save the audit log with `regent audit export`, then {verb} `audit.keep_records` in \
             every coordinator's configuration file (docs/security.md)"
        ),
    )
}

fn problem_advice(it: &HealthProblem, service: &str) -> Advice {
    let lead = match it.code {
        Code::WritesDown => "writes are down: ",
        Code::WritesUnknown => "writes may be down: ",
        _ => "",
    };
    let what = format!("{lead}{}", it.what);
    match it.next.is_empty() {
        true => new_advice(
            what,
            format!(
                "run `regent explain {service}`, and follow docs/{}",
                it.code.runbook_section()
            ),
        ),
        false => new_advice(what, &it.next),
    }
}

fn single_point_advice(
    domain: &FailureDomain,
    lost: &[InstanceName],
    then: &WriteOutageCause,
    service: &str,
) -> Advice {
    let fault = match domain {
        FailureDomain::Instance(_) | FailureDomain::Host(_) => {
            format!("--kill {}", join_names(lost, ","))
        }
        FailureDomain::Zone(it) if it.region.is_empty() => format!("--zone-down {}", it.zone),
        FailureDomain::Zone(it) => format!("--zone-down {}/{}", it.region, it.zone),
        FailureDomain::Region(it) => format!("--region-down {}", it.region),
    };
    let simulate = format!("`regent simulate {service} {fault}`");
    let standby = match domain {
        FailureDomain::Instance(_) => "a standby".to_owned(),
        _ => format!("a standby outside {domain}"),
    };
    let Advice { description, fix } = match then {
        WriteOutageCause::NoInstance => new_advice("no instance is left", format!("add {standby}")),
        WriteOutageCause::NoMajority => new_advice(
            "writes stop, because the coordinators lose their majority",
            format!("place a majority of the coordinators outside {domain}: `regent members add`"),
        ),
        WriteOutageCause::NoFailover(why) => new_advice(
            format!("no standby takes over: {why}"),
            format!("remove that cause, or add {standby}; test with {simulate}"),
        ),
        WriteOutageCause::NeedsApproval => new_advice(
            "writes stop until a failover is approved",
            format!("keep an approver on call, or remove the cause that {simulate} shows"),
        ),
        WriteOutageCause::CommitsHang => new_advice(
            "commits hang, because too few synchronous standbys are left",
            format!("bring back or add {standby}"),
        ),
    };
    new_advice(format!("if {domain} fails, {description}"), fix)
}

fn shortfall_advice(it: PolicyShortfall, service: &str) -> Advice {
    const MISSED_TARGET_FIX: &str =
        "use quorum mode, lower policy.ttl_ms, or relax the target with `regent slo set-targets`";
    match it {
        PolicyShortfall::Rto { wait_ms, target_ms } => {
            let (wait, target) = (format_duration(wait_ms), format_duration(target_ms));
            new_advice(
                format!(
                    "a failover would take about {wait}, but the RTO of the service's tier is \
                     {target}"
                ),
                MISSED_TARGET_FIX,
            )
        }
        PolicyShortfall::Rpo { loss_ms, target_ms } => {
            let (loss, target) = (
                loss_ms.map_or("any amount".to_owned(), format_duration),
                format_duration(target_ms),
            );
            new_advice(
                format!(
                    "a failover may lose {loss} of writes, but the RPO of the service's tier is \
                     {target}"
                ),
                MISSED_TARGET_FIX,
            )
        }
        PolicyShortfall::LossBound { max_ms, usual_ms } => new_advice(
            format!(
                "a failover in lease mode may lose {usual_ms} ms of writes, but the policy allows \
                 only {max_ms} ms"
            ),
            format!("set policy.loss_bound.max_ms to {usual_ms}, or use quorum mode"),
        ),
        PolicyShortfall::HoldLimit => new_advice(
            "a failover cannot rely on policy.hold_limit_ms, because an earlier fencer (watchdog \
             process) of this primary ran without that limit, so the primary is not certain to \
             stop in time",
            format!("regent switchover {service} --reason ..."),
        ),
    }
}

fn instance_advice(name: &InstanceName, finding: &InstanceFinding, service: &str) -> Advice {
    match finding {
        InstanceFinding::Silent => new_advice(
            format!(
                "the agent of {name} is not reporting, so its fencer, disk, lag and certificates \
                 were not checked"
            ),
            "start the agent, or fix its certificate or its network connection to the coordinators",
        ),
        InstanceFinding::DiskUnchecked => new_advice(
            format!("{name} does not report its free disk space"),
            format!("check with `regent explain {service}` whether its server is running"),
        ),
        InstanceFinding::CloneLacksSpace(CloneFit::Short(bytes)) => new_advice(
            format!(
                "the disk of {name} is too small for a new clone, even if the current data is \
                 removed first"
            ),
            format!("add at least {} MiB to that disk", bytes.div_ceil(1 << 20)),
        ),
        InstanceFinding::CloneLacksSpace(CloneFit::Ask) => new_advice(
            format!(
                "the disk of {name} has no room for a new clone next to the current data, so \
                 cloning would wait for an operator"
            ),
            "enlarge that disk, or add a third instance; `regent reinit --discard` removes the data first",
        ),
        InstanceFinding::CloneLacksSpace(CloneFit::ForBoth | CloneFit::ForOne) => new_advice(
            format!(
                "the disk of {name} has no room for a new clone next to the current data, so \
                 Regent would remove that data first"
            ),
            "enlarge that disk before a restore or an upgrade, which need room for the old and \
             the new data",
        ),
        InstanceFinding::CommitsSlow { now_us, usual_us } => {
            let [now, usual] =
                [now_us, usual_us].map(|us| format!("{}.{}", us / 1_000, us / 100 % 10));
            new_advice(
                format!("test writes on {name} take {now} ms, compared with the usual {usual} ms"),
                "check the disks, load and network of the primary and its synchronous standbys",
            )
        }
        InstanceFinding::LagUnusual { now_ms, usual_ms } => new_advice(
            format!(
                "the replay lag of {name} is {} or more, compared with the usual {}",
                format_duration(*now_ms),
                format_duration(*usual_ms)
            ),
            "look for a long-running query on that standby, a slow disk or network, or a bulk \
             write",
        ),
        InstanceFinding::LongPause(pause) => pause_advice(name, pause),
        InstanceFinding::LeaseOutdated { session_ms, policy_ms } => new_advice(
            format!(
                "the agent of {name} still uses a lease of {session_ms} ms, although policy.ttl_ms \
                 is {policy_ms}"
            ),
            if session_ms < policy_ms {
                "restart these agents one at a time: `systemctl restart regent-agent`"
            } else {
                "restart these agents one at a time (`systemctl restart regent-agent`); a primary \
                 keeps its longer lease, so switch over before you restart its agent"
            },
        ),
    }
}

fn pause_advice(name: &InstanceName, pause: &LongPause) -> Advice {
    let LongPause { kind, host, length_ms, age_ms, timeout: (key, timeout_ms), changes } = pause;
    let fault = match kind {
        PauseKind::Host => "did not respond",
        PauseKind::Server => "was suspended or hung",
        PauseKind::Disk => "completed no disk write",
        PauseKind::Logins => "completed no login",
    };
    let age = if *age_ms < 10_000 { "a few seconds".to_owned() } else { format_duration(*age_ms) };
    let raises_lease = changes.iter().any(|(key, _)| *key == "ttl_ms");
    let restart = if raises_lease { "; then restart the agents one at a time" } else { "" };
    let changes = Vec::from_iter(changes.iter().map(|(key, ms)| format!("`{key} = {ms}`")));
    new_advice(
        format!(
            "{name} on host {host} {fault} for at least {length_ms} ms, {age} ago; a failover \
             starts after {timeout_ms} ms (policy.{key})"
        ),
        format!(
            "remove the cause of the pause, or set {} in `[policy]` and run `regent services \
             apply`{restart}",
            changes.join(" and ")
        ),
    )
}

fn recovery_advice(it: &BackupOrDrillFinding, service: &str) -> Advice {
    match it {
        BackupOrDrillFinding::BackupsUnchecked => new_advice(
            "the primary has not reported a backup repository, so a restore may be impossible",
            "set backup.program in every agent's configuration file; if it is already set, try \
             again in a minute",
        ),
        BackupOrDrillFinding::PastGaps => new_advice(
            "the WAL archive has a gap before the newest backup, so some earlier points in time \
             cannot be restored",
            format!(
                "find out what removed the WAL; `regent status {service}` shows which times can \
                 be restored"
            ),
        ),
        BackupOrDrillFinding::DrillOld { age_ms } => {
            let last = age_ms.map_or("yet".to_owned(), |ms| format!("for {}", format_duration(ms)));
            new_advice(
                format!("no failover drill has passed {last}"),
                crate::reason!(next_run_drill),
            )
        }
        BackupOrDrillFinding::RestoreUntested { within_ms } => new_advice(
            format!("no restore drill is on record for the last {}", format_duration(*within_ms)),
            "run a drill with the step \"restore\" (docs/backups.md)",
        ),
    }
}

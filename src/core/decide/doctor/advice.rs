//! The sentences of each finding: the fact, and the fix. None is stored, so they may change.

use std::fmt::Display;

use super::{ClusterRisk, Consequence, Domain, Finding, Flaw, HistorySize, Readiness, Shortfall};
use crate::agent::room::Room;
use crate::decide::summary::{Code, Problem};
use crate::id::{InstanceName, NodeId};

/// A finding in words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// The fact.
    pub what: String,
    /// What an operator does about it.
    pub fix: String,
}

const RENEW: &str =
    "replace the certificate files (`regent pki issue`, or your own CA); no restart is needed";

fn say(what: impl Display, fix: impl Display) -> Advice {
    Advice { what: what.to_string(), fix: fix.to_string() }
}

fn list(names: &[InstanceName], between: &str) -> String {
    Vec::from_iter(names.iter().map(InstanceName::as_str)).join(between)
}

fn span(ms: u64) -> String {
    match ms {
        ..10_000 => format!("{ms} ms"),
        10_000..120_000 => format!("{} s", ms / 1_000),
        120_000..7_200_000 => format!("{} minutes", ms / 60_000),
        7_200_000..172_800_000 => format!("{} hours", ms / 3_600_000),
        _ => format!("{} days", ms / 86_400_000),
    }
}

impl Finding {
    /// Its sentences. Commands in them name `service`.
    pub fn advice(&self, service: &str) -> Advice {
        match self {
            Self::Cluster(risk) => cluster(risk),
            Self::Listed(it) => problem(it, service),
            Self::Paused { by, why } => say(
                format!("automatic failover is off: {by} has paused the service ({why})"),
                format!("regent resume {service} --reason ..."),
            ),
            Self::Frozen(id, freeze) => say(
                format!("a failover would wait for approval during {freeze}"),
                format!(
                    "keep an approver on call, or run `regent freeze remove {id} --reason ...`"
                ),
            ),
            Self::SinglePoint { domain, lost, then, .. } => {
                single_point(domain, lost, then, service)
            }
            Self::PolicyCannotHold(it) => shortfall(*it, service),
            Self::PolicyRisky(it) => say(format!("{}: {}", it.field, it.problem), &it.fix),
            Self::FenceWaiverImplicit => say(
                "a plain `regent approve` can promote a standby while the old primary still accepts writes",
                "set `approvals.explicit_fence_waiver = true` in `[policy]`",
            ),
            Self::FailoverUnchecked(why) => say(
                format!("no failure was simulated: {why}"),
                "run `regent doctor` again when that is resolved",
            ),
            Self::ZonesUnchecked(names) => say(
                format!("the declaration specifies no zone for {}", list(names, ", ")),
                "set region, zone and host in the locality of every instance",
            ),
            Self::BaselineUnchecked(names) => say(
                format!(
                    "there are too few samples from {} to tell whether write latency or lag is \
                     unusual",
                    list(names, ", ")
                ),
                "try again 20 s after a change of leader or primary; upgrade any agent that runs \
                 an older release",
            ),
            Self::Instance(name, flaw) => instance(name, flaw, service),
            Self::Recovery(it) => recovery(it, service),
        }
    }
}

fn cluster(risk: &ClusterRisk) -> Advice {
    match risk {
        ClusterRisk::NoLeader { up_count, voter_count } => say(
            format!(
                "no failover is possible, because the coordinators have no leader; voters up: \
                 {up_count} of {voter_count}"
            ),
            "start or reconnect the coordinators; if most are permanently lost, see `regent \
             recover-quorum`",
        ),
        ClusterRisk::NoSpareNode { up_count, voter_count } => say(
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
        ClusterRisk::NodesTogether(domain, _) => say(
            format!(
                "if {domain} fails, the coordinators lose their majority, and no failover is \
                 possible"
            ),
            format!("place a majority of the coordinators outside {domain}: `regent members add`"),
        ),
        ClusterRisk::NodeDown(id) => say(
            format!("coordinator {id} is down or unreachable"),
            "start it, repair its network, or replace it (docs/runbooks.md)",
        ),
        ClusterRisk::NodeImpaired(id, why) => say(
            format!("coordinator {id}: {why}"),
            "read that coordinator's log, then repair its host or replace the coordinator \
             (docs/runbooks.md)",
        ),
        ClusterRisk::NodeUnchecked(id) => say(
            format!(
                "coordinator {id} is unreachable from this host, so its disk and certificate were \
                 not checked"
            ),
            "run `regent doctor` on a host that can reach all coordinators",
        ),
        ClusterRisk::HistoryLarge(id, size) => history(*id, *size),
        ClusterRisk::CertificateExpires(what) => say(what, RENEW),
        ClusterRisk::AuthorityExpires(what) => {
            say(what, "replace the certificate authority: `regent pki rotate`")
        }
        ClusterRisk::ServicesUnchecked { why, is_old_release } => say(
            format!("the services' failovers, disks, backups and drills were not checked: {why}"),
            if *is_old_release {
                "upgrade the coordinators; until then use `regent simulate` and `regent explain`"
            } else {
                "run `regent doctor` again when `regent status` shows a leader"
            },
        ),
    }
}

fn history(node: NodeId, size: HistorySize) -> Advice {
    let free = size.free_bytes.map(|free| format!("; {} MiB are free", free >> 20));
    let (used, free) = (size.bytes >> 20, free.unwrap_or_default());
    let verb = if size.keep_records.is_some() { "lower" } else { "set" };
    say(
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

fn problem(it: &Problem, service: &str) -> Advice {
    let lead = match it.code {
        Code::WritesDown => "writes are down: ",
        Code::WritesUnknown => "writes may be down: ",
        _ => "",
    };
    let what = format!("{lead}{}", it.what);
    match it.next.is_empty() {
        true => say(
            what,
            format!("run `regent explain {service}`, and follow docs/{}", it.code.runbook()),
        ),
        false => say(what, &it.next),
    }
}

fn single_point(
    domain: &Domain,
    lost: &[InstanceName],
    then: &Consequence,
    service: &str,
) -> Advice {
    let fault = match domain {
        Domain::Instance(_) | Domain::Host(_) => format!("--kill {}", list(lost, ",")),
        Domain::Zone(it) if it.region.is_empty() => format!("--zone-down {}", it.zone),
        Domain::Zone(it) => format!("--zone-down {}/{}", it.region, it.zone),
        Domain::Region(it) => format!("--region-down {}", it.region),
    };
    let simulate = format!("`regent simulate {service} {fault}`");
    let standby = match domain {
        Domain::Instance(_) => "a standby".to_owned(),
        _ => format!("a standby outside {domain}"),
    };
    let Advice { what, fix } = match then {
        Consequence::NoInstance => say("no instance is left", format!("add {standby}")),
        Consequence::NoMajority => say(
            "writes stop, because the coordinators lose their majority",
            format!("place a majority of the coordinators outside {domain}: `regent members add`"),
        ),
        Consequence::NoFailover(why) => say(
            format!("no standby takes over: {why}"),
            format!("remove that cause, or add {standby}; test with {simulate}"),
        ),
        Consequence::NeedsApproval => say(
            "writes stop until a failover is approved",
            format!("keep an approver on call, or remove the cause that {simulate} shows"),
        ),
        Consequence::CommitsHang => say(
            "commits hang, because too few synchronous standbys are left",
            format!("bring back or add {standby}"),
        ),
    };
    say(format!("if {domain} fails, {what}"), fix)
}

fn shortfall(it: Shortfall, service: &str) -> Advice {
    const TIGHTEN: &str =
        "use quorum mode, lower policy.ttl_ms, or relax the target with `regent slo set-targets`";
    match it {
        Shortfall::Rto { wait_ms, target_ms } => {
            let (wait, target) = (span(wait_ms), span(target_ms));
            say(
                format!(
                    "a failover would take about {wait}, but the RTO of the service's tier is \
                     {target}"
                ),
                TIGHTEN,
            )
        }
        Shortfall::Rpo { loss_ms, target_ms } => {
            let (loss, target) = (loss_ms.map_or("any amount".to_owned(), span), span(target_ms));
            say(
                format!(
                    "a failover may lose {loss} of writes, but the RPO of the service's tier is \
                     {target}"
                ),
                TIGHTEN,
            )
        }
        Shortfall::LossBound { max_ms, usual_ms } => say(
            format!(
                "a failover in lease mode may lose {usual_ms} ms of writes, but the policy allows \
                 only {max_ms} ms"
            ),
            format!("set policy.loss_bound.max_ms to {usual_ms}, or use quorum mode"),
        ),
        Shortfall::HoldLimit => say(
            "a failover cannot rely on policy.hold_limit_ms, because an earlier fencer (watchdog \
             process) of this primary ran without that limit, so the primary is not certain to \
             stop in time",
            format!("regent switchover {service} --reason ..."),
        ),
    }
}

fn instance(name: &InstanceName, flaw: &Flaw, service: &str) -> Advice {
    match flaw {
        Flaw::Silent => say(
            format!(
                "the agent of {name} is not reporting, so its fencer, disk, lag and certificates \
                 were not checked"
            ),
            "start the agent, or fix its certificate or its network connection to the coordinators",
        ),
        Flaw::DiskUnchecked => say(
            format!("{name} does not report its free disk space"),
            format!("check with `regent explain {service}` whether its server is running"),
        ),
        Flaw::CloneLacksRoom(Room::Short(bytes)) => say(
            format!(
                "the disk of {name} is too small for a new clone, even if the current data is \
                 removed first"
            ),
            format!("add at least {} MiB to that disk", bytes.div_ceil(1 << 20)),
        ),
        Flaw::CloneLacksRoom(Room::Ask) => say(
            format!(
                "the disk of {name} has no room for a new clone next to the current data, so \
                 cloning would wait for an operator"
            ),
            "enlarge that disk, or add a third instance; `regent reinit --discard` removes the data first",
        ),
        Flaw::CloneLacksRoom(Room::ForBoth | Room::ForOne) => say(
            format!(
                "the disk of {name} has no room for a new clone next to the current data, so \
                 Regent would remove that data first"
            ),
            "enlarge that disk before a restore or an upgrade, which need room for the old and \
             the new data",
        ),
        Flaw::CommitsSlow { now_us, usual_us } => {
            let [now, usual] =
                [now_us, usual_us].map(|us| format!("{}.{}", us / 1_000, us / 100 % 10));
            say(
                format!("test writes on {name} take {now} ms, compared with the usual {usual} ms"),
                "check the disks, load and network of the primary and its synchronous standbys",
            )
        }
        Flaw::LagUnusual { now_ms, usual_ms } => say(
            format!(
                "the replay lag of {name} is {} or more, compared with the usual {}",
                span(*now_ms),
                span(*usual_ms)
            ),
            "look for a long-running query on that standby, a slow disk or network, or a bulk \
             write",
        ),
    }
}

fn recovery(it: &Readiness, service: &str) -> Advice {
    match it {
        Readiness::BackupsUnchecked => say(
            "the primary has not reported a backup repository, so a restore may be impossible",
            "set backup.program in every agent's configuration file; if it is already set, try \
             again in a minute",
        ),
        Readiness::PastGaps => say(
            "the WAL archive has a gap before the newest backup, so some earlier points in time \
             cannot be restored",
            format!(
                "find out what removed the WAL; `regent status {service}` shows which times can \
                 be restored"
            ),
        ),
        Readiness::DrillOld { age_ms } => {
            let last = age_ms.map_or("yet".to_owned(), |ms| format!("for {}", span(ms)));
            say(format!("no failover drill has passed {last}"), crate::reason!(next_run_drill))
        }
        Readiness::RestoreUntested { within_ms } => say(
            format!("no restore drill is on record for the last {}", span(*within_ms)),
            "run a drill with the step \"restore\" (docs/backups.md)",
        ),
    }
}

//! Pins the code and the severity of each finding, because scripts depend on both.

use super::*;
use crate::decide::summary::ProblemSeverity;
use crate::id::Locality;
use crate::state::moves::ZoneOrRegion;

fn label(finding: &DoctorFinding) -> String {
    let (code, severity) = finding.code_and_severity();
    format!("{severity} {code}")
}

fn listed(code: Code, severity: ProblemSeverity) -> DoctorFinding {
    DoctorFinding::Listed(HealthProblem {
        severity,
        ..HealthProblem::new(code, "".into(), "".into())
    })
}

#[test]
fn findings_about_the_cluster_keep_their_codes_and_severities() {
    use ClusterRisk::*;
    let (node, text, up_count, voter_count) = (NodeId(1), String::new, 1, 3);
    let together = |severity| NodesTogether(FailureDomain::Host(Locality::default()), severity);
    let usage = AuditLogUsage { bytes: 0, free_bytes: None, keep_records: None };
    for (risk, expected) in [
        (NoLeader { up_count, voter_count }, "critical no_leader"),
        (NoSpareNode { up_count, voter_count }, "warning no_spare_node"),
        (together(FindingSeverity::Warning), "warning nodes_colocated"),
        (together(FindingSeverity::Note), "note nodes_colocated"),
        (NodeDown(node), "warning node_down"),
        (NodeImpaired(node, text()), "warning node_impaired"),
        (NodeUnchecked(node), "unchecked node_unchecked"),
        (HistoryLarge(node, usage), "warning audit_history_large"),
        (CertificateExpires(text()), "warning certificate_expires"),
        (AuthorityExpires(text()), "warning authority_expires"),
        (ServicesUnchecked { why: text(), is_old_release: false }, "unchecked services_unchecked"),
    ] {
        assert_eq!(label(&DoctorFinding::Cluster(risk)), expected);
    }
}

#[test]
fn findings_about_a_service_keep_their_codes_and_severities() {
    use BackupOrDrillFinding::*;
    use DoctorFinding::*;
    use FindingSeverity::{Critical, Note, Warning};
    use InstanceFinding::*;
    let name: InstanceName = "pg1".parse().expect("a valid name");
    let area = || ZoneOrRegion { region: "r".into(), zone: "z".into() };
    let instance = |finding| Instance(name.clone(), finding);
    let point = |domain, severity| SinglePoint {
        domain,
        lost: Vec::new(),
        then: WriteOutageCause::NoInstance,
        severity,
    };
    let risk = spec::SpecError { field: String::new(), problem: "".into(), fix: "".into() };
    for (finding, expected) in [
        (Paused { by: String::new(), why: String::new() }, "warning paused"),
        (Frozen(Revision(1), String::new()), "warning frozen"),
        (point(FailureDomain::Instance(name.clone()), Warning), "warning single_point_instance"),
        (point(FailureDomain::Host(Locality::default()), Critical), "critical single_point_host"),
        (point(FailureDomain::Zone(area()), Warning), "warning single_point_zone"),
        (point(FailureDomain::Region(area()), Note), "note single_point_region"),
        (PolicyCannotHold(PolicyShortfall::HoldLimit), "warning policy_cannot_hold"),
        (PolicyRisky(risk), "note policy_risky"),
        (FenceWaiverImplicit, "note fence_waiver_implicit"),
        (FailoverUnchecked("".into()), "unchecked failover_unchecked"),
        (ZonesUnchecked(Vec::new()), "unchecked zones_unchecked"),
        (BaselineUnchecked(Vec::new()), "unchecked baseline_unchecked"),
        (PausesUnchecked, "unchecked pauses_unchecked"),
        (PauseHistoryShort { observed_ms: 1 }, "note pause_history_short"),
        (instance(LeaseOutdated { session_ms: 1, policy_ms: 2 }), "warning lease_outdated"),
        (instance(Silent), "unchecked instance_unchecked"),
        (instance(DiskUnchecked), "unchecked disk_unchecked"),
        (instance(CloneLacksSpace(CloneFit::ForBoth)), "note clone_replaces_data"),
        (instance(CloneLacksSpace(CloneFit::ForOne)), "note clone_replaces_data"),
        (instance(CloneLacksSpace(CloneFit::Ask)), "warning clone_lacks_room"),
        (instance(CloneLacksSpace(CloneFit::Short(1))), "warning clone_lacks_room"),
        (instance(CommitsSlow { now_us: 9, usual_us: 1 }), "warning commit_latency_unusual"),
        (instance(LagUnusual { now_ms: 9, usual_ms: 1 }), "warning lag_unusual"),
        (Recovery(BackupsUnchecked), "unchecked backups_unchecked"),
        (Recovery(PastGaps), "note archive_past_gap"),
        (Recovery(DrillOld { age_ms: None }), "note drill_old"),
        (Recovery(RestoreUntested { within_ms: 1 }), "note restore_untested"),
    ] {
        assert_eq!(label(&finding), expected);
    }
}

#[test]
fn a_listed_problem_keeps_its_code_and_follows_its_own_severity() {
    const OWN_CODES: &str = "writes_down writes_unknown fence_waived commits_lost paused \
        commits_unprotected rpo_exceeded fencer_weak fencer_slow fencer_no_deadline disk_low \
        drill_failed drill_old backup_missing backup_old archive_behind disk_full archive_fails \
        archive_gap backup_damaged archive_unreadable archive_foreign certificate_expires \
        logical_slot_lost logical_slot_not_ready";
    for code in Code::all() {
        let own = OWN_CODES.split(' ').find(|word| *word == code.as_str());
        for (severity, shown) in [
            (ProblemSeverity::Ok, "note"),
            (ProblemSeverity::Warning, "warning"),
            (ProblemSeverity::Unknown, "warning"),
            (ProblemSeverity::Critical, "critical"),
        ] {
            let expected = format!("{shown} {}", own.unwrap_or("service_degraded"));
            assert_eq!(label(&listed(code, severity)), expected);
        }
    }
}

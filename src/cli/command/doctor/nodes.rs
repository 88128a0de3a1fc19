//! Derives `regent doctor` findings from each coordinator's own status, which every release reports
//! even when there is no Raft leader.

use regent_core::decide::doctor::{AuditLogUsage, ClusterRisk, examine_audit_log, examine_voters};
use regent_core::decide::voters::Voter;
use regent_core::id::NodeId;
use regent_core::limits::CLOCK_DRIFT_ALARM_PPM;
use regent_rpc::convert::common::parse_locality;
use regent_rpc::convert::string_enums::NodeRole;
use regent_rpc::convert::warnings::{WarningKind, warnings_from_proto};
use regent_rpc::pb::v1;

use crate::command::status::gather::CoordinatorStatusReply;

/// Returns the risks found in the coordinators' status and placement. `current` lists the voters
/// that the Raft leader reports as following it, and is empty if the leader gave no report.
pub fn cluster_risks(
    newest: &v1::StatusResponse,
    views: &[CoordinatorStatusReply],
    current: &[u64],
) -> Vec<ClusterRisk> {
    let (leader, mut voters, mut found) = (newest.leader, Vec::new(), Vec::new());
    for member in &newest.members {
        let (node, view) = (NodeId(member.id), views.iter().find(|it| it.is_from(member.id)));
        let answer = view.and_then(|it| it.answer.as_ref().ok());
        let is_current = match current {
            [] => answer.is_some_and(|it| leader == 0 || it.leader == leader),
            _ => current.contains(&member.id),
        };
        match answer.and_then(|it| it.node.as_ref()) {
            Some(status) => found.extend(coordinator_risks(status)),
            None if is_current || !member.voter => found.push(ClusterRisk::NodeUnchecked(node)),
            None => {}
        }
        if member.voter {
            let locality = parse_locality("locality", member.locality.clone()).unwrap_or_default();
            voters.push(Voter { node, locality, is_leader: member.id == leader, is_current });
        }
    }
    found.extend(examine_voters(&voters));
    found
}

fn coordinator_risks(node: &v1::NodeStatus) -> Vec<ClusterRisk> {
    let (id, ppm) = (NodeId(node.id), node.clock_skew_ppm);
    let impaired = [
        (!node.storage_problem.is_empty()).then(|| format!("storage: {}", node.storage_problem)),
        (node.role() == NodeRole::Quarantined)
            .then(|| "its data directory has reverted to an older state".to_owned()),
        (ppm > CLOCK_DRIFT_ALARM_PPM)
            .then(|| format!("its clock drifts by {ppm} ppm relative to another coordinator's")),
    ];
    // Only the coordinator knows the lifetime of its certificates, so its expiry warnings are used
    // as they are. Other warnings are dropped, because they may mention services that the caller is
    // not allowed to see.
    let expiring = warnings_from_proto(node).into_iter().filter_map(|(kind, text)| match kind {
        WarningKind::Authority { when } => Some(ClusterRisk::AuthorityExpires(format!(
            "the certificate authority of the coordinators {when}"
        ))),
        WarningKind::Certificate { when } => Some(ClusterRisk::CertificateExpires(format!(
            "the certificate of coordinator {id} {when}"
        ))),
        WarningKind::PeerCertificate => Some(ClusterRisk::CertificateExpires(text.to_owned())),
        WarningKind::Condition | WarningKind::Other => None,
    });
    let impaired = impaired.into_iter().flatten().map(|why| ClusterRisk::NodeImpaired(id, why));
    let history = node.audit_history.and_then(|it| {
        let v1::AuditHistory { bytes, free_bytes, keep_records } = it;
        examine_audit_log(id, AuditLogUsage { bytes, free_bytes, keep_records })
    });
    impaired.chain(history).chain(expiring).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_only_the_leader_reaches_is_unchecked_and_not_down() {
        let members = (1..=3).map(|id| v1::Member { id, voter: true, ..Default::default() });
        let (node, members) =
            (Some(v1::NodeStatus { id: 1, ..Default::default() }), members.collect());
        let newest = v1::StatusResponse { leader: 1, node, members, ..Default::default() };
        let views =
            [CoordinatorStatusReply { endpoint: String::new(), answer: Ok(newest.clone()) }];
        let found = cluster_risks(&newest, &views, &[1, 2, 3]);
        assert_eq!(found, [2, 3].map(|id| ClusterRisk::NodeUnchecked(NodeId(id))));
    }

    #[test]
    fn an_audit_history_is_a_finding_if_it_is_large_without_a_limit_or_fills_its_disk() {
        let fix = |mib: u64, free_mib: u64, keep_records| {
            let (bytes, free_bytes) = (mib << 20, Some(free_mib << 20));
            let audit_history = Some(v1::AuditHistory { bytes, free_bytes, keep_records });
            let risk =
                coordinator_risks(&v1::NodeStatus { audit_history, ..Default::default() }).pop()?;
            Some(regent_core::decide::doctor::DoctorFinding::Cluster(risk).advice("").fix)
        };
        let names = |fix: Option<String>, words| fix.is_some_and(|fix| fix.contains(words));
        assert!(names(fix(1_024, 9_000, None), "set `audit.keep_records`"));
        assert!(names(fix(100, 90, Some(50_000)), "lower `audit.keep_records`"));
        assert_eq!(fix(1_023, 9_000, None), None);
        assert_eq!(fix(2_000, 9_000, Some(5_000_000)), None, "the operator chose this size");
        assert_eq!(fix(10, 0, None), None, "other files fill this disk");
    }

    #[test]
    fn rewording_a_warning_loses_no_finding() {
        use ClusterRisk::{AuthorityExpires, CertificateExpires};
        use regent_core::reason;
        let when = reason!(expires_in_days, days = 9_u64);
        let warnings = [
            reason!(warn_certificate, when),
            reason!(warn_authority, when),
            reason!(warn_peer_certificate, name = "app", when),
            "its certificate file cannot be read".into(),
        ];
        let found = |text: Option<&str>| {
            let mut warning_reasons: Vec<_> =
                warnings.iter().filter_map(regent_rpc::convert::reason::reason_to_proto).collect();
            if let Some(text) = text {
                warning_reasons[..3].iter_mut().for_each(|it| it.text = text.to_owned());
            }
            let warnings = warning_reasons.iter().map(|it| it.text.clone()).collect();
            coordinator_risks(&v1::NodeStatus {
                id: 2,
                warnings,
                warning_reasons,
                ..Default::default()
            })
        };
        let expected = |of_peer: &str| {
            [
                CertificateExpires("the certificate of coordinator 2 expires in 9 days".into()),
                AuthorityExpires(
                    "the certificate authority of the coordinators expires in 9 days".into(),
                ),
                CertificateExpires(of_peer.into()),
            ]
        };
        assert_eq!(found(None), expected("the certificate of app expires in 9 days"));
        assert_eq!(found(Some("renew it")), expected("renew it"));
    }

    #[test]
    fn storage_clock_and_authority_are_findings_and_the_conditions_of_services_are_not() {
        let warnings = [
            "its certificate authority expires in 9 days",
            "theirs: pg1: certificate_expires: its certificate expires in 3 days",
        ];
        let found = coordinator_risks(&v1::NodeStatus {
            storage_problem: "no room".into(),
            clock_skew_ppm: CLOCK_DRIFT_ALARM_PPM + 1,
            warnings: warnings.map(str::to_owned).into(),
            ..Default::default()
        });
        use ClusterRisk::{AuthorityExpires, NodeImpaired};
        assert!(matches!(found[..], [NodeImpaired(..), NodeImpaired(..), AuthorityExpires(_)]));
    }
}

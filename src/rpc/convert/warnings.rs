//! Classifies a coordinator's warnings by their reason codes, or by their text if the coordinator
//! is too old to send codes.

use regent_core::reason::Value;
use regent_core::role::condition::ConditionKind;

use super::reason::reason_from_proto;
use crate::pb::v1;

/// The subject of a warning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WarningKind {
    /// The coordinator's own TLS certificate expires soon.
    Certificate {
        /// A phrase such as "expires in 9 days".
        when: String,
    },
    /// The coordinator's certificate authority expires soon.
    Authority {
        /// A phrase such as "has expired".
        when: String,
    },
    /// The certificate of a connected client expires soon.
    PeerCertificate,
    /// Conditions of instances that the health summaries show too.
    Condition,
    /// Any other warning, including those that only a later release knows.
    Other,
}

/// Returns the kind and the text of each of a coordinator's warnings.
pub fn warnings_from_proto(node: &v1::NodeStatus) -> Vec<(WarningKind, &str)> {
    if node.warning_reasons.is_empty() {
        return node.warnings.iter().map(|it| (classify_by_text(it), it.as_str())).collect();
    }
    node.warning_reasons.iter().map(|it| (classify_by_code(it), it.text.as_str())).collect()
}

fn classify_by_code(warning: &v1::Reason) -> WarningKind {
    let field = |name| match reason_from_proto(warning.clone()).field(name) {
        Some(Value::Reason(it)) => it.to_string(),
        _ => String::new(),
    };
    match warning.code.as_str() {
        "warn_certificate" => WarningKind::Certificate { when: field("when") },
        "warn_authority" => WarningKind::Authority { when: field("when") },
        "warn_peer_certificate" => WarningKind::PeerCertificate,
        "warn_more_conditions" => WarningKind::Condition,
        "warn_condition" | "warn_primary_condition"
            if ConditionKind::parse(&field("kind")) != ConditionKind::Other =>
        {
            WarningKind::Condition
        }
        _ => WarningKind::Other,
    }
}

/// Classifies a warning by the wording of release 0.2.0, for a coordinator that sends no
/// `warning_reasons`.
fn classify_by_text(text: &str) -> WarningKind {
    // A condition reads `SERVICE: INSTANCE: CONDITION: DETAIL`.
    let condition = text.split(": ").nth(2).map_or(ConditionKind::Other, ConditionKind::parse);
    if let Some(when) = text.strip_prefix("its certificate authority ") {
        WarningKind::Authority { when: when.to_owned() }
    } else if let Some(when) = text.strip_prefix("its certificate ") {
        WarningKind::Certificate { when: when.to_owned() }
    } else if text.starts_with("the certificate of ") {
        WarningKind::PeerCertificate
    } else if condition != ConditionKind::Other || text.contains(" more conditions of instances: ")
    {
        WarningKind::Condition
    } else {
        WarningKind::Other
    }
}

#[cfg(test)]
mod tests {
    use regent_core::reason;

    use super::super::reason::reason_to_proto;
    use super::*;

    #[test]
    fn a_node_of_the_previous_release_has_the_same_kinds_without_codes() {
        let (when, detail) = (reason!(expires_in_days, days = 9_u64), "its certificate expires");
        let (service, instance) = ("orders", "pg1");
        let all = [
            reason!(warn_certificate, when),
            reason!(warn_authority, when),
            reason!(warn_peer_certificate, name = "spiffe://a/client/b", when),
            reason!(warn_condition, service, instance, kind = "commits_wait", detail),
            reason!(warn_primary_condition, service, instance, kind = "commits_wait", detail),
            reason!(warn_more_conditions, count = 3_u64),
            reason!(warn_condition, service, instance, kind = "of_a_later_release", detail),
            "the disk is full".into(),
        ];
        let previous = [
            "its certificate expires in 9 days",
            "its certificate authority expires in 9 days",
            "the certificate of spiffe://a/client/b expires in 9 days",
            "orders: pg1: commits_wait: its certificate expires",
            "orders: the primary pg1: commits_wait: its certificate expires",
            "3 more conditions of instances: `regent explain SERVICE`",
            "orders: pg1: of_a_later_release: its certificate expires",
            "the disk is full",
        ];
        let warning_reasons = all.iter().filter_map(reason_to_proto).collect();
        let new = v1::NodeStatus { warning_reasons, ..Default::default() };
        let old =
            v1::NodeStatus { warnings: previous.map(str::to_owned).into(), ..Default::default() };
        // The sentences are equal too, because the CLI of the previous release reads them.
        assert_eq!(warnings_from_proto(&new), warnings_from_proto(&old));
        assert_eq!(
            warnings_from_proto(&new).iter().filter(|it| it.0 == WarningKind::Other).count(),
            2
        );
    }
}

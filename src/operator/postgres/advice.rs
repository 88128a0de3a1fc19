//! Rewrites the advice of the coordinators and agents for someone who manages a `Postgres` resource.
//!
//! That advice is written for installations on hosts. It refers to an agent's configuration file and
//! to command-line options, which in Kubernetes are fields of the resource or do not exist.

use regent_rpc::pb::v1::Reason;
use regent_rpc::pb::v1::reason_field::Value as FieldValue;
use regent_rpc::pb::v1::service_health::Problem;

const CLAIM_ARCHIVE: &str = "`/regent/regent agent backup --config /etc/regent/config/agent.toml \
    --claim-archive` in the primary's pod";

/// Replacements for the coordinators' next steps, by reason code. `{name}` stands for a field of the
/// original reason.
const NEXT_STEPS: &[(&str, &str)] = &[
    (
        "next_arm_fencer",
        "allow the container `postgres` to use ptrace on itself; its log shows what prevents \
         that",
    ),
    ("next_await_agents", "check the pods of {instances} and their Kubernetes nodes"),
    (
        "next_back_up",
        "set spec.backup.requestedAt to the current time, and check spec.backup.schedule or \
         spec.backup.every",
    ),
    (
        "next_check_agent",
        "check the pod of {instance}, its Kubernetes node, and its network to the coordinators",
    ),
    ("next_check_all_hosts", "try to connect as a client, and then check the pods and their logs"),
    ("next_check_hosts", "check the pods of {instances} and their Kubernetes nodes"),
    (
        "next_clone_quarantined",
        "the operator replaces {instance} automatically while another instance is primary",
    ),
    (
        "next_confirm_gone",
        "bring the pod of {from} back, or make sure that its Kubernetes node is off and confirm \
         that: regent operations acknowledge {service} {id} --primary-is-gone --reason ...",
    ),
    (
        "next_degrade",
        "To accept writes that a failover could lose, set spec.policy.on_too_few_sync to \
         degrade",
    ),
    (
        "next_get_route_back",
        "check the pod of {instance} and its network to the coordinators. To replace the \
         primary instead: regent failover {service}{options} --reason TEXT --yes",
    ),
    (
        "next_lift_rpo",
        "repair the link to the other region or its standbys, or set spec.policy.on_rpo to \
         alarm",
    ),
    (
        "next_make_room",
        "raise spec.storage.size or spec.walStorage.size, or drop unused replication slots; \
         never delete files from pg_wal",
    ),
    ("next_raise_budget", "set spec.fenceBudgetMs to {ms}"),
    ("next_read_agent_log", "see `kubectl logs {instance}-0`"),
    (
        "next_renew_agent",
        "make sure that the operator is running, because it renews the certificates",
    ),
    (
        "next_renew_certificate",
        "make sure that the operator is running, because it renews the certificates",
    ),
    (
        "next_repair_archive",
        "correct spec.backup or repair its repository before WAL fills the primary's volume",
    ),
    (
        "next_replace_standby",
        "bring the pod of {standby} back. If its Kubernetes node will not return, delete that \
         Node and the PersistentVolumeClaim {standby}. {degrade}",
    ),
    (
        "next_reset_quarantined",
        "the operator replaces {instance} automatically while another instance is primary",
    ),
    ("next_start_agents", "wait for the instances' pods to start"),
    ("next_start_probe", "check the pod {service}-probe"),
    ("next_stop_disarmed", "bring the pod of {primary} back, or shut down its Kubernetes node"),
    (
        "next_stop_foreign_writer",
        "stop the other server that writes to this archive, or give it another \
         spec.backup.s3.path. Then run `regent agent backup --claim-archive`",
    ),
];

/// Phrases in the agents' messages, which have no codes, and their replacements.
const PHRASES: &[(&str, &str)] = &[
    ("`regent agent backup --claim-archive`", CLAIM_ARCHIVE),
    ("[backup] in the agent's config file", "spec.backup"),
    ("the agent's config file has no [backup] section", "spec.backup is not set"),
    ("[backup]", "spec.backup"),
    (
        "in this instance's configuration too (for max_wal_senders, set postgres.max_senders)",
        "in spec.postgresql.parameters too",
    ),
    (
        "set postgres.max_senders in the agent's configuration file",
        "Regent manages this setting, so remove it",
    ),
];

/// Options of `regent database restore`, and the fields of `spec.source.backup` that replace them.
const RESTORE_OPTIONS: &[(&str, &str)] = &[
    ("with --timeline", "with spec.source.backup.timeline"),
    ("--timeline ", "spec.source.backup.timeline: "),
    ("--backup ", "spec.source.backup.id: "),
    ("with --to end", "by removing spec.source.backup.to"),
];

/// Describes a health problem with its suggested fix.
pub fn describe_problem(problem: &Problem) -> String {
    let what = problem.what.as_ref().map(|it| it.text.clone());
    let field = match &*problem.code {
        "catalog_differs" => Some("see spec.roles and spec.databases".to_owned()),
        _ => None,
    };
    let parts = [what, problem.next.as_ref().map(next_step), field].into_iter().flatten();
    in_manifest_terms(&parts.filter(|it| !it.is_empty()).collect::<Vec<_>>().join("; "))
}

/// Replaces the keys of an agent's configuration file in a message with fields of the resource.
pub fn in_manifest_terms(message: &str) -> String {
    replace_all(message, PHRASES)
}

/// Like [`in_manifest_terms`], for the failure of a restore that `spec.source.backup` requested.
pub fn describe_restore_failure(message: &str) -> String {
    replace_all(message, RESTORE_OPTIONS)
}

fn replace_all(message: &str, replacements: &[(&str, &str)]) -> String {
    replacements.iter().fold(message.to_owned(), |text, (phrase, new)| text.replace(phrase, new))
}

fn next_step(reason: &Reason) -> String {
    let replacement = |code: &str| NEXT_STEPS.iter().find(|it| it.0 == code).map(|it| it.1);
    let mut text = replacement(&reason.code).unwrap_or(&reason.text).to_owned();
    for field in &reason.fields {
        text = text.replace(&format!("{{{}}}", field.name), &field_text(field.value.as_ref()));
        // The sentence of a reason that keeps its text may contain one that does not.
        if let Some(FieldValue::Reason(inner)) = &field.value
            && replacement(&inner.code).is_some()
        {
            text = text.replace(&original_text(inner), &next_step(inner));
        }
    }
    text
}

fn field_text(value: Option<&FieldValue>) -> String {
    match value {
        Some(FieldValue::Number(number)) => number.to_string(),
        Some(FieldValue::Reason(reason)) => next_step(reason),
        Some(FieldValue::List(list)) => {
            Vec::from_iter(list.items.iter().map(|it| field_text(it.value.as_ref()))).join(", ")
        }
        None => String::new(),
    }
}

/// Returns the sentence of a reason inside a field, which is sent without its text.
fn original_text(reason: &Reason) -> String {
    regent_rpc::convert::reason::reason_from_proto(reason.clone()).to_string()
}

#[cfg(test)]
mod tests {
    use regent_core::reason;
    use regent_rpc::convert::reason::reason_to_proto;

    use super::*;

    const SENTENCES: &str = include_str!("../../core/reason/english.txt");

    fn describe(next: reason::Reason) -> String {
        describe_problem(&Problem { next: reason_to_proto(&next), ..Problem::default() })
    }

    #[test]
    fn each_replaced_step_exists_and_has_the_fields_that_its_replacement_uses() {
        for (code, replacement) in NEXT_STEPS {
            let original = SENTENCES.lines().find(|it| it.starts_with(&format!("{code} = ")));
            let original = original.unwrap_or_else(|| panic!("there is no reason {code}"));
            for field in replacement.split('{').skip(1).filter_map(|it| it.split_once('}')) {
                assert!(original.contains(&format!("{{{}}}", field.0)), "{code}: {}", field.0);
            }
        }
    }

    #[test]
    fn no_remaining_step_tells_the_user_to_work_on_a_host() {
        let of_hosts = [
            "start the agent",
            "start its agent",
            "state_dir",
            "configuration file",
            "--config",
            "-o toml",
            "regent pki",
            "primary's host",
        ];
        for line in SENTENCES.lines().filter(|it| it.starts_with("next_")) {
            let is_replaced = NEXT_STEPS.iter().any(|it| line.starts_with(&format!("{} ", it.0)));
            assert!(is_replaced || !of_hosts.iter().any(|it| line.contains(it)), "{line}");
        }
    }

    #[test]
    fn fields_are_filled_in_and_a_step_inside_another_one_is_replaced_too() {
        assert_eq!(
            describe(reason!(next_raise_budget, ms = 900_u64)),
            "set spec.fenceBudgetMs to 900"
        );
        let degrade = reason!(next_degrade, service = "db");
        let text = describe(reason!(next_fix_standby, service = "db", standby = "db-2", degrade));
        assert!(text.starts_with("get db-2 streaming again"), "{text}");
        assert!(text.ends_with("set spec.policy.on_too_few_sync to degrade"), "{text}");
    }
}

//! Converts verifications, which compare the data of a service's copies, to and from protobuf.

use regent_core::id::{Revision, ServiceName};
use regent_core::state::verification::{DataVerification, LastDataRepair, VerificationOutcome};
use regent_core::verify::{
    DatabaseAspect, Difference, MAX_FINDING_TEXT_BYTES, MAX_LISTED_FINDINGS, VerificationOmission,
    VerifyEffort, VerifyFindings, VerifyInstruction, VerifyProgress, VerifyReport,
};

use super::InvalidField;
use super::common::{parse_service_name, parse_text};
use super::observe::sanitize_text_to;
use super::string_enums::VerificationState;
use crate::pb::v1;

/// For each difference that a verification found, the keys of the affected rows.
pub type DifferingRowKeys = Vec<Vec<String>>;

/// Row keys are truncated to this length, so that an agent's response stays small.
const MAX_KEY_BYTES: usize = 120;

/// Parses a verification's depth and rate limit, or returns the defaults if they are not set.
pub fn depth_and_rate_from_proto(effort: Option<v1::VerifyEffort>) -> VerifyEffort {
    effort.map_or_else(VerifyEffort::default, |it| VerifyEffort {
        is_deep: it.deep,
        max_mib_s: it.max_mib_s,
    })
}

fn effort_to_proto(effort: VerifyEffort) -> Option<v1::VerifyEffort> {
    Some(v1::VerifyEffort { deep: effort.is_deep, max_mib_s: effort.max_mib_s })
}

pub(super) fn order_to_proto(order: &VerifyInstruction) -> v1::VerifyOrder {
    v1::VerifyOrder {
        id: order.id.0,
        subject: order.subject.to_string(),
        effort: effort_to_proto(order.effort),
        own_parameters: order.per_instance_parameters.clone(),
        other_site: order.other_site.clone(),
    }
}

pub(super) fn order_from_proto(order: v1::VerifyOrder) -> Result<VerifyInstruction, InvalidField> {
    Ok(VerifyInstruction {
        id: Revision(order.id),
        subject: parse_service_name("verify.subject", &order.subject)?,
        effort: depth_and_rate_from_proto(order.effort),
        per_instance_parameters: order.own_parameters,
        other_site: order.other_site,
    })
}

/// Makes text single-line and truncates it, because the names of database objects can contain any
/// character.
fn sanitize_line(text: &str) -> String {
    sanitize_text_to(&text.replace(['\n', '\t'], " "), MAX_FINDING_TEXT_BYTES)
}

fn difference_to_proto(it: &Difference) -> v1::Difference {
    v1::Difference {
        at: sanitize_line(&it.at),
        aspect: it.aspect.as_str().to_owned(),
        object: sanitize_line(&it.object),
        detail: sanitize_line(&it.detail),
        ..Default::default()
    }
}

fn findings_to_proto(it: &VerifyFindings) -> v1::Findings {
    let omission = |it: &VerificationOmission| v1::Omission {
        at: sanitize_line(&it.at),
        object: sanitize_line(&it.object),
        why: sanitize_line(&it.why),
    };
    v1::Findings {
        table_count: it.table_count,
        row_count: it.row_count,
        differences: it
            .differences
            .iter()
            .take(MAX_LISTED_FINDINGS)
            .map(difference_to_proto)
            .collect(),
        difference_count: it.difference_count,
        omissions: it.omissions.iter().take(MAX_LISTED_FINDINGS).map(omission).collect(),
        omission_count: it.omission_count,
        busy_row_count: it.busy_row_count,
        delayed: it.delayed.iter().take(MAX_LISTED_FINDINGS).map(|it| sanitize_line(it)).collect(),
    }
}

fn findings_from_proto(it: v1::Findings) -> Result<VerifyFindings, InvalidField> {
    let difference = |it: &v1::Difference| {
        let aspect = DatabaseAspect::ALL.into_iter().find(|aspect| aspect.as_str() == it.aspect);
        Ok(Difference {
            at: parse_text("at", &it.at)?,
            aspect: aspect.ok_or_else(|| {
                InvalidField::new("aspect", "it is not known", "upgrade the coordinator")
            })?,
            object: parse_text("object", &it.object)?,
            detail: parse_text("detail", &it.detail)?,
        })
    };
    let omission = |it: &v1::Omission| {
        let (at, object) = (parse_text("at", &it.at)?, parse_text("object", &it.object)?);
        Ok(VerificationOmission { at, object, why: parse_text("why", &it.why)? })
    };
    Ok(VerifyFindings {
        table_count: it.table_count,
        row_count: it.row_count,
        differences: it.differences.iter().map(difference).collect::<Result<_, InvalidField>>()?,
        difference_count: it.difference_count,
        omissions: it.omissions.iter().map(omission).collect::<Result<_, InvalidField>>()?,
        omission_count: it.omission_count,
        busy_row_count: it.busy_row_count,
        delayed: it.delayed.iter().map(|it| parse_text("delayed", it)).collect::<Result<_, _>>()?,
    })
}

pub(super) fn report_to_proto(report: &VerifyReport) -> v1::VerifyReport {
    use v1::verify_report::Headway as H;
    let headway = match &report.progress {
        VerifyProgress::Progress(text) => H::Progress(sanitize_line(text)),
        VerifyProgress::Done(findings) => H::Done(findings_to_proto(findings)),
        VerifyProgress::Failed(why) => H::Failed(sanitize_line(why)),
    };
    v1::VerifyReport {
        id: report.id.0,
        subject: report.subject.to_string(),
        headway: Some(headway),
    }
}

pub(super) fn report_from_proto(report: v1::VerifyReport) -> Result<VerifyReport, InvalidField> {
    use v1::verify_report::Headway as H;
    let headway = match report.headway {
        Some(H::Progress(progress)) => VerifyProgress::Progress(parse_text("progress", &progress)?),
        Some(H::Done(findings)) => {
            VerifyProgress::Done(findings_from_proto(findings)?.with_busy_rows_omitted())
        }
        Some(H::Failed(why)) => VerifyProgress::Failed(parse_text("failed", &why)?),
        None => {
            return Err(InvalidField::new("headway", "it is not known", "upgrade the coordinator"));
        }
    };
    let subject = parse_service_name("subject", &report.subject)?;
    Ok(VerifyReport { id: Revision(report.id), subject, progress: headway })
}

/// Converts the keys of a verification's differing rows. A message without keys serves as the
/// request for them.
pub fn differing_keys_to_proto(id: Revision, keys: &DifferingRowKeys) -> v1::VerifyKeys {
    let key = |key: &String| sanitize_text_to(&sanitize_line(key), MAX_KEY_BYTES);
    let one = |keys: &Vec<String>| v1::DifferenceKeys { keys: keys.iter().map(key).collect() };
    v1::VerifyKeys {
        id: id.0,
        differences: keys.iter().take(MAX_LISTED_FINDINGS).map(one).collect(),
    }
}

pub fn differing_keys_from_proto(keys: v1::VerifyKeys) -> DifferingRowKeys {
    keys.differences.into_iter().map(|it| it.keys).collect()
}

/// Converts a verification, including the row keys that its agent reported.
pub fn verification_to_proto(
    subject: &ServiceName,
    row: &DataVerification,
    keys: DifferingRowKeys,
) -> v1::Verification {
    let with_repair = |it: &Difference| v1::Difference {
        repair: row.repair_advice(subject, it).to_string(),
        ..difference_to_proto(it)
    };
    let (state, summary, found) = match &row.end {
        None => (VerificationState::Open, row.progress.clone(), None),
        Some((VerificationOutcome::Aborted(why), _)) => {
            (VerificationState::Aborted, why.to_string(), None)
        }
        Some((VerificationOutcome::Finished(found), _)) => {
            // A coordinator of release 0.2.0 may have stored the report without filtering out busy
            // rows.
            let found = found.clone().with_busy_rows_omitted();
            let state = match (found.difference_count, found.omission_count) {
                (0, 0) => VerificationState::Equal,
                (0, _) => VerificationState::Incomplete,
                _ => VerificationState::Differs,
            };
            (state, DataVerification::summary(&found).to_string(), Some(found))
        }
    };
    let found = found.as_ref();
    let findings = found.map(|found| {
        let keys = keys.into_iter().chain(std::iter::repeat(Vec::new()));
        let all = found.differences.iter().zip(keys);
        let differences = all.map(|(it, keys)| v1::Difference { keys, ..with_repair(it) });
        v1::Findings { differences: differences.collect(), ..findings_to_proto(found) }
    });
    let is_earlier = |it: &&Difference| found.is_none_or(|found| !found.differences.contains(it));
    v1::Verification {
        id: row.id.0,
        by: row.by.clone(),
        reason: row.reason.to_string(),
        effort: effort_to_proto(row.effort),
        runner: row.runner.to_string(),
        state: state.into(),
        summary,
        began_ms: row.at.0,
        ended_ms: row.end.as_ref().map_or(0, |(_, at)| at.0),
        findings,
        earlier: row.known.iter().filter(is_earlier).map(with_repair).collect(),
        confirms_repair: found.is_some()
            && row.last_repair == row.end.as_ref().map(|(_, at)| LastDataRepair::At(*at)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busy_rows_of_an_older_agent_arrive_as_an_omission() {
        let done = v1::Findings { busy_row_count: 1, ..Default::default() };
        let headway = Some(v1::verify_report::Headway::Done(done));
        let report = report_from_proto(v1::VerifyReport { id: 7, subject: "shop".into(), headway })
            .expect("a report");
        assert!(matches!(
            report.progress,
            VerifyProgress::Done(VerifyFindings { omission_count: 1, .. })
        ));
    }
}

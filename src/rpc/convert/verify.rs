//! Verifications for the wire.

use regent_core::id::{Revision, ServiceName};
use regent_core::state::verification::{Ending, LastRepair, Verification};
use regent_core::verify::{
    Aspect, Difference, Effort, Findings, Headway, MAX_LISTED, MAX_WORDS_BYTES, Omission,
    VerifyOrder, VerifyReport,
};

use super::Invalid;
use super::common::{service_name, text};
use super::observe::clipped_to;
use super::words::VerificationState;
use crate::pb::v1;

/// The keys of a verification, in the order of its differences.
pub type Keys = Vec<Vec<String>>;

/// The longest key in a message. With all of them an agent's answer stays small.
const MAX_KEY_BYTES: usize = 120;

/// An effort of the wire; not set: the default.
pub fn effort_in(effort: Option<v1::VerifyEffort>) -> Effort {
    effort.map_or_else(Effort::default, |it| Effort { is_deep: it.deep, max_mib_s: it.max_mib_s })
}

fn effort_out(effort: Effort) -> Option<v1::VerifyEffort> {
    Some(v1::VerifyEffort { deep: effort.is_deep, max_mib_s: effort.max_mib_s })
}

pub(super) fn order_out(order: &VerifyOrder) -> v1::VerifyOrder {
    v1::VerifyOrder {
        id: order.id.0,
        subject: order.subject.to_string(),
        effort: effort_out(order.effort),
        own_parameters: order.own_parameters.clone(),
        other_site: order.other_site.clone(),
    }
}

pub(super) fn order_in(order: v1::VerifyOrder) -> Result<VerifyOrder, Invalid> {
    Ok(VerifyOrder {
        id: Revision(order.id),
        subject: service_name("verify.subject", &order.subject)?,
        effort: effort_in(order.effort),
        own_parameters: order.own_parameters,
        other_site: order.other_site,
    })
}

/// A name in a database can hold any character.
fn words(text: &str) -> String {
    clipped_to(&text.replace(['\n', '\t'], " "), MAX_WORDS_BYTES)
}

fn difference_out(it: &Difference) -> v1::Difference {
    v1::Difference {
        at: words(&it.at),
        aspect: it.aspect.as_str().to_owned(),
        object: words(&it.object),
        detail: words(&it.detail),
        ..Default::default()
    }
}

fn findings_out(it: &Findings) -> v1::Findings {
    let omission = |it: &Omission| v1::Omission {
        at: words(&it.at),
        object: words(&it.object),
        why: words(&it.why),
    };
    v1::Findings {
        table_count: it.table_count,
        row_count: it.row_count,
        differences: it.differences.iter().take(MAX_LISTED).map(difference_out).collect(),
        difference_count: it.difference_count,
        omissions: it.omissions.iter().take(MAX_LISTED).map(omission).collect(),
        omission_count: it.omission_count,
        busy_row_count: it.busy_row_count,
        delayed: it.delayed.iter().take(MAX_LISTED).map(|it| words(it)).collect(),
    }
}

fn findings_in(it: v1::Findings) -> Result<Findings, Invalid> {
    let difference = |it: &v1::Difference| {
        let aspect = Aspect::ALL.into_iter().find(|aspect| aspect.as_str() == it.aspect);
        Ok(Difference {
            at: text("at", &it.at)?,
            aspect: aspect.ok_or_else(|| {
                Invalid::new("aspect", "it is not known", "upgrade the coordinator")
            })?,
            object: text("object", &it.object)?,
            detail: text("detail", &it.detail)?,
        })
    };
    let omission = |it: &v1::Omission| {
        let (at, object) = (text("at", &it.at)?, text("object", &it.object)?);
        Ok(Omission { at, object, why: text("why", &it.why)? })
    };
    Ok(Findings {
        table_count: it.table_count,
        row_count: it.row_count,
        differences: it.differences.iter().map(difference).collect::<Result<_, Invalid>>()?,
        difference_count: it.difference_count,
        omissions: it.omissions.iter().map(omission).collect::<Result<_, Invalid>>()?,
        omission_count: it.omission_count,
        busy_row_count: it.busy_row_count,
        delayed: it.delayed.iter().map(|it| text("delayed", it)).collect::<Result<_, _>>()?,
    })
}

pub(super) fn report_out(report: &VerifyReport) -> v1::VerifyReport {
    use v1::verify_report::Headway as H;
    let headway = match &report.headway {
        Headway::Progress(text) => H::Progress(words(text)),
        Headway::Done(findings) => H::Done(findings_out(findings)),
        Headway::Failed(why) => H::Failed(words(why)),
    };
    v1::VerifyReport {
        id: report.id.0,
        subject: report.subject.to_string(),
        headway: Some(headway),
    }
}

pub(super) fn report_in(report: v1::VerifyReport) -> Result<VerifyReport, Invalid> {
    use v1::verify_report::Headway as H;
    let headway = match report.headway {
        Some(H::Progress(said)) => Headway::Progress(text("progress", &said)?),
        Some(H::Done(findings)) => Headway::Done(findings_in(findings)?.with_busy_rows_left_out()),
        Some(H::Failed(why)) => Headway::Failed(text("failed", &why)?),
        None => return Err(Invalid::new("headway", "it is not known", "upgrade the coordinator")),
    };
    let subject = service_name("subject", &report.subject)?;
    Ok(VerifyReport { id: Revision(report.id), subject, headway })
}

/// The keys of a verification for the wire. Without keys it is the question for them.
pub fn keys_out(id: Revision, keys: &Keys) -> v1::VerifyKeys {
    let key = |key: &String| clipped_to(&words(key), MAX_KEY_BYTES);
    let one = |keys: &Vec<String>| v1::DifferenceKeys { keys: keys.iter().map(key).collect() };
    v1::VerifyKeys { id: id.0, differences: keys.iter().take(MAX_LISTED).map(one).collect() }
}

/// The keys of the wire.
pub fn keys_in(keys: v1::VerifyKeys) -> Keys {
    keys.differences.into_iter().map(|it| it.keys).collect()
}

/// A verification for the wire, with the keys that its agent has named.
pub fn verification_out(subject: &ServiceName, row: &Verification, keys: Keys) -> v1::Verification {
    let with_repair = |it: &Difference| v1::Difference {
        repair: row.repair(subject, it).to_string(),
        ..difference_out(it)
    };
    let (state, summary, found) = match &row.end {
        None => (VerificationState::Open, row.progress.clone(), None),
        Some((Ending::Aborted(why), _)) => (VerificationState::Aborted, why.to_string(), None),
        Some((Ending::Finished(found), _)) => {
            // A node of 0.2.0 may have taken the report.
            let found = found.clone().with_busy_rows_left_out();
            let state = match (found.difference_count, found.omission_count) {
                (0, 0) => VerificationState::Equal,
                (0, _) => VerificationState::Incomplete,
                _ => VerificationState::Differs,
            };
            (state, Verification::summary(&found).to_string(), Some(found))
        }
    };
    let found = found.as_ref();
    let findings = found.map(|found| {
        let keys = keys.into_iter().chain(std::iter::repeat(Vec::new()));
        let all = found.differences.iter().zip(keys);
        let differences = all.map(|(it, keys)| v1::Difference { keys, ..with_repair(it) });
        v1::Findings { differences: differences.collect(), ..findings_out(found) }
    });
    let is_earlier = |it: &&Difference| found.is_none_or(|found| !found.differences.contains(it));
    v1::Verification {
        id: row.id.0,
        by: row.by.clone(),
        reason: row.reason.to_string(),
        effort: effort_out(row.effort),
        runner: row.runner.to_string(),
        state: state.into(),
        summary,
        began_ms: row.at.0,
        ended_ms: row.end.as_ref().map_or(0, |(_, at)| at.0),
        findings,
        earlier: row.known.iter().filter(is_earlier).map(with_repair).collect(),
        confirms_repair: found.is_some()
            && row.last_repair == row.end.as_ref().map(|(_, at)| LastRepair::At(*at)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busy_rows_of_an_older_agent_arrive_as_an_omission() {
        let done = v1::Findings { busy_row_count: 1, ..Default::default() };
        let headway = Some(v1::verify_report::Headway::Done(done));
        let report = report_in(v1::VerifyReport { id: 7, subject: "shop".into(), headway })
            .expect("a report");
        assert!(matches!(report.headway, Headway::Done(Findings { omission_count: 1, .. })));
    }
}

//! The findings of `regent doctor` for the wire.

use regent_core::decide::doctor::{Advice, Finding};

use crate::pb::v1;

/// A finding about `service`, which is empty for one about the cluster.
pub fn finding_out(service: &str, finding: &Finding) -> v1::Finding {
    let ((code, severity), Advice { what, fix }) = (finding.class(), finding.advice(service));
    v1::Finding {
        service: service.to_owned(),
        code: code.to_owned(),
        severity: severity.as_str().to_owned(),
        what,
        fix,
        problem: match finding {
            Finding::Listed(problem) => problem.code.as_str().to_owned(),
            _ => String::new(),
        },
    }
}

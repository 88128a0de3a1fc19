//! Converts the findings of `regent doctor` to protobuf.

use regent_core::decide::doctor::{Advice, DoctorFinding};

use crate::pb::v1;

/// Converts a finding. `service` is empty if the finding concerns the whole cluster.
pub fn finding_to_proto(service: &str, finding: &DoctorFinding) -> v1::Finding {
    let ((code, severity), Advice { description, fix }) =
        (finding.code_and_severity(), finding.advice(service));
    v1::Finding {
        service: service.to_owned(),
        code: code.to_owned(),
        severity: severity.as_str().to_owned(),
        what: description,
        fix,
        problem: match finding {
            DoctorFinding::Listed(problem) => problem.code.as_str().to_owned(),
            _ => String::new(),
        },
    }
}

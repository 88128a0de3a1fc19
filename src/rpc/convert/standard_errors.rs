//! Encodes the details of a refused call as a `google.rpc.Status`, the form that clients in other
//! languages expect.
//!
//! gRPC reserves `grpc-status-details-bin` for that message. If it contains anything else, grpc-go
//! 1.59 and later report INTERNAL, which no client retries. Regent's own clients have always
//! received a bare `regent.v1.Refused`, so callers that use tonic still do (see
//! [`expects_standard_details`]).

use bytes::Bytes;
use prost::Message;
use tonic::Status;
use tonic_types::pb;

use super::status::Refused;
use crate::pb::v1;

/// The domain of the reasons in `google.rpc.ErrorInfo`.
pub const ERROR_INFO_DOMAIN: &str = "regent";
/// Prefix of the type URL of a message in an `Any`.
const TYPE_URL_PREFIX: &str = "type.googleapis.com/";
const REFUSED_TYPE_URL: &str = "type.googleapis.com/regent.v1.Refused";

/// True if a caller with this `user-agent` expects error details in the standard gRPC form.
pub fn expects_standard_details(user_agent: &[u8]) -> bool {
    const TONIC: &[u8] = b"tonic/";
    !user_agent.windows(TONIC.len()).any(|part| part == TONIC)
}

fn pack_any(name: &str, message: &impl Message) -> prost_types::Any {
    prost_types::Any {
        type_url: format!("{TYPE_URL_PREFIX}{name}"),
        value: message.encode_to_vec(),
    }
}

/// Re-encodes the details of `status` as a `google.rpc.Status`. Returns `None` if it has no Regent
/// details.
pub fn encode_standard_details(status: &Status) -> Option<Bytes> {
    let refused = Refused::from_status(status)?;
    // Use upper case, which is the convention for `ErrorInfo` reasons.
    let reason = refused.rule.to_uppercase();
    let mut metadata = std::collections::HashMap::new();
    let mut say = |name: &str, value: &str| {
        if !value.is_empty() {
            metadata.insert(name.to_owned(), value.to_owned());
        }
    };
    say("field", &refused.field);
    say("hint", &refused.hint);
    if let Some(leader) = &refused.leader {
        say("leader_node", &leader.node.to_string());
        say("leader_address", &leader.address);
    }
    let info = pb::ErrorInfo { reason, domain: ERROR_INFO_DOMAIN.to_owned(), metadata };
    let mut details = vec![pack_any("google.rpc.ErrorInfo", &info)];
    if let Some(after) = refused.retry_after {
        let retry = pb::RetryInfo { retry_delay: prost_types::Duration::try_from(after).ok() };
        details.push(pack_any("google.rpc.RetryInfo", &retry));
    }
    if !refused.field.is_empty() {
        let violation = pb::bad_request::FieldViolation {
            field: refused.field.clone(),
            description: status.message().to_owned(),
            ..Default::default()
        };
        let request = pb::BadRequest { field_violations: vec![violation] };
        details.push(pack_any("google.rpc.BadRequest", &request));
    }
    details.push(pack_any("regent.v1.Refused", &refused.into_message()));
    let whole =
        pb::Status { code: status.code() as i32, message: status.message().to_owned(), details };
    Some(whole.encode_to_vec().into())
}

/// Reads Regent's own message from details in the standard form.
pub(super) fn refused_from_proto(details: &[u8]) -> Option<v1::Refused> {
    let status = pb::Status::decode(details).ok()?;
    let own = status.details.iter().find(|any| any.type_url == REFUSED_TYPE_URL)?;
    v1::Refused::decode(own.value.as_slice()).ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use regent_core::id::NodeId;
    use tonic::Code;
    use tonic_types::StatusExt as _;

    use super::super::status::{self, Leader, rule};
    use super::*;

    /// As a client in another language gets it.
    fn foreign(status: &Status) -> Status {
        let details = encode_standard_details(status).expect("it has details");
        Status::with_details(status.code(), status.message(), details)
    }

    #[test]
    fn the_details_hold_a_status_with_the_same_code_and_where_the_leader_is() {
        let leader = Leader { node: NodeId(2), address: "db2:7400".into() };
        let after = Duration::from_millis(150);
        for (original, retry) in [
            (status::not_leader(Some(leader), after), None),
            (status::unavailable(rule::NOT_READY, "it starts", after), Some(after)),
            (status::overloaded("too much", after), Some(after)),
        ] {
            let status = foreign(&original);
            // grpc-go's rule: `rawStatusCode == int(details.Code)`, or the call fails with INTERNAL.
            let decoded = pb::Status::decode(status.details()).expect("a google.rpc.Status");
            assert_eq!(decoded.code, original.code() as i32);
            assert_eq!(decoded.message, original.message());
            let read = status.get_error_details();
            let info = read.error_info().expect("a reason");
            assert_eq!(info.domain, ERROR_INFO_DOMAIN);
            assert_eq!(read.retry_info().and_then(|info| info.retry_delay), retry);
            if original.code() == Code::Unavailable && retry.is_none() {
                assert_eq!(info.reason, "NOT_LEADER");
                assert_eq!(info.metadata["leader_address"], "db2:7400");
            }
            assert_eq!(Refused::from_status(&status), Refused::from_status(&original));
        }
        assert_eq!(encode_standard_details(&Status::internal("a bug")), None);
    }

    #[test]
    fn callers_that_use_tonic_keep_the_form_they_know() {
        assert!(
            !expects_standard_details(b"tonic/0.14.2")
                && !expects_standard_details(b"app/1 tonic/0.12.0")
        );
        for other in ["", "grpc-go/1.76.0", "grpc-python/1.60.0 grpc-c/37 (linux)"] {
            assert!(expects_standard_details(other.as_bytes()), "{other}");
        }
    }
}

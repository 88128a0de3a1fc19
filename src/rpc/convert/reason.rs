//! Converts reasons (a code with fields, or plain text) to and from protobuf.

use regent_core::reason::{Reason, Value};

use crate::pb::v1;
use crate::pb::v1::reason_field::Value as Wire;

/// Converts a reason together with its rendered message. Returns `None` for an empty reason.
pub fn reason_to_proto(reason: &Reason) -> Option<v1::Reason> {
    (!reason.is_empty())
        .then(|| v1::Reason { text: reason.to_string(), ..unrendered_reason_to_proto(reason) })
}

/// Renders each reason in this release's wording.
pub fn render_reasons(reasons: &[Reason]) -> Vec<String> {
    reasons.iter().map(Reason::to_string).collect()
}

/// Converts a reason's code and fields without rendering a message. A plain-text reason keeps its
/// text.
pub fn unrendered_reason_to_proto(reason: &Reason) -> v1::Reason {
    v1::Reason {
        code: reason.code().unwrap_or_default().to_owned(),
        fields: reason.fields().map(|(name, value)| field_to_proto(name, value)).collect(),
        text: reason.as_text().unwrap_or_default().to_owned(),
    }
}

fn field_to_proto(name: &str, value: &Value) -> v1::ReasonField {
    let value = match value {
        Value::Number(number) => Wire::Number(*number),
        Value::Reason(reason) => Wire::Reason(unrendered_reason_to_proto(reason)),
        Value::List(items) => Wire::List(v1::ReasonList {
            items: items.iter().map(|it| field_to_proto("", it)).collect(),
        }),
    };
    v1::ReasonField { name: name.to_owned(), value: Some(value) }
}

pub fn reason_from_proto(reason: v1::Reason) -> Reason {
    if reason.code.is_empty() {
        return reason.text.into();
    }
    Reason::received(reason.code, reason.fields.into_iter().map(field_from_proto))
}

fn field_from_proto(field: v1::ReasonField) -> (String, Value) {
    let value = match field.value {
        Some(Wire::Number(number)) => Value::Number(number),
        Some(Wire::Reason(reason)) => Value::Reason(reason_from_proto(reason)),
        Some(Wire::List(list)) => {
            Value::List(list.items.into_iter().map(|it| field_from_proto(it).1).collect())
        }
        None => Value::Reason(Reason::NONE),
    };
    (field.name, value)
}

#[cfg(test)]
mod tests {
    use regent_core::reason;

    use super::*;

    #[test]
    fn a_reason_comes_back_with_its_code_and_fields() {
        let reasons =
            vec![reason!(no_stop_receipt, holder = "a"), reason!(milliseconds, ms = 7_u64)];
        let wire = reason_to_proto(&reason!(several, reasons)).expect("it is not empty");
        assert_eq!(wire.text, "a has not confirmed that it has stopped; 7 ms");
        let back = reason_from_proto(wire.clone());
        assert_eq!(back.code(), Some("several"));
        assert_eq!(reason_to_proto(&back), Some(wire));
    }
}

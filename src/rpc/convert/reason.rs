//! Converts reasons for the wire, and back.

use regent_core::reason::{Reason, Value};

use crate::pb::v1;
use crate::pb::v1::reason_field::Value as Wire;

/// A reason with its sentence. `None` for the empty one.
pub fn reason_out(reason: &Reason) -> Option<v1::Reason> {
    (!reason.is_empty())
        .then(|| v1::Reason { text: reason.to_string(), ..without_sentence(reason) })
}

/// Today's sentences.
pub fn sentences(reasons: &[Reason]) -> Vec<String> {
    reasons.iter().map(Reason::to_string).collect()
}

/// A code with its fields, or a text.
pub fn without_sentence(reason: &Reason) -> v1::Reason {
    v1::Reason {
        code: reason.code().unwrap_or_default().to_owned(),
        fields: reason.fields().map(|(name, value)| field_out(name, value)).collect(),
        text: reason.as_text().unwrap_or_default().to_owned(),
    }
}

fn field_out(name: &str, value: &Value) -> v1::ReasonField {
    let value = match value {
        Value::Number(number) => Wire::Number(*number),
        Value::Reason(reason) => Wire::Reason(without_sentence(reason)),
        Value::List(items) => {
            Wire::List(v1::ReasonList { items: items.iter().map(|it| field_out("", it)).collect() })
        }
    };
    v1::ReasonField { name: name.to_owned(), value: Some(value) }
}

/// A reason of the wire.
pub fn reason_in(reason: v1::Reason) -> Reason {
    if reason.code.is_empty() {
        return reason.text.into();
    }
    Reason::received(reason.code, reason.fields.into_iter().map(field_in))
}

fn field_in(field: v1::ReasonField) -> (String, Value) {
    let value = match field.value {
        Some(Wire::Number(number)) => Value::Number(number),
        Some(Wire::Reason(reason)) => Value::Reason(reason_in(reason)),
        Some(Wire::List(list)) => {
            Value::List(list.items.into_iter().map(|it| field_in(it).1).collect())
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
        let wire = reason_out(&reason!(several, reasons)).expect("it is not empty");
        assert_eq!(wire.text, "a has not confirmed that it has stopped; 7 ms");
        let back = reason_in(wire.clone());
        assert_eq!(back.code(), Some("several"));
        assert_eq!(reason_out(&back), Some(wire));
    }
}

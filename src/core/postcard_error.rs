//! The error for bytes that cannot be decoded. It appears in logs and in reports of damaged data,
//! where postcard's own messages, such as "Pop", would mean nothing to the reader.

use std::convert::Infallible;

use postcard::{DecodeError, DeserializerError, UnexpectedEnd};

/// Why some bytes are not the postcard encoding of the expected type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PostcardError {
    #[error("the data ends too early")]
    Truncated,
    #[error("unexpected bytes follow the end of the data")]
    TrailingBytes,
    #[error("the data contains an invalid value")]
    InvalidValue,
}

impl From<DeserializerError<UnexpectedEnd, Infallible>> for PostcardError {
    fn from(error: DeserializerError<UnexpectedEnd, Infallible>) -> Self {
        match error {
            DeserializerError::Decode(DecodeError::Pop(_)) => Self::Truncated,
            DeserializerError::TrailingBytes => Self::TrailingBytes,
            _ => Self::InvalidValue,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::PostcardError;

    #[test]
    fn each_kind_of_damage_is_described_in_a_sentence() {
        let message = |bytes: &[u8]| {
            PostcardError::from(postcard::from_bytes_exact::<bool>(bytes).expect_err("damaged"))
                .to_string()
        };
        assert_eq!(message(&[]), "the data ends too early");
        assert_eq!(message(&[1, 0]), "unexpected bytes follow the end of the data");
        assert_eq!(message(&[7]), "the data contains an invalid value");
    }
}

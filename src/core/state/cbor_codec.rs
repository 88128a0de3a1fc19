//! The encoding of commands, rows and replies from [`CBOR_ENCODING_LEVEL`] on: CBOR with a number
//! for each field and each enum variant (docs/adr/0032).
//!
//! The encoding is canonical, so the rolling hash can be computed over it. Integers use their
//! shortest form, maps and sets are sorted, and absent trailing fields are omitted. A release that
//! adds an optional field therefore writes the same bytes as the previous release until that field
//! has a value.

use minicbor::{Decode, Decoder, Encode};

use super::version::CBOR_ENCODING_LEVEL;

/// Returns true if a cluster at this feature level, or a log entry of this version, uses the CBOR
/// encoding.
pub(crate) const fn is_used_at(level: u32) -> bool {
    level >= CBOR_ENCODING_LEVEL
}

pub(crate) fn append<T: Encode<()>>(to: &mut Vec<u8>, value: &T) {
    minicbor::encode(value, to).expect("a vector takes all bytes, and no stored type refuses");
}

pub(crate) fn encode<T: Encode<()>>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    append(&mut bytes, value);
    bytes
}

/// Decodes a value, and returns it together with the number of trailing bytes that were not
/// consumed.
pub(crate) fn decode<'b, T: Decode<'b, ()>>(
    bytes: &'b [u8],
) -> Result<(T, usize), minicbor::decode::Error> {
    let mut from = Decoder::new(bytes);
    Ok((from.decode()?, bytes.len() - from.position()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Encode, Decode)]
    struct Released {
        #[n(0)]
        count: u64,
    }

    #[derive(Debug, PartialEq, Encode, Decode)]
    struct Grown {
        #[n(0)]
        count: u64,
        #[n(1)]
        note: Option<String>,
    }

    #[test]
    fn a_new_optional_field_changes_no_byte_until_it_has_a_value() {
        let (released, grown) = (encode(&Released { count: 7 }), Grown { count: 7, note: None });
        assert_eq!(encode(&grown), released);
        assert_ne!(encode(&Grown { count: 7, note: Some(String::new()) }), released);
        assert_eq!(decode(&released).expect("an older row"), (grown, 0));
    }
}

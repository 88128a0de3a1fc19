//! The encoding of commands, rows and replies from [`NUMBERED_LEVEL`] on: CBOR, with a number for each field
//! and each variant (docs/adr/0032).
//!
//! The encoding is canonical, so the hash can take it. Integers have their shortest form, maps and sets are
//! ordered, and absent fields at the end are left out. A release that adds an optional field therefore writes
//! the same bytes as the release before, until the field has a value.

use minicbor::{Decode, Decoder, Encode};

use super::version::CBOR_ENCODING_LEVEL;

/// Whether a cluster at this level, or an entry of this version, uses the encoding.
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

/// The value, and the number of bytes that are left over.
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

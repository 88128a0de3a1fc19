//! The stored encodings of a reason.
//!
//! In the encoding with numbered fields, free text is a CBOR string, and a code is the map
//! `{code: {field: value}}`. The positional encodings can store only a string, so they get the
//! reason's frozen wording.

use minicbor::data::Type;
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{MAX_DEPTH, Reason, Value};

impl<C> Encode<C> for Reason {
    fn encode<W: encode::Write>(
        &self,
        to: &mut Encoder<W>,
        _: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        let Some(code) = self.code() else { return to.str(&self.recorded())?.ok() };
        to.map(1)?.str(code)?.map(self.fields().len() as u64)?;
        self.fields().try_for_each(|(name, value)| to.str(name)?.encode(value)?.ok())
    }
}

impl<C> Encode<C> for Value {
    fn encode<W: encode::Write>(
        &self,
        to: &mut Encoder<W>,
        _: &mut C,
    ) -> Result<(), encode::Error<W::Error>> {
        match self {
            Self::Number(number) => to.u64(*number)?.ok(),
            Self::Reason(reason) => to.encode(reason)?.ok(),
            Self::List(values) => to.encode(values)?.ok(),
        }
    }
}

impl<C> Decode<'_, C> for Reason {
    fn decode(from: &mut Decoder<'_>, _: &mut C) -> Result<Self, decode::Error> {
        read_reason(from, MAX_DEPTH)
    }
}

fn read_reason(from: &mut Decoder<'_>, depth_left: usize) -> Result<Reason, decode::Error> {
    if from.datatype()? == Type::String {
        return Ok(from.str()?.into());
    }
    let depth_left = descend_one_level(depth_left)?;
    if from.map()? != Some(1) {
        return Err(decode::Error::message("a reason has one code"));
    }
    let code = from.str()?.to_owned();
    let fields = (0..require_definite_length(from.map()?)?)
        .map(|_| Ok((from.str()?.to_owned(), read_value(from, depth_left)?)))
        .collect::<Result<Vec<_>, decode::Error>>()?;
    Ok(Reason::received(code, fields))
}

fn read_value(from: &mut Decoder<'_>, depth_left: usize) -> Result<Value, decode::Error> {
    match from.datatype()? {
        Type::U8 | Type::U16 | Type::U32 | Type::U64 => from.u64().map(Value::Number),
        Type::Array => {
            let depth_left = descend_one_level(depth_left)?;
            let values =
                (0..require_definite_length(from.array()?)?).map(|_| read_value(from, depth_left));
            values.collect::<Result<_, _>>().map(Value::List)
        }
        _ => read_reason(from, depth_left).map(Value::Reason),
    }
}

fn descend_one_level(depth_left: usize) -> Result<usize, decode::Error> {
    depth_left.checked_sub(1).ok_or_else(|| decode::Error::message("a reason nests too deeply"))
}

fn require_definite_length(length: Option<u64>) -> Result<u64, decode::Error> {
    length.ok_or_else(|| decode::Error::message("a reason names no length"))
}

impl Serialize for Reason {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&self.recorded())
    }
}

impl<'de> Deserialize<'de> for Reason {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        String::deserialize(from).map(Self::from)
    }
}

//! Values of any type that serde can read, made so that they show all of it: every variant of every
//! enum inside, numbers and texts that are all different, lists that are not empty.
//!
//! The trick is a deserializer without input. The type asks it for what it wants to read, and so tells
//! the names of its fields and variants; the answer is made up. Values are made until each variant was
//! taken with all that is in it, and each two fields that hold a word of the same small set (`bool`, or
//! an enum) differed once: two such fields that change places would not be noticed otherwise.

use std::collections::BTreeSet;
use std::fmt;

use serde::de::value::{Error, SeqDeserializer, StrDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, IntoDeserializer as _,
    MapAccess, SeqAccess, VariantAccess, Visitor,
};

use crate::renamed::RENAMED;
use crate::text::with_old_names;

/// Values of one type at most. A type that refuses a variant, or that holds itself, needs more.
const MAX_SAMPLES: usize = 1_000;
/// Elements of one list at most: as many as it takes to show the variants in it.
const MAX_ELEMENTS: usize = 200;

/// Something that a type has: a field, a variant, or two fields that can be told apart.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Part {
    /// The type, or the variant of an enum.
    pub(crate) of: String,
    pub(crate) name: String,
}

impl Part {
    pub(crate) fn new(of: impl Into<String>, name: impl Into<String>) -> Self {
        Self { of: of.into(), name: name.into() }
    }

    /// Returns this part under the names that it had before any rename.
    pub(crate) fn with_old_names(&self) -> Self {
        Self::new(with_old_names(&self.of, RENAMED), with_old_names(&self.name, RENAMED))
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.of, self.name)
    }
}

/// A value, and what it was the first to show.
pub(crate) struct Sample<T> {
    pub(crate) value: T,
    pub(crate) parts: Vec<Part>,
}

/// Values that together show all of `T`.
pub(crate) fn all<T: DeserializeOwned>() -> Vec<Sample<T>> {
    let mut maker = Maker::default();
    let mut samples = Vec::new();
    while samples.len() < MAX_SAMPLES {
        (maker.number, maker.is_open) = (0, false);
        let value = T::deserialize(&mut maker)
            .unwrap_or_else(|why| panic!("the type refuses what was made up: {why}"));
        samples.push(Sample { value, parts: std::mem::take(&mut maker.fresh) });
        if !maker.is_open {
            return samples;
        }
    }
    panic!("{MAX_SAMPLES} values do not show all of the type");
}

/// One word of a small set, as the last field held it: the set, and the word unless it holds more.
type Word = (&'static str, Option<usize>);

/// The deserializer without input.
#[derive(Default)]
struct Maker {
    /// All that was shown so far.
    shown: BTreeSet<Part>,
    /// What this value is the first to show.
    fresh: Vec<Part>,
    /// Variants that were shown with all that is in them.
    done: BTreeSet<Part>,
    /// What was made since this was reset has variants that are not done.
    is_open: bool,
    /// The last number given out in this value.
    number: u64,
    /// State of the choices; always the same sequence, so that all runs make the same values.
    choice: u64,
    word: Option<Word>,
}

impl Maker {
    fn next(&mut self) -> u64 {
        self.word = None;
        self.number += 1;
        self.number
    }

    /// For numbers of one byte.
    fn next_byte(&mut self) -> u8 {
        (self.next() % 250) as u8 + 1
    }

    fn show(&mut self, of: &str, name: &str) {
        let part = Part::new(of, name);
        if self.shown.insert(part.clone()) {
            self.fresh.push(part);
        }
    }

    /// Begins one of `names`: the first that is not done, then any.
    fn choose(&mut self, of: &'static str, names: &'static [&'static str]) -> Chosen<'_> {
        let is_done = |name: &&str| self.done.contains(&Part::new(of, *name));
        let at = names.iter().position(|name| !is_done(name)).unwrap_or_else(|| {
            // Knuth's MMIX; the low bits repeat soon.
            self.choice = self.choice.wrapping_mul(6_364_136_223_846_793_005);
            self.choice = self.choice.wrapping_add(1_442_695_040_888_963_407);
            (self.choice >> 33) as usize % names.len()
        });
        self.show(of, names[at]);
        let was_open = std::mem::take(&mut self.is_open);
        Chosen { maker: self, of, names, at, was_open }
    }

    fn fields<'de, V: Visitor<'de>>(
        &mut self,
        of: &str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let mut fields = Fields { maker: self, names, words: Vec::new() };
        let value = visitor.visit_seq(&mut fields)?;
        let words = fields.words;
        for name in names {
            self.show(of, name);
        }
        for (nth, (one, word)) in words.iter().enumerate() {
            for (other, second) in &words[..nth] {
                let (Some(first), Some(second)) = (word, second) else { continue };
                if first.0 != second.0 {
                    continue;
                }
                let name = format!("{other}!={one}");
                if first.1.is_none() || first.1 != second.1 {
                    self.show(of, &name);
                }
                self.is_open |= !self.shown.contains(&Part::new(of, name));
            }
        }
        self.word = None;
        Ok(value)
    }
}

/// The fields of a struct, one after the other.
struct Fields<'a> {
    maker: &'a mut Maker,
    names: &'static [&'static str],
    words: Vec<(&'static str, Option<Word>)>,
}

impl<'de> SeqAccess<'de> for Fields<'_> {
    type Error = Error;
    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let Some(name) = self.names.get(self.words.len()) else { return Ok(None) };
        let value = seed.deserialize(&mut *self.maker)?;
        self.words.push((name, self.maker.word.take()));
        Ok(Some(value))
    }
}

/// The elements of a list or a map: at least one, and more until they have shown all variants.
struct Elements<'a> {
    maker: &'a mut Maker,
    /// Of a tuple.
    exactly: Option<usize>,
    count: usize,
    was_open: bool,
}

impl<'a> Elements<'a> {
    fn new(maker: &'a mut Maker, exactly: Option<usize>) -> Self {
        Self { maker, exactly, count: 0, was_open: false }
    }

    fn goes_on(&mut self) -> bool {
        self.count += 1;
        if let Some(exactly) = self.exactly {
            return self.count <= exactly;
        }
        let is_open = std::mem::take(&mut self.maker.is_open);
        if self.count == 1 {
            self.was_open = is_open;
            return true;
        }
        let goes_on = is_open && self.count <= MAX_ELEMENTS;
        if !goes_on {
            self.maker.is_open = self.was_open || is_open;
        }
        goes_on
    }
}

impl<'de> SeqAccess<'de> for Elements<'_> {
    type Error = Error;
    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.goes_on().then(|| seed.deserialize(&mut *self.maker)).transpose()
    }
}

impl<'de> MapAccess<'de> for Elements<'_> {
    type Error = Error;
    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.goes_on().then(|| seed.deserialize(&mut *self.maker)).transpose()
    }
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.maker)
    }
}

/// A variant that was begun.
struct Chosen<'a> {
    maker: &'a mut Maker,
    of: &'static str,
    names: &'static [&'static str],
    at: usize,
    /// Of what was made before it.
    was_open: bool,
}

impl Chosen<'_> {
    /// All of it was made; `word` says which it is if it holds nothing.
    fn end(self, word: Option<usize>) {
        let Self { maker, of, names, at, was_open } = self;
        if !maker.is_open {
            maker.done.insert(Part::new(of, names[at]));
        }
        let is_done = |name: &&str| maker.done.contains(&Part::new(of, *name));
        maker.is_open = was_open || !names.iter().all(is_done);
        maker.word = Some((of, word));
    }
}

impl<'de> EnumAccess<'de> for Chosen<'_> {
    type Error = Error;
    type Variant = Self;
    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let name: StrDeserializer<'_, Error> = self.names[self.at].into_deserializer();
        Ok((seed.deserialize(name)?, self))
    }
}

impl<'de> VariantAccess<'de> for Chosen<'_> {
    type Error = Error;
    fn unit_variant(self) -> Result<(), Error> {
        let at = self.at;
        self.end(Some(at));
        Ok(())
    }
    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        let value = seed.deserialize(&mut *self.maker)?;
        self.end(None);
        Ok(value)
    }
    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        let value = visitor.visit_seq(Elements::new(self.maker, Some(len)))?;
        self.end(None);
        Ok(value)
    }
    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let value =
            self.maker.fields(&format!("{}::{}", self.of, self.names[self.at]), fields, visitor)?;
        self.end(None);
        Ok(value)
    }
}

macro_rules! numbers {
    ($($method:ident $visit:ident $type:ty,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.next() as $type)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Maker {
    type Error = Error;

    numbers! {
        deserialize_u16 visit_u16 u16,
        deserialize_u32 visit_u32 u32,
        deserialize_u64 visit_u64 u64,
        deserialize_u128 visit_u128 u128,
        deserialize_i16 visit_i16 i16,
        deserialize_i32 visit_i32 i32,
        deserialize_i64 visit_i64 i64,
        deserialize_i128 visit_i128 i128,
        deserialize_f32 visit_f32 f32,
        deserialize_f64 visit_f64 f64,
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(self.next_byte())
    }
    fn deserialize_i8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_i8((self.next_byte() / 2) as i8)
    }
    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_char(char::from(b'a' + self.next_byte() % 26))
    }
    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let chosen = self.choose("bool", &["false", "true"]);
        let at = chosen.at;
        chosen.end(Some(at));
        visitor.visit_bool(at == 1)
    }

    /// A name, too, wherever the core checks names.
    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_string(format!("t{}", self.next()))
    }
    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_string(visitor)
    }
    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_byte_buf(vec![self.next_byte(), self.next_byte()])
    }
    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_byte_buf(visitor)
    }

    /// What is read without a word of its kind is a text or a list of bytes here.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let chosen = self.choose("untagged", &["text", "bytes"]);
        let at = chosen.at;
        chosen.end(Some(at));
        if at == 0 {
            return self.deserialize_string(visitor);
        }
        let bytes = [self.next_byte(), self.next_byte()];
        visitor.visit_seq(SeqDeserializer::new(bytes.into_iter()))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }
    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.word = None;
        visitor.visit_unit()
    }
    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_unit(visitor)
    }
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let value = visitor.visit_seq(Elements::new(self, None))?;
        self.word = None;
        Ok(value)
    }
    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        let value = visitor.visit_seq(Elements::new(self, Some(len)))?;
        self.word = None;
        Ok(value)
    }
    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let value = visitor.visit_map(Elements::new(self, None))?;
        self.word = None;
        Ok(value)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.fields(name, fields, visitor)
    }
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        of: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(self.choose(of, variants))
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Error> {
        Err(Error::custom("a field is asked for by its place here"))
    }
    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_unit(visitor)
    }
}

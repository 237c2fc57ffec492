//! Describes the wire format of a type: its fields in order, with their types.
//!
//! The description comes from the type's own `Deserialize` implementation: a deserializer without
//! input answers every request with a dummy value, and records the request. An enum gets one
//! variant at a time, so a type is read repeatedly until every variant has been seen. So a
//! description can neither lack a field nor name a wrong type.

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{DeserializeSeed, EnumAccess, SeqAccess, VariantAccess, Visitor, value::U32Deserializer},
    forward_to_deserialize_any,
};

/// Enumerations of more variants than this are named, and have a table of their own.
const INLINE: usize = 8;
/// The maximum number of times that one type is deserialised. It allows several for each variant of
/// the largest enum.
const READINGS: usize = 10_000;

/// Why a type could not be described.
#[derive(Debug)]
pub(crate) struct Wrong(String);

impl fmt::Display for Wrong {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Wrong {}

impl serde::de::Error for Wrong {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self(message.to_string())
    }
}

/// An enumeration: names of its variants, and their fields as far as they have been met.
struct Enumeration {
    names: &'static [&'static str],
    fields: Vec<Option<String>>,
    met: usize,
}

/// The descriptions of all types seen so far. In a description, `<Name>` stands for an enum.
#[derive(Default)]
pub(crate) struct Types {
    structures: BTreeMap<&'static str, String>,
    enumerations: BTreeMap<&'static str, Enumeration>,
}

impl Types {
    /// Describes a type and everything in it.
    pub(crate) fn add<T: for<'a> Deserialize<'a>>(&mut self) {
        for _ in 0..READINGS {
            let mut text = String::new();
            if let Err(Wrong(why)) = T::deserialize(Describe { types: self, text: &mut text }) {
                // The dummy list has one term, and `Condition` refuses a lone `Not` after reading
                // it. That error is expected.
                assert!(why.contains("not one condition"), "{why}");
                continue;
            }
            let mut variants = self.enumerations.values().flat_map(|known| &known.fields);
            if variants.all(Option::is_some) {
                return;
            }
        }
        panic!("variants that are never read");
    }

    /// Every structure with its fields.
    pub(crate) fn structures(&self) -> BTreeMap<String, String> {
        let written = |(name, text): (&&str, &String)| ((*name).to_owned(), self.written(text));
        self.structures.iter().map(written).collect()
    }

    /// Every variant of an enumeration, as `NUMBER NAME`, with its fields.
    pub(crate) fn variants(&self, name: &str) -> BTreeMap<String, String> {
        let known = &self.enumerations[name];
        let fields = known.fields.iter().flatten().map(|fields| self.written(fields));
        let names = known.names.iter().enumerate().map(|(at, name)| format!("{at} {name}"));
        names.zip(fields.map(|text| text.trim_matches(['{', '}', ' ']).to_owned())).collect()
    }

    /// Whether there is a type of this name.
    pub(crate) fn knows(&self, name: &str) -> bool {
        self.structures.contains_key(name) || self.enumerations.contains_key(name)
    }

    fn written(&self, text: &str) -> String {
        let parts = text.split(['<', '>']).enumerate();
        let parts = parts.map(|(at, part)| match at % 2 {
            0 => part.to_owned(),
            _ => self.enumeration(part),
        });
        parts.collect()
    }

    fn enumeration(&self, name: &str) -> String {
        let known = &self.enumerations[name];
        if known.names.len() > INLINE {
            return name.to_owned();
        }
        let variants = known.names.iter().zip(known.fields.iter().flatten()).enumerate();
        let variants = variants.map(|(at, (name, fields))| {
            format!("{at} {name} {}", self.written(fields)).trim_end().to_owned()
        });
        format!("enum ({})", variants.collect::<Vec<_>>().join(", "))
    }
}

/// A deserializer that supplies one dummy value, and appends its type to `text`.
struct Describe<'t> {
    types: &'t mut Types,
    text: &'t mut String,
}

macro_rules! primitives {
    ($($method:ident $visit:ident $value:expr, $name:literal;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
            self.text.push_str($name);
            visitor.$visit($value)
        }
    )*};
}

impl<'de> Deserializer<'de> for Describe<'_> {
    type Error = Wrong;

    primitives! {
        deserialize_bool visit_bool false, "bool";
        deserialize_u8 visit_u8 0, "u8";
        deserialize_u16 visit_u16 0, "u16";
        deserialize_u32 visit_u32 0, "u32";
        deserialize_u64 visit_u64 0, "u64";
        deserialize_u128 visit_u128 0, "u128";
        deserialize_i32 visit_i32 0, "i32";
        deserialize_i64 visit_i64 0, "i64";
        deserialize_str visit_str "", "string";
        deserialize_string visit_str "", "string";
        deserialize_bytes visit_bytes b"", "bytes";
        deserialize_byte_buf visit_bytes b"", "bytes";
    }

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Wrong> {
        Err(Wrong("a type that the protocol does not use".to_owned()))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        self.text.push_str("option of ");
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Wrong> {
        self.text.push_str("list of ");
        visitor.visit_seq(Items { describe: self, names: &[], at: 0, len: 1 })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Wrong> {
        let Self { types, text } = self;
        let mut inner = String::new();
        let describe = Describe { types, text: &mut inner };
        let value = visitor.visit_seq(Items { describe, names: &[], at: 0, len })?;
        let first = inner.split(", ").next().unwrap_or_default();
        // Two items of one type are described as a pair, and more as an array.
        let is_array = len > 2 && inner.split(", ").all(|item| item == first);
        text.push_str(&if is_array { format!("{len} of {first}") } else { format!("({inner})") });
        Ok(value)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Wrong> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Wrong> {
        let Self { types, text } = self;
        text.push_str(name);
        let mut inner = String::new();
        let describe = Describe { types: &mut *types, text: &mut inner };
        let value = visitor.visit_seq(Items::of(fields, describe))?;
        let known = types.structures.entry(name).or_insert_with(|| inner.clone());
        if *known != inner {
            return Err(Wrong(format!("two structures are called {name}")));
        }
        Ok(value)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Wrong> {
        let Self { types, text } = self;
        text.push_str(&format!("<{name}>"));
        let known = types.enumerations.entry(name).or_insert_with(|| Enumeration {
            names: variants,
            fields: vec![None; variants.len()],
            met: 0,
        });
        if known.names != variants {
            return Err(Wrong(format!("two enumerations are called {name}")));
        }
        let at = known.met % variants.len();
        known.met += 1;
        let mut fields = String::new();
        let describe = Describe { types: &mut *types, text: &mut fields };
        let value = visitor.visit_enum(Variant { at: at as u32, describe })?;
        if let Some(known) = types.enumerations.get_mut(name) {
            known.fields[at] = Some(fields);
        }
        Ok(value)
    }

    forward_to_deserialize_any! {
        i8 i16 i128 f32 f64 char unit unit_struct tuple_struct map identifier ignored_any
    }
}

/// The fields of a structure, the parts of a pair, or one item of a list.
struct Items<'t> {
    describe: Describe<'t>,
    /// The field names of a struct. The list is empty for anything else.
    names: &'static [&'static str],
    at: usize,
    len: usize,
}

impl<'t> Items<'t> {
    const fn of(names: &'static [&'static str], describe: Describe<'t>) -> Self {
        Self { describe, names, at: 0, len: names.len() }
    }
}

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = Wrong;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Wrong> {
        if self.at == self.len {
            return Ok(None);
        }
        let Describe { types, text } = &mut self.describe;
        if self.at > 0 {
            text.push_str(", ");
        }
        if let Some(name) = self.names.get(self.at) {
            text.push_str(&format!("{name} "));
        }
        self.at += 1;
        seed.deserialize(Describe { types, text }).map(Some)
    }
}

/// One variant of an enumeration.
struct Variant<'t> {
    at: u32,
    describe: Describe<'t>,
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Wrong;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Wrong> {
        Ok((seed.deserialize(U32Deserializer::<Wrong>::new(self.at))?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Wrong;

    fn unit_variant(self) -> Result<(), Wrong> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Wrong> {
        seed.deserialize(self.describe)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Wrong> {
        self.describe.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Wrong> {
        let Describe { types, text } = self.describe;
        text.push_str("{ ");
        let describe = Describe { types, text: &mut *text };
        let value = visitor.visit_seq(Items::of(fields, describe))?;
        text.push_str(" }");
        Ok(value)
    }
}

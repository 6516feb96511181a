//! Measures a YAML document without building it. With aliases, a small file can stand for gigabytes.

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use std::cell::Cell;
use std::fmt;

/// The limits of a document with its aliases written out.
pub(crate) const MAX_VALUES: usize = 200_000;
pub(crate) const MAX_TEXT_MIB: usize = 32;

/// Whether the first document stays within the limits. A document with another mistake counts as fitting.
pub(crate) fn fits(source: &str) -> bool {
    let used = Used::default();
    let _ = yaml_serde::Deserializer::from_str(source).next().map(|document| (&used).deserialize(document));
    used.fits()
}

#[derive(Default)]
struct Used {
    values: Cell<usize>,
    text: Cell<usize>,
}

impl Used {
    fn fits(&self) -> bool {
        self.values.get() <= MAX_VALUES && self.text.get() <= MAX_TEXT_MIB << 20
    }
}

impl<'de> DeserializeSeed<'de> for &Used {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<(), D::Error> {
        self.values.set(self.values.get() + 1);
        if self.fits() { value.deserialize_any(self) } else { Err(Error::custom("too large")) }
    }
}

macro_rules! accept {
    ($($method:ident($($kind:ty)?)),*) => {
        $(fn $method<E>(self $(, _: $kind)?) -> Result<(), E> {
            Ok(())
        })*
    };
}

impl<'de> Visitor<'de> for &Used {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    accept!(visit_unit(), visit_none(), visit_bool(bool), visit_f64(f64));
    accept!(visit_i64(i64), visit_u64(u64), visit_i128(i128), visit_u128(u128));

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        self.text.set(self.text.get() + text.len());
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while fields.next_entry_seed(self, self)?.is_some() {}
        Ok(())
    }
}

//! Reads the keys of a file that follow from the table of settings.
//!
//! `#[serde(flatten)]` would accept unknown keys, and lose the position of an error. So [`WithSettings`] takes the
//! settings out of a table while it is parsed, and passes the other keys on to a derived struct.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

use bellwether_types::vm::settings::{Group, Home, Setting, SettingError, Shape, Values, table};
use serde::Deserialize;
use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, Visitor};

use crate::exit::Failure;

/// The texts of settings, by name.
pub type Texts = BTreeMap<String, String>;

/// A table of a file in which settings can stand.
pub trait Section {
    /// Whether it has the settings of [`Group::Pc`], or all the others.
    const IS_PC: bool;
}

#[derive(Default)]
pub struct WithSettings<T> {
    pub settings: Texts,
    pub rest: T,
}

/// Parses the settings of a file. An empty text counts as absent, because `bell vm show -o json` prints such, but
/// never for a named setting.
pub fn parse(texts: &Texts) -> Result<Values, Failure> {
    let mut values = Values::default();
    for (name, text) in texts {
        let setting = Setting::find(name).map_err(refuse)?;
        if text.is_empty() && setting.home == Home::Fields {
            continue;
        }
        values.insert(setting, setting.read(text).map_err(refuse)?);
    }
    Ok(values)
}

/// Refuses a setting that has one value as a key of the file, and another in its table `settings`.
pub fn check_agreement(keys: &Texts, in_table: &Texts) -> Result<(), Failure> {
    for (name, text) in in_table {
        let Some(other) = keys.get(name) else { continue };
        let setting = Setting::find(name).map_err(refuse)?;
        if setting.read(text).map_err(refuse)? != setting.read(other).map_err(refuse)? {
            return Err(Failure::usage(format!(
                "the file gives `{name}` and `settings.{name}` different values; remove one"
            )));
        }
    }
    Ok(())
}

fn refuse(error: SettingError) -> Failure {
    Failure::usage(error.to_string())
}

impl<'de, T: Section + Deserialize<'de>> Deserialize<'de> for WithSettings<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(TableVisitor(PhantomData))
    }
}

struct TableVisitor<T>(PhantomData<T>);

impl<'de, T: Section + Deserialize<'de>> Visitor<'de> for TableVisitor<T> {
    type Value = WithSettings<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        let mut settings = Texts::new();
        let others = OtherKeys { map, is_pc: T::IS_PC, settings: &mut settings };
        let rest = T::deserialize(MapAccessDeserializer::new(others))?;
        Ok(WithSettings { settings, rest })
    }
}

/// The entries of `map` that are no settings. Reading them collects the settings between them.
struct OtherKeys<'a, A> {
    map: A,
    is_pc: bool,
    settings: &'a mut Texts,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for OtherKeys<'_, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        mut seed: K,
    ) -> Result<Option<K::Value>, A::Error> {
        loop {
            match self.map.next_key_seed(KeySeed { seed, is_pc: self.is_pc })? {
                None => return Ok(None),
                Some(Key::Other(key)) => return Ok(Some(key)),
                Some(Key::Setting { setting, unused }) => {
                    seed = unused;
                    let text = self.map.next_value_seed(TextOf(setting))?;
                    if self.settings.insert(setting.name.into(), text).is_some() {
                        return Err(A::Error::duplicate_field(setting.name));
                    }
                }
            }
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}

enum Key<K, V> {
    Setting { setting: &'static Setting, unused: K },
    Other(V),
}

/// Recognises the key of a setting, and leaves any other to `seed`.
struct KeySeed<K> {
    seed: K,
    is_pc: bool,
}

impl<'de, K: DeserializeSeed<'de>> DeserializeSeed<'de> for KeySeed<K> {
    type Value = Key<K, K::Value>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        let Self { seed, is_pc } = self;
        let key = String::deserialize(deserializer)?;
        let settings = table::ALL.iter().copied().filter(|it| (it.group == Group::Pc) == is_pc);
        if let Some(setting) = settings.clone().find(|it| it.name == key) {
            return Ok(Key::Setting { setting, unused: seed });
        }
        match seed.deserialize(StrDeserializer::<serde::de::value::Error>::new(&key)) {
            Ok(other) => Ok(Key::Other(other)),
            // The error ends with the list of the struct's own keys. All settings would make it too long.
            Err(error) => {
                let similar = settings.filter(|it| it.name.chars().next() == key.chars().next());
                let more = String::from_iter(similar.map(|it| format!(", `{}`", it.name)));
                Err(D::Error::custom(format!("{error}{more}, or another setting")))
            }
        }
    }
}

/// Reads the value of a setting as the text that the command line would have.
struct TextOf(&'static Setting);

impl<'de> DeserializeSeed<'de> for TextOf {
    type Value = String;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<String, D::Error> {
        let text = match self.0.kind.shape {
            Shape::Switch => Option::<bool>::deserialize(deserializer)?
                .map(|is_on| if is_on { "on" } else { "off" }.to_owned()),
            Shape::Text | Shape::RemovableText => Option::<String>::deserialize(deserializer)?,
            _ => Option::<Scalar>::deserialize(deserializer)?.map(|scalar| match scalar {
                Scalar::Number(number) => number.to_string(),
                Scalar::Text(text) => text,
            }),
        };
        // A null stands for a missing key, and a named setting refuses the empty text.
        let missing = if self.0.home == Home::Named { self.0.default } else { "" };
        Ok(text.unwrap_or_else(|| missing.to_owned()))
    }
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a whole number or a string")]
enum Scalar {
    Number(i64),
    Text(String),
}

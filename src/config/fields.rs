//! Errors for unknown settings, with a suggestion of the closest name.

use std::fmt;

use serde::de::value::StringDeserializer;
use serde::de::{DeserializeSeed, Deserializer, Error, IntoDeserializer, MapAccess, SeqAccess, Visitor};

/// Options that are set on the node's builder rather than in `Config`.
const BUILDER_OPTIONS: [&str; 13] = [
    "name",
    "bind",
    "advertise",
    "label",
    "accept_labels",
    "key",
    "keyring",
    "seeds",
    "tag",
    "meta",
    "tls",
    "rejoin_file",
    "plaintext",
];

/// Returns the error message for an unknown field, suggesting a similar name if there is one.
fn unknown(field: &str, fields: &[&str]) -> String {
    let field = crate::util::text::name(field).to_string();
    match closest_name(&field, fields.iter().chain(&BUILDER_OPTIONS).copied()) {
        Some(name) if fields.contains(&name) => format!("unknown field `{field}`: did you mean `{name}`?"),
        Some(name) => {
            format!("unknown field `{field}`: `{name}` is not a setting; set it on the cluster builder")
        }
        None => {
            format!(
                "unknown field `{field}`: see the documentation of `Config` or docs/reference/settings.md"
            )
        }
    }
}

/// Returns the one of `names` that is closest to `field`, if at most a third of the letters differ.
pub fn closest_name<'a>(field: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    // Other tools write `ProbeInterval` or `probe-interval`.
    let normalize = |name: &str| name.replace(['_', '-'], "").to_lowercase();
    let field = normalize(field);
    let distance_to = |name: &str| strsim::osa_distance(&normalize(name), &field);

    let closest = names.min_by_key(|name| distance_to(name))?;
    (distance_to(closest) <= field.chars().count() / 3).then_some(closest)
}

/// A struct deserializer that suggests the closest field name for an unknown field. Serde's own error would
/// list every field.
///
/// The same wrapper surrounds each of serde's layers in turn (deserializer, visitor, map access and key), so
/// that the list of `names` reaches the place where a key is read.
pub(super) struct Fields<T> {
    inner: T,
    names: &'static [&'static str],
}

impl<T> Fields<T> {
    /// Wraps a deserializer. The names are not known until serde calls `deserialize_struct`.
    pub(super) fn of(inner: T) -> Self {
        Self { inner, names: &[] }
    }
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Fields<D> {
    type Error = D::Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.inner.deserialize_struct(name, names, Fields { inner: visitor, names })
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.inner.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Fields<V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(formatter)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        self.inner.visit_map(Fields { inner: map, names: self.names })
    }

    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<V::Value, A::Error> {
        self.inner.visit_seq(seq)
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Fields<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        self.inner.next_key_seed(Fields { inner: seed, names: self.names })
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(seed)
    }
}

/// The innermost layer, which reads one key and checks it against the names.
impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Fields<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<S::Value, D::Error> {
        let name = <String as serde::Deserialize>::deserialize(from)?;
        if !self.names.contains(&name.as_str()) {
            return Err(D::Error::custom(unknown(&name, self.names)));
        }
        let name: StringDeserializer<D::Error> = name.into_deserializer();
        self.inner.deserialize(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_setting_suggests_closest_name() {
        let fields = ["probe_interval", "probe_timeout", "gossip_nodes", "tcp_timeout"];
        for (field, expected) in [
            ("probe-interval", "did you mean `probe_interval`?"),
            ("ProbeInterval", "did you mean `probe_interval`?"),
            ("TCPTimeout", "did you mean `tcp_timeout`?"),
            ("gosip_nodes", "did you mean `gossip_nodes`?"),
            ("label", "`label` is not a setting"),
            ("lable", "`label` is not a setting"),
            ("colour", "docs/reference/settings.md"),
            ("", "docs/reference/settings.md"),
        ] {
            let error = unknown(field, &fields);
            assert!(error.contains(expected), "{error}");
            assert_eq!(error.matches('`').count(), 4, "{error}");
        }
    }
}

//! The types of fields.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::time::Duration;

use actix_memberlist::Json;
use rand::RngExt;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Meaning, Rng, SETUP, Sample};

/// Defines string types that accept only the texts with a marker.
macro_rules! validated {
    ($($(#[$doc:meta])* $name:ident: $marker:literal)*) => {$(
        $(#[$doc])*
        #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(try_from = "String")]
        pub(super) struct $name(String);

        impl TryFrom<String> for $name {
            type Error = &'static str;

            fn try_from(text: String) -> Result<Self, Self::Error> {
                if text.contains($marker) { Ok(Self(text)) } else { Err("invalid") }
            }
        }
    )*};
}

validated! {
    Email: "@"
    /// The tracer has no sample for this type.
    Sku: "SKU-"
}

/// Defines [`Leaf`] from rows of a name, a type, and a function from a number below 28 to a value.
macro_rules! leaves {
    ($($name:ident($type:ty) = $make:expr;)*) => {
        pub(super) const LEAVES: &[&str] = &[$(stringify!($name)),*];

        /// A field that is encoded exactly like the type that the setup selects.
        #[derive(Debug)]
        pub(super) enum Leaf { $($name($type)),* }

        impl Sample for Leaf {
            fn sample(rng: &mut Rng) -> Self {
                let number: u8 = rng.random_range(1..28);
                match LEAVES[SETUP.get().leaf] {
                    $(stringify!($name) => Self::$name((($make) as fn(u8) -> $type)(number)),)*
                    _ => unreachable!(),
                }
            }

            fn explain(&self, path: &str, meaning: &mut Meaning) {
                meaning.insert(path.to_owned(), format!("{self:?}"));
            }
        }

        impl Serialize for Leaf {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match self { $(Self::$name(value) => Serialize::serialize(value, serializer)),* }
            }
        }

        impl<'de> Deserialize<'de> for Leaf {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                match LEAVES[SETUP.get().leaf] {
                    $(stringify!($name) => Deserialize::deserialize(deserializer).map(Self::$name),)*
                    _ => unreachable!(),
                }
            }
        }
    };
}

leaves! {
    Number(u32) = u32::from;
    NonZero(NonZeroU32) = |number| u32::from(number).try_into().unwrap();
    Email(Email) = |number| Email(format!("user{number}@example.com"));
    Sku(Sku) = |number| Sku(format!("SKU-{number}"));
    Json(Json<Sku>) = |number| Json(Sku(format!("SKU-{number}")));
    Duration(Duration) = |number| Duration::from_secs(number.into());
    Ip(IpAddr) = |number| if number % 2 == 0 { [number; 4].into() } else { [number; 16].into() };
    Socket(SocketAddr) = |number| ([number; 4], 80).into();
    TimeInstant(time::OffsetDateTime) = |number| time::OffsetDateTime::from_unix_timestamp(number.into()).unwrap();
    TimeDate(time::Date) = |number| time::Date::from_ordinal_date(2027, number.into()).unwrap();
    ChronoInstant(chrono::DateTime<chrono::Utc>) = |number| chrono::DateTime::from_timestamp(number.into(), 0).unwrap();
    ChronoNaive(chrono::NaiveDateTime) = |number| format!("2027-01-{number:02}T10:00:00").parse().unwrap();
    JiffInstant(jiff::Timestamp) = |number| jiff::Timestamp::from_second(number.into()).unwrap();
    JiffZoned(jiff::ZonedDateTime) = |number| format!("2027-01-{number:02}T10:00:00+00:00[UTC]").parse().unwrap();
    Uuid(uuid::Uuid) = |number| uuid::Uuid::from_bytes([number; 16]);
    Url(url::Url) = |number| format!("https://example.com/{number}").parse().unwrap();
    Decimal(rust_decimal::Decimal) = |number| rust_decimal::Decimal::new(number.into(), 2);
}

/// Small numbers are valid encodings of many other types, so they are easy to misread.
macro_rules! sample_numbers {
    ($($type:ty)*) => {$(
        impl Sample for $type {
            fn sample(rng: &mut Rng) -> Self {
                rng.random_range(0..4)
            }

            fn explain(&self, path: &str, meaning: &mut Meaning) {
                meaning.insert(path.to_owned(), self.to_string());
            }
        }
    )*};
}

sample_numbers!(u8 u32 u64 i32);

impl<T: Sample> Sample for Option<T> {
    fn sample(rng: &mut Rng) -> Self {
        rng.random_bool(0.6).then(|| T::sample(rng))
    }

    fn explain(&self, path: &str, meaning: &mut Meaning) {
        meaning.insert(format!("{path}?"), self.is_some().to_string());
        if let Some(value) = self {
            value.explain(&format!("{path}!"), meaning);
        }
    }
}

impl<T: Sample> Sample for Vec<T> {
    fn sample(rng: &mut Rng) -> Self {
        (0..rng.random_range(0..3)).map(|_| T::sample(rng)).collect()
    }

    fn explain(&self, path: &str, meaning: &mut Meaning) {
        meaning.insert(format!("{path}#"), self.len().to_string());
        for (index, element) in self.iter().enumerate() {
            element.explain(&format!("{path}[{index}]"), meaning);
        }
    }
}

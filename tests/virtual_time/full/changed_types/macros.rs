//! Macros that define types together with their samples.

/// Defines structs whose fields mean what their Rust names say.
macro_rules! structs {
    ($($(#[$attribute:meta])* $name:ident { $($(#[$field_attribute:meta])* $field:ident: $type:ty),* })*) => {$(
        #[derive(serde::Serialize, serde::Deserialize)]
        $(#[$attribute])*
        pub(super) struct $name { $($(#[$field_attribute])* $field: $type),* }

        impl Sample for $name {
            fn sample(rng: &mut Rng) -> Self {
                Self { $($field: Sample::sample(rng)),* }
            }

            fn explain(&self, path: &str, meaning: &mut Meaning) {
                $(self.$field.explain(&format!("{path}.{}", stringify!($field)), meaning);)*
            }
        }
    )*};
}

/// Defines enums whose variants mean what their Rust names say.
macro_rules! enums {
    ($($(#[$attribute:meta])* $name:ident {
        $($(#[$variant_attribute:meta])* $variant:ident $({ $($(#[$field_attribute:meta])* $field:ident: $type:ty),* })?),*
    })*) => {$(
        #[derive(serde::Serialize, serde::Deserialize)]
        $(#[$attribute])*
        pub(super) enum $name { $($(#[$variant_attribute])* $variant $({ $($(#[$field_attribute])* $field: $type),* })?),* }

        impl Sample for $name {
            fn sample(rng: &mut Rng) -> Self {
                let mut variants = Vec::from([$(Self::$variant $({ $($field: Sample::sample(rng)),* })?),*]);
                variants.swap_remove(rand::RngExt::random_range(rng, 0..variants.len()))
            }

            fn explain(&self, path: &str, meaning: &mut Meaning) {
                match self {$(
                    Self::$variant $({ $($field),* })? => {
                        meaning.insert(path.to_owned(), stringify!($variant).to_owned());
                        $($($field.explain(&format!("{path}.{}", stringify!($field)), meaning);)*)?
                    }
                )*}
            }
        }
    )*};
}

/// Defines an enum of types that is sampled and encoded exactly like the type that a field of the setup selects.
macro_rules! selectable {
    ($(#[$attribute:meta])* $name:ident by $selector:ident: $($type:ident)*) => {
        $(#[$attribute])*
        pub(super) enum $name { $($type(Box<$type>)),* }

        impl $name {
            const NAMES: &[&str] = &[$(stringify!($type)),*];
        }

        impl Sample for $name {
            fn sample(rng: &mut Rng) -> Self {
                match Self::NAMES[SETUP.get().$selector] {
                    $(stringify!($type) => Self::$type($type::sample(rng).into()),)*
                    _ => unreachable!(),
                }
            }

            fn explain(&self, path: &str, meaning: &mut Meaning) {
                match self { $(Self::$type(value) => value.explain(path, meaning)),* }
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match self { $(Self::$type(value) => value.serialize(serializer)),* }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                match Self::NAMES[SETUP.get().$selector] {
                    $(stringify!($type) => Deserialize::deserialize(deserializer).map(Self::$type),)*
                    _ => unreachable!(),
                }
            }
        }
    };
}

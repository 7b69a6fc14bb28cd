//! Reasons for which messages and bytes are dropped, each declared in one line: a variant, and the
//! name under which it is counted.

/// Makes an enum of reasons from a table of `Variant "name"`, or `Variant "name": "text of the error"`.
macro_rules! reasons {
    ($(#[$meta:meta])* $name:ident { $($(#[$doc:meta])* $reason:ident $label:literal $(: $text:literal)?,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum $name {
            $($(#[$doc])* $(#[error($text)])? $reason,)*
        }

        impl $name {
            /// All reasons.
            pub const ALL: [Self; [$($label),*].len()] = [$(Self::$reason),*];

            /// The name under which it is counted.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$reason => $label,)*
                }
            }
        }
    };
}

pub(crate) use reasons;

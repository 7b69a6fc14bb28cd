//! A macro that declares drop reasons together with their metric labels.

/// Declares an enum of reasons from rows of `Variant "label"` or `Variant "label": "error message"`.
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

            /// Returns the label of this reason in metrics.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$reason => $label,)*
                }
            }
        }
    };
}

pub(crate) use reasons;

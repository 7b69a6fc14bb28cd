//! A macro that declares drop reasons together with their metric labels.

/// Declares an enum of reasons from rows of `Variant "label"` or `Variant "label": "error message"`.
///
/// The enum gets a constant `ALL`, and a method `name` that returns the label. An error message becomes an
/// `#[error]` attribute, so an enum with messages must derive `thiserror::Error`.
macro_rules! reasons {
    (
        $(#[$meta:meta])*
        $name:ident {
            $(
                $(#[$doc:meta])*
                $reason:ident $label:literal $(: $message:literal)?,
            )*
        }
    ) => {
        $(#[$meta])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum $name {
            $(
                $(#[$doc])*
                $(#[error($message)])?
                $reason,
            )*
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

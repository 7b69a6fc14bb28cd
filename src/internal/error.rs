//! The `Debug` output of public errors.
//!
//! Rust prints an error with `Debug` when `main` returns it and when `unwrap` panics. In those places, a
//! derived `Debug` would show only the variant name instead of the error message.

use std::error::Error;
use std::{fmt, iter};

/// Implements `Debug` for error types with [`write_with_causes`].
#[doc(hidden)]
#[macro_export]
macro_rules! debug_as_display {
    ($($error:ty),+ $(,)?) => {$(
        impl ::std::fmt::Debug for $error {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                $crate::internal::write_with_causes(self, f)
            }
        }
    )+};
}

/// Writes an error's message followed by the messages of its causes. A cause is skipped if its message has
/// already been written.
pub fn write_with_causes(error: &dyn Error, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
    let mut text = error.to_string();
    let causes = iter::successors(error.source(), |&cause| cause.source());
    for cause in causes {
        let message = cause.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
    }
    formatter.write_str(&text)
}

#[cfg(test)]
mod tests {
    use std::io;

    #[derive(thiserror::Error)]
    enum Layer {
        #[error("cannot start")]
        Omits(#[source] Box<Layer>),
        #[error("cannot load the settings: {0}")]
        Repeats(#[source] Box<Layer>),
        #[error("cannot read the file")]
        Read(#[source] io::Error),
    }

    debug_as_display!(Layer);

    #[test]
    fn debug_prints_the_message_and_each_cause_once() {
        let read = Layer::Read(io::Error::other("disk failure"));
        let error = Layer::Omits(Box::new(Layer::Repeats(Box::new(read))));
        let expected = "cannot start: cannot load the settings: cannot read the file: disk failure";
        assert_eq!(format!("{error:?}"), expected);
        assert_eq!(format!("{error:#?}"), expected);
    }
}

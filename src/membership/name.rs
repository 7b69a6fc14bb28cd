//! Node names.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use ecow::EcoString;

/// A node name: an immutable string that is cheap to clone.
///
/// Names of up to 15 bytes are stored inline, which saves memory in large clusters. Longer names are
/// reference-counted.
#[derive(Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Name(EcoString);

impl Deref for Name {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

// Maps are queried with `&str`, so `Name` must compare and hash like `str`.
impl Borrow<str> for Name {
    fn borrow(&self) -> &str {
        self
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&**self, f)
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

impl From<&str> for Name {
    fn from(name: &str) -> Self {
        Self(name.into())
    }
}

impl From<String> for Name {
    fn from(name: String) -> Self {
        Self(name.into())
    }
}

impl From<Arc<str>> for Name {
    fn from(name: Arc<str>) -> Self {
        (&*name).into()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn name_is_16_bytes_and_can_be_looked_up_as_str() {
        assert_eq!(size_of::<Name>(), 16);
        let long = "x".repeat(255);
        let names: BTreeSet<Name> = ["a", &long].map(Name::from).into();
        assert!(names.contains("a") && names.contains(&*long) && !names.contains("b"));
        assert_eq!(format!("{names:?}"), format!("{{\"a\", \"{long}\"}}"));
    }
}

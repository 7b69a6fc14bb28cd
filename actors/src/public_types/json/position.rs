//! The position of a reader in a JSON text, as a path that is safe to log.

/// Stands for the key of a map, and for a name that does not look like a field's name.
const HIDDEN: &str = "*";

// These limits keep a log line short.
const MAX_IGNORED_FIELDS: usize = 8;
const MAX_NAME_BYTES: usize = 48;
const MAX_PATH_BYTES: usize = 120;

#[derive(Default)]
pub(super) struct Position {
    /// The keys that lead to the current value, each preceded by a dot. Contains only ASCII.
    path: String,
    /// The most recent key if it is the name of a field, and otherwise empty.
    field: String,
    /// The distinct paths of the first fields that the reader has ignored.
    pub(super) ignored: Vec<String>,
}

impl Position {
    /// Returns a path such as `items.*.price`, which is empty at the top level.
    pub(super) fn path(&self) -> String {
        let path = self.path.trim_start_matches('.');
        if path.len() <= MAX_PATH_BYTES {
            return path.to_owned();
        }
        let tail = &path[path.len() - MAX_PATH_BYTES..];
        format!("...{tail}")
    }

    /// Called before each key of an object. The key counts as user data unless [`set_field`](Self::set_field) follows.
    pub(super) fn begin_key(&mut self) {
        self.field.clear();
    }

    /// Records that the current key is the name of a struct's field.
    pub(super) fn set_field(&mut self, name: &str) {
        self.field.push_str(shown_name(name));
    }

    /// Moves to the value of the most recent key. Returns the argument for [`return_to`](Self::return_to).
    pub(super) fn enter_value(&mut self) -> usize {
        let parent_len = self.path.len();
        let segment = if self.field.is_empty() { HIDDEN } else { &self.field };
        self.path.push('.');
        self.path.push_str(segment);
        parent_len
    }

    /// Moves back to the object that contains the current value.
    pub(super) fn return_to(&mut self, parent_len: usize) {
        self.path.truncate(parent_len);
    }

    /// Records that the reader ignores the current value, if that value belongs to a field.
    pub(super) fn record_ignored(&mut self) {
        if self.field.is_empty() || self.ignored.len() == MAX_IGNORED_FIELDS {
            return;
        }

        let path = self.path();
        if !self.ignored.contains(&path) {
            self.ignored.push(path);
        }
    }
}

/// Hides a name that may be user data, because the writer may have had a map where the reader has a struct.
pub(super) fn shown_name(name: &str) -> &str {
    let looks_like_field_name = name.len() <= MAX_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'));
    if looks_like_field_name { name } else { HIDDEN }
}

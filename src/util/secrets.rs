//! Redaction of keys in messages that quote user input.

use crate::keyring::Key;

/// Redacts every word in `text` that could be an encryption key, because users may paste a key into the wrong
/// place.
pub fn without_secrets(text: &str) -> String {
    let is_separator = |c: char| c.is_whitespace() || "\"'`,:".contains(c);
    let shown = text.split_inclusive(is_separator).map(|piece| {
        let word = piece.trim_end_matches(is_separator);
        let end = &piece[word.len()..];
        if may_be_secret(word) { format!("(not shown: it could be a key){end}") } else { piece.to_owned() }
    });
    shown.collect()
}

/// Returns whether `word` is an encryption key or resembles one. Near matches are included, because a key
/// with one character missing is still secret.
fn may_be_secret(word: &str) -> bool {
    let is_random = |part: &str| {
        let has = |kind: fn(&char) -> bool| part.chars().any(|c| kind(&c));
        let is_mixed = has(char::is_ascii_uppercase) && has(char::is_ascii_lowercase);
        part.len() >= 16
            && has(char::is_ascii_digit)
            && (is_mixed || part.chars().all(|c| c.is_ascii_hexdigit()))
    };
    // A leading `//` is the part of a URL after the scheme, not a path.
    let word = word.strip_prefix("//").unwrap_or(word);
    let mut parts = word.split(|c: char| !c.is_ascii_alphanumeric() && !"+/=".contains(c));
    word.parse::<Key>().is_ok() || !word.starts_with('/') && parts.any(is_random)
}

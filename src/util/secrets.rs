//! Keeps keys out of messages that repeat the user's input.

use crate::keyring::Key;

/// Replaces every word that could be a key, because users may write a key anywhere by mistake.
pub fn without_secrets(text: &str) -> String {
    let is_between = |c: char| c.is_whitespace() || "\"'`,:".contains(c);
    let shown = text.split_inclusive(is_between).map(|piece| {
        let word = piece.trim_end_matches(is_between);
        let end = &piece[word.len()..];
        if may_be_secret(word) { format!("(not shown: it could be a key){end}") } else { piece.to_owned() }
    });
    shown.collect()
}

/// Whether a word is a key, or so similar that it must not be shown: a key that lacks one character
/// reveals all others.
fn may_be_secret(word: &str) -> bool {
    let is_random = |part: &str| {
        let has = |kind: fn(&char) -> bool| part.chars().any(|c| kind(&c));
        let is_mixed = has(char::is_ascii_uppercase) && has(char::is_ascii_lowercase);
        part.len() >= 16
            && has(char::is_ascii_digit)
            && (is_mixed || part.chars().all(|c| c.is_ascii_hexdigit()))
    };
    // This is the rest of a URL after its colon, and not a path.
    let word = word.strip_prefix("//").unwrap_or(word);
    let mut parts = word.split(|c: char| !c.is_ascii_alphanumeric() && !"+/=".contains(c));
    word.parse::<Key>().is_ok() || !word.starts_with('/') && parts.any(is_random)
}

//! Maps lease store names to the names of Kubernetes objects. The mapping is part of the stored format.

use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};

/// The limit that Kubernetes sets for a DNS label, which is one part of a dotted name.
const MAX_LABEL_LEN: usize = 63;
const MAX_OBJECT_NAME_LEN: usize = 253;

/// The number of bytes of a SHA-256 hash that go into a hashed name.
const HASH_LEN: usize = 16;

/// Fails unless `text` is a DNS label. The error calls the text `description`.
pub(super) fn check_label(description: &str, text: &str) -> Result<(), String> {
    if is_label(text) {
        return Ok(());
    }
    Err(format!(
        "the {description} must consist of 1 to {MAX_LABEL_LEN} lowercase letters, digits and inner hyphens"
    ))
}

fn is_label(text: &str) -> bool {
    (1..=MAX_LABEL_LEN).contains(&text.len())
        && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && !text.starts_with('-')
        && !text.ends_with('-')
}

/// Returns a plain name such as `shop.keyed.account` if possible, and otherwise `APPLICATION.HINT--HASH`.
///
/// `application` has no dot, and only hashed names have two consecutive hyphens after the first dot. Plain
/// names therefore collide neither with each other nor with hashed names.
pub(super) fn lease_name(application: &str, name: &str) -> String {
    let plain_name = format!("{application}.{}", name.replace('/', "."));
    let has_plain_form = name.split('/').all(is_label) && !name.contains("--");
    if has_plain_form && plain_name.len() <= MAX_OBJECT_NAME_LEN {
        return plain_name;
    }

    let hint = readable_hint(name);
    let digest = Sha256::digest(name);
    let hash = HEXLOWER.encode(&digest[..HASH_LEN]);
    format!("{application}.{hint}--{hash}")
}

/// Returns the first words of `name` in lowercase, joined by single hyphens.
fn readable_hint(name: &str) -> String {
    let start: String =
        name.chars().take(MAX_LABEL_LEN).map(|character| character.to_ascii_lowercase()).collect();
    let is_separator = |character: char| !character.is_ascii_alphanumeric();
    let words: Vec<&str> = start.split(is_separator).filter(|word| !word.is_empty()).collect();
    if words.is_empty() { "name".to_owned() } else { words.join("-") }
}

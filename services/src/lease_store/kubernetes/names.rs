//! Maps lease store names to the names of Kubernetes objects. The mapping is part of the stored format.

use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};

const MAX_LABEL: usize = 63;
const MAX_OBJECT_NAME: usize = 253;

pub(super) fn check_label(what: &str, text: &str) -> Result<(), String> {
    is_label(text).then_some(()).ok_or_else(|| {
        format!("the {what} must consist of 1 to {MAX_LABEL} lowercase letters, digits and inner hyphens")
    })
}

fn is_label(text: &str) -> bool {
    (1..=MAX_LABEL).contains(&text.len())
        && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && text.trim_matches('-') == text
}

/// `application` has no dot, and only hashed names have two consecutive hyphens after the first dot. Plain
/// names therefore collide neither with each other nor with hashed names.
pub(super) fn lease_name(application: &str, name: &str) -> String {
    let plain = format!("{application}.{}", name.replace('/', "."));
    if name.split('/').all(is_label) && !name.contains("--") && plain.len() <= MAX_OBJECT_NAME {
        return plain;
    }
    let start: String = name.chars().take(MAX_LABEL).collect::<String>().to_ascii_lowercase();
    let words: Vec<_> = start.split(|c: char| !c.is_ascii_alphanumeric()).filter(|w| !w.is_empty()).collect();
    let hint = if words.is_empty() { "name".to_owned() } else { words.join("-") };
    format!("{application}.{hint}--{}", HEXLOWER.encode(&Sha256::digest(name)[..16]))
}

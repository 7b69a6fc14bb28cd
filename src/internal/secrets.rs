//! Redaction of keys in messages that quote user input.

use crate::keyring::Key;

/// Minimum length of a random-looking string that is treated as a key, in characters.
const MIN_SECRET_LEN: usize = 16;

/// Redacts every word in `text` that could be an encryption key, because users may paste a key into the wrong
/// place.
pub fn without_secrets(text: &str) -> String {
    let mut redacted = String::new();
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        if may_be_secret(word) {
            let separator = &piece[word.len()..];
            redacted.push_str("(not shown: it could be a key)");
            redacted.push_str(separator);
        } else {
            redacted.push_str(piece);
        }
    }
    redacted
}

fn is_separator(character: char) -> bool {
    character.is_whitespace() || "\"'`,:".contains(character)
}

/// Returns whether `word` is an encryption key or resembles one. Near matches are included, because a key
/// with one character missing is still secret.
fn may_be_secret(word: &str) -> bool {
    // A leading `//` is the part of a URL after the scheme, not a path.
    let word = word.strip_prefix("//").unwrap_or(word);
    if word.parse::<Key>().is_ok() {
        return true;
    }

    let is_path = word.starts_with('/');
    let mut base64_runs = word.split(|character| !is_base64(character));
    !is_path && base64_runs.any(looks_random)
}

fn is_base64(character: char) -> bool {
    character.is_ascii_alphanumeric() || "+/=".contains(character)
}

/// Returns whether `text` resembles random bytes in Base64 or in hexadecimal digits.
fn looks_random(text: &str) -> bool {
    let has_digit = text.bytes().any(|byte| byte.is_ascii_digit());
    let has_uppercase = text.bytes().any(|byte| byte.is_ascii_uppercase());
    let has_lowercase = text.bytes().any(|byte| byte.is_ascii_lowercase());
    let has_mixed_case = has_uppercase && has_lowercase;
    let is_hexadecimal = text.bytes().all(|byte| byte.is_ascii_hexdigit());
    text.len() >= MIN_SECRET_LEN && has_digit && (has_mixed_case || is_hexadecimal)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HIDDEN: &str = "(not shown: it could be a key)";

    #[test]
    fn key_is_hidden_and_the_text_around_it_stays() {
        let key = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";
        for template in ["KEY", "the seed \"KEY\" is invalid", "KEY,KEY", "`KEY`: 'KEY'\n"] {
            assert_eq!(without_secrets(&template.replace("KEY", key)), template.replace("KEY", HIDDEN));
        }
        assert_eq!(without_secrets(&format!("tcp://{key}")), format!("tcp:{HIDDEN}"));
    }

    #[test]
    fn word_is_hidden_only_if_it_resembles_a_key() {
        for word in ["aB3dEfGhIjKl+/pQ", "0123456789abcdef", "0123456789ABCDEF", "key-aB3dEfGhIjKlMnOp.txt"] {
            assert_eq!(without_secrets(word), HIDDEN, "{word}");
        }

        let ordinary = [
            "aB3dEfGhIjKlMnO",
            "NamesWithoutDigits",
            "lowercase2letters",
            "UPPERCASE2LETTERS",
            "web-1.Internal.example.org",
            "/var/lib/Service2/keys",
        ];
        for word in ordinary {
            assert_eq!(without_secrets(word), word);
        }
    }
}

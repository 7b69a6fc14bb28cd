//! Error messages of [`Json`](super::Json). Decoding errors are logged, so they must not quote values, which
//! may be secrets. serde's own messages do quote values.

use std::any::type_name;

use memberlist_protocol::wire::schema::compare::Difference;
use serde::de::Error as _;
use serde_json::Error;

use super::position::shown_name;

const DECODING_PREFIX: &str = "cannot decode JSON as ";

const RENAME_PREFIX: &str = "the sender's type differs: ";

/// Prefixes of the serde error messages that are safe to log. These messages contain only names from the
/// target type, and no input values.
const PREFIXES_WITHOUT_VALUES: [&str; 7] = [
    RENAME_PREFIX,
    "missing field `",
    "duplicate field `",
    "data did not match any variant of untagged enum ",
    "no variant of enum ",
    "u128 is not supported",
    "i128 is not supported",
];

/// Prefixes of serde error messages that must be redacted because they quote an input value. Each such
/// message consists of the prefix, the input value, and a description of the expected value.
const PREFIXES_WITH_VALUES: [&str; 5] =
    ["invalid type", "invalid value", "invalid length", "unknown variant", "unknown field"];

/// The words with which serde introduces an input value, as in `integer 7`.
const VALUE_KINDS: [&str; 7] = ["boolean", "integer", "floating point", "string", "null", "sequence", "map"];

pub(super) fn encoding<T>(error: &Error) -> String {
    format!("cannot encode {} as JSON: {error}", type_name::<T>().trim_start_matches('&'))
}

pub(super) fn decoding<T>(error: &Error) -> String {
    format!("{DECODING_PREFIX}{}: {}", type_name::<T>(), redacted(error))
}

pub(super) fn renamed(ignored: &str, missing: &str) -> Error {
    let [ignored, missing] = [ignored, missing].map(|name| shown_name(name).to_owned());
    Error::custom(format_args!(
        "{RENAME_PREFIX}{}",
        Difference::Replaced { ignored, missing, key: String::new() }
    ))
}

pub(super) fn not_json<T>() -> String {
    format!("{DECODING_PREFIX}{}: the value was not written as `Json`", type_name::<T>())
}

/// Returns whether a deserialization error message was produced by this module. Such a message quotes no
/// values, so it is safe to log.
pub(crate) fn is_decoding_error(message: &str) -> bool {
    message.starts_with(DECODING_PREFIX)
}

/// Returns the message of a decoding error without the input value. For example,
/// `invalid type: string "secret", expected u64` becomes `invalid type: string, expected u64`.
pub(super) fn redacted(error: &Error) -> String {
    let message = error.to_string();
    // Syntax errors consist of a constant message and a position.
    if !error.is_data() || find_prefix(&message, &PREFIXES_WITHOUT_VALUES).is_some() {
        return message;
    }

    // An unrecognized message may come from the application's code, and may quote a value anywhere.
    let Some(problem) = find_prefix(&message, &PREFIXES_WITH_VALUES) else {
        return format!(
            "the type's `Deserialize` rejected a value at line {} column {}",
            error.line(),
            error.column()
        );
    };

    let details = message[problem.len()..].trim_start_matches([':', ' ']);
    let expectation = expectation(details);
    match find_prefix(details, &VALUE_KINDS) {
        Some(value_kind) => format!("{problem}: {value_kind}{expectation}"),
        None => format!("{problem}{expectation}"),
    }
}

fn find_prefix(text: &str, prefixes: &[&'static str]) -> Option<&'static str> {
    prefixes.iter().copied().find(|prefix| text.starts_with(prefix))
}

/// Returns the end of an error message, which describes the expected value. The result is empty if there is none.
fn expectation(message: &str) -> &str {
    // The value may also contain these separators, so use the last separator of either kind.
    let last_expected = message.rfind(", expected ");
    let last_there_are_no = message.rfind(", there are no ");
    let last_separator = [last_expected, last_there_are_no].into_iter().flatten().max();
    match last_separator {
        Some(start) => &message[start..],
        None => "",
    }
}

//! Error messages of [`Json`](super::Json). Decoding errors are logged, so they must not quote values, which
//! may be secrets. serde's own messages do quote values.

use std::any::type_name;

use serde_json::Error;

const DECODING: &str = "cannot decode JSON as ";

/// Prefixes of the serde error messages that are safe to log. These messages contain only names from the
/// target type, and no input values.
const WITHOUT_VALUES: [&str; 6] = [
    "missing field `",
    "duplicate field `",
    "data did not match any variant of untagged enum ",
    "no variant of enum ",
    "u128 is not supported",
    "i128 is not supported",
];

/// Prefixes of serde error messages that must be redacted because they quote an input value. Each such
/// message consists of the prefix, the input value, and a description of the expected value.
const WITH_VALUES: [&str; 5] =
    ["invalid type", "invalid value", "invalid length", "unknown variant", "unknown field"];

const VALUE_KINDS: [&str; 7] = ["boolean", "integer", "floating point", "string", "null", "sequence", "map"];

pub(super) fn encoding<T>(error: &Error) -> String {
    format!("cannot encode {} as JSON: {error}", type_name::<T>().trim_start_matches('&'))
}

pub(super) fn decoding<T>(error: &Error) -> String {
    format!("{DECODING}{}: {}", type_name::<T>(), redacted(error))
}

pub(super) fn not_json<T>() -> String {
    format!("{DECODING}{}: the value was not written as `Json`", type_name::<T>())
}

/// Returns whether a deserialization error message was produced by this module. Such a message quotes no
/// values, so it is safe to log.
pub(crate) fn is_decoding_error(message: &str) -> bool {
    message.starts_with(DECODING)
}

pub(super) fn redacted(error: &Error) -> String {
    let message = error.to_string();
    // Syntax errors consist of a constant message and a position.
    if !error.is_data() || WITHOUT_VALUES.iter().any(|start| message.starts_with(start)) {
        return message;
    }
    let Some(problem) = WITH_VALUES.iter().find(|start| message.starts_with(*start)) else {
        return format!(
            "the type's `Deserialize` rejected a value at line {} column {}",
            error.line(),
            error.column()
        );
    };
    let rest = message[problem.len()..].trim_start_matches([':', ' ']);
    let kind = VALUE_KINDS.iter().find(|kind| rest.starts_with(*kind));
    let kind = kind.map(|kind| format!(": {kind}")).unwrap_or_default();
    // The value may also contain these separators, so search from the end.
    let expected = rest.rfind(", expected ").max(rest.rfind(", there are no "));
    format!("{problem}{kind}{}", expected.map_or("", |at| &rest[at..]))
}

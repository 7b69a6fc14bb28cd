//! The state of a session, which is a JSON object, and the ways to address its fields.
//!
//! Stored sessions can hold a value as *raw* JSON text, in the form `{"$raw": "TEXT"}`. Versions up to 0.1.7 wrote that
//! form for `actix-session` 0.11, if a `Value` could not represent the text exactly.

use serde_json::{Map, Number, Value};

pub(super) type State = Map<String, Value>;

/// The only key of an object that holds a raw text.
const RAW: &str = "$raw";

/// Returns the raw text that `value` holds, if any.
fn raw_text(value: &Value) -> Option<&str> {
    let object = value.as_object()?;
    if object.len() != 1 {
        return None;
    }
    object.get(RAW)?.as_str()
}

/// Returns a copy of the state in which the raw texts of objects and arrays are parsed, so that their fields
/// are visible. Returns `None` if there are no such texts.
pub(super) fn unpack(state: &State) -> Option<State> {
    let mut unpacked = None;
    for (field, value) in state {
        if let Some(text) = raw_text(value)
            && text.starts_with(['{', '['])
            && let Ok(parsed) = serde_json::from_str(text)
        {
            let copy = unpacked.get_or_insert_with(|| state.clone());
            copy.insert(field.clone(), parsed);
        }
    }
    unpacked
}

/// Converts `7` to `"7"`, and `"7"` to `7`. Libraries store a numeric ID in either form.
pub(super) fn other_integer_form(value: &Value) -> Option<Value> {
    match value {
        Value::Number(number) if !number.is_f64() => Some(Value::String(number.to_string())),
        Value::String(text) => {
            let number: Number = text.parse().ok()?;
            let is_exact_integer = !number.is_f64() && number.to_string() == *text;
            is_exact_integer.then_some(Value::Number(number))
        }
        _ => None,
    }
}

/// Returns the value of a field, which is a name or a JSON pointer.
pub(crate) fn field_of<'s>(state: &'s State, field: &str) -> Option<&'s Value> {
    state.get(field).or_else(|| value_at(state, field))
}

/// Returns the value at a JSON pointer. In a pointer, `~0` stands for `~`, and `~1` stands for `/`.
pub(super) fn value_at<'s>(state: &'s State, pointer: &str) -> Option<&'s Value> {
    let path = pointer.strip_prefix('/')?;
    let name_len = path.find('/').unwrap_or(path.len());
    let (name, inner_pointer) = path.split_at(name_len);
    if path.contains('~') {
        let unescaped = name.replace("~1", "/").replace("~0", "~");
        return state.get(&unescaped)?.pointer(inner_pointer);
    }

    // `Value::pointer` allocates for each name, and each read of a session can get here. It is therefore only
    // the fallback, which also handles the indices of arrays.
    let field = state.get(name)?;
    let mut inner_names = inner_pointer.split('/').skip(1);
    let within_objects = inner_names.try_fold(field, |object, name| object.get(name));
    within_objects.or_else(|| field.pointer(inner_pointer))
}

/// Returns the JSON pointer of the field `name` in the object at `parent`.
pub(super) fn pointer_to(parent: &str, name: &str) -> String {
    if !name.contains(['~', '/']) {
        return [parent, "/", name].concat();
    }

    let escaped = name.replace('~', "~0").replace('/', "~1");
    [parent, "/", &escaped].concat()
}

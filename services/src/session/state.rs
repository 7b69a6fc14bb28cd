//! The state of a session, and the names of its fields.

use serde_json::{Map, Value};

pub(super) type State = Map<String, Value>;

/// The only key of an object that holds a JSON text of `actix-session` 0.11, which a `Value` cannot represent.
pub(super) const RAW: &str = "$raw";

pub(super) fn raw_text(value: &Value) -> Option<&str> {
    value.as_object().filter(|object| object.len() == 1)?.get(RAW)?.as_str()
}

/// Returns a copy in which the fields within [`RAW`] texts are visible, or `None` if there are no such fields.
pub(super) fn unpack(state: &State) -> Option<State> {
    let mut unpacked = None;
    for (field, value) in state {
        if let Some(text) = raw_text(value).filter(|text| text.starts_with(['{', '[']))
            && let Ok(value) = serde_json::from_str(text)
        {
            unpacked.get_or_insert_with(|| state.clone()).insert(field.clone(), value);
        }
    }
    unpacked
}

/// Returns the text of an integer, or the integer of such a text. Libraries store a numeric ID in either form.
pub(super) fn other_form(value: &Value) -> Option<Value> {
    match value {
        Value::Number(number) if !number.is_f64() => Some(number.to_string().into()),
        Value::String(text) => {
            let number = Value::Number(text.parse().ok()?);
            (other_form(&number)? == *value).then_some(number)
        }
        _ => None,
    }
}

/// Returns the value of a field, which is a name or a JSON pointer.
pub(crate) fn field_of<'s>(state: &'s State, field: &str) -> Option<&'s Value> {
    state.get(field).or_else(|| value_at(state, field))
}

pub(super) fn value_at<'s>(state: &'s State, pointer: &str) -> Option<&'s Value> {
    let path = pointer.strip_prefix('/')?;
    let (first, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
    if path.contains('~') {
        return state.get(&first.replace("~1", "/").replace("~0", "~"))?.pointer(rest);
    }

    // `Value::pointer` allocates for each name, and each read of a session can get here.
    let value = state.get(first)?;
    let within_objects = rest.split('/').skip(1).try_fold(value, |value, name| value.get(name));
    within_objects.or_else(|| value.pointer(rest))
}

/// Returns the JSON pointer of the field `name` in the object at `parent`.
pub(super) fn pointer_to(parent: &str, name: &str) -> String {
    if !name.contains(['~', '/']) {
        return [parent, "/", name].concat();
    }
    [parent, "/", &name.replace('~', "~0").replace('/', "~1")].concat()
}

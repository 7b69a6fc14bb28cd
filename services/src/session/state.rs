//! The state of a session, and the names of its fields.

use serde_json::{Map, Value};

pub(super) type State = Map<String, Value>;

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

//! The JSON that rustdoc writes for one library, and the items in it that users can name.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::Value;

/// The `format_version` of the JSON for which this program was written, and a version of Rust that writes it.
pub(crate) const KNOWN_FORMAT: (u64, &str) = (61, "1.100");

/// The modules and features that docs/reference/stability.md excludes from the guarantee.
const UNSTABLE: [&str; 6] = [
    "actix_memberlist::internal",
    "actix_memberlist_admin::internal",
    "actix_memberlist_raft::internal",
    "actix_memberlist_raft::testing",
    "actix_memberlist_services::internal",
    "memberlist_protocol::internal",
];

/// The source of the feature `testing` of the Raft crate, which also adds methods to stable types.
pub(crate) const UNSTABLE_FILE: &str = "raft/src/voter/testing.rs";

pub(crate) struct Library {
    name: String,
    json: Value,
    /// The table `[features]` of the manifest.
    features: Value,
    /// The paths by which users name each item, by its id. The paths omit the crate, and the usual one comes first.
    exports: BTreeMap<u64, Vec<String>>,
}

impl Library {
    /// `file` is the file that contained `json`, and `metadata` is the output of `cargo metadata`.
    pub(crate) fn new(json: Value, file: &Path, metadata: &Value) -> Self {
        let crate_name = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let package =
            list(&metadata["packages"]).iter().find(|package| name(package).replace('-', "_") == crate_name);
        let features = package.map_or_default(|package| package["features"].clone());
        let mut library = Self { name: crate_name, json, features, exports: BTreeMap::new() };

        let mut exports = BTreeMap::new();
        library.find_exports("", library.item(&library.json["root"]), &mut exports);
        for (id, paths) in &mut exports {
            let defined = library.definition(&Value::from(*id));
            paths.sort_by_key(|path| (distance(path, &defined), path.clone()));
        }
        library.exports = exports;
        library
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn format(&self) -> &Value {
        &self.json["format_version"]
    }

    /// Returns each stable feature, with the features of the same library that it enables.
    pub(crate) fn features(&self) -> BTreeMap<&str, BTreeSet<&str>> {
        let all = self.features.as_object().into_iter().flatten();
        let stable = all.filter(|(feature, _)| self.is_stable(feature));
        stable.map(|(feature, _)| (feature.as_str(), self.enabled_by(feature))).collect()
    }

    fn enabled_by<'a>(&'a self, feature: &'a str) -> BTreeSet<&'a str> {
        let mut found = BTreeSet::new();
        let mut pending = vec![feature];
        while let Some(feature) = pending.pop() {
            let entries = list(&self.features[feature]).iter().filter_map(Value::as_str);
            pending.extend(entries.filter(|entry| !entry.contains([':', '/']) && found.insert(*entry)));
        }
        found
    }

    /// Returns each item that users can name, with its paths.
    pub(crate) fn exports(&self) -> impl Iterator<Item = (&Value, &[String])> {
        self.exports.iter().map(|(id, paths)| (self.item(&Value::from(*id)), paths.as_slice()))
    }

    /// Returns the item with this id, or null if the item belongs to another crate.
    pub(crate) fn item(&self, id: &Value) -> &Value {
        let item = &self.json["index"][id.to_string()];
        if item["crate_id"] == 0 { item } else { &Value::Null }
    }

    /// Returns the path at which an item is defined, which may lead through private modules.
    pub(crate) fn definition(&self, id: &Value) -> Vec<&str> {
        list(&self.json["paths"][id.to_string()]["path"]).iter().filter_map(Value::as_str).collect()
    }

    /// Returns whether the item belongs to this library, but has no stable path.
    pub(crate) fn is_private(&self, id: &Value) -> bool {
        !self.item(id).is_null() && !id.as_u64().is_some_and(|id| self.exports.contains_key(&id))
    }

    pub(crate) fn mentions_private_item(&self, value: &Value) -> bool {
        match value {
            Value::Array(values) => values.iter().any(|value| self.mentions_private_item(value)),
            Value::Object(object) => {
                // A private alias stands for a type that may be public.
                let is_private = |id| self.is_private(id) && kind(self.item(id)).0 != "type_alias";
                object.get("id").is_some_and(is_private)
                    || object.values().any(|value| self.mentions_private_item(value))
            }
            _ => false,
        }
    }

    fn is_stable(&self, path: &str) -> bool {
        !UNSTABLE.contains(&format!("{}::{path}", self.name).as_str())
    }

    fn find_exports(&self, prefix: &str, module: &Value, exports: &mut BTreeMap<u64, Vec<String>>) {
        let members = list(&module["inner"]["module"]["items"]).iter().map(|id| self.item(id));
        for member in members.filter(|member| member["visibility"] == "public") {
            let (item, name) = match kind(member) {
                ("use", import) if import["is_glob"] == true => {
                    self.find_exports(prefix, self.item(&import["id"]), exports);
                    continue;
                }
                ("use", import) if self.item(&import["id"]).is_null() => (member, name(import)),
                ("use", import) => (self.item(&import["id"]), name(import)),
                _ => (member, name(member)),
            };

            let path = format!("{prefix}{name}");
            if let Some(id) = item["id"].as_u64().filter(|_| self.is_stable(&path)) {
                self.find_exports(&format!("{path}::"), item, exports);
                exports.entry(id).or_default().push(path);
            }
        }
    }
}

/// Ranks the paths of an item, so that earlier names of the item and of its modules come last.
fn distance(path: &str, definition: &[&str]) -> (usize, bool, usize) {
    let mut segments: Vec<_> = path.split("::").collect();
    let renamed = segments.iter().filter(|segment| !definition.contains(segment)).count();
    segments.pop();
    let is_moved = !definition.get(1..).is_some_and(|modules| modules.starts_with(&segments));
    (renamed, is_moved, segments.len())
}

pub(crate) fn name(item: &Value) -> &str {
    item["name"].as_str().unwrap_or_default()
}

pub(crate) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the name and the contents of an enum variant of rustdoc, such as `{"slice": ..}` or `"infer"`.
pub(crate) fn variant(value: &Value) -> (&str, &Value) {
    match value.as_object().and_then(|object| object.iter().next()) {
        Some((name, contents)) => (name, contents),
        None => (value.as_str().unwrap_or_default(), &Value::Null),
    }
}

/// Returns the kind of an item, such as `function`, and the details of that kind.
pub(crate) fn kind(item: &Value) -> (&str, &Value) {
    variant(&item["inner"])
}

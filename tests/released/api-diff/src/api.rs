//! Extracts the public items of a crate from the JSON output of rustdoc.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// The path by which users name each item, and its signature. Moving an item between private modules changes neither.
pub(crate) type Api = BTreeSet<(String, String)>;

/// Keys whose values do not affect callers, or that list items which have signatures of their own.
const IGNORED_KEYS: [&str; 9] = [
    "has_body",
    "has_stripped_variants",
    "implementations",
    "impls",
    "is_stripped",
    "items",
    "provided_trait_methods",
    "value",
    "variants",
];

/// The current names of renamed items, by crate and released name.
pub(crate) type Renames = BTreeMap<(String, String), String>;

/// Finds the items that have a new name, and are still exported under their released path.
pub(crate) fn renames(released: &Value, current: &Value) -> Renames {
    let none = Renames::new();
    let (released, current) = (Crate::new(released, &none), Crate::new(current, &none));
    let current: BTreeMap<_, _> = current.exports().into_iter().collect();
    let renamed = released.exports().into_iter().filter_map(|(path, old)| {
        let new = current.get(&path).filter(|new| name(new) != name(old) && kind(new).0 == kind(old).0)?;
        Some(((released.name().to_owned(), name(old).to_owned()), name(new).to_owned()))
    });
    renamed.collect()
}

/// Lists the public items. Signatures use the current names of the types in `renames`.
pub(crate) fn public_items(json: &Value, renames: &Renames) -> Api {
    let mut crate_ = Crate::new(json, renames);
    let exports = crate_.exports();
    crate_.exported = exports.iter().filter_map(|(_, item)| item["id"].as_u64()).collect();
    for (path, item) in exports {
        crate_.add(&path, item, "");
    }
    crate_.api
}

fn name(item: &Value) -> &str {
    item["name"].as_str().unwrap_or_default()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the kind of an item, such as `function`, and the details of that kind.
fn kind(item: &Value) -> (&str, &Value) {
    let entry = item["inner"].as_object().and_then(|inner| inner.iter().next());
    entry.map_or(("", &Value::Null), |(kind, details)| (kind, details))
}

/// Returns the ids of the fields of a struct or a variant.
fn fields(details: &Value) -> &[Value] {
    let shape = &details["kind"];
    let lists = [&shape["plain"]["fields"], &shape["struct"]["fields"], &shape["tuple"]];
    lists.into_iter().find(|list| list.is_array()).map_or(&[], list)
}

struct Crate<'a> {
    json: &'a Value,
    renames: &'a Renames,
    /// The ids of the items that users can name.
    exported: BTreeSet<u64>,
    api: Api,
}

impl<'a> Crate<'a> {
    fn new(json: &'a Value, renames: &'a Renames) -> Self {
        Self { json, renames, exported: BTreeSet::new(), api: Api::new() }
    }

    fn name(&self) -> &'a str {
        name(self.item(&self.json["root"]))
    }

    /// Returns the items that users can name, with their paths.
    fn exports(&self) -> Vec<(String, &'a Value)> {
        let mut exports = Vec::new();
        self.find_exports(self.name(), self.item(&self.json["root"]), &mut exports);
        exports
    }

    /// Returns the item with this id, or null if the item belongs to another crate.
    fn item(&self, id: &Value) -> &'a Value {
        let item = &self.json["index"][id.to_string()];
        if item["crate_id"] == 0 { item } else { &Value::Null }
    }

    fn find_exports(&self, path: &str, module: &'a Value, exports: &mut Vec<(String, &'a Value)>) {
        let members = list(&module["inner"]["module"]["items"]).iter().map(|id| self.item(id));
        for member in members.filter(|member| member["visibility"] == "public") {
            let (item, name) = match kind(member) {
                ("use", import) if import["is_glob"] == true => {
                    self.find_exports(path, self.item(&import["id"]), exports);
                    continue;
                }
                ("use", import) if self.item(&import["id"]).is_null() => (member, name(import)),
                ("use", import) => (self.item(&import["id"]), name(import)),
                _ => (member, name(member)),
            };
            let path = format!("{path}::{name}");
            self.find_exports(&path, item, exports);
            exports.push((path, item));
        }
    }

    /// Adds an item and its members. `context` is the header of the `impl` block that contains the item.
    fn add(&mut self, path: &str, item: &Value, context: &str) {
        let (kind, details) = kind(item);
        let signature = match kind {
            "use" => self.type_name(&details["id"]),
            "struct" => self.render(&details["generics"]),
            "constant" | "static" => self.render(&details["type"]),
            "variant" => String::new(),
            _ => self.render(details),
        };
        self.api.insert((path.to_owned(), format!("{context}{kind} {signature}")));

        let trait_items = if kind == "trait" { list(&details["items"]) } else { &[] };
        for id in fields(details).iter().chain(list(&details["variants"])).chain(trait_items) {
            let member = self.item(id);
            // Variants, their fields and the items of a trait have no visibility of their own.
            if kind != "struct" || member["visibility"] == "public" {
                self.add(&format!("{path}::{}", name(member)), member, "");
            }
        }
        for id in list(&details["impls"]) {
            self.add_impl(path, &self.item(id)["inner"]["impl"]);
        }
    }

    fn add_impl(&mut self, path: &str, block: &Value) {
        // cargo-semver-checks covers auto traits, and blanket implementations follow from the others.
        let is_derived_by_rustdoc = block["is_synthetic"] == true || !block["blanket_impl"].is_null();
        if block.is_null() || is_derived_by_rustdoc || self.mentions_private_item(block) {
            return;
        }
        let (header, is_inherent) = (format!("impl {} ", self.render(block)), block["trait"].is_null());
        if !is_inherent {
            self.api.insert((format!("{path}::{}", self.type_name(&block["trait"]["id"])), header.clone()));
        }
        for id in list(&block["items"]) {
            let member = self.item(id);
            let is_api =
                if is_inherent { member["visibility"] == "public" } else { kind(member).0 == "assoc_type" };
            if is_api && !self.mentions_private_item(&member["inner"]) {
                self.add(&format!("{path}::{}", name(member)), member, &header);
            }
        }
    }

    fn mentions_private_item(&self, value: &Value) -> bool {
        match value {
            Value::Array(values) => values.iter().any(|value| self.mentions_private_item(value)),
            Value::Object(object) => {
                let item = object.get("id").map(|id| self.item(id)).filter(|item| !item.is_null());
                // A private alias stands for a type that may be public.
                let is_private = |item: &Value| {
                    kind(item).0 != "type_alias"
                        && !item["id"].as_u64().is_some_and(|id| self.exported.contains(&id))
                };
                item.is_some_and(is_private) || object.values().any(|value| self.mentions_private_item(value))
            }
            _ => false,
        }
    }

    /// Returns the full path of a foreign type, and the name of one of ours, which may move between modules.
    fn type_name(&self, id: &Value) -> String {
        let path = list(&self.json["paths"][id.to_string()]["path"]);
        let current_name = |crate_name: &str, name: &str| {
            let key = (crate_name.to_owned(), name.to_owned());
            self.renames.get(&key).cloned().unwrap_or(key.1)
        };
        match &path.iter().filter_map(Value::as_str).collect::<Vec<_>>()[..] {
            [] => current_name(self.name(), name(self.item(id))),
            [crate_name, .., last] if crate_name.contains("memberlist") => current_name(crate_name, last),
            foreign => foreign.join("::"),
        }
    }

    /// Renders JSON compactly, with names in place of ids, and without empty values or the names of parameters.
    fn render(&self, value: &Value) -> String {
        let join = |parts: Vec<String>| {
            parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ")
        };
        match value {
            Value::Null | Value::Bool(false) => String::new(),
            Value::String(text) => text.clone(),
            Value::Array(values) => match join(values.iter().map(|value| self.render(value)).collect()) {
                inner if inner.is_empty() => inner,
                inner => format!("[{inner}]"),
            },
            Value::Object(object) if object.contains_key("id") => {
                let name = self.type_name(&value["id"]);
                match self.render(&value["args"]) {
                    arguments if arguments.is_empty() => name,
                    arguments => format!("{name}<{arguments}>"),
                }
            }
            // The name of an `impl Trait` parameter is its source text, which its bounds already cover.
            Value::Object(_) if value["kind"]["type"]["is_synthetic"] == true => self.render(&value["kind"]),
            Value::Object(object) => {
                let entries = object.iter().filter(|(key, _)| !IGNORED_KEYS.contains(&key.as_str()));
                let parts = entries.map(|(key, value)| {
                    let rendered = match (key.as_str(), value) {
                        ("inputs", Value::Array(inputs)) => {
                            join(inputs.iter().map(|input| self.render_input(input)).collect())
                        }
                        _ => self.render(value),
                    };
                    if rendered.is_empty() { rendered } else { format!("{key}({rendered})") }
                });
                join(parts.collect())
            }
            other => other.to_string(),
        }
    }

    /// A parameter of a function is a pair of a name and a type. That of a closure is only a type.
    fn render_input(&self, input: &Value) -> String {
        match list(input) {
            [name, type_] if name == "self" => format!("self: {}", self.render(type_)),
            [_, type_] => self.render(type_),
            _ => self.render(input),
        }
    }
}

//! Renders the types and signatures of rustdoc's JSON in a notation close to Rust.
//!
//! The result does not depend on the names of function parameters, on the order or the place of bounds, or on the
//! module that defines a type.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::library::{Library, kind, list, name, variant};

/// The released names of renamed items, by the path of their definition.
pub(crate) type Renames = BTreeMap<String, String>;

#[derive(Clone, Copy)]
pub(crate) struct Renderer<'a> {
    pub(crate) library: &'a Library,
    pub(crate) renames: &'a Renames,
}

impl Renderer<'_> {
    /// Returns the name of an item, or `_` if users cannot name it. Items of other projects also have their crate.
    pub(crate) fn name(self, id: &Value) -> String {
        let definition = self.library.definition(id);
        if let Some(released) = self.renames.get(&definition.join("::")) {
            return released.clone();
        }
        match definition[..] {
            _ if self.library.is_private(id) => "_".to_owned(),
            [] => name(self.library.item(id)).to_owned(),
            [crate_name] => crate_name.to_owned(),
            // These modules reuse the names `Error`, `Result` and `Write`.
            ["std" | "core" | "alloc", module @ ("fmt" | "io"), .., last] => format!("{module}::{last}"),
            ["std" | "core" | "alloc", .., last] => last.to_owned(),
            [crate_name, .., last] if crate_name.contains("memberlist") => last.to_owned(),
            // Projects move their traits to a crate such as serde_core.
            [crate_name, .., last] => format!("{}::{last}", crate_name.trim_end_matches("_core")),
        }
    }

    /// Renders a reference to a type or a trait, with its arguments.
    pub(crate) fn path(self, path: &Value) -> String {
        let (kind, alias) = kind(self.library.item(&path["id"]));
        if kind == "type_alias" && self.library.is_private(&path["id"]) {
            return self.type_(&alias["type"]) + &self.arguments(&path["args"]);
        }
        self.name(&path["id"]) + &self.arguments(&path["args"])
    }

    pub(crate) fn type_(self, type_: &Value) -> String {
        let (kind, inner) = variant(type_);
        match kind {
            "resolved_path" => self.path(inner),
            // `Infallible` is an alias of `!`, and the fixtures have that name.
            "primitive" if inner == "never" => "Infallible".to_owned(),
            "generic" | "primitive" | "lifetime" => text(inner).to_owned(),
            "infer" => "_".to_owned(),
            "tuple" => format!("({})", self.types(inner)),
            "slice" => format!("[{}]", self.type_(inner)),
            "array" => format!("[{}; {}]", self.type_(&inner["type"]), text(&inner["len"])),
            "borrowed_ref" => {
                let lifetime = inner["lifetime"].as_str().map_or_default(|name| format!("{name} "));
                format!("&{lifetime}{}{}", flag(&inner["is_mutable"], "mut "), self.type_(&inner["type"]))
            }
            "impl_trait" => format!("impl {}", join(self.bounds(inner), " + ")),
            "dyn_trait" => {
                let traits = list(&inner["traits"]).iter().map(|bound| self.path(&bound["trait"]));
                let lifetime = inner["lifetime"].as_str().map(str::to_owned);
                format!("dyn {}", join(traits.chain(lifetime).collect::<BTreeSet<_>>(), " + "))
            }
            "function_pointer" => format!("fn{}", self.signature(&inner["sig"])),
            "qualified_path" => {
                format!(
                    "{}::{}{}",
                    self.type_(&inner["self_type"]),
                    name(inner),
                    self.arguments(&inner["args"])
                )
            }
            // A generic argument, or the value of an associated type.
            "type" => self.type_(inner),
            "const" | "constant" => text(&inner["expr"]).to_owned(),
            _ => type_.to_string(),
        }
    }

    fn types(self, types: &Value) -> String {
        join(list(types).iter().map(|type_| self.type_(type_)), ", ")
    }

    fn arguments(self, arguments: &Value) -> String {
        let (kind, inner) = variant(arguments);
        if kind == "parenthesized" {
            return format!("({}){}", self.types(&inner["inputs"]), self.output(&inner["output"]));
        }

        let constraints =
            list(&inner["constraints"]).iter().map(|constraint| match variant(&constraint["binding"]) {
                ("equality", value) => format!("{} = {}", name(constraint), self.type_(value)),
                (_, bounds) => format!("{}: {}", name(constraint), join(self.bounds(bounds), " + ")),
            });
        let types = list(&inner["args"]).iter().map(|argument| self.type_(argument));
        angle_brackets(types.chain(constraints))
    }

    pub(crate) fn bounds(self, bounds: &Value) -> BTreeSet<String> {
        let bound = |bound| match variant(bound) {
            ("trait_bound", inner) if inner["modifier"] == "maybe" => {
                format!("?{}", self.path(&inner["trait"]))
            }
            ("trait_bound", inner) => self.path(&inner["trait"]),
            ("outlives", lifetime) => text(lifetime).to_owned(),
            ("use", captured) => {
                format!(
                    "use<{}>",
                    join(list(captured).iter().map(|one| text(variant(one).1).to_owned()), ", ")
                )
            }
            _ => bound.to_string(),
        };
        list(bounds).iter().map(bound).collect()
    }

    /// Renders the generic parameters without their bounds, such as `<K, V = ()>`.
    pub(crate) fn parameters(self, generics: &Value) -> String {
        angle_brackets(named_parameters(generics).map(|parameter| match variant(&parameter["kind"]) {
            ("const", inner) => format!("const {}: {}", name(parameter), self.type_(&inner["type"])),
            ("type", inner) if !inner["default"].is_null() => {
                format!("{} = {}", name(parameter), self.type_(&inner["default"]))
            }
            _ => name(parameter).to_owned(),
        }))
    }

    /// Renders all bounds as a `where` clause, including those that are written beside a parameter.
    pub(crate) fn where_clause(self, generics: &Value) -> String {
        let inline =
            named_parameters(generics).map(|parameter| (name(parameter).to_owned(), &parameter["kind"]));
        let predicates =
            list(&generics["where_predicates"]).iter().map(|predicate| match variant(predicate) {
                ("bound_predicate", inner) => (self.type_(&inner["type"]), predicate),
                (_, inner) => (text(&inner["lifetime"]).to_owned(), predicate),
            });

        let mut all = BTreeMap::<_, BTreeSet<_>>::new();
        for (subject, declaration) in inline.chain(predicates) {
            let inner = variant(declaration).1;
            let bounds = all.entry(subject).or_default();
            bounds.extend(self.bounds(&inner["bounds"]));
            bounds.extend(list(&inner["outlives"]).iter().map(|lifetime| text(lifetime).to_owned()));
        }
        all.retain(|_, bounds| !bounds.is_empty());

        if all.is_empty() {
            return String::new();
        }
        let clauses = all.into_iter().map(|(subject, bounds)| format!("{subject}: {}", join(bounds, " + ")));
        format!(" where {}", join(clauses, ", "))
    }

    pub(crate) fn function(self, function: &Value) -> String {
        let header = &function["header"];
        let generics = &function["generics"];
        format!(
            "{}{}fn{}{}{}",
            flag(&header["is_async"], "async "),
            flag(&header["is_unsafe"], "unsafe "),
            self.parameters(generics),
            self.signature(&function["sig"]),
            self.where_clause(generics),
        )
    }

    fn signature(self, signature: &Value) -> String {
        let inputs = list(&signature["inputs"]).iter().map(|input| {
            let type_ = self.type_(&input[1]);
            match type_.strip_suffix("Self") {
                _ if input[0] != "self" => type_,
                Some(reference) => format!("{reference}self"),
                None => format!("self: {type_}"),
            }
        });
        format!("({}){}", join(inputs, ", "), self.output(&signature["output"]))
    }

    fn output(self, output: &Value) -> String {
        if output.is_null() { String::new() } else { format!(" -> {}", self.type_(output)) }
    }
}

/// Omits the parameters that stand for an `impl Trait`, because the signature shows those.
fn named_parameters(generics: &Value) -> impl Iterator<Item = &Value> {
    list(&generics["params"]).iter().filter(|parameter| parameter["kind"]["type"]["is_synthetic"] != true)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn flag(value: &Value, keyword: &'static str) -> &'static str {
    if *value == true { keyword } else { "" }
}

fn angle_brackets(parts: impl Iterator<Item = String>) -> String {
    let inner = join(parts, ", ");
    if inner.is_empty() { inner } else { format!("<{inner}>") }
}

pub(crate) fn join(parts: impl IntoIterator<Item = String>, separator: &str) -> String {
    parts.into_iter().collect::<Vec<_>>().join(separator)
}

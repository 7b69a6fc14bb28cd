//! Describes the API of a library in lines such as `Cluster::view: fn(&self) -> Arc<View>`.
//!
//! A compatible change adds lines, and a breaking change removes a line. An addition that breaks users, such as a
//! variant of an exhaustive enum, therefore changes a line with the complete list.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::library::{Library, UNSTABLE_FILE, kind, list, name, variant};
use crate::render::{Renames, Renderer, join};

pub(crate) type Facts = BTreeSet<String>;

/// The stable auto traits. rustdoc also lists unstable ones, which vary with the compiler.
const AUTO_TRAITS: [&str; 5] = ["Send", "Sync", "Unpin", "UnwindSafe", "RefUnwindSafe"];

/// Unstable traits that the standard derives implement.
const COMPILER_TRAITS: [&str; 2] = ["StructuralPartialEq", "TrivialClone"];

/// How to describe an item that has several paths.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Aliases {
    /// Only the first path has the details, which keeps a fixture small.
    Brief,
    /// Every path has the details, because any of them may have been the first path in a release.
    Full,
}

pub(crate) fn of(library: &Library, renames: &Renames, aliases: Aliases) -> Facts {
    let mut api = Api { library, render: Renderer { library, renames }, facts: Facts::new() };
    for (item, paths) in library.exports() {
        let detailed = if aliases == Aliases::Full { paths } else { &paths[..1] };
        for path in detailed {
            api.add_item(path, item, "");
            for alias in paths.iter().filter(|alias| *alias != path) {
                api.add(alias, format!("same as {path}"));
            }
        }
    }

    for (feature, enabled) in library.features() {
        let path = format!("[{feature}]");
        api.add(&path, "feature");
        for other in enabled {
            api.add(&path, format!("enables {other}"));
        }
    }
    api.facts
}

/// Returns the path of the item that a line describes.
pub(crate) fn path(fact: &str) -> &str {
    fact.split_once(": ").map_or(fact, |(path, _)| path)
}

/// Finds the types and traits that have a new name, and are still exported under their released path.
pub(crate) fn renames(library: &Library, released: &Facts) -> Renames {
    let mut renames = Renames::new();
    for (item, paths) in library.exports() {
        let Some(keyword) = keyword(kind(item).0) else { continue };
        let released_name = paths.iter().find_map(|path| {
            let prefix = format!("{path}: {keyword} ");
            let declaration = released.range(prefix.clone()..).next()?.strip_prefix(&prefix)?;
            declaration.split(['<', ':', ' ']).next()
        });
        if let Some(released_name) = released_name.filter(|released_name| *released_name != name(item)) {
            renames.insert(library.definition(&item["id"]).join("::"), released_name.to_owned());
        }
    }
    renames
}

/// Returns the keyword that declares an item, if signatures can name such an item.
fn keyword(kind: &str) -> Option<&str> {
    match kind {
        "struct" | "enum" | "union" | "trait" => Some(kind),
        "type_alias" => Some("type"),
        _ => None,
    }
}

struct Api<'a> {
    library: &'a Library,
    render: Renderer<'a>,
    facts: Facts,
}

impl<'a> Api<'a> {
    fn add(&mut self, path: &str, fact: impl AsRef<str>) {
        self.facts.insert(format!("{path}: {}", fact.as_ref()));
    }

    fn items(&self, ids: &Value) -> Vec<&'a Value> {
        list(ids).iter().map(|id| self.library.item(id)).collect()
    }

    /// Adds an item and its members. `context` describes the `impl` block that contains the item.
    fn add_item(&mut self, path: &str, item: &Value, context: &str) {
        self.add(path, self.declaration(item) + context);

        let (kind, details) = kind(item);
        match kind {
            "function" if details["header"]["is_const"] == true => self.add(path, "is const"),
            "struct" | "variant" => self.add_fields(path, item),
            "enum" => self.add_variants(path, item),
            "trait" => self.add_trait_members(path, details),
            _ => {}
        }
        for block in self.items(&details["impls"]) {
            if block["span"]["filename"] != UNSTABLE_FILE {
                self.add_impl(path, &item["id"], &block["inner"]["impl"]);
            }
        }
    }

    fn declaration(&self, item: &Value) -> String {
        let render = self.render;
        let (kind, details) = kind(item);
        let head = match (kind, keyword(kind)) {
            (_, Some(keyword)) => format!("{keyword} {}", render.name(&item["id"])),
            ("assoc_type", _) => "type".to_owned(),
            ("function", _) => return render.function(details),
            ("use", _) => return format!("use {}", render.name(&details["id"])),
            ("struct_field", _) => return format!("field {}", render.type_(details)),
            ("constant" | "assoc_const", _) => return format!("const {}", render.type_(&details["type"])),
            ("static", _) => return format!("static {}", render.type_(&details["type"])),
            _ => return kind.to_owned(),
        };

        let mut line = head + &render.parameters(&details["generics"]);
        let bounds = render.bounds(&details["bounds"]);
        if !bounds.is_empty() {
            line += &format!(": {}", join(bounds, " + "));
        }
        if !details["type"].is_null() {
            line += &format!(" = {}", render.type_(&details["type"]));
        }
        line + &render.where_clause(&details["generics"])
    }

    fn add_fields(&mut self, path: &str, item: &Value) {
        let (kind, details) = kind(item);
        let (shape, contents) = variant(&details["kind"]);
        let fields = self.items(if shape == "tuple" { contents } else { &contents["fields"] });

        // The fields of a variant have no visibility of their own.
        let is_public = |field: &&Value| kind == "variant" || field["visibility"] == "public";
        for field in fields.iter().copied().filter(is_public) {
            self.add_item(&format!("{path}::{}", name(field)), field, "");
        }

        if is_exhaustive(item) && fields.iter().all(is_public) {
            let names =
                join(fields.iter().map(|field| name(field).to_owned()).collect::<BTreeSet<_>>(), ", ");
            let list = match shape {
                "tuple" => format!("has exactly ({names})"),
                _ if contents.is_null() => "has no fields".to_owned(),
                _ => format!("has exactly {{{names}}}"),
            };
            self.add(path, list);
        }
    }

    fn add_variants(&mut self, path: &str, item: &Value) {
        let variants = self.items(&kind(item).1["variants"]);
        for variant in &variants {
            self.add_item(&format!("{path}::{}", name(variant)), variant, "");
        }

        // The order determines the discriminants and a derived `Ord`.
        if is_exhaustive(item) {
            let names = join(variants.iter().map(|variant| name(variant).to_owned()), ", ");
            self.add(path, format!("has exactly {{{names}}}"));
        }
    }

    fn add_trait_members(&mut self, path: &str, details: &Value) {
        let members = self.items(&details["items"]);
        for member in &members {
            self.add_item(&format!("{path}::{}", name(member)), member, "");
        }

        // Users cannot implement a trait with a private supertrait.
        if !self.library.mentions_private_item(&details["bounds"]) {
            let required = members.iter().filter(|member| is_required(member));
            let names: BTreeSet<_> = required.map(|member| name(member).to_owned()).collect();
            self.add(path, format!("requires exactly {{{}}}", join(names, ", ")));
        }
        if details["is_dyn_compatible"] == true {
            self.add(path, "is dyn compatible");
        }

        // The implementations for this library's own types are listed with those types.
        for block in self.items(&details["implementations"]) {
            let block = &block["inner"]["impl"];
            if self.library.item(&block["for"]["resolved_path"]["id"]).is_null() {
                self.add_impl(path, &Value::Null, block);
            }
        }
    }

    /// Adds an `impl` block to the facts about the item at `path`, whose id is `owner`.
    fn add_impl(&mut self, path: &str, owner: &Value, block: &Value) {
        // rustdoc repeats each blanket implementation for every type that it covers.
        if block.is_null() || !block["blanket_impl"].is_null() {
            return;
        }
        let trait_name = self.library.definition(&block["trait"]["id"]).pop().unwrap_or_default();
        let is_auto = AUTO_TRAITS.contains(&trait_name);
        if is_auto || block["is_synthetic"] == true {
            // The conditions are omitted, because they name the types of private fields.
            if is_auto && block["is_negative"] != true {
                self.add(path, format!("is {trait_name}"));
            }
            return;
        }
        let is_private = ["trait", "for"].iter().any(|part| self.library.mentions_private_item(&block[part]));
        if is_private || COMPILER_TRAITS.contains(&trait_name) {
            return;
        }

        let header = self.impl_header(owner, block);
        let context = if header == "impl" { String::new() } else { format!(" in {header}") };
        let is_inherent = block["trait"].is_null();
        if !is_inherent {
            self.add(path, header);
        }
        for member in self.items(&block["items"]) {
            let is_api =
                if is_inherent { member["visibility"] == "public" } else { kind(member).0 == "assoc_type" };
            if is_api {
                self.add_item(&format!("{path}::{}", name(member)), member, &context);
            }
        }
    }

    /// Renders the first line of an `impl` block, without the type if that is simply the owner.
    fn impl_header(&self, owner: &Value, block: &Value) -> String {
        let mut header = format!("impl{}", self.render.parameters(&block["generics"]));
        if !block["trait"].is_null() {
            header += &format!(" {}", self.render.path(&block["trait"]));
        }
        let type_ = self.render.type_(&block["for"]);
        if type_ != self.render.name(owner) {
            header += &format!(" for {type_}");
        }
        header + &self.render.where_clause(&block["generics"])
    }
}

fn is_exhaustive(item: &Value) -> bool {
    !list(&item["attrs"]).iter().any(|attribute| attribute == "non_exhaustive")
}

/// Returns whether a member of a trait has no default.
fn is_required(member: &Value) -> bool {
    match kind(member) {
        ("function", details) => details["has_body"] != true,
        ("assoc_const", details) => details["value"].is_null(),
        (_, details) => details["type"].is_null(),
    }
}

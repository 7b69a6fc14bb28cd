//! The releases of a type. A field or variant with the same Rust name has the same meaning in all of them.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::leaves::Leaf;
use super::{Format, Meaning, Rng, SETUP, Sample};

structs! {
    Pay { leaf: Leaf, from: u32, to: u32, limit: Option<u32> }
    Reordered { leaf: Leaf, to: u32, from: u32, limit: Option<u32> }
    Inserted { leaf: Leaf, from: u32, #[serde(default)] via: u32, to: u32, limit: Option<u32> }
    Appended { leaf: Leaf, from: u32, to: u32, limit: Option<u32>, fee: Option<u8> }
    Removed { leaf: Leaf, from: u32, to: u32 }
    Shortened { leaf: Leaf }
    Replaced { leaf: Leaf, from: u32, to: u32, minimum: Option<u32> }
    Renamed { leaf: Leaf, from: u32, to: u32, #[serde(rename = "max")] limit: Option<u32> }
    RenamedWithAlias { leaf: Leaf, from: u32, to: u32, #[serde(rename = "max", alias = "limit")] limit: Option<u32> }
    Widened { leaf: Leaf, from: u32, to: u64, limit: Option<u32> }
    Signed { leaf: Leaf, from: u32, to: i32, limit: Option<u32> }
    Aliased { leaf: Leaf, #[serde(alias = "a", alias = "z")] from: u32, to: u32, #[serde(alias = "max")] limit: Option<u32> }
    AliasedReordered { #[serde(alias = "x")] leaf: Leaf, to: u32, from: u32, limit: Option<u32> }
    Skipping { leaf: Leaf, #[serde(skip)] cache: Local, from: u32, to: u32, limit: Option<u32> }
    With { leaf: Leaf, from: u32, #[serde(with = "as_text")] to: u32, limit: Option<u32> }
    Transparent { leaf: Leaf, from: Account, to: Account, limit: Option<u32> }
    #[serde(try_from = "Pay")]
    Converted { leaf: Leaf, from: u32, to: u32, limit: Option<u32> }
    Omitting { leaf: Leaf, from: u32, to: u32, #[serde(skip_serializing_if = "Option::is_none")] limit: Option<u32> }
    OmittingRenamed {
        leaf: Leaf, from: u32, to: u32,
        #[serde(rename = "max", skip_serializing_if = "Option::is_none")] limit: Option<u32>
    }
    OmittingWithoutDefault { #[serde(skip_serializing_if = "Vec::is_empty")] items: Vec<u8> }
    OmittingWithOtherDefault { #[serde(default = "some_limit", skip_serializing_if = "Option::is_none")] cap: Option<u32> }
    Patch { phone: Option<Option<u32>> }
    PatchWithIdiom {
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        mobile: Option<Option<u32>>
    }
    Flattened { id: Option<u32>, #[serde(flatten)] ends: Ends }
    FlattenedRenamed { #[serde(rename = "key")] id: Option<u32>, #[serde(flatten)] ends: Ends }
    Ends { source: u32, target: u32 }
    Grant { rank: Rank, leaf: Leaf }
    GrantInserted { rank: RankInserted, leaf: Leaf }
}

enums! {
    Rank { Viewer, Editor, Admin }
    RankInserted { Guest, Viewer, Editor, Admin }
    Role { Viewer, Editor { leaf: Leaf, level: u32 }, Admin }
    RoleAppended { Viewer, Editor { leaf: Leaf, level: u32 }, Admin, Owner }
    RoleInserted { Viewer, Guest, Editor { leaf: Leaf, level: u32 }, Admin }
    RoleReordered { Admin, Editor { leaf: Leaf, level: u32 }, Viewer }
    RoleRemoved { Viewer, Admin }
    RoleReplaced { Viewer, Editor { leaf: Leaf, level: u32 }, Banned }
    RoleRetyped { Viewer, Editor { leaf: Leaf, level: i32 }, Admin }
    RoleExtended { Viewer, Editor { leaf: Leaf, level: u32 }, Admin { level: u8 } }
    RoleWithAlias { #[serde(rename = "Reader", alias = "Viewer")] Viewer, Editor { leaf: Leaf, level: u32 }, Admin }
    RoleAliasedReordered { #[serde(alias = "Root")] Admin, Editor { leaf: Leaf, level: u32 }, Viewer }
    RoleSkipping { Viewer, #[serde(skip)] Local, Guest, Admin, Owner }
    #[serde(tag = "type")]
    Tagged { Viewer, Editor { level: u32 } }
    #[serde(tag = "type")]
    TaggedInserted { Guest, Viewer, Editor { since: Option<u32>, level: u32 } }
    #[serde(tag = "type")]
    TaggedRenamed { Viewer, Editor { #[serde(rename = "from")] since: Option<u32>, level: u32 } }
    #[serde(tag = "type")]
    TaggedWithAlias { Guest, Viewer, Editor { #[serde(rename = "from", alias = "since")] since: Option<u32>, level: u32 } }
    #[serde(tag = "type", content = "data")]
    Adjacent { Viewer, Editor { level: u32 } }
    #[serde(untagged)]
    Untagged { Range { start: u32, end: u32 }, Start { start: u32 } }
    #[serde(untagged)]
    Ambiguous { Low { low: u32 }, Span { low: u32, high: u32 } }
}

/// The formats that carry every value of a type.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Support {
    Both,
    Json,
    Neither,
}

pub(super) struct Release {
    pub(super) name: &'static str,
    pub(super) support: Support,
    /// The other releases whose values must arrive, in both formats and then only as JSON.
    senders: [&'static str; 2],
}

impl Release {
    pub(super) fn accepts(&self, writer: &Self, format: Format) -> bool {
        let lists = if format == Format::Json { &self.senders[..] } else { &self.senders[..1] };
        writer.name == self.name || lists.iter().any(|list| list.split(' ').any(|name| name == writer.name))
    }

    /// JSON has no names for a variant without a tag, so only the same release can tell them apart.
    pub(super) fn is_comparable(&self, other: &Self, format: Format) -> bool {
        let is_untagged = |release: &Self| matches!(release.name, "Untagged" | "Ambiguous");
        format == Format::Bincode || self.name == other.name || !(is_untagged(self) && is_untagged(other))
    }
}

macro_rules! releases {
    ($($name:ident: $support:ident $(, from $senders:literal)? $(, as JSON $json_senders:literal)?;)*) => {
        selectable! {
            /// A type that is encoded exactly like the release that the setup selects.
            Changed by release: $($name)*
        }

        pub(super) const RELEASES: &[Release] = &[$(Release {
            name: stringify!($name),
            support: Support::$support,
            senders: [concat!($($senders)?), concat!($($json_senders)?)],
        }),*];
    };
}

releases! {
    Pay: Both, from "Widened Aliased Skipping Transparent Converted", as JSON "Reordered Inserted Appended Removed Omitting";
    Reordered: Both, as JSON "Pay";
    Inserted: Both, as JSON "Pay Omitting";
    Appended: Both, as JSON "Pay";
    Removed: Both, as JSON "Pay";
    Shortened: Both, as JSON "Pay";
    Replaced: Both;
    Renamed: Both, from "RenamedWithAlias";
    RenamedWithAlias: Both, from "Pay Renamed Aliased";
    Widened: Both, from "Pay";
    Signed: Both;
    Aliased: Both, from "Pay Renamed RenamedWithAlias";
    AliasedReordered: Both, from "Reordered";
    Skipping: Both, from "Pay";
    With: Both;
    Transparent: Both, from "Pay";
    Converted: Both, from "Pay";
    Omitting: Json, as JSON "Pay Appended Inserted";
    OmittingRenamed: Json;
    OmittingWithoutDefault: Neither;
    OmittingWithOtherDefault: Neither;
    Patch: Neither;
    PatchWithIdiom: Json;
    Flattened: Json;
    FlattenedRenamed: Json;
    Grant: Both;
    GrantInserted: Both, as JSON "Grant";
    Role: Both;
    RoleAppended: Both, from "Role";
    RoleInserted: Both, as JSON "Role";
    RoleReordered: Both, as JSON "Role";
    RoleRemoved: Both;
    RoleReplaced: Both;
    RoleRetyped: Both;
    RoleExtended: Both;
    RoleWithAlias: Both, from "Role";
    RoleAliasedReordered: Both, from "RoleReordered";
    RoleSkipping: Neither;
    Tagged: Json;
    TaggedInserted: Json, as JSON "Tagged";
    TaggedRenamed: Json, as JSON "Tagged";
    TaggedWithAlias: Json, as JSON "Tagged TaggedInserted TaggedRenamed";
    Adjacent: Json;
    Untagged: Json;
    Ambiguous: Neither;
}

/// A field that does not travel.
#[derive(Default)]
struct Local;

impl Sample for Local {
    fn sample(_: &mut Rng) -> Self {
        Self
    }

    fn explain(&self, _: &str, _: &mut Meaning) {}
}

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Account {
    number: u32,
}

impl Sample for Account {
    fn sample(rng: &mut Rng) -> Self {
        Self { number: u32::sample(rng) }
    }

    fn explain(&self, path: &str, meaning: &mut Meaning) {
        self.number.explain(path, meaning);
    }
}

impl TryFrom<Pay> for Converted {
    type Error = &'static str;

    fn try_from(Pay { leaf, from, to, limit }: Pay) -> Result<Self, Self::Error> {
        if to < 4 { Ok(Self { leaf, from, to, limit }) } else { Err("no such account") }
    }
}

mod as_text {
    use serde::de::Error;

    use super::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(number: &u32, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(number)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

fn some_limit() -> Option<u32> {
    Some(100)
}

fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<u32>>, D::Error> {
    Deserialize::deserialize(deserializer).map(Some)
}

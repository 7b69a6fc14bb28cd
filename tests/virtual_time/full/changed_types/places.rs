//! The places that a changed type can have in a message.

use std::collections::BTreeMap;

use actix::Message;
use actix_memberlist::PeerMessage;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::leaves::{Leaf, Sku};
use super::releases::Changed;
use super::{Meaning, Rng, SETUP, Sample};

structs! {
    Field { leaf: Leaf, changed: Changed, last: u8 }
    Optional { first: Option<Leaf>, changed: Option<Changed> }
    Elements { changed: Vec<Changed>, rest: Vec<u8> }
    Tree { children: Option<Child>, changed: Changed }
}

enums! {
    Variant { First { leaf: Leaf }, Empty, Last { leaf: Leaf, changed: Changed } }
}

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Child(Box<Tree>);

impl Sample for Child {
    fn sample(rng: &mut Rng) -> Self {
        Self(Tree::sample(rng).into())
    }

    fn explain(&self, path: &str, meaning: &mut Meaning) {
        self.0.explain(path, meaning);
    }
}

/// A map whose keys reject every sample.
#[derive(Serialize, Deserialize)]
pub(super) struct Values(BTreeMap<Sku, Changed>);

impl Sample for Values {
    fn sample(rng: &mut Rng) -> Self {
        Self(BTreeMap::from([("SKU-1".to_owned().try_into().unwrap(), Changed::sample(rng))]))
    }

    fn explain(&self, path: &str, meaning: &mut Meaning) {
        for (key, value) in &self.0 {
            value.explain(&format!("{path}[{key:?}]"), meaning);
        }
    }
}

/// A tuple in which the tracer must get past a validated element.
#[derive(Serialize, Deserialize)]
pub(super) struct Tuple(time::Date, Option<Leaf>, Changed);

impl Sample for Tuple {
    fn sample(rng: &mut Rng) -> Self {
        Self(time::Date::MIN, Sample::sample(rng), Sample::sample(rng))
    }

    fn explain(&self, path: &str, meaning: &mut Meaning) {
        self.1.explain(&format!("{path}.1"), meaning);
        self.2.explain(&format!("{path}.2"), meaning);
    }
}

selectable! {
    /// A message that is encoded exactly like the place that the setup selects.
    #[derive(Message, PeerMessage)]
    #[rtype(result = "()")]
    Placed by place: Changed Field Optional Elements Tree Variant Values Tuple
}

pub(super) const PLACES: &[&str] = Placed::NAMES;

//! The address of an actor, in the form in which it travels.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;
use std::sync::Arc;

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::membership::member::check_name;
use memberlist_protocol::wire::handler_name::ADDRESS_NUMBERS;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The address of an actor that handles messages of type `M`. Unlike a `Recipient`, an address can be a field of a
/// message, of a shared value or of a kept state.
///
/// Create an address with [`Cluster::expose`](crate::Cluster::expose), and use it on any node with
/// [`Cluster::resolve`](crate::Cluster::resolve). An address does not keep its actor running.
///
/// An address is serialized as one string, which contains 56 random bits. Any member that has the string can send to
/// the actor, so `Debug` shows only the node, and the log never shows the string. Every string can be deserialized, and
/// a changed or invented address behaves like an address that has ended.
#[doc(alias = "ActorRef", alias = "pid")]
pub struct Address<M> {
    /// Has the form `<handler number>.<node instance>@<node name>`. Both numbers have 16 hexadecimal digits.
    text: Arc<str>,
    message: PhantomData<fn(M)>,
}

impl<M> Address<M> {
    pub(crate) fn new(node: &NodeId, number: u64) -> Self {
        Self::from_text(format!("{number:016x}.{:016x}@{}", node.run(), node.name()))
    }

    fn from_text(text: String) -> Self {
        Self { text: text.into(), message: PhantomData }
    }

    /// Returns the node and the handler number, or `None` if the address is malformed.
    pub(crate) fn parse(&self) -> Option<(NodeId, u64)> {
        let (number, node) = self.text.split_once('.')?;
        let (instance, name) = node.split_once('@')?;
        check_name(name).ok()?;

        let number = parse_hex(number)?;
        // An address must not reach served or registered handlers, whose numbers are easy to guess.
        if !ADDRESS_NUMBERS.contains(&number) {
            return None;
        }

        let instance = parse_hex(instance)?;
        Some((NodeId::new(name, instance), number))
    }
}

/// Accepts only one spelling of each number, because addresses are compared as strings.
fn parse_hex(text: &str) -> Option<u64> {
    let is_canonical =
        text.len() == 16 && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    if !is_canonical {
        return None;
    }
    u64::from_str_radix(text, 16).ok()
}

impl<M> Serialize for Address<M> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

impl<'de, M> Deserialize<'de> for Address<M> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // A strict parser would reject the samples of the schema tracer, which would leave later fields unchecked.
        String::deserialize(deserializer).map(Self::from_text)
    }
}

impl<M> fmt::Debug for Address<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.parse() {
            Some((node, _)) => write!(f, "Address({node})"),
            None => f.write_str("Address(malformed)"),
        }
    }
}

// The following traits are not derived, because the derive macros would require `M` to implement them too.

impl<M> Clone for Address<M> {
    fn clone(&self) -> Self {
        Self { text: self.text.clone(), message: PhantomData }
    }
}

impl<M> PartialEq for Address<M> {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl<M> Eq for Address<M> {}

impl<M> PartialOrd for Address<M> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<M> Ord for Address<M> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.text.cmp(&other.text)
    }
}

impl<M> Hash for Address<M> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_keeps_its_format_and_allows_separators_in_the_name() {
        let node = NodeId::new("web.1@zürich", 0xf00);
        let address = Address::<()>::new(&node, ADDRESS_NUMBERS.start + 7);
        assert_eq!(&*address.text, "ad00000000000007.0000000000000f00@web.1@zürich");
        assert_eq!(address.parse(), Some((node, ADDRESS_NUMBERS.start + 7)));
    }

    #[test]
    fn only_the_reserved_numbers_are_addresses() {
        let std::ops::Range { start, end } = ADDRESS_NUMBERS;
        let is_valid = |number| Address::<()>::new(&NodeId::new("a", 1), number).parse().is_some();
        assert_eq!([start - 1, start, end - 1, end].map(is_valid), [false, true, true, false]);
    }
}

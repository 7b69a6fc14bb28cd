//! The evidence that a session's login came after a [rule](super::rules). Times are microseconds since 1970.

use std::collections::BTreeMap;

use actix_memberlist::internal::{decode_value, encode_value};
use data_encoding::BASE64_NOPAD;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::options::MAX_CLOCK_SKEW;
use super::state::{State, pointer_to, value_at};

const SECOND: u64 = 1_000_000;

/// The limits on the fields whose times are recorded. Any other field counts as being as old as the session.
const MAX_FIELDS: usize = 16;
const MAX_POINTER_LEN: usize = 128;

/// The maximum number of exemptions. A login needs one for each replica that has ended its user's sessions in the last
/// hour.
const MAX_EXEMPTIONS: usize = 256;

/// Identifies one call of `end_where`. Repeated calls on one replica have the same ID and increasing times.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct RuleVersion {
    pub(super) id: u64,
    pub(super) time: u64,
}

/// An exemption from no rule, which marks the stamps that a version after 0.1.5 has begun. Version 0.1.5 preserves it.
pub(super) const AFTER_0_1_5: RuleVersion = RuleVersion { id: 0, time: 0 };

/// Each change and each renewal of a session inherits its stamp.
#[derive(Serialize, Deserialize)]
pub(super) struct Stamp {
    /// When the session got its first state, in seconds since 1970.
    began: u64,
    /// The fields that got their value later, by JSON pointer, with the seconds since `began`.
    fields: BTreeMap<String, u64>,
    /// The rules that a replica knew when the request began that gave their field the matching value, oldest first.
    exemptions: Vec<RuleVersion>,
}

impl Stamp {
    pub(super) fn new(now: u64) -> Self {
        Self { began: now / SECOND, fields: BTreeMap::new(), exemptions: Vec::new() }
    }

    /// A record holds its stamp as text, which a read decodes only if a rule matches.
    pub(super) fn decode(text: &str) -> Option<Self> {
        decode_value(&BASE64_NOPAD.decode(text.as_bytes()).ok()?).ok()
    }

    pub(super) fn encode(&self) -> Option<String> {
        let mut text = None;
        encode_value(self, &mut |bytes| text = Some(BASE64_NOPAD.encode(bytes))).ok()?;
        text
    }

    /// Returns whether the field at `pointer` certainly got its value after a rule.
    pub(super) fn is_exempt(&self, pointer: &str, rule: RuleVersion) -> bool {
        self.time_of(pointer) > rule.time.saturating_add(MAX_CLOCK_SKEW)
            || self.exemptions.iter().any(|known| known.id == rule.id && known.time >= rule.time)
    }

    /// Returns whether version 0.1.5 has begun the stamp, and the clocks put the field at `pointer` after a rule.
    pub(super) fn is_later_login_on_0_1_5(&self, pointer: &str, rule: RuleVersion) -> bool {
        !self.exemptions.contains(&AFTER_0_1_5) && self.time_of(pointer) / SECOND >= rule.time / SECOND
    }

    /// Returns the earliest time at which the field at `pointer` can have got its value.
    fn time_of(&self, pointer: &str) -> u64 {
        let is_within = |parent: &str| {
            pointer.strip_prefix(parent).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let delays = self.fields.iter().filter(|(field, _)| is_within(field)).map(|(_, delay)| *delay);
        self.began.saturating_add(delays.max().unwrap_or(0)).saturating_mul(SECOND)
    }

    pub(super) fn exempt(&mut self, rule: RuleVersion) {
        self.exemptions.retain(|known| known.id != rule.id);
        if self.exemptions.len() >= MAX_EXEMPTIONS {
            self.exemptions.remove(0);
        }
        self.exemptions.push(rule);
    }

    pub(super) fn record_changes(&mut self, old: &State, new: &State, now: u64) {
        self.fields.retain(|pointer, _| value_at(new, pointer).is_some());
        let delay = (now / SECOND).saturating_sub(self.began);
        if delay > 0 {
            self.record_changes_within("", old, new, delay);
        }
    }

    fn record_changes_within(&mut self, parent: &str, old: &State, new: &State, delay: u64) {
        for (name, value) in new.iter().filter(|(name, value)| old.get(*name) != Some(value)) {
            let pointer = pointer_to(parent, name);
            match (old.get(name), value) {
                _ if pointer.len() > MAX_POINTER_LEN => {}
                (Some(Value::Object(old)), Value::Object(new)) => {
                    self.record_changes_within(&pointer, old, new, delay);
                }
                // A rule may name an element that has not changed.
                (Some(Value::Array(_) | Value::Object(_)), _) => {}
                _ if self.fields.len() >= MAX_FIELDS && !self.fields.contains_key(&pointer) => {}
                _ => _ = self.fields.insert(pointer, delay),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const RULE: RuleVersion = RuleVersion { id: 0, time: 100 * SECOND };
    const LATE: u64 = RULE.time + MAX_CLOCK_SKEW + SECOND;

    fn changed(old: Value, new: Value, now: u64) -> Stamp {
        let mut stamp = Stamp::new(SECOND);
        stamp.record_changes(old.as_object().unwrap(), new.as_object().unwrap(), now);
        Stamp::decode(&stamp.encode().unwrap()).unwrap()
    }

    #[test]
    fn a_value_is_exempt_from_over_an_hour_after_the_rule() {
        let login = |now| changed(json!({}), json!({ "auth": { "id": 7 } }), now);
        assert!(login(LATE).is_exempt("/auth/id", RULE));
        assert!(!login(LATE - SECOND).is_exempt("/auth/id", RULE));
    }

    #[test]
    fn a_change_beside_a_value_does_not_exempt_it() {
        let old = json!({ "auth": { "id": 7 }, "ids": [7] });
        let stamp = changed(old, json!({ "auth": { "id": 7, "i": 1 }, "ids": [7, 8] }), LATE);
        let exempt = ["/auth/i", "/auth/id", "/ids/0"].map(|pointer| stamp.is_exempt(pointer, RULE));
        assert_eq!(exempt, [true, false, false]);
    }

    #[test]
    fn a_stamp_is_bounded() {
        let name = |len: usize| "x".repeat(len);
        let long = json!({ name(MAX_POINTER_LEN - 1): 1, name(MAX_POINTER_LEN): 1 });
        assert_eq!(changed(json!({}), long, LATE).fields.len(), 1);

        let mut stamp = changed(json!({}), (0..=MAX_FIELDS).map(|len| (name(len), 1)).collect(), LATE);
        assert_eq!(stamp.fields.len(), MAX_FIELDS);

        (0..MAX_EXEMPTIONS as u64).for_each(|id| stamp.exempt(RuleVersion { id, ..RULE }));
        assert!(stamp.is_exempt("/user", RULE));
        stamp.exempt(RuleVersion { id: u64::MAX, ..RULE });
        assert!(!stamp.is_exempt("/user", RULE));
    }
}

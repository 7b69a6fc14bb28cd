//! The evidence that a session's login came after a call of `end_where` or `end_all`. Times are microseconds
//! since 1970, unless a comment says otherwise.
//!
//! Such a call leaves a [rule](super::rules), which ends every session that has a certain value in a certain
//! field. A session is *exempt* from the rule if its [`Stamp`] shows one of two things:
//!
//! - The field got its value so long after the rule that clock skew cannot explain the difference.
//! - The replica already knew the rule when the login began. The stamp then lists the rule as an *exemption*.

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

/// A marker among the exemptions, which shows that a version after 0.1.5 has created the stamp. It matches no rule.
pub(super) const AFTER_0_1_5: RuleVersion = RuleVersion { id: 0, time: 0 };

/// Each change and each renewal of a session inherits its stamp.
#[derive(Serialize, Deserialize)]
pub(super) struct Stamp {
    /// When the session got its first state, in seconds since 1970.
    began: u64,
    /// The fields that got their value later, by JSON pointer, with the seconds since `began`.
    fields: BTreeMap<String, u64>,
    /// The matching rules that the replica already knew when the login began, oldest first.
    exemptions: Vec<RuleVersion>,
}

impl Stamp {
    pub(super) fn new(now: u64) -> Self {
        Self { began: now / SECOND, fields: BTreeMap::new(), exemptions: Vec::new() }
    }

    /// A record holds its stamp as text, which a read decodes only if a rule matches.
    pub(super) fn decode(text: &str) -> Option<Self> {
        let bytes = BASE64_NOPAD.decode(text.as_bytes()).ok()?;
        decode_value(&bytes).ok()
    }

    pub(super) fn encode(&self) -> Option<String> {
        let mut text = None;
        let mut store_as_text = |bytes: &[u8]| text = Some(BASE64_NOPAD.encode(bytes));
        encode_value::<Self>(self, &mut store_as_text).ok()?;
        text
    }

    /// Returns whether the field at `pointer` certainly got its value after a rule.
    pub(super) fn is_exempt(&self, pointer: &str, rule: RuleVersion) -> bool {
        let is_later_on_any_clock = self.time_of(pointer) > rule.time.saturating_add(MAX_CLOCK_SKEW);
        is_later_on_any_clock
            || self.exemptions.iter().any(|exemption| exemption.id == rule.id && exemption.time >= rule.time)
    }

    /// Returns whether version 0.1.5 has created the stamp, and the field at `pointer` got its value no earlier
    /// than a rule, if the clocks are right.
    pub(super) fn is_later_login_on_0_1_5(&self, pointer: &str, rule: RuleVersion) -> bool {
        let is_from_0_1_5 = !self.exemptions.contains(&AFTER_0_1_5);
        is_from_0_1_5 && self.time_of(pointer) / SECOND >= rule.time / SECOND
    }

    /// Returns the earliest time at which the field at `pointer` can have got its value.
    fn time_of(&self, pointer: &str) -> u64 {
        let enclosing_fields = self.fields.iter().filter(|(field, _)| is_within(pointer, field));
        let latest_delay = enclosing_fields.map(|(_, delay)| *delay).max().unwrap_or(0);
        self.began.saturating_add(latest_delay).saturating_mul(SECOND)
    }

    /// Adds an exemption, which replaces that for an earlier version of the rule.
    pub(super) fn exempt(&mut self, rule: RuleVersion) {
        self.exemptions.retain(|exemption| exemption.id != rule.id);
        if self.exemptions.len() >= MAX_EXEMPTIONS {
            self.exemptions.remove(0);
        }
        self.exemptions.push(rule);
    }

    /// Records `now` as the time of each field that differs between two states, and forgets the removed fields.
    /// A change in the session's first second needs no entry, because `began` is the default time.
    pub(super) fn record_changes(&mut self, old: &State, new: &State, now: u64) {
        self.fields.retain(|pointer, _| value_at(new, pointer).is_some());

        let delay = (now / SECOND).saturating_sub(self.began);
        if delay > 0 {
            self.record_changes_within("", old, new, delay);
        }
    }

    /// Compares two versions of the object at the JSON pointer `parent`.
    fn record_changes_within(&mut self, parent: &str, old: &State, new: &State, delay: u64) {
        for (name, new_value) in new {
            let old_value = old.get(name);
            if old_value == Some(new_value) {
                continue;
            }
            let pointer = pointer_to(parent, name);
            if pointer.len() > MAX_POINTER_LEN {
                continue;
            }

            match (old_value, new_value) {
                (Some(Value::Object(old_object)), Value::Object(new_object)) => {
                    self.record_changes_within(&pointer, old_object, new_object, delay);
                }
                // The field keeps its time, because a rule may name an element that has not changed.
                (Some(Value::Array(_) | Value::Object(_)), _) => {}
                _ => self.record_change(pointer, delay),
            }
        }
    }

    fn record_change(&mut self, pointer: String, delay: u64) {
        let has_room = self.fields.len() < MAX_FIELDS || self.fields.contains_key(&pointer);
        if has_room {
            self.fields.insert(pointer, delay);
        }
    }
}

/// Returns whether a JSON pointer names the field `parent`, or a field within it.
fn is_within(pointer: &str, parent: &str) -> bool {
    pointer.strip_prefix(parent).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const RULE: RuleVersion = RuleVersion { id: 0, time: 100 * SECOND };
    const LATE: u64 = RULE.time + MAX_CLOCK_SKEW + SECOND;

    /// Returns the stamp of a session whose state changes at `now`, after a round trip through its encoding.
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
    fn a_stamp_ignores_a_field_with_a_long_pointer() {
        let name = |len: usize| "x".repeat(len);
        let state = json!({ name(MAX_POINTER_LEN - 1): 1, name(MAX_POINTER_LEN): 1 });
        assert_eq!(changed(json!({}), state, LATE).fields.len(), 1);
    }

    #[test]
    fn a_stamp_has_a_bounded_number_of_fields() {
        let state = (0..=MAX_FIELDS).map(|len| ("x".repeat(len), 1)).collect();
        assert_eq!(changed(json!({}), state, LATE).fields.len(), MAX_FIELDS);
    }

    #[test]
    fn a_full_stamp_forgets_its_oldest_exemption() {
        let mut stamp = Stamp::new(SECOND);
        for id in 0..MAX_EXEMPTIONS as u64 {
            stamp.exempt(RuleVersion { id, ..RULE });
        }
        assert!(stamp.is_exempt("/user", RULE));

        stamp.exempt(RuleVersion { id: u64::MAX, ..RULE });
        assert!(!stamp.is_exempt("/user", RULE));
    }
}

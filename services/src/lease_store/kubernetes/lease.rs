//! How a Kubernetes Lease object stores a version number and a value in its annotations.
//!
//! A Lease's number starts at 100 times its creation time in Unix seconds, and grows by at most 50 per
//! second. A Lease that replaces a deleted Lease therefore starts above all earlier numbers, although no
//! record of the earlier numbers is left.

use std::time::Duration;

use data_encoding::BASE64;
use jiff::Timestamp;
use serde_json::{Value, json};

// The keys of the annotations.
const NAME: &str = "actix-memberlist/name";
const NUMBER: &str = "actix-memberlist/number";
const VALUE: &str = "actix-memberlist/value";

/// At this rate, version numbers fit in a fencing token until the year 2666.
const NUMBERS_PER_SECOND: u64 = 100;

/// The delay between the read and the write of a compare-and-swap. Each successful write has read its
/// predecessor, so this delay limits the write rate of all hosts together, to half of [`NUMBERS_PER_SECOND`].
pub(super) const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(2 * 1000 / NUMBERS_PER_SECOND);

/// The maximum size of a value, in bytes. Kubernetes limits an object's annotations to 256 KiB.
const MAX_VALUE_BYTES: usize = 128 * 1024;

/// The contents of a Lease at one `resourceVersion`.
pub(super) struct Lease {
    pub(super) number: u64,
    pub(super) value: Vec<u8>,
    resource_version: String,
}

/// Returns the object that creates an empty Lease.
pub(super) fn manifest(lease_name: &str) -> Value {
    json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": { "name": lease_name } })
}

impl Lease {
    pub(super) fn parse(object: &Value) -> Result<Self, String> {
        let metadata = &object["metadata"];
        let resource_version = match metadata["resourceVersion"].as_str() {
            // An empty version would make the write unconditional.
            None | Some("") => return Err("it has no resourceVersion".into()),
            Some(version) => version.to_owned(),
        };
        let created = creation_time(metadata).ok_or("it has no valid creationTimestamp")?;

        let number_text = metadata["annotations"][NUMBER].as_str();
        let value_base64 = metadata["annotations"][VALUE].as_str();
        let stored_number: u64 = match number_text {
            Some(text) => text.parse().map_err(|_| format!("the annotation {NUMBER} is not a number"))?,
            None if value_base64.is_some() => return Err(format!("the annotation {NUMBER} was removed")),
            None => 0,
        };
        let value = BASE64
            .decode(value_base64.unwrap_or_default().as_bytes())
            .map_err(|_| format!("the annotation {VALUE} is not base64"))?;

        // A Lease that was created from a backup has an old number, but a new creation time.
        let number = stored_number.max(created * NUMBERS_PER_SECOND);
        Ok(Self { number, value, resource_version })
    }

    /// Returns a merge patch that stores `value` under the next number. The API server rejects the patch if
    /// the Lease has changed since it was read.
    pub(super) fn patch_for(&self, name: &str, value: &[u8]) -> Result<Value, String> {
        let size = value.len();
        if size > MAX_VALUE_BYTES {
            return Err(format!("the value of {name:?} is too large: {size} bytes (max {MAX_VALUE_BYTES})"));
        }
        let Some(number) = self.number.checked_add(1) else {
            return Err(format!("the number of {name:?} is too high"));
        };

        let annotations = json!({ NAME: name, NUMBER: number.to_string(), VALUE: BASE64.encode(value) });
        Ok(json!({ "metadata": { "resourceVersion": self.resource_version, "annotations": annotations } }))
    }
}

/// Returns the creation time of an object, in Unix seconds.
fn creation_time(metadata: &Value) -> Option<u64> {
    let timestamp: Timestamp = metadata["creationTimestamp"].as_str()?.parse().ok()?;
    u64::try_from(timestamp.as_second()).ok()
}

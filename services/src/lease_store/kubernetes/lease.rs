//! How a Lease object stores a version number and a value.
//!
//! A Lease's number starts at 100 times its creation time in Unix seconds, and grows by at most 50 per
//! second. A Lease that replaces a deleted Lease therefore starts above all earlier numbers, although no
//! record of the earlier numbers is left.

use std::time::Duration;

use data_encoding::BASE64;
use jiff::Timestamp;
use serde_json::{Value, json};

const NAME: &str = "actix-memberlist/name";
const NUMBER: &str = "actix-memberlist/number";
const VALUE: &str = "actix-memberlist/value";

/// At this rate, version numbers fit in a fencing token until the year 2666.
const NUMBERS_PER_SECOND: u64 = 100;

/// The delay between the read and the write of a compare-and-swap. Each successful write has read its
/// predecessor, so this delay limits the write rate of all hosts together.
pub(super) const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(2 * 1000 / NUMBERS_PER_SECOND);

/// The maximum size of a value, in bytes. Kubernetes limits an object's annotations to 256 KiB.
const MAX_VALUE: usize = 128 * 1024;

/// The contents of a Lease at one `resourceVersion`.
pub(super) struct Lease {
    pub(super) number: u64,
    pub(super) value: Vec<u8>,
    resource_version: String,
}

/// Returns the object that creates a Lease.
pub(super) fn empty(lease: &str) -> Value {
    json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": { "name": lease } })
}

impl Lease {
    pub(super) fn parse(object: &Value) -> Result<Self, String> {
        let metadata = &object["metadata"];
        // An empty version would make the write unconditional.
        let resource_version = metadata["resourceVersion"].as_str().filter(|version| !version.is_empty());
        let resource_version = resource_version.ok_or("it has no resourceVersion")?.to_owned();
        let first_number = metadata["creationTimestamp"]
            .as_str()
            .and_then(|time| u64::try_from(time.parse::<Timestamp>().ok()?.as_second()).ok())
            .ok_or("it has no valid creationTimestamp")?
            * NUMBERS_PER_SECOND;
        let annotation = |key: &str| metadata["annotations"][key].as_str();
        let number: u64 = match (annotation(NUMBER), annotation(VALUE)) {
            (None, None) => 0,
            (None, Some(_)) => return Err(format!("the annotation {NUMBER} was removed")),
            (Some(text), _) => {
                text.parse().map_err(|_| format!("the annotation {NUMBER} is not a number"))?
            }
        };
        let value = BASE64
            .decode(annotation(VALUE).unwrap_or_default().as_bytes())
            .map_err(|_| format!("the annotation {VALUE} is not base64"))?;
        // A Lease that was created from a backup has an old number, but a new creation time.
        Ok(Self { number: number.max(first_number), value, resource_version })
    }

    /// Returns a merge patch that stores `value` under the next number. The API server rejects the patch if
    /// the Lease has changed since it was read.
    pub(super) fn next(&self, name: &str, value: &[u8]) -> Result<Value, String> {
        if value.len() > MAX_VALUE {
            return Err(format!(
                "the value of {name:?} is too large: {} bytes (max {MAX_VALUE})",
                value.len()
            ));
        }
        let number =
            self.number.checked_add(1).ok_or_else(|| format!("the number of {name:?} is too high"))?;
        let annotations = json!({ NAME: name, NUMBER: number.to_string(), VALUE: BASE64.encode(value) });
        Ok(json!({ "metadata": { "resourceVersion": self.resource_version, "annotations": annotations } }))
    }
}

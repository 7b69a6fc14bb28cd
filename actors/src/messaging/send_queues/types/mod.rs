//! Type checks for the messages on a connection. The sender describes a type's schema before the first
//! message of that type. The receiver refuses messages that its handler would misread.
//!
//! ```text
//!   SentTypes ──► schema of bank::Pay, for "pay/1" ──► ReceivedTypes ◄── type that is served there
//!             ◄── schema of what is served there   ◄──┘ if they differ
//! ```

mod received;
mod sent;

pub(crate) use self::received::{Arrival, LoggedMismatches, ReceivedTypes};
pub(crate) use self::sent::SentTypes;

/// Maximum number of schemas that may be sent on one connection. A message type is counted once for each
/// handler that it is sent to. Once this limit or [`MAX_SCHEMA_BYTES`] is reached, messages of new types are sent
/// without a schema, and the peer refuses them.
const MAX_SCHEMAS: usize = 4096;

/// Maximum total size of the distinct schemas on one connection. That is 512 schemas of the largest size.
const MAX_SCHEMA_BYTES: usize = 4 << 20;

/// The same limit in 0.1.7, which closes a connection that exceeds it.
const MAX_BASELINE_SCHEMA_BYTES: usize = 256 << 10;

/// After this many schemas, all further numbered handlers of a KIND share the entry of the handler [`OTHER_HANDLERS`].
const MAX_SEPARATE_HANDLERS: usize = MAX_SCHEMAS * 3 / 4;

/// The handler number that stands for all numbered handlers without a schema of their own. Addresses always use this
/// number, because they are often short-lived.
const OTHER_HANDLERS: u64 = u64::MAX;

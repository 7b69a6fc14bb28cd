//! Uploads, which consist of a message (the *head*) and a streamed body of any length.
//!
//! Each upload has a dedicated connection, and the TCP window provides backpressure. A handler that reads
//! slowly slows down only its own sender.
//!
//! ```text
//!   sender:    address, KIND, head | schema | piece | piece | .. | empty frame (end)
//!   receiver:                           receipt |                response, at any time
//! ```
//!
//! The receiver sends empty frames as keepalives, so an upload can wait for its handler or its source for any time. The
//! sender has no keepalive, because its empty frame ends the body.

use std::time::Duration;

use crate::metrics::DropReason;
use crate::runtime::{Core, LogLine, log};

mod pace;
mod receiving;
mod sending;

pub(crate) use receiving::serve;
pub(crate) use sending::send;

/// A flag bit in the byte that stores the length of the message KIND. It is always set, and announces the next
/// frame, whose schema describes the upload's head message and the handler's result type.
const HAS_SCHEMA: u8 = 0x80;

/// The time after which the sender gives up a connection that neither accepts nor delivers any data.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Counts and logs an upload that is refused because the node has too many uploads.
pub(crate) fn report_too_many(core: &Core) {
    core.counters.count_drop(DropReason::TooManyStreams);
    let max = core.config.max_streams;
    log!(
        core,
        LogLine::TooManyStreams,
        warn,
        max,
        "upload refused: the number of uploads has reached max_streams"
    );
}

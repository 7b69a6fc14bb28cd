//! The handlers for user messages.
//!
//! Each handler has a queue, which is filled as messages arrive. A task called the pump moves the messages from the
//! queues of an actor's handlers into the actor's mailbox. The files follow a message in one direction:
//!
//! ```text
//!   incoming ─► table ─► route ─► queue ─► feed ─► window ─► places ─► target: the mailbox
//!                          │        │       ▲ │
//!                          │      load   pump └─► results ─► response, if it was a request
//!                          │        │
//!        receipt ◄─────────┘        └─► backpressure ─► pause of the senders
//! ```
//!
//! The Delegates actor adds handlers to the handler table. The table is stored outside that actor, so the
//! queues survive a restart of Delegates. The only application code that this module runs is the trace hook,
//! serde implementations, and the messages' `Drop` implementations. Panics in that code are caught.

mod backpressure;
mod blocked;
mod calls;
mod context;
mod deadline;
mod feed;
mod gate;
mod incoming;
mod label;
mod load;
mod local;
mod overload;
mod owner;
mod places;
mod progress;
mod pump;
mod pumps;
mod queue;
mod registration;
mod remote_types;
mod request_policy;
mod results;
pub(crate) mod route;
mod table;
mod target;
mod ticker;
mod uploads;
mod wakeups;
mod window;
mod woken;

pub(crate) use self::backpressure::PausedKinds;
pub use self::calls::{Batch, Call, CallResponder};
pub(crate) use self::deadline::Deadline;
pub use self::gate::FlowGate;
pub(crate) use self::incoming::{IncomingMessage, Payload};
pub(crate) use self::local::Handlers;
pub(crate) use self::owner::HandlerOwner;
pub(crate) use self::registration::HandlerRegistration;
pub(crate) use self::remote_types::UnlinkedMessage;
pub(crate) use self::route::{Forward, report_unreadable};
pub(crate) use self::table::{FoundHandler, HandlerTable};
pub(crate) use self::target::FunctionEntry;
pub(crate) use self::uploads::StartedUpload;
pub(crate) use self::woken::without_arbiter;

#[cfg(test)]
pub(super) mod tests;

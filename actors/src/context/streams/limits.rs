//! Limits on the number of open streams. Each category of stream has its own limit, so that no category can
//! starve another.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::Waker;

use memberlist_protocol::config::Config;

use crate::context::streams::sources::StreamSources;

/// Maximum number of accepted packet streams. This is twice as many as a node may dial, because some nodes
/// are dialled more often than others.
const MAX_PACKET_STREAMS: usize = 512;

/// The category of a stream. Each category has its own limit on open streams. As a result, heavy user traffic
/// cannot prevent other nodes from joining through this node. Likewise, inbound streams cannot prevent this
/// node from joining a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamUse {
    /// A stream that this node opens, such as a ping or push/pull. These streams may use all of
    /// `max_streams`.
    Own,
    /// A stream that a peer has dialled. These streams may use at most half of `max_streams`.
    Served,
    /// A link from a peer. Links have a separate limit, `max_links`.
    Linked,
    /// A packet stream that a peer has dialled. These streams have a separate limit, [`MAX_PACKET_STREAMS`].
    Packets,
    /// An upload in either direction. Uploads have a separate limit of the size of `max_streams`.
    Upload,
}

/// The number of variants of [`StreamUse`].
const CATEGORY_COUNT: usize = 5;

/// Counts the open streams in each category, and enforces the limits on them.
pub(crate) struct StreamLimits {
    /// The number of open streams, indexed by [`StreamUse`].
    counts: [Cell<usize>; CATEGORY_COUNT],
    max_streams: usize,
    max_links: usize,
    /// Whether the limit on served streams has been reached, so that further streams must wait.
    pub(crate) crowded: Cell<bool>,
    /// Wakes the Transport actor when a stream ends, so that it can accept a waiting stream.
    pub(crate) waker: RefCell<Option<Waker>>,
    /// The accepted streams, by source address.
    pub(crate) sources: RefCell<StreamSources>,
}

impl StreamLimits {
    /// Creates the limits. `source_memory` is the memory budget for the streams from one address, in KiB.
    pub(crate) fn new(config: &Config, source_memory: usize) -> Rc<Self> {
        let sources = StreamSources::new(config.max_streams_per_source, config.max_streams, source_memory);
        Rc::new(Self {
            counts: Default::default(),
            max_streams: config.max_streams,
            max_links: config.max_links,
            crowded: Cell::default(),
            waker: RefCell::default(),
            sources: RefCell::new(sources),
        })
    }

    /// Returns the number of open streams that count against `max_streams`.
    pub(crate) fn all(&self) -> usize {
        self.count(StreamUse::Own) + self.count(StreamUse::Served)
    }

    pub(crate) fn uploads(&self) -> usize {
        self.count(StreamUse::Upload)
    }

    fn count(&self, category: StreamUse) -> usize {
        self.counts[category as usize].get()
    }

    /// Returns whether any streams are waiting to be served. Streams wait if the overall stream limit has
    /// been reached. They also wait if the address `from` has reached its own limit.
    pub(crate) fn is_crowded(&self, from: SocketAddr) -> bool {
        self.crowded.get() || self.sources.borrow().is_crowded(from)
    }

    /// Returns whether the limits allow another stream in `category`. `reserved` is the number of streams that
    /// are not open yet but for which capacity is already reserved.
    pub(crate) fn has_room(&self, category: StreamUse, reserved: usize) -> bool {
        let shares_max_streams = matches!(category, StreamUse::Own | StreamUse::Served);
        if shares_max_streams && self.all() + reserved >= self.max_streams {
            return false;
        }

        let category_limit = match category {
            StreamUse::Own | StreamUse::Upload => self.max_streams,
            StreamUse::Served => self.max_streams / 2,
            StreamUse::Linked => self.max_links,
            StreamUse::Packets => MAX_PACKET_STREAMS,
        };
        self.count(category) + reserved < category_limit
    }

    /// Returns a permit for another stream, unless the limit has been reached. `from` is the source address
    /// of an accepted stream.
    pub(crate) fn permit(
        self: &Rc<Self>,
        category: StreamUse,
        from: Option<SocketAddr>,
    ) -> Option<StreamPermit> {
        if !self.has_room(category, 0) {
            return None;
        }

        // `StreamSources` has already counted an accepted stream against its address. The permit releases both counts.
        self.acquire(category);
        let usage = Usage { category, from };
        Some(StreamPermit { limits: self.clone(), usage: Cell::new(usage) })
    }

    fn acquire(&self, category: StreamUse) {
        self.counts[category as usize].set(self.count(category) + 1);
    }

    fn release(&self, Usage { category, from }: Usage) {
        if let Some(from) = from {
            self.sources.borrow_mut().leave(from);
        }
        self.counts[category as usize].set(self.count(category) - 1);

        // A waiting stream can be accepted in this stream's place.
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }
}

/// The limits against which one stream is counted.
#[derive(Clone, Copy)]
struct Usage {
    category: StreamUse,
    /// The source address, if the stream also counts against the limit of that address.
    from: Option<SocketAddr>,
}

/// A permit that counts one open stream against the stream limits until it is dropped.
pub(crate) struct StreamPermit {
    pub(crate) limits: Rc<StreamLimits>,
    usage: Cell<Usage>,
}

impl StreamPermit {
    /// Moves the stream to `category`, so that it no longer counts against its former limits. Returns false if
    /// the limit of `category` has been reached.
    pub(crate) fn promote(&self, category: StreamUse) -> bool {
        let Self { limits, usage } = self;
        if !limits.has_room(category, 0) {
            return false;
        }

        limits.acquire(category);
        let former_usage = usage.replace(Usage { category, from: None });
        limits.release(former_usage);
        true
    }

    /// Returns whether other streams are waiting for the capacity that this permit occupies.
    pub(crate) fn is_wanted(&self) -> bool {
        let Self { limits, usage } = self;
        usage.get().from.is_some_and(|from| limits.is_crowded(from))
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let Self { limits, usage } = self;
        limits.release(usage.get());
    }
}

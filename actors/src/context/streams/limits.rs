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

/// Counts the open streams in each category, and enforces the limits on them.
pub(crate) struct StreamLimits {
    counts: [Cell<usize>; 5],
    max: usize,
    max_links: usize,
    pub(crate) crowded: Cell<bool>,
    pub(crate) waker: RefCell<Option<Waker>>,
    /// The accepted streams, by source address.
    pub(crate) sources: RefCell<StreamSources>,
}

impl StreamLimits {
    pub(crate) fn new(config: &Config, source_memory: usize) -> Rc<Self> {
        let max = config.max_streams;
        let sources = StreamSources::new(config.max_streams_per_source, max, source_memory);
        Rc::new(Self {
            counts: Default::default(),
            max,
            max_links: config.max_links,
            crowded: Cell::default(),
            waker: RefCell::default(),
            sources: RefCell::new(sources),
        })
    }

    pub(crate) fn all(&self) -> usize {
        self.counts[..StreamUse::Linked as usize].iter().map(Cell::get).sum()
    }

    pub(crate) fn uploads(&self) -> usize {
        self.counts[StreamUse::Upload as usize].get()
    }

    /// Returns whether any streams are waiting to be served. Streams wait if the overall stream limit has
    /// been reached. They also wait if the address `from` has reached its own limit.
    pub(crate) fn is_crowded(&self, from: SocketAddr) -> bool {
        self.crowded.get() || self.sources.borrow().is_crowded(from)
    }

    /// Returns whether the limits allow another stream in the category `of`. `waiting` is the number of
    /// streams that are not open yet but for which capacity is already reserved.
    pub(crate) fn has_room(&self, of: StreamUse, waiting: usize) -> bool {
        let in_all = !matches!(of, StreamUse::Own | StreamUse::Served) || self.all() + waiting < self.max;
        let share = match of {
            StreamUse::Own | StreamUse::Upload => self.max,
            StreamUse::Served => self.max / 2,
            StreamUse::Linked => self.max_links,
            StreamUse::Packets => MAX_PACKET_STREAMS,
        };
        in_all && self.counts[of as usize].get() + waiting < share
    }

    /// Returns a permit for another stream, unless the limit has been reached. `from` is the source address
    /// of an accepted stream.
    pub(crate) fn permit(self: &Rc<Self>, of: StreamUse, from: Option<SocketAddr>) -> Option<StreamPermit> {
        let room = self.has_room(of, 0);
        room.then(|| {
            self.take(of);
            StreamPermit(self.clone(), Cell::new((of, from)))
        })
    }

    pub(crate) fn take(&self, of: StreamUse) {
        let counts = &self.counts[of as usize];
        counts.set(counts.get() + 1);
    }

    pub(crate) fn release(&self, of: StreamUse, from: Option<SocketAddr>) {
        if let Some(from) = from {
            self.sources.borrow_mut().leave(from);
        }
        let counts = &self.counts[of as usize];
        counts.set(counts.get() - 1);
        // A waiting stream can be accepted in this stream's place.
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }
}

/// A permit that counts one open stream against the stream limits until it is dropped. For an incoming
/// stream, it also stores the source address.
pub(crate) struct StreamPermit(pub(crate) Rc<StreamLimits>, Cell<(StreamUse, Option<SocketAddr>)>);

impl StreamPermit {
    /// Counts the stream against the limit of the category `to` instead of `max_streams` from now on. Returns
    /// false if that limit has been reached.
    pub(crate) fn promote(&self, to: StreamUse) -> bool {
        let room = self.0.has_room(to, 0);
        if room {
            self.0.take(to);
            let (of, from) = self.1.replace((to, None));
            self.0.release(of, from);
        }
        room
    }

    /// Returns whether other streams are waiting for the capacity that this permit occupies.
    pub(crate) fn is_wanted(&self) -> bool {
        self.1.get().1.is_some_and(|from| self.0.is_crowded(from))
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let (of, from) = self.1.get();
        self.0.release(of, from);
    }
}

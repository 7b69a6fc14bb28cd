//! Limits the number of incoming streams that are served per source address, and queues the remaining
//! streams.
//!
//! An address that keeps opening streams cannot lock out other addresses. If many nodes share one address,
//! their streams are served in turn. Loopback streams are not limited, because all processes on the host
//! share the loopback address.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use memberlist_protocol::internal::SortedMap;
use tokio::sync::Semaphore;

use crate::network::Connection;

/// An accepted stream and its source address.
pub(crate) type Accepted = (Box<dyn Connection>, SocketAddr);

/// The incoming streams from one source address.
struct SourceStreams {
    /// Number of streams from this address that are being served or are about to be served.
    served: usize,
    waiting: VecDeque<Accepted>,
    /// Memory budget for frames that are being read from this address. Each permit represents 1 KiB.
    stream_memory: Arc<Semaphore>,
}

/// The incoming streams, grouped by source address.
pub(crate) struct StreamSources {
    by_address: SortedMap<IpAddr, SourceStreams>,
    /// The source addresses that have a queued stream and have dropped below their stream limit. The
    /// addresses are served in this order.
    ready: VecDeque<IpAddr>,
    /// Number of queued streams from all addresses together.
    total_waiting: usize,
    /// Maximum number of streams from one address that are served concurrently. This is also the maximum
    /// number of streams that may wait in the address's queue.
    max_per_source: usize,
    max_total_waiting: usize,
    /// The memory budget of each address, in KiB.
    memory_per_source: usize,
}

/// The admission decision for an accepted stream.
pub(crate) enum StreamEntry {
    /// Serve the stream immediately.
    Serve(Accepted),
    /// The stream has been queued.
    Wait,
    /// The stream has been closed because too many streams are queued. Either its source address has reached
    /// the per-address queue limit, or the overall queue limit has been reached.
    Refuse,
}

impl StreamSources {
    pub(crate) fn new(max_per_source: usize, max_total_waiting: usize, memory_per_source: usize) -> Self {
        Self {
            by_address: SortedMap::new(),
            ready: VecDeque::new(),
            total_waiting: 0,
            max_per_source,
            max_total_waiting,
            memory_per_source,
        }
    }

    /// Decides whether to serve, queue or close a newly accepted stream, based on the limit for its source
    /// address. Streams that are already queued are served first. This method does not check the overall
    /// stream limit.
    pub(crate) fn enter(&mut self, stream: Accepted) -> StreamEntry {
        let (_, from) = stream;
        let Some(ip) = limited_ip(from) else { return StreamEntry::Serve(stream) };
        let source = self.by_address.entry(ip).or_insert_with(|| SourceStreams {
            served: 0,
            waiting: VecDeque::new(),
            stream_memory: Arc::new(Semaphore::new(self.memory_per_source)),
        });

        if source.served < self.max_per_source && source.waiting.is_empty() {
            source.served += 1;
            return StreamEntry::Serve(stream);
        }
        if source.waiting.len() >= self.max_per_source || self.total_waiting >= self.max_total_waiting {
            return StreamEntry::Refuse;
        }

        source.waiting.push_back(stream);
        self.total_waiting += 1;
        StreamEntry::Wait
    }

    /// Removes and returns the next queued stream whose source address is below its limit. This method does
    /// not check the overall stream limit.
    pub(crate) fn next(&mut self) -> Option<Accepted> {
        while let Some(ip) = self.ready.pop_front() {
            let Some(source) = self.by_address.get_mut(&ip) else { continue };
            // While the overall limit delayed this turn, new streams may have taken the address's free places.
            if source.served < self.max_per_source
                && let Some(stream) = source.waiting.pop_front()
            {
                source.served += 1;
                self.total_waiting -= 1;
                return Some(stream);
            }
        }
        None
    }

    /// Records that a stream has ended. If another stream from that address is waiting, gives the address a turn in
    /// [`next`](Self::next), and returns true.
    pub(crate) fn leave(&mut self, from: SocketAddr) -> bool {
        let Some(ip) = limited_ip(from) else { return false };
        let Some(source) = self.by_address.get_mut(&ip) else { return false };
        source.served -= 1;

        if !source.waiting.is_empty() {
            self.ready.push_back(ip);
            return true;
        }
        if source.served == 0 {
            self.by_address.remove(&ip);
        }
        false
    }

    /// Returns whether streams from this address are waiting.
    pub(crate) fn is_crowded(&self, from: SocketAddr) -> bool {
        self.source(from).is_some_and(|source| !source.waiting.is_empty())
    }

    /// Returns the memory budget that the streams from this address share.
    ///
    /// An established link keeps this budget. If the address has no other stream, its next stream gets a new one.
    pub(crate) fn stream_memory(&self, from: SocketAddr) -> Option<Arc<Semaphore>> {
        self.source(from).map(|source| source.stream_memory.clone())
    }

    fn source(&self, from: SocketAddr) -> Option<&SourceStreams> {
        let ip = limited_ip(from)?;
        self.by_address.get(&ip)
    }
}

/// Returns the IP address whose limit applies to a stream from `from`. Returns `None` for loopback addresses,
/// which are not limited.
fn limited_ip(from: SocketAddr) -> Option<IpAddr> {
    let ip = from.ip();
    if ip.is_loopback() { None } else { Some(ip) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(from: &str) -> Accepted {
        let (connection, _) = tokio::io::duplex(1);
        (Box::new(connection), from.parse().unwrap())
    }

    fn enter(sources: &mut StreamSources, from: &str) -> &'static str {
        match sources.enter(stream(from)) {
            StreamEntry::Serve(_) => "now",
            StreamEntry::Wait => "later",
            StreamEntry::Refuse => "never",
        }
    }

    #[test]
    fn source_address_has_a_limit_of_served_and_of_waiting_streams() {
        let mut sources = StreamSources::new(2, 100, 1);
        let turns: Vec<_> = (0..5).map(|port| enter(&mut sources, &format!("10.0.0.1:{port}"))).collect();
        assert_eq!(turns, ["now", "now", "later", "later", "never"]);
        assert_eq!(enter(&mut sources, "10.0.0.2:1"), "now", "other addresses should be unaffected");
        let own: Vec<_> = (0..5).map(|_| enter(&mut sources, "127.0.0.1:1")).collect();
        assert_eq!(own, ["now"; 5], "loopback should be unlimited");
    }

    #[test]
    fn waiting_streams_are_served_before_later_ones() {
        let mut sources = StreamSources::new(1, 100, 1);
        let at = |port: u16| SocketAddr::from(([10, 0, 0, 1], port));
        assert_eq!(["10.0.0.1:1", "10.0.0.1:2"].map(|from| enter(&mut sources, from)), ["now", "later"]);
        assert!(sources.is_crowded(at(9)) && sources.next().is_none());
        assert!(sources.leave(at(1)));
        assert_eq!(enter(&mut sources, "10.0.0.1:3"), "never", "the waiting stream should have priority");
        assert_eq!(sources.next().map(|(_, from)| from), Some(at(2)));
        assert!(!sources.is_crowded(at(9)) && sources.next().is_none());
        assert!(!sources.leave(at(2)));
        assert_eq!((sources.by_address.len(), sources.total_waiting, sources.ready.len()), (0, 0, 0));
    }

    #[test]
    fn delayed_turn_does_not_exceed_the_limit_of_its_address() {
        let mut sources = StreamSources::new(2, 100, 1);
        let from = "10.0.0.1:1";
        let addr = from.parse().unwrap();
        assert_eq!([from; 3].map(|from| enter(&mut sources, from)), ["now", "now", "later"]);

        // Two streams end, but only one waits, so a turn is left over.
        assert!(sources.leave(addr) && sources.leave(addr));
        assert!(sources.next().is_some());
        assert_eq!([from; 2].map(|from| enter(&mut sources, from)), ["now", "later"]);

        assert!(sources.next().is_none(), "two streams are being served");
        assert!(sources.leave(addr));
        assert!(sources.next().is_some());
    }

    #[test]
    fn waiting_streams_are_bounded_over_all_addresses() {
        let mut sources = StreamSources::new(1, 3, 1);
        let later =
            (0..50).flat_map(|i| [i, i]).filter(|i| enter(&mut sources, &format!("10.0.0.{i}:1")) == "later");
        assert_eq!(later.count(), 3);
    }
}

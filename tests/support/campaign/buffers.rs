//! Draws connections, sizes and bursts on both sides of each threshold in the write and read buffers of a link.
//!
//! The numbers are those of `peer_link/buffers.rs` and `network/channel.rs` in the node.

use actix_memberlist::internal::set_stream_window;
use actix_memberlist::{ClusterBuilder, Key};
use memberlist_protocol::wire::link::MAX_AROUND;
use rand::RngExt;

use super::{Rng, pick};
use crate::World;

/// A larger payload is not copied into the write buffer. A read buffer begins with this size.
const COPY_LIMIT: usize = 4 << 10;

/// The size of an encrypted record.
const RECORD_SIZE: usize = 16 << 10;

/// A longer response is read only if its request is still pending.
const LONG_FRAME_SIZE: usize = (65 << 10) + MAX_AROUND;

/// The size at which the write buffer is full, and up to which the read buffer usually grows.
const BATCH_SIZE: usize = 256 << 10;

/// The number of uncopied payloads that fit into one write. A receiver handles as many frames in one turn.
const PAYLOADS_PER_WRITE: usize = 32;

/// Some thresholds apply to a payload and others to its frame. A header and the encoding add less than this.
const MAX_OVERHEAD: usize = 64;

/// The properties of all connections in a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Connections {
    pub has_key: bool,
    /// The number of bytes that a stream accepts before its peer reads.
    window: usize,
}

impl Connections {
    pub fn draw(rng: &mut Rng) -> Self {
        // Only the larger windows accept a full write buffer in one call, as a real socket can.
        let window = pick(rng, &[64 << 10, 150_001, 1 << 20, 1 << 20]);
        Self { has_key: rng.random_ratio(1, 3), window }
    }

    /// Call this before the first node starts.
    pub fn set_window(self, world: &World) {
        set_stream_window(&world.network, self.window);
    }

    pub fn set_key(self, builder: ClusterBuilder) -> ClusterBuilder {
        if !self.has_key {
            return builder;
        }
        builder.key(Key::from_bytes(&[7; 32]).expect("the key should have a valid length"))
    }
}

/// A range of payload sizes.
#[derive(Clone, Copy, Debug)]
pub enum BufferSize {
    AroundCopyLimit,
    /// A burst of these payloads reaches their maximum number before it fills the write buffer.
    ManyPerWrite,
    /// A burst of these payloads reaches both limits at about the same time.
    AroundFullWrite,
    AroundRecord,
    AroundLongFrame,
    AroundBatch,
}

impl BufferSize {
    pub fn draw(rng: &mut Rng) -> Self {
        let short = [Self::AroundCopyLimit, Self::ManyPerWrite, Self::ManyPerWrite, Self::AroundFullWrite];
        let long = [Self::AroundRecord, Self::AroundLongFrame, Self::AroundBatch];
        let choices = if rng.random_ratio(2, 3) { &short[..] } else { &long };
        pick(rng, choices)
    }

    pub fn draw_bytes(self, rng: &mut Rng) -> usize {
        let threshold = match self {
            Self::AroundCopyLimit => COPY_LIMIT,
            Self::ManyPerWrite => return rng.random_range(COPY_LIMIT + 1..BATCH_SIZE / PAYLOADS_PER_WRITE),
            Self::AroundFullWrite => BATCH_SIZE / PAYLOADS_PER_WRITE,
            Self::AroundRecord => RECORD_SIZE,
            Self::AroundLongFrame => LONG_FRAME_SIZE,
            Self::AroundBatch => BATCH_SIZE,
        };
        let max_distance = pick(rng, &[8, MAX_OVERHEAD]);
        rng.random_range(threshold - max_distance..=threshold + max_distance / 4)
    }

    /// Draws the number of simultaneous payloads.
    pub fn draw_count(self, rng: &mut Rng) -> usize {
        let threshold = match self {
            Self::AroundLongFrame | Self::AroundBatch => 3,
            Self::AroundRecord => pick(rng, &[BATCH_SIZE / RECORD_SIZE, PAYLOADS_PER_WRITE]),
            // Twice as many payloads fill the write buffer if they are copied.
            _ => PAYLOADS_PER_WRITE * pick(rng, &[1, 1, 2, 4]),
        };
        rng.random_range(threshold - 2..=threshold + 2)
    }
}

//! Reads and writes frame bodies incrementally. Memory is reserved only as bytes arrive, and the task yields
//! between steps.
//!
//! A body travels either as it is, or as a series of separately compressed *blocks*. A flag in the frame's length
//! prefix says which.
//!
//! Memory is reserved first from the budget of the peer's address, if the stream has such a budget, and then from the
//! budget that all streams share. Small frames need no reservation.
//! A stream keeps its reservations until it reads the next frame, or calls [`FramedStream::release_memory`].

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::compression::{BLOCK, BLOCK_HEAD, BlockHead, WORTHWHILE, pack_block};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::AcquireError;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::{FramedStream, LengthPrefix, MAX_PING, StreamError};

/// The minimum size of one memory reservation while a frame is being read, in bytes. Up to [`MAX_RESERVATION`],
/// each further reservation equals the number of bytes received so far. A peer therefore cannot exhaust memory
/// merely by announcing a large frame.
pub(super) const MIN_RESERVATION: usize = 16 * 1024;

/// The maximum size of one memory reservation, in bytes.
const MAX_RESERVATION: usize = 512 * 1024;

/// Number of bytes of a large frame that are read or written before the task yields. Processing this many
/// bytes takes a few microseconds.
pub(super) const YIELD_AFTER_BYTES: usize = 64 * 1024;

/// The bit in a frame's length prefix that marks the body as compressed blocks.
const COMPRESSED_FLAG: u32 = 1 << 31;

impl FramedStream<'_> {
    /// Writes one frame whose body is the concatenation of `parts`.
    pub(crate) async fn write(&mut self, parts: &[&[u8]]) -> Result<(), StreamError> {
        if self.is_hashicorp() {
            return self.write_hashicorp(parts).await;
        }
        let len: usize = parts.iter().map(|part| part.len()).sum();
        // The length must fit into the bits below the flag.
        if len >= COMPRESSED_FLAG as usize {
            return Err(WireError::TooLong.into());
        }

        // The whole body is compressed only if its first block becomes smaller.
        let mut blocks = Blocks::new(parts);
        let mut first_block = Vec::new();
        let is_compressed = self.should_try_compression(len) && blocks.compress_next(&mut first_block);

        // The first frame of a stream also carries the rest of the handshake.
        let mut head = std::mem::take(&mut self.unsent_handshake);
        if is_compressed {
            head.extend(&compressed_prefix(len));
            self.write_blocks(&head, first_block, &mut blocks, len).await
        } else {
            // Free the failed attempt before the write, which may take long.
            drop(first_block);
            head.extend(&plain_prefix(len));
            self.write_parts(&head, parts, len).await
        }
    }

    /// Encodes a frame of at most [`BLOCK`] bytes and counts it as sent, for a caller that reads while it writes.
    pub(crate) fn encode(&self, body: &[u8]) -> Bytes {
        debug_assert!(body.len() <= BLOCK);
        let mut frame = Vec::with_capacity(size_of::<LengthPrefix>() + BLOCK_HEAD + body.len());

        // Build the compressed frame first, and start again if compression does not pay off.
        frame.extend_from_slice(&compressed_prefix(body.len()));
        let is_compressed = self.should_try_compression(body.len()) && pack_block(body, &mut frame);
        if !is_compressed {
            frame.clear();
            frame.extend_from_slice(&plain_prefix(body.len()));
            frame.extend_from_slice(body);
        }

        self.count_sent(frame.len());
        frame.into()
    }

    fn should_try_compression(&self, len: usize) -> bool {
        self.local.core.config.compress_streams && len >= WORTHWHILE
    }

    /// Writes `head`, then `block`, and then the `remaining` blocks. `len` is the uncompressed length of them all.
    async fn write_blocks(
        &mut self,
        head: &[u8],
        mut block: Vec<u8>,
        remaining: &mut Blocks<'_>,
        len: usize,
    ) -> Result<(), StreamError> {
        let mut bytes_sent = head.len();
        Self::within(self.timeout_for(len), async {
            self.channel.write_all(head).await?;
            // `block` stays empty once no block remains.
            while !block.is_empty() {
                bytes_sent += block.len();
                self.channel.write_all(&block).await?;
                // Free the buffer before yielding, because a seed may be responding to hundreds of nodes
                // concurrently.
                block = Vec::new();
                yield_now().await;
                // A later block is sent even if compression has not made it smaller.
                remaining.compress_next(&mut block);
            }
            self.channel.flush().await
        })
        .await?;

        self.count_sent(bytes_sent);
        Ok(())
    }

    /// Writes `head` followed by `parts`, whose total length is `len`.
    pub(super) async fn write_parts(
        &mut self,
        head: &[u8],
        parts: &[&[u8]],
        len: usize,
    ) -> Result<(), StreamError> {
        Self::within(self.timeout_for(len), async {
            self.channel.write_all(head).await?;
            for part in parts {
                for chunk in part.chunks(YIELD_AFTER_BYTES) {
                    self.channel.write_all(chunk).await?;
                    if part.len() > YIELD_AFTER_BYTES {
                        yield_now().await;
                    }
                }
            }
            self.channel.flush().await
        })
        .await?;

        self.count_sent(head.len() + len);
        Ok(())
    }

    pub(super) fn count_sent(&self, len: usize) {
        self.local.core.counters.stream_bytes_sent.fetch_add(len as u64, Relaxed);
    }

    /// Returns the timeout for a frame of `len` bytes.
    fn timeout_for(&self, len: usize) -> Duration {
        let Some(bytes_per_second) = self.min_rate else { return self.timeout };
        let seconds = len as u64 / u64::from(bytes_per_second.max(1));
        self.timeout.max(Duration::from_secs(seconds))
    }

    /// Reads the body of a frame whose length prefix has been read. Releases the memory of the previous frame first.
    pub(super) async fn read_body(
        &mut self,
        prefix: LengthPrefix,
        max_size: usize,
    ) -> Result<Bytes, StreamError> {
        let flag_and_len = u32::from_le_bytes(prefix);
        let is_compressed = flag_and_len & COMPRESSED_FLAG != 0;
        let len = (flag_and_len & !COMPRESSED_FLAG) as usize;
        if len > max_size {
            return Err(WireError::TooLong.into());
        }

        let deadline = Instant::now() + self.timeout_for(len);
        self.release_memory();
        let mut body = Vec::new();
        let wire_len = if is_compressed {
            self.read_blocks(len, deadline, &mut body).await?
        } else {
            self.read_plain(len, deadline, &mut body).await?;
            len
        };

        let frame_len = size_of::<LengthPrefix>() + wire_len;
        self.local.core.counters.stream_bytes_received.fetch_add(frame_len as u64, Relaxed);
        Ok(body.into())
    }

    /// Reads an uncompressed body of `len` bytes.
    async fn read_plain(
        &mut self,
        len: usize,
        deadline: Instant,
        body: &mut Vec<u8>,
    ) -> Result<(), StreamError> {
        while body.len() < len {
            let missing = len - body.len();
            if spare_capacity(body) == 0 {
                self.reserve(body, missing, deadline).await?;
            }
            self.read_more(body, missing.min(YIELD_AFTER_BYTES), deadline).await?;

            if body.len() < len && len > YIELD_AFTER_BYTES {
                yield_now().await;
            }
        }
        Ok(())
    }

    /// Reads at least one and at most `max_len` bytes, and appends them to `body`.
    pub(super) async fn read_more(
        &mut self,
        body: &mut Vec<u8>,
        max_len: usize,
        deadline: Instant,
    ) -> Result<(), StreamError> {
        let mut reader = (&mut self.channel).take(max_len as u64);
        match timeout_at(deadline, reader.read_buf(body)).await {
            Ok(Ok(0)) => Err(self.map_read_error(io::ErrorKind::UnexpectedEof.into())),
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(error.into()),
            Err(_) => Err(StreamError::Timeout),
        }
    }

    /// Reads the compressed blocks of a body of `len` bytes. Returns the total size of the blocks on the wire, in
    /// bytes.
    async fn read_blocks(
        &mut self,
        len: usize,
        deadline: Instant,
        body: &mut Vec<u8>,
    ) -> Result<usize, StreamError> {
        let mut wire_len = 0;
        while body.len() < len {
            let missing = len - body.len();
            let mut head_bytes = [0; BLOCK_HEAD];
            self.read_exact(&mut head_bytes, deadline).await?;
            let head = BlockHead::read(head_bytes, missing)?;

            let mut block = vec![0; head.packed];
            self.read_exact(&mut block, deadline).await?;
            wire_len += BLOCK_HEAD + block.len();

            // Make room for the unpacked block. One reservation may be smaller than that.
            while spare_capacity(body) < head.len {
                let unreserved = missing.saturating_sub(spare_capacity(body));
                self.reserve(body, unreserved, deadline).await?;
            }
            head.unpack(&block, body)?;

            // The packed block is not counted in any budget, so free it before other streams run.
            drop(block);
            yield_now().await;
        }
        Ok(wire_len)
    }

    /// Reserves memory for the next part of a frame body, and grows `body` by that much. `unreserved` is the
    /// number of body bytes for which no memory has been reserved yet.
    pub(super) async fn reserve(
        &mut self,
        body: &mut Vec<u8>,
        unreserved: usize,
        deadline: Instant,
    ) -> Result<(), StreamError> {
        // Small frames bypass the budget, so that large states and messages cannot delay a ping.
        let is_small_frame = body.capacity() == 0 && unreserved <= MAX_PING;
        if is_small_frame {
            body.reserve_exact(unreserved);
            return Ok(());
        }

        // Each step doubles the capacity, within the limits for one reservation.
        let step = body.capacity().clamp(MIN_RESERVATION, MAX_RESERVATION).min(unreserved);
        let kib = u32::try_from(step.div_ceil(1024)).unwrap_or(u32::MAX);
        self.reserve_source_memory(kib, deadline).await?;

        // The spare reservation covers a whole body, so its holder needs no further shared memory.
        if self.spare_reservation.is_none() {
            let is_large = body.capacity() + unreserved > BLOCK;
            match timeout_at(deadline, self.reserve_shared_memory(kib, is_large)).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(StreamError::Unserved),
                Err(_) => return Err(StreamError::Timeout),
            }
        }

        // Add to any spare capacity, because a block may need several steps.
        body.reserve_exact(spare_capacity(body) + step);
        Ok(())
    }

    /// Reserves `kib` KiB from the memory budget for the peer's address. The per-address budget prevents one
    /// address from using all stream memory.
    async fn reserve_source_memory(&mut self, kib: u32, deadline: Instant) -> Result<(), StreamError> {
        let Some(budget) = &self.source_memory else { return Ok(()) };
        let permit = match timeout_at(deadline, budget.clone().acquire_many_owned(kib)).await {
            Ok(Ok(permit)) => permit,
            Ok(Err(_)) => return Err(StreamError::Unserved),
            Err(_) => return Err(StreamError::Timeout),
        };

        match &mut self.source_reservation {
            Some(reservation) => reservation.merge(permit),
            None => self.source_reservation = Some(permit),
        }
        Ok(())
    }

    /// Reserves `kib` KiB from the memory budget that all streams share. If that budget is exhausted, a large
    /// frame may instead take the node's [spare memory](crate::context::NodeLocal::spare_body) for one whole body.
    async fn reserve_shared_memory(&mut self, kib: u32, is_large: bool) -> Result<(), AcquireError> {
        tokio::select! {
            biased;
            permit = self.local.stream_memory.acquire_many(kib) => match &mut self.shared_reservation {
                Some(reservation) => reservation.merge(permit?),
                None => self.shared_reservation = Some(permit?),
            },
            permit = self.local.spare_body.acquire(), if is_large => {
                self.spare_reservation = Some(permit?);
                // The spare memory also covers the part that has been read, so other streams can have that back.
                self.shared_reservation = None;
            }
        }
        Ok(())
    }

    /// Releases the memory reservation for the most recently read frame. The frame's bytes may still be in
    /// use, but they no longer count towards the stream memory budget.
    pub(crate) fn release_memory(&mut self) {
        self.shared_reservation = None;
        self.spare_reservation = None;
        self.source_reservation = None;
    }
}

/// Returns the length prefix of an uncompressed body of `len` bytes.
pub(super) fn plain_prefix(len: usize) -> LengthPrefix {
    (len as u32).to_le_bytes()
}

/// Returns the length prefix of a compressed body, which has `len` bytes before compression.
fn compressed_prefix(len: usize) -> LengthPrefix {
    (len as u32 | COMPRESSED_FLAG).to_le_bytes()
}

/// Returns how many more bytes `buffer` can hold without growing.
pub(super) fn spare_capacity(buffer: &Vec<u8>) -> usize {
    buffer.capacity() - buffer.len()
}

/// Produces the compressed blocks of a body that consists of several slices.
struct Blocks<'a> {
    /// The slices that have not been used up yet.
    parts: &'a [&'a [u8]],
    /// The number of bytes of the first slice that have been used.
    offset: usize,
}

impl<'a> Blocks<'a> {
    fn new(parts: &'a [&'a [u8]]) -> Self {
        Self { parts, offset: 0 }
    }

    /// Appends the next block, if any, to `output`. Returns true if there was a block and compression made it
    /// smaller.
    fn compress_next(&mut self, output: &mut Vec<u8>) -> bool {
        // Gather up to `BLOCK` bytes, which may span several slices.
        let mut block = Vec::new();
        while let Some((part, later_parts)) = self.parts.split_first() {
            let unused = &part[self.offset..];
            let room = BLOCK - block.len();
            if unused.len() > room {
                block.extend_from_slice(&unused[..room]);
                self.offset += room;
                break;
            }

            block.extend_from_slice(unused);
            self.parts = later_parts;
            self.offset = 0;
        }

        if block.is_empty() {
            return false;
        }
        pack_block(&block, output)
    }
}

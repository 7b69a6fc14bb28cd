//! Reads and writes frame bodies incrementally. Memory is reserved only as bytes arrive, and the task yields
//! between steps.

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

use super::{FramedStream, MAX_PING, StreamError};

/// The minimum and maximum size of one memory reservation while a frame is being read, in bytes. Within this
/// range, each reservation equals the number of bytes received so far. A peer therefore cannot exhaust memory
/// merely by announcing a large frame.
pub(super) const RESERVE_STEP: std::ops::RangeInclusive<usize> = 16 * 1024..=512 * 1024;

/// Number of bytes of a large frame that are read or written before the task yields. Processing this many
/// bytes takes a few microseconds.
pub(super) const YIELD_AFTER_BYTES: usize = 64 * 1024;

/// The bit in a frame's length prefix that marks the body as compressed blocks.
const COMPRESSED_FLAG: u32 = 1 << 31;

impl FramedStream<'_> {
    /// Returns the timeout for a frame of `len` bytes.
    pub(super) fn timeout_for(&self, len: usize) -> Duration {
        let paced = self.pace.map(|pace| Duration::from_secs(len as u64 / u64::from(pace.max(1))));
        self.limit.max(paced.unwrap_or_default())
    }

    /// Writes one frame whose body is the concatenation of the slices in `body`.
    pub(crate) async fn write(&mut self, body: &[&[u8]]) -> Result<(), StreamError> {
        if self.is_hashicorp() {
            return self.write_hashicorp(body).await;
        }
        let len: usize = body.iter().map(|part| part.len()).sum();
        let len_bytes =
            u32::try_from(len).ok().filter(|len| len & COMPRESSED_FLAG == 0).ok_or(WireError::TooLong)?;
        let mut head = std::mem::take(&mut self.first);
        let mut blocks = Blocks::of(body);
        let mut packed = Vec::new();
        let compress = self.local.core.config.compress_streams && len >= WORTHWHILE;
        if !(compress && blocks.next(&mut packed)) {
            drop(packed);
            head.extend_from_slice(&len_bytes.to_le_bytes());
            return self.write_parts(&head, body, len).await;
        }
        head.extend_from_slice(&(len_bytes | COMPRESSED_FLAG).to_le_bytes());
        let mut sent = head.len();
        let limit = self.timeout_for(len);
        let channel = &mut self.channel;
        Self::within(limit, async {
            channel.write_all(&head).await?;
            while !packed.is_empty() {
                sent += packed.len();
                channel.write_all(&packed).await?;
                // Free the buffer before yielding, because a seed may be answering hundreds of nodes
                // concurrently.
                packed = Vec::new();
                yield_now().await;
                blocks.next(&mut packed);
            }
            channel.flush().await
        })
        .await?;
        self.local.core.counters.stream_bytes_sent.fetch_add(sent as u64, Relaxed);
        Ok(())
    }

    /// Encodes a frame of at most [`BLOCK`] bytes and counts it as sent, for a caller that reads while it writes.
    pub(crate) fn encode(&self, body: &[u8]) -> Bytes {
        debug_assert!(body.len() <= BLOCK);
        let len = body.len() as u32;
        let mut frame = Vec::with_capacity(size_of::<u32>() + BLOCK_HEAD + body.len());
        frame.extend_from_slice(&(len | COMPRESSED_FLAG).to_le_bytes());

        let compress = self.local.core.config.compress_streams && body.len() >= WORTHWHILE;
        if !(compress && pack_block(body, &mut frame)) {
            frame.clear();
            frame.extend_from_slice(&len.to_le_bytes());
            frame.extend_from_slice(body);
        }

        self.local.core.counters.stream_bytes_sent.fetch_add(frame.len() as u64, Relaxed);
        frame.into()
    }

    /// Writes `head` followed by `parts`, whose total length is `len`.
    pub(super) async fn write_parts(
        &mut self,
        head: &[u8],
        parts: &[&[u8]],
        len: usize,
    ) -> Result<(), StreamError> {
        let limit = self.timeout_for(len);
        let channel = &mut self.channel;
        Self::within(limit, async {
            channel.write_all(head).await?;
            for part in parts {
                for some in part.chunks(YIELD_AFTER_BYTES) {
                    channel.write_all(some).await?;
                    if part.len() > YIELD_AFTER_BYTES {
                        yield_now().await;
                    }
                }
            }
            channel.flush().await
        })
        .await?;
        self.local.core.counters.stream_bytes_sent.fetch_add((head.len() + len) as u64, Relaxed);
        Ok(())
    }

    /// Reads the body of a frame whose length prefix has been read.
    pub(super) async fn body(&mut self, len: [u8; 4], max: usize) -> Result<Bytes, StreamError> {
        let len = u32::from_le_bytes(len);
        let (len, packed) = ((len & !COMPRESSED_FLAG) as usize, len & COMPRESSED_FLAG != 0);
        if len > max {
            return Err(WireError::TooLong.into());
        }
        let deadline = Instant::now() + self.timeout_for(len);
        let mut body = Vec::new();
        self.release_memory();
        let read = if packed {
            self.blocks(len, deadline, &mut body).await
        } else {
            self.bytes(len, deadline, &mut body).await
        };
        let received = read?;
        self.local.core.counters.stream_bytes_received.fetch_add((4 + received) as u64, Relaxed);
        Ok(body.into())
    }

    /// Reserves memory for the next part of a frame body. `left` is the number of body bytes for which no
    /// memory has been reserved yet.
    pub(super) async fn reserve(
        &mut self,
        body: &mut Vec<u8>,
        left: usize,
        deadline: Instant,
    ) -> Result<(), StreamError> {
        // Small frames bypass the budget, so that large states and messages cannot delay a ping.
        if body.capacity() == 0 && left <= MAX_PING {
            body.reserve_exact(left);
            return Ok(());
        }
        let step = body.capacity().clamp(*RESERVE_STEP.start(), *RESERVE_STEP.end()).min(left);
        let kib = u32::try_from(step.div_ceil(1024)).unwrap_or(u32::MAX);
        self.reserve_source_memory(kib, deadline).await?;
        if self.spare_body.is_none() {
            let is_large = body.capacity() + left > BLOCK;
            let reserved = timeout_at(deadline, self.reserve_shared_memory(kib, is_large)).await;
            reserved.map_err(|_| StreamError::Timeout)?.map_err(|_| StreamError::Unserved)?;
        }

        // Add to any spare capacity, because a block may need several steps.
        body.reserve_exact(body.capacity() - body.len() + step);
        Ok(())
    }

    /// Reads an uncompressed body. Returns its length on the wire.
    async fn bytes(
        &mut self,
        len: usize,
        deadline: Instant,
        body: &mut Vec<u8>,
    ) -> Result<usize, StreamError> {
        while body.len() < len {
            let left = len - body.len();
            if body.capacity() == body.len() {
                self.reserve(body, left, deadline).await?;
            }
            let mut rest = (&mut self.channel).take(left.min(YIELD_AFTER_BYTES) as u64);
            let read = timeout_at(deadline, rest.read_buf(body)).await;
            if read.map_err(|_| StreamError::Timeout)?? == 0 {
                return Err(self.map_read_error(io::ErrorKind::UnexpectedEof.into()));
            }
            if body.len() < len && len > YIELD_AFTER_BYTES {
                yield_now().await;
            }
        }
        Ok(len)
    }

    /// Reads a frame body that consists of compressed blocks. Returns the total size of the blocks on the
    /// wire, in bytes.
    async fn blocks(
        &mut self,
        len: usize,
        deadline: Instant,
        body: &mut Vec<u8>,
    ) -> Result<usize, StreamError> {
        let mut received = 0;
        while body.len() < len {
            let left = len - body.len();
            let mut head = [0; BLOCK_HEAD];
            self.read_exact(&mut head, deadline).await?;
            let head = BlockHead::read(head, left)?;
            let mut block = vec![0; head.packed];
            self.read_exact(&mut block, deadline).await?;
            while body.capacity() < body.len() + head.len {
                let more = left - (body.capacity() - body.len()).min(left);
                self.reserve(body, more, deadline).await?;
            }
            head.unpack(&block, body)?;
            received += BLOCK_HEAD + block.len();
            drop(block);
            yield_now().await;
        }
        Ok(received)
    }

    /// Releases the memory reservation for the most recently read frame. The frame's bytes may still be in
    /// use, but they no longer count towards the stream memory budget.
    pub(crate) fn release_memory(&mut self) {
        self.held = None;
        self.spare_body = None;
        self.held_source_memory = None;
    }

    async fn reserve_shared_memory(&mut self, kib: u32, is_large: bool) -> Result<(), AcquireError> {
        tokio::select! {
            biased;
            room = self.local.stream_memory.acquire_many(kib) => match &mut self.held {
                Some(held) => held.merge(room?),
                none => *none = Some(room?),
            },
            spare = self.local.spare_body.acquire(), if is_large => {
                self.spare_body = Some(spare?);
                self.held = None;
            }
        }
        Ok(())
    }

    /// Reserves `kib` KiB from the memory budget for the peer's address. The per-address budget prevents one
    /// address from using all stream memory.
    async fn reserve_source_memory(&mut self, kib: u32, deadline: Instant) -> Result<(), StreamError> {
        let Some(stream_memory) = &self.source_memory else { return Ok(()) };
        let room = timeout_at(deadline, stream_memory.clone().acquire_many_owned(kib)).await;
        let room = room.map_err(|_| StreamError::Timeout)?.map_err(|_| StreamError::Unserved)?;
        match &mut self.held_source_memory {
            Some(held) => held.merge(room),
            none => *none = Some(room),
        }
        Ok(())
    }
}

/// Produces the compressed blocks of a body that consists of several slices.
struct Blocks<'a> {
    parts: &'a [&'a [u8]],
    at: usize,
}

impl<'a> Blocks<'a> {
    fn of(parts: &'a [&'a [u8]]) -> Self {
        Self { parts, at: 0 }
    }

    /// Appends the next block to `out`. Returns true if there was a block and compression made it smaller.
    fn next(&mut self, out: &mut Vec<u8>) -> bool {
        let mut block = Vec::new();
        while let Some((part, rest)) = self.parts.split_first() {
            let len = (BLOCK - block.len()).min(part.len() - self.at);
            block.extend_from_slice(&part[self.at..self.at + len]);
            self.at += len;
            if self.at < part.len() {
                break;
            }
            (self.parts, self.at) = (rest, 0);
        }
        !block.is_empty() && pack_block(&block, out)
    }
}

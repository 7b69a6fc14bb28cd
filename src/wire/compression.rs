//! LZ4 block compression of packets and streams, with a limit on the expansion ratio.
//!
//! ```text
//! packet:  length (2)  block
//! stream:  (compressed length (4)  length (4)  block)*
//! ```
//!
//! In a stream, the highest bit of the compressed length is set if the block is stored uncompressed.
//! Compression cannot be nested, because it is a single flag on the packet.

use lz4_flex::block;

use super::WireError;

/// Maximum ratio of decompressed to compressed size.
pub const MAX_RATIO: usize = 128;

/// Maximum uncompressed size of a stream block, in bytes.
pub const BLOCK: usize = 64 * 1024;

/// Minimum size of a packet body for compression to be attempted, in bytes.
pub const WORTHWHILE: usize = 256;

/// Size of a stream block's header, in bytes.
pub const BLOCK_HEAD: usize = 8;

/// The bit of a block's compressed length that marks the block as stored uncompressed.
const STORED: u32 = 1 << 31;

/// Compression is used only if it saves more than the original size divided by this number.
const MIN_SAVING_DIVISOR: usize = 16;

/// Compresses `body` and appends the result to `out`. Returns `true` on success.
///
/// If compression does not save more than a sixteenth of the size, leaves `out` unchanged and returns `false`. The
/// same applies if `body` is shorter than [`WORTHWHILE`] or longer than 65,535 bytes, or if the compression ratio
/// would exceed [`MAX_RATIO`].
pub fn pack(body: &[u8], out: &mut Vec<u8>) -> bool {
    let Ok(len) = u16::try_from(body.len()) else { return false };
    if body.len() < WORTHWHILE {
        return false;
    }

    let start = out.len();
    out.extend_from_slice(&len.to_le_bytes());
    let is_compressed = compress_block(body, out).is_some();
    if !is_compressed {
        out.truncate(start);
    }
    is_compressed
}

/// Compresses `body`, appends the result to `out`, and returns the compressed length. Returns `None` if
/// compression saves too little or the compression ratio exceeds `MAX_RATIO`.
fn compress_block(body: &[u8], out: &mut Vec<u8>) -> Option<usize> {
    let start = out.len();
    out.resize(start + block::get_maximum_output_size(body.len()), 0);

    let useful_limit = body.len() - body.len() / MIN_SAVING_DIVISOR;
    match block::compress_into(body, &mut out[start..]) {
        // The receiver would reject a block that exceeds `MAX_RATIO`.
        Ok(len) if len < useful_limit && len * MAX_RATIO >= body.len() => {
            out.truncate(start + len);
            Some(len)
        }
        _ => {
            out.truncate(start);
            None
        }
    }
}

/// Decompresses a packet body and appends it to `out`.
///
/// # Errors
/// Returns [`WireError::Truncated`] or [`WireError::Compressed`] if the input is malformed.
pub fn unpack(packed: &[u8], out: &mut Vec<u8>) -> Result<(), WireError> {
    let (len, packed) = packed.split_first_chunk::<2>().ok_or(WireError::Truncated)?;
    let len = u16::from_le_bytes(*len);
    decompress_block(packed, usize::from(len), out)
}

/// Decompresses `packed`, which must expand to exactly `len` bytes, and appends the result to `out`.
fn decompress_block(packed: &[u8], len: usize, out: &mut Vec<u8>) -> Result<(), WireError> {
    if len > packed.len().saturating_mul(MAX_RATIO) {
        return Err(WireError::Compressed);
    }

    let start = out.len();
    out.resize(start + len, 0);
    match block::decompress_into(packed, &mut out[start..]) {
        Ok(expanded) if expanded == len => Ok(()),
        _ => Err(WireError::Compressed),
    }
}

/// Appends the first [`BLOCK`] bytes of `body` to `out` as a stream block with its header. Returns whether
/// the block was compressed.
pub fn pack_block(body: &[u8], out: &mut Vec<u8>) -> bool {
    let body = &body[..body.len().min(BLOCK)];
    let start = out.len();
    // The header is filled in last, when the compressed length is known.
    out.extend_from_slice(&[0; BLOCK_HEAD]);

    let compressed_len = compress_block(body, out);
    let len_and_flag = if let Some(len) = compressed_len {
        len as u32
    } else {
        out.extend_from_slice(body);
        body.len() as u32 | STORED
    };

    let header = &mut out[start..start + BLOCK_HEAD];
    header[..4].copy_from_slice(&len_and_flag.to_le_bytes());
    header[4..].copy_from_slice(&(body.len() as u32).to_le_bytes());
    compressed_len.is_some()
}

/// The header of a stream block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockHead {
    /// Size of the block on the wire, in bytes.
    pub packed: usize,
    /// Decompressed size of the block, in bytes.
    pub len: usize,
    /// Whether the block is stored uncompressed.
    is_stored: bool,
}

impl BlockHead {
    /// Parses a block header. `remaining` is the number of decompressed bytes still expected.
    ///
    /// # Errors
    /// Returns [`WireError::Compressed`] if the block is empty, is too large, or exceeds [`MAX_RATIO`].
    pub fn read(header: [u8; BLOCK_HEAD], remaining: usize) -> Result<Self, WireError> {
        let len_and_flag = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
        let is_stored = len_and_flag & STORED != 0;
        let packed = (len_and_flag & !STORED) as usize;
        let len = u32::from_le_bytes([header[4], header[5], header[6], header[7]]) as usize;

        let max_len = BLOCK.min(remaining);
        let has_valid_size = (1..=max_len).contains(&len);
        let has_valid_ratio =
            if is_stored { packed == len } else { packed < len && len <= packed * MAX_RATIO };
        if !has_valid_size || !has_valid_ratio {
            return Err(WireError::Compressed);
        }
        Ok(Self { packed, len, is_stored })
    }

    /// Decompresses the block and appends it to `out`.
    ///
    /// # Errors
    /// Returns [`WireError::Compressed`] if the block is corrupt.
    pub fn unpack(self, block: &[u8], out: &mut Vec<u8>) -> Result<(), WireError> {
        if self.is_stored {
            out.extend_from_slice(block);
            return Ok(());
        }
        decompress_block(block, self.len, out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a repeated phrase, which varies slightly every 500 bytes.
    fn text(len: usize) -> Vec<u8> {
        let phrase = b"a member of the cluster, and another ";
        let byte_at = |index: usize| {
            let variation = (index / 500) as u8 & 3;
            phrase[index % phrase.len()] ^ variation
        };
        (0..len).map(byte_at).collect()
    }

    /// Returns pseudo-random bytes, which do not compress.
    fn noise(len: usize) -> Vec<u8> {
        let mut state = 7_u64;
        let mut next = || {
            state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            (state >> 56) as u8
        };
        (0..len).map(|_| next()).collect()
    }

    #[test]
    fn packet_body_is_unpacked_as_it_was_packed() {
        for len in [WORTHWHILE, 1000, 1400, 65_000] {
            let (mut packed, mut out) = (Vec::new(), Vec::new());
            assert!(pack(&text(len), &mut packed));
            assert!(packed.len() < len / 2);
            unpack(&packed, &mut out).unwrap();
            assert_eq!(out, text(len));
        }
    }

    #[test]
    fn body_that_compresses_badly_is_left_as_it_is() {
        for body in [noise(1400), text(WORTHWHILE - 1), text(70_000), vec![0; 60_000]] {
            let mut packed = vec![7];
            assert!(!pack(&body, &mut packed));
            assert_eq!(packed, [7]);
        }
    }

    #[test]
    fn packet_that_expands_too_much_is_refused_before_unpacking() {
        let bomb = lz4_flex::block::compress(&[0; 65_535]);
        assert!(bomb.len() < 300);
        let mut out = Vec::new();
        let packed = [&u16::MAX.to_le_bytes()[..], &bomb].concat();
        assert_eq!(unpack(&packed, &mut out), Err(WireError::Compressed));
        assert_eq!(out.capacity(), 0, "nothing was allocated");
    }

    #[test]
    fn broken_packets_are_errors_at_each_length_and_with_each_bit() {
        let mut packed = Vec::new();
        assert!(pack(&text(1000), &mut packed));
        for len in 0..packed.len() {
            assert!(unpack(&packed[..len], &mut Vec::new()).is_err(), "{len}");
        }
        for at in 0..packed.len() * 8 {
            let mut changed = packed.clone();
            changed[at / 8] ^= 1 << (at % 8);
            let mut out = Vec::new();
            let _ = unpack(&changed, &mut out);
            assert!(out.len() <= 65_535);
        }
    }

    #[test]
    fn stream_blocks_round_trip() {
        for (body, shorter) in [(text(BLOCK), true), (noise(BLOCK), false), (noise(1), false)] {
            let (mut packed, mut out) = (Vec::new(), Vec::new());
            assert_eq!(pack_block(&body, &mut packed), shorter);
            let (head, block) = packed.split_first_chunk::<BLOCK_HEAD>().unwrap();
            let head = BlockHead::read(*head, body.len()).unwrap();
            assert_eq!((head.packed, head.len), (block.len(), body.len()));
            head.unpack(block, &mut out).unwrap();
            assert_eq!(out, body);
            assert_eq!(
                BlockHead::read(*packed.first_chunk().unwrap(), body.len() - 1),
                Err(WireError::Compressed)
            );
        }
    }

    #[test]
    fn short_block_that_compression_does_not_shorten_is_readable() {
        for len in 1..=20 {
            for zeros in 0..=len {
                let body = [vec![0; zeros], noise(len - zeros)].concat();
                let mut packed = Vec::new();
                pack_block(&body, &mut packed);
                assert!(BlockHead::read(*packed.first_chunk().unwrap(), len).is_ok(), "{body:?}");
            }
        }
    }

    #[test]
    fn oversized_block_headers_are_rejected() {
        let head = |packed: u32, len: u32| {
            let mut head = [0; BLOCK_HEAD];
            head[..4].copy_from_slice(&packed.to_le_bytes());
            head[4..].copy_from_slice(&len.to_le_bytes());
            BlockHead::read(head, usize::MAX)
        };
        assert!(head(100, 100 * MAX_RATIO as u32).is_ok());
        let refused = Err(WireError::Compressed);
        assert_eq!(head(100, 100 * MAX_RATIO as u32 + 1), refused);
        assert_eq!(head(0, 0), refused, "empty blocks would allow an endless stream");
        assert_eq!(head(STORED, 0), refused);
        assert_eq!(head(STORED | 5, 6), refused);
        assert_eq!(head(5, 5), refused);
        assert_eq!(head(60_000, BLOCK as u32 + 1), refused);
        assert_eq!(head(u32::MAX >> 1, BLOCK as u32), refused);
    }

    #[test]
    fn every_body_near_the_maximum_ratio_that_is_packed_can_be_unpacked() {
        let mut highest_ratio = 0;
        for len in 2500..4000 {
            let body = vec![0; len];
            let mut packed = Vec::new();
            if !pack(&body, &mut packed) {
                continue;
            }

            let mut unpacked = Vec::new();
            assert_eq!(unpack(&packed, &mut unpacked), Ok(()), "{len}");
            assert_eq!(unpacked, body);
            let block_len = packed.len() - size_of::<u16>();
            highest_ratio = highest_ratio.max(len / block_len);
        }
        assert_eq!(highest_ratio, MAX_RATIO);
    }
}

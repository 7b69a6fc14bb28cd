//! The file format of a persistent shared map.
//!
//! | part | encoding |
//! |---|---|
//! | magic | the 8 bytes `MLSHMAP\n` |
//! | format version | `u32`, currently 1 |
//! | contents | the fields of [`MapFile`], in order |
//! | checksum | `u32`, the CRC-32 of all preceding bytes |
//!
//! Integers are little-endian. A string or list starts with its length as a `u64`, and an optional
//! field starts with the byte 0 or 1. A write consists of its key, its time and its optional value.

use bytes::BufMut;

use super::lww_map::Write;

pub mod journal;
#[cfg(test)]
mod tests;

const MAGIC: &[u8; 8] = b"MLSHMAP\n";

const VERSION: u32 = 1;

/// Size of the checksum at the end of a file, in bytes.
const CHECKSUM_LEN: usize = size_of::<u32>();

/// The saved state of one replica of a map. Durations are in microseconds, and times are in microseconds
/// since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapFile {
    /// The name of the map.
    pub name: String,
    /// The label of the cluster.
    pub label: String,
    /// The encoded schema of the map's types.
    pub types: Vec<u8>,
    /// The TTL that the map was opened with.
    pub ttl: Option<u64>,
    /// The replica's [expiry cutoff](super::lww_map::LwwMap::expired_before).
    pub expired_before: u64,
    /// The time at which the replica was last known to be in sync.
    pub last_sync: u64,
    /// The creation time of the oldest replica that has supplied entries to this replica.
    pub origin: u64,
    /// Set if the replica may have missed removals. This happens when the replica is restored from a file
    /// that is older than the tombstone retention time.
    ///
    /// The first value is the last sync time recorded in that file. The second value is a cutoff, and writes
    /// older than the cutoff are provisional. A provisional write is dropped if a more recent replica lacks
    /// its key.
    pub gap: Option<(u64, u64)>,
    /// All values and tombstones.
    pub writes: Vec<Write>,
}

/// The reason why bytes cannot be read as a [`MapFile`]. The message never quotes keys or values.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MapFileError {
    /// The file is empty, or does not start with the magic bytes.
    #[error("not a shared map file; choose another path, or remove the file")]
    NotAMapFile,
    /// The file uses a newer format that this release cannot read. Contains the file's format version.
    #[error("the file has format version {0} (max {VERSION}); use a later release, or remove the file")]
    LaterVersion(u32),
    /// The file is truncated, or its checksum or structure is wrong.
    #[error("the file is damaged or truncated; restore it from a backup, or remove it")]
    Damaged,
    /// The map's [`journal`] is damaged before its end, or is not a journal.
    #[error(
        "its journal (the file with the suffix .journal) is damaged; remove it to lose only the latest changes"
    )]
    DamagedJournal,
}

crate::debug_as_display!(MapFileError);

impl MapFile {
    /// Encodes the file.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.put_u32_le(VERSION);

        put_bytes(&mut out, self.name.as_bytes());
        put_bytes(&mut out, self.label.as_bytes());
        put_bytes(&mut out, &self.types);
        put_option(&mut out, self.ttl, Vec::put_u64_le);
        out.put_u64_le(self.expired_before);
        out.put_u64_le(self.last_sync);
        out.put_u64_le(self.origin);
        put_option(&mut out, self.gap, |out, (last_sync, provisional_before)| {
            out.put_u64_le(last_sync);
            out.put_u64_le(provisional_before);
        });

        out.put_u64_le(self.writes.len() as u64);
        for write in &self.writes {
            put_bytes(&mut out, write.key());
            out.put_u64_le(write.time());
            put_option(&mut out, write.value(), put_bytes);
        }

        let checksum = crc32fast::hash(&out);
        out.put_u32_le(checksum);
        out
    }

    /// Decodes a file. Memory use is proportional to the length of `bytes`, even if the file contains false
    /// length fields.
    ///
    /// # Errors
    /// Returns a [`MapFileError`] if the bytes are not a map file, are damaged, or have a later format
    /// version.
    pub fn read(bytes: &[u8]) -> Result<Self, MapFileError> {
        let Some(rest) = bytes.strip_prefix(MAGIC) else {
            let is_truncated = !bytes.is_empty() && MAGIC.starts_with(bytes);
            return Err(if is_truncated { MapFileError::Damaged } else { MapFileError::NotAMapFile });
        };

        // The version comes first, because a later format may have another checksum.
        let (version, rest) = rest.split_first_chunk().ok_or(MapFileError::Damaged)?;
        match u32::from_le_bytes(*version) {
            VERSION => {}
            0 => return Err(MapFileError::Damaged),
            later => return Err(MapFileError::LaterVersion(later)),
        }

        let (contents, checksum) = rest.split_last_chunk::<CHECKSUM_LEN>().ok_or(MapFileError::Damaged)?;
        let checked_bytes = &bytes[..bytes.len() - CHECKSUM_LEN];
        if crc32fast::hash(checked_bytes) != u32::from_le_bytes(*checksum) {
            return Err(MapFileError::Damaged);
        }

        Reader { rest: contents }.read_file().ok_or(MapFileError::Damaged)
    }
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u64_le(bytes.len() as u64);
    out.put_slice(bytes);
}

fn put_option<T>(out: &mut Vec<u8>, value: Option<T>, put: impl FnOnce(&mut Vec<u8>, T)) {
    match value {
        None => out.put_u8(0),
        Some(value) => {
            out.put_u8(1);
            put(out, value);
        }
    }
}

/// A reader over the remaining bytes of a map file. Each method returns `None` for malformed input.
struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn read_file(mut self) -> Option<MapFile> {
        // The fields are read in the order in which they are listed here.
        let file = MapFile {
            name: self.read_string()?,
            label: self.read_string()?,
            types: self.read_bytes()?.to_vec(),
            ttl: self.read_option(Self::read_u64)?,
            expired_before: self.read_u64()?,
            last_sync: self.read_u64()?,
            origin: self.read_u64()?,
            gap: self.read_option(Self::read_gap)?,
            writes: self.read_writes()?,
        };
        self.rest.is_empty().then_some(file)
    }

    fn read_gap(&mut self) -> Option<(u64, u64)> {
        let last_sync = self.read_u64()?;
        let provisional_before = self.read_u64()?;
        Some((last_sync, provisional_before))
    }

    fn read_writes(&mut self) -> Option<Vec<Write>> {
        // The count may be false, so it must not determine an allocation.
        let count = self.read_u64()?;
        let mut writes = Vec::new();
        for _ in 0..count {
            let key = self.read_bytes()?;
            let time = self.read_u64()?;
            let value = self.read_option(Self::read_bytes)?;
            writes.push(Write::new(key, value, time));
        }
        Some(writes)
    }

    fn read_u64(&mut self) -> Option<u64> {
        let (bytes, rest) = self.rest.split_first_chunk()?;
        self.rest = rest;
        Some(u64::from_le_bytes(*bytes))
    }

    fn read_bytes(&mut self) -> Option<&'a [u8]> {
        let len = self.read_u64()?;
        let len = usize::try_from(len).ok()?;
        self.rest.split_off(..len)
    }

    fn read_string(&mut self) -> Option<String> {
        let bytes = self.read_bytes()?;
        str::from_utf8(bytes).ok().map(str::to_owned)
    }

    /// Reads an optional field. Returns `Some(None)` if the field is absent.
    fn read_option<T>(&mut self, read_value: impl FnOnce(&mut Self) -> Option<T>) -> Option<Option<T>> {
        let tag = self.rest.split_off_first()?;
        match tag {
            0 => Some(None),
            1 => read_value(self).map(Some),
            _ => None,
        }
    }
}

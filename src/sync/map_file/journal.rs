//! The journal of a large map: the changes since its [`MapFile`], the *base*, was written.
//!
//! A journal starts with the 8 bytes `MLSHJNL\n` and its format version as a `u32`, which is 1. Records
//! follow:
//!
//! | record | encoding |
//! |---|---|
//! | base | the byte 0, the checksum of a base as a `u32`, and the CRC-32 of those five bytes |
//! | changes | the byte 1, a length as a `u32`, and a map file of that length with only the changed entries |
//!
//! Integers are little-endian. A journal applies only to a base that one of its records names. It is
//! therefore discarded after a release without journals has replaced the base.

use bytes::BufMut;

use super::{MapFile, MapFileError};

const MAGIC: &[u8; 8] = b"MLSHJNL\n";
const VERSION: u32 = 1;
const BASE_RECORD: u8 = 0;
const CHANGES_RECORD: u8 = 1;

/// Every record starts with its kind and a `u32`.
const RECORD_HEADER_LEN: usize = 1 + size_of::<u32>();

/// Maximum number of possible records that are checked after a damaged record.
const MAX_CANDIDATES: usize = 8;

/// Returns the checksum that identifies an encoded base, which is stored in its last four bytes.
pub fn checksum_of(base: &[u8]) -> u32 {
    base.last_chunk().copied().map_or(0, u32::from_le_bytes)
}

/// Returns the beginning of a journal for the base with this checksum.
pub fn start(base_checksum: u32) -> Vec<u8> {
    let version = VERSION.to_le_bytes();
    let record = base_record(base_checksum);
    [MAGIC, &version[..], &record].concat()
}

/// Returns a record that makes a journal apply to the base with this checksum too. Append it before that base
/// replaces the current base.
pub fn base_record(base_checksum: u32) -> Vec<u8> {
    let mut record = vec![BASE_RECORD];
    record.put_u32_le(base_checksum);
    let record_checksum = crc32fast::hash(&record);
    record.put_u32_le(record_checksum);
    record
}

/// Returns a record with the writes of `changes`. The other fields of `changes` replace those of the base.
pub fn changes_record(changes: &MapFile) -> Vec<u8> {
    let file = changes.to_bytes();
    let len = u32::try_from(file.len()).unwrap_or(u32::MAX).to_le_bytes();
    [&[CHANGES_RECORD], &len[..], &file].concat()
}

/// The outcome of [`replay`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Replay {
    /// All records were applied.
    Complete,
    /// All records were applied except the last, whose write was interrupted.
    Torn,
    /// The journal belongs to another base, and was ignored.
    OtherBase,
}

/// Appends the writes of `journal` to `base`, whose encoding has the given checksum. The other fields of
/// `base` are replaced by those of the last changes record.
///
/// # Errors
/// Returns a [`MapFileError`] if the bytes are not a journal, have a later format version, or have a damaged
/// record before an intact one.
pub fn replay(base: &mut MapFile, checksum: u32, journal: &[u8]) -> Result<Replay, MapFileError> {
    let mut unread = strip_header(journal)?;
    let mut base_checksums = Vec::new();
    let mut all_changes = Vec::new();
    while let Some((record, rest)) = read_record(unread) {
        match record {
            Record::Base(base_checksum) => base_checksums.push(base_checksum),
            Record::Changes(changes) => all_changes.push(changes),
        }
        unread = rest;
    }

    // `unread` is now empty, or starts with a damaged record. A power failure can damage only the last
    // record. It cannot damage the first base record, which is written atomically.
    let is_first_record_damaged = base_checksums.is_empty();
    if is_first_record_damaged || has_intact_changes(unread) {
        return Err(MapFileError::DamagedJournal);
    }
    if !base_checksums.contains(&checksum) {
        return Ok(Replay::OtherBase);
    }

    // The writes accumulate, and all other fields are replaced.
    for mut changes in all_changes {
        let mut writes = std::mem::take(&mut base.writes);
        writes.append(&mut changes.writes);
        *base = MapFile { writes, ..changes };
    }
    Ok(if unread.is_empty() { Replay::Complete } else { Replay::Torn })
}

/// Checks the magic bytes and the format version, and returns the records that follow them.
fn strip_header(journal: &[u8]) -> Result<&[u8], MapFileError> {
    let rest = journal.strip_prefix(MAGIC).ok_or(MapFileError::DamagedJournal)?;
    let (version, records) = rest.split_first_chunk().ok_or(MapFileError::DamagedJournal)?;
    match u32::from_le_bytes(*version) {
        VERSION => Ok(records),
        0 => Err(MapFileError::DamagedJournal),
        later => Err(MapFileError::LaterVersion(later)),
    }
}

enum Record {
    /// The checksum of a base to which the journal applies.
    Base(u32),
    Changes(MapFile),
}

/// Returns the first record and the bytes after it, or `None` if that record is missing or damaged.
fn read_record(bytes: &[u8]) -> Option<(Record, &[u8])> {
    let (&[kind, len_or_checksum @ ..], body) = bytes.split_first_chunk::<RECORD_HEADER_LEN>()?;
    let len_or_checksum = u32::from_le_bytes(len_or_checksum);
    match kind {
        CHANGES_RECORD => {
            let len = usize::try_from(len_or_checksum).ok()?;
            let (file, rest) = body.split_at_checked(len)?;
            let changes = MapFile::read(file).ok()?;
            Some((Record::Changes(changes), rest))
        }
        BASE_RECORD => {
            // The comparison with a newly encoded record verifies the record's own CRC.
            let expected = base_record(len_or_checksum);
            let rest = bytes.strip_prefix(expected.as_slice())?;
            Some((Record::Base(len_or_checksum), rest))
        }
        _ => None,
    }
}

/// Returns whether one of the next few records after a damaged record is intact. Their positions are unknown,
/// so this searches for the magic bytes of their map files.
fn has_intact_changes(bytes: &[u8]) -> bool {
    let looks_like_changes = |record: &&[u8]| {
        let body = record.get(RECORD_HEADER_LEN..);
        body.is_some_and(|body| body.starts_with(super::MAGIC))
    };
    let suffixes = (0..bytes.len()).map(|start| &bytes[start..]);
    let mut candidates = suffixes.filter(looks_like_changes).take(MAX_CANDIDATES);
    candidates.any(|candidate| read_record(candidate).is_some())
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::sync::lww_map::Write;

    fn file(keys: &[u8], last_sync: u64) -> MapFile {
        let writes = keys.iter().map(|key| Write::new(&[*key], Some(b"value"), 1)).collect();
        MapFile { writes, last_sync, ..MapFile::default() }
    }

    fn journal() -> Vec<u8> {
        [start(7), changes_record(&file(&[2], 20)), base_record(8), changes_record(&file(&[3], 30))].concat()
    }

    fn replayed(checksum: u32, journal: &[u8]) -> Result<(MapFile, Replay), MapFileError> {
        let mut base = file(&[1], 10);
        replay(&mut base, checksum, journal).map(|outcome| (base, outcome))
    }

    #[test]
    fn journal_applies_to_each_base_that_it_names() {
        for checksum in [7, 8] {
            assert_eq!(replayed(checksum, &journal()), Ok((file(&[1, 2, 3], 30), Replay::Complete)));
        }
        assert_eq!(replayed(9, &journal()), Ok((file(&[1], 10), Replay::OtherBase)));
    }

    #[test]
    fn zeroed_version_is_damage_and_not_a_later_format() {
        for (version, error) in [(0, MapFileError::DamagedJournal), (2, MapFileError::LaterVersion(2))] {
            let mut changed = journal();
            changed[MAGIC.len()] = version;
            assert_eq!(replayed(7, &changed), Err(error));
        }
    }

    #[test]
    fn format_is_stable() {
        assert_eq!(start(0x0403_0201), b"MLSHJNL\n\x01\0\0\0\0\x01\x02\x03\x04\xcc\xd3\x5a\x51");
        let changes = file(&[1], 1);
        assert_eq!(changes_record(&changes), [&[1, 105, 0, 0, 0], &changes.to_bytes()[..]].concat());
    }

    #[test]
    fn last_record_may_be_truncated_or_end_in_zeros() {
        let (whole, last) = (journal(), changes_record(&file(&[3], 30)).len());
        for len in whole.len() - last + 1..whole.len() {
            let mut torn = whole[..len].to_vec();
            assert_eq!(replayed(7, &torn), Ok((file(&[1, 2], 20), Replay::Torn)));
            torn.resize(whole.len(), 0);
            assert_eq!(replayed(7, &torn), Ok((file(&[1, 2], 20), Replay::Torn)));
        }
    }

    #[test]
    fn damage_before_the_last_record_is_an_error() {
        for at in 0..journal().len() - changes_record(&file(&[3], 30)).len() {
            let mut damaged = journal();
            damaged[at] ^= 0x10;
            assert!(replayed(7, &damaged).is_err(), "byte {at}");
        }
    }

    #[test]
    fn random_damage_never_invents_a_write() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        for _ in 0..5000 {
            let mut damaged = journal();
            for _ in 0..rng.random_range(1..4) {
                let at = rng.random_range(0..damaged.len());
                match rng.random_range(0..3) {
                    0 => damaged[at] = rng.random(),
                    1 => damaged.insert(at, rng.random()),
                    _ => damaged.truncate(at + 1),
                }
            }
            if let Ok((base, _)) = replayed(7, &damaged) {
                assert!(file(&[1, 2, 3], 0).writes.starts_with(&base.writes));
            }
        }
    }
}

//! Tests the encoding of map files, and the detection of damage.

use data_encoding::HEXLOWER;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::*;

fn example() -> MapFile {
    MapFile {
        name: "flags".into(),
        label: "shop".into(),
        types: vec![1, 2],
        ttl: Some(3),
        expired_before: 4,
        last_sync: 5,
        origin: 6,
        gap: Some((7, 8)),
        writes: vec![Write::new(b"a", Some(b"on"), 9), Write::new(b"b", None, 10)],
    }
}

#[test]
fn format_version_1_keeps_its_bytes() {
    let golden = [
        "4d4c53484d41500a",                                         // magic
        "01000000",                                                 // format version
        "0500000000000000666c616773",                               // name
        "040000000000000073686f70",                                 // label
        "02000000000000000102",                                     // types
        "010300000000000000",                                       // ttl
        "040000000000000005000000000000000600000000000000",         // expired_before, last_sync, origin
        "0107000000000000000800000000000000",                       // gap
        "0200000000000000",                                         // number of writes
        "01000000000000006109000000000000000102000000000000006f6e", // a value
        "0100000000000000620a0000000000000000",                     // a tombstone
        "97545adb",                                                 // checksum
    ];
    let golden = HEXLOWER.decode(golden.concat().as_bytes()).unwrap();
    assert_eq!(example().to_bytes(), golden);
    assert_eq!(MapFile::read(&golden), Ok(example()));
}

#[test]
fn absent_fields_and_empty_values_round_trip() {
    let writes = vec![Write::new(b"", Some(b""), u64::MAX), Write::new(&[0; 300], None, 0)];
    for file in [MapFile::default(), MapFile { writes, ..MapFile::default() }] {
        assert_eq!(MapFile::read(&file.to_bytes()), Ok(file));
    }
}

#[test]
fn foreign_later_and_truncated_files_have_distinct_errors() {
    for foreign in [&b""[..], b"{}", b"password = secret"] {
        assert_eq!(MapFile::read(foreign), Err(MapFileError::NotAMapFile));
    }
    assert_eq!(MapFile::read(b"MLSHMAP\n\x02\0\0\0"), Err(MapFileError::LaterVersion(2)));
    let bytes = example().to_bytes();
    for len in 1..bytes.len() {
        assert_eq!(MapFile::read(&bytes[..len]), Err(MapFileError::Damaged), "{len} bytes");
    }
    assert_eq!(MapFile::read(&[&bytes[..], &[0]].concat()), Err(MapFileError::Damaged));
}

#[test]
fn every_flipped_bit_is_detected() {
    let bytes = example().to_bytes();
    for bit in 0..8 * bytes.len() {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(MapFile::read(&flipped).is_err(), "bit {bit}");
    }
}

#[test]
fn mutated_contents_with_a_valid_checksum_are_refused_or_read_exactly() {
    let (mut accepted, mut refused) = (0, 0);
    for seed in 0..5_000 {
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut bytes = example().to_bytes();
        bytes.truncate(bytes.len() - 4);
        for _ in 0..rng.random_range(1..4) {
            let at = rng.random_range(MAGIC.len()..bytes.len());
            match rng.random_range(0..4) {
                0 => drop(bytes.remove(at)),
                1 => bytes.insert(at, rng.random()),
                2 => bytes[at..].iter_mut().take(8).for_each(|byte| *byte = u8::MAX),
                _ => bytes[at] = rng.random_range(0..4),
            }
        }
        bytes.put_u32_le(crc32fast::hash(&bytes));
        match MapFile::read(&bytes) {
            Ok(file) => {
                assert_eq!(file.to_bytes(), bytes, "seed {seed}");
                accepted += 1;
            }
            Err(_) => refused += 1,
        }
    }
    assert!(accepted > 100 && refused > 100, "{accepted} accepted, {refused} refused");
}

//! The times at which clocks in Berlin show 02:30. They are computed without `Schedule`, which is under test.

use std::time::{Duration, SystemTime};

pub const NIGHTS: usize = 365;

const HOUR: u64 = 3600;

/// 16 January 2027, in days since 1970. The clock of a test cluster starts on the morning before.
const FIRST_DAY: u64 = 20_834;

/// 28 March 2027. Clocks jump from 02:00 to 03:00, so there is no 02:30, and the job is due at 03:00.
pub const SPRING_NIGHT: usize = 15 + 28 + 28;

/// 31 October 2027. Clocks go back from 03:00 to 02:00, and the job is due at the first 02:30.
pub const AUTUMN_NIGHT: usize = SPRING_NIGHT + 31 * 7;

/// Returns the occurrence of a night. Nights are numbered from 0.
pub fn occurrence(night: usize) -> SystemTime {
    let time_in_utc = match night {
        SPRING_NIGHT => HOUR,
        _ if (SPRING_NIGHT..=AUTUMN_NIGHT).contains(&night) => HOUR / 2,
        _ => HOUR + HOUR / 2,
    };
    SystemTime::UNIX_EPOCH + Duration::from_secs((FIRST_DAY + night as u64) * 24 * HOUR + time_in_utc)
}

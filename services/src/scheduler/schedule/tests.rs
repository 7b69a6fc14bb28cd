//! Tests of parsing schedules, and of finding their occurrences. All `u64` times are milliseconds since 1970.

use std::collections::BTreeSet;
use std::iter;

use jiff::tz::TimeZoneDatabase;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use serde::de::IntoDeserializer;
use serde::de::value::Error as SerdeError;

use super::*;

const SECOND: u64 = 1_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// Pairs of a valid input and its canonical form. Job records store the canonical form, so it must not
/// change.
const ACCEPTED: &[(&str, &str)] = &[
    ("0 3 * * *", "0 3 * * *"),
    ("@Hourly", "0 * * * *"),
    ("@DAILY", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually # new year", "0 0 1 1 *"),
    ("@every 1h30m", "@every 1h 30m"),
    ("@EVERY 1H30M", "@every 1h 30m"),
    ("@every 1.5h", "@every 1h 30m"),
    ("@every 90 seconds", "@every 1m 30s"),
    ("@every 9w 100ms 900us", "@every 63d 100ms"),
    ("CRON_TZ=europe/berlin 0 3 * * *", "CRON_TZ=Europe/Berlin 0 3 * * *"),
    ("TZ=utc @daily", "CRON_TZ=UTC 0 0 * * *"),
    ("TZ=us/eastern @daily", "CRON_TZ=US/Eastern 0 0 * * *"),
    ("# backup\r\nCRON_TZ = \"Asia/Tokyo\" # office\r\n0 3 * * *\r\n", "CRON_TZ=Asia/Tokyo 0 3 * * *"),
    ("0 0 * jan-March,Sept mon,Wednesday-FRI", "0 0 * 1-3,9 1,3-5"),
    ("0 0 * * MON-SUN", "0 0 * * 1-7"),
    ("0 0 * * SUN-TUES", "0 0 * * 0-2"),
    ("0 0 * * 5-7,0-7,7,7-2", "0 0 * * 5-7,0-7,0,0-2"),
    ("0/10 0/1 1/2 2/3 1/2", "*/10 * 1-31/2 2-12/3 1-6/2"),
    ("*/60 */24 */1 */12 */7", "*/60 */24 * */12 */7"),
    ("? ? ? ? ?", "* * * * *"),
    ("00 03 01 01 007", "0 3 1 1 0"),
    ("\u{feff} 0\t3\u{a0}*\u{202f}*  *\r\n", "0 3 * * *"),
    ("\"0 3 * * *\" # it's nightly", "0 3 * * *"),
    ("'TZ=Asia/Tokyo 0 3 * * * # nightly'", "CRON_TZ=Asia/Tokyo 0 3 * * *"),
    ("*/5 * * * * *", "*/5 * * * * *"),
    ("0 0 12 ? * MON", "0 12 * * 1"),
    ("30 0 12 * * ?", "30 0 12 * * *"),
    ("0 0 l,15w,lw * *", "0 0 L,15W,LW * *"),
    ("0 0 0 * * fri#2,SUNL", "0 0 * * 5#2,0L"),
    ("0 0 29 2 */7", "0 0 29 2 */7"),
];

fn cron(expression: &str) -> Schedule {
    Schedule::cron(expression).unwrap()
}

fn error_message(expression: &str) -> String {
    Schedule::cron(expression).expect_err(expression).to_string()
}

fn parse_time(time: &str) -> u64 {
    let timestamp: Timestamp = time.parse().unwrap();
    timestamp.as_millisecond().try_into().unwrap()
}

fn timestamp(time: u64) -> Timestamp {
    Timestamp::from_millisecond(time.try_into().unwrap()).unwrap()
}

/// Returns the occurrences in `(after, until]`, using only `Schedule::after`.
fn occurrences(schedule: &Schedule, after: u64, until: u64) -> Vec<u64> {
    let times = iter::successors(schedule.after(after), |&time| schedule.after(time));
    times.take_while(|&time| time <= until).collect()
}

#[test]
fn pasted_input_has_a_canonical_form_that_round_trips() {
    for &(input, canonical) in ACCEPTED {
        let schedule = cron(input);
        assert_eq!(schedule.to_string(), canonical, "{input:?}");
        assert_eq!(canonical.parse(), Ok(schedule));
    }
    assert_ne!(cron("0 3 * * *"), cron("0 4 * * *"));
    assert_ne!(cron("0 3 * * *"), cron("TZ=Asia/Tokyo 0 3 * * *"));
}

#[test]
fn errors_name_the_problem_and_the_remedy() {
    assert_eq!(
        error_message("0 24 * * *"),
        r#"invalid schedule "0 24 * * *": the hour field has the invalid value "24"; use 0-23"#
    );
    for (input, expected) in [
        ("", "is empty"),
        ("\"\" # nothing", "is empty"),
        ("CRON_TZ=UTC", "is empty"),
        ("* * * *", "found 4"),
        ("0 0 12 * * ? 2030", "found 7; omit the year, and write days of the week as names"),
        ("0 12 * * ? *", "AWS"),
        ("0 0 12 ? * 2", "Quartz"),
        ("0 15 10 ? * 6L", "Quartz"),
        ("0 12 ? * MON-FRI *", "AWS"),
        ("@reboot", "when the application starts"),
        ("@dialy", "unknown shortcut"),
        ("*/0 * * * *", "minute field has the invalid step \"0\"; use a step from 1 to 60"),
        ("*/90 * * * *", "@every 90m"),
        ("60 * * * * *", "second field"),
        ("1,,2 * * * *", "minute field"),
        ("0 0 0 * *", "day of month field has the invalid value \"0\"; use 1-31"),
        ("0 0 * JANN *", "month field has the invalid value \"JANN\"; use 1-12 or JAN-DEC"),
        ("0 0 * * 8", "day of week field"),
        ("0 0 0 * * 1#6", "day of week field"),
        ("0 22-2 * * *", "`22-23,0-2`"),
        ("0 23-3/2 * * *", "`23,1,3`"),
        ("0 0 1 NOV-MAR/2 *", "`11,1,3`"),
        ("0 0 * * FRI-MON", "`5-6,0-1`"),
        ("0 0 30 2 *", "never occurs"),
        ("TZ=Europe/Berlin * 2 * 3 SUNL", "never occurs"),
        ("@every", "malformed"),
        ("@every 5", "malformed"),
        ("@every 18446744073709551615s 1000ms", "interval"),
        ("@every 1month", "vary in length"),
        ("@every 99ms", "at least 100 ms"),
        ("@every -5m", "at least 100 ms"),
        ("TZ=UTC @every 1h", "no time zone"),
        ("TZ=Europe/Berln @daily", "did you mean \"Europe/Berlin\"?"),
    ] {
        assert!(error_message(input).contains(expected), "{}", error_message(input));
    }
}

#[test]
fn six_fields_that_differ_in_the_cron_crate_are_explained() {
    for (expression, meaning) in [
        ("0 0 9 * * 2", "`2` means Tuesday, because"),
        ("0 0 9 * * 2-6", "means Tuesday, Wednesday, Thursday, Friday, Saturday, because"),
        ("30 0 9 * * 1-7/3", "means Monday, Thursday, Sunday, because"),
        ("0 0 9 * * 5#2,6L", "means the second Friday, the last Saturday, because"),
        ("0 0 3 1-7 * Mon", "on the days 1-7 of the month, and also on Monday."),
    ] {
        let schedule = cron(expression).in_zone("Asia/Tokyo").unwrap();
        assert!(schedule.ambiguity().unwrap().contains(meaning), "{:?}", schedule.ambiguity());
        assert_eq!(schedule, cron(&schedule.to_string()));
    }
    for clear in
        ["0 9 * * 2", "0 3 1-7 * MON", "0 0 9 * * TUE", "0 0 9 * * FRI#2", "0 0 9 1 * */2", "@weekly"]
    {
        assert_eq!(cron(clear).ambiguity(), None, "{clear}");
    }
}

#[test]
fn next_occurrence_is_described_with_its_weekday_in_the_zone() {
    let next = |expression| cron(expression).describe_next(parse_time("2027-01-01T12:00Z")).unwrap();
    assert_eq!(next("TZ=Asia/Tokyo 0 0 3 * * 2"), "Tuesday 2027-01-05 03:00:00 JST");
    assert_eq!(next("@every 1h"), "Friday 2027-01-01 13:00:00 UTC");
}

#[test]
fn errors_do_not_quote_a_command() {
    assert!(error_message("0 3 * * * backup").starts_with("invalid schedule \"0 3 * * * ...\": "));
    for input in [
        "0 3 * * * hunter2",
        "0 3 * * * root /bin/backup --password hunter2",
        "0 25 * * * hunter2",
        "0 3 * * hunter2 hunter2",
        "0 0 3 * * * hunter2",
        "TZ=Nowhere 0 3 * * * hunter2",
        "PASSWORD=hunter2\n0 3 * * *",
        "@daily hunter2",
        "@reboot hunter2",
        "@every 1h hunter2",
        "0 25 * * * # hunter2",
        &format!("0 3 * * * {}", "hunter2 ".repeat(1_000)),
    ] {
        let error = Schedule::cron(input).unwrap_err();
        assert!(!format!("{error} {error:?}").contains("hunter2"), "{error}");
    }
}

#[test]
fn long_input_is_rejected_with_a_short_message() {
    // The second input fits the limit, but its canonical form does not.
    for input in ["é".repeat(100_000), format!("{}1 * * * *", "1/2,".repeat(200))] {
        let message = error_message(&input);
        assert!(message.contains("too long") && message.len() < 300, "{message}");
    }
}

#[test]
fn a_zone_is_set_once_and_only_for_cron_expressions() {
    let berlin = cron("CRON_TZ=Europe/Berlin 0 3 * * *");
    assert_eq!(cron("0 3 * * *").in_zone(" EUROPE/berlin\n").as_ref(), Ok(&berlin));
    assert_eq!(berlin.clone().in_zone("Europe/Berlin").as_ref(), Ok(&berlin));
    let error = |schedule: Schedule, zone| schedule.in_zone(zone).unwrap_err().to_string();
    assert!(error(berlin, "Asia/Tokyo").contains("conflicts with \"Asia/Tokyo\""));
    assert!(error(cron("TZ=UTC @daily"), "Asia/Tokyo").contains("conflicts"));
    assert!(error(cron("@every 1h"), "UTC").contains("no time zone"));
    assert!(error(cron("@daily"), "new york").contains("did you mean \"America/New_York\"?"));
    for zone in ["", "IST", "GMT+2", "+02:00", "localtime", "Etc/Unknown", "../UTC/x"] {
        assert!(error(cron("@daily"), zone).contains("use an IANA name"), "{}", error(cron("@daily"), zone));
    }
}

#[test]
fn zones_are_found_without_a_system_database() {
    let zone = Zone::find_in(&TimeZoneDatabase::none(), "asia/calcutta").unwrap();
    assert_eq!(zone.name, "Asia/Calcutta");
    assert_eq!(zone.rules.to_offset(Timestamp::UNIX_EPOCH).seconds(), 19_800);
}

#[test]
fn serde_uses_the_canonical_string() {
    struct Serialized(Schedule);
    impl fmt::Display for Serialized {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            self.0.serialize(f)
        }
    }
    let read = |text: &str| Schedule::deserialize(IntoDeserializer::<SerdeError>::into_deserializer(text));
    assert_eq!(Serialized(read("@daily").unwrap()).to_string(), "0 0 * * *");
    assert_eq!(read("@reboot").unwrap_err().to_string(), error_message("@reboot"));
}

#[test]
fn day_fields_combine_as_in_a_crontab() {
    // June 2026 starts on a Monday.
    let start = parse_time("2026-06-01T00:00Z");
    for (days, expected) in [
        ("13 * FRI", &[5, 12, 13, 19, 26][..]),
        ("13 * *", &[13]),
        ("? * FRI", &[5, 12, 19, 26]),
        ("*/2 * FRI", &[5, 19]),
        ("1-7 * */7", &[7]),
        ("1/10 * 7", &[1, 7, 11, 14, 21, 28]),
        ("* * SAT-SUN", &[6, 7, 13, 14, 20, 21, 27, 28]),
        ("L,13W * *", &[12, 30]),
        ("* * FRI#2,SUNL", &[12, 28]),
    ] {
        let times = occurrences(&cron(&format!("0 12 {days}")), start, start + 30 * DAY);
        assert_eq!(times.iter().map(|time| (time - start) / DAY + 1).collect::<Vec<_>>(), expected, "{days}");
    }
}

#[test]
fn a_fixed_time_occurs_once_when_the_clock_changes() {
    for (expression, day, expected) in [
        ("TZ=Europe/Berlin 30 2 * * *", "2026-03-29T00:00Z", "2026-03-29T03:00+02"),
        ("TZ=Europe/Berlin 0,30 2,3 29 3 *", "2026-03-28T01:00Z", "2026-03-29T03:00+02"),
        ("TZ=Europe/Berlin 30 2 * * *", "2026-10-25T00:00Z", "2026-10-25T02:30+02"),
        ("TZ=America/Nuuk 30 23 * * SAT", "2024-03-30T12:00Z", "2024-03-31T00:00-01"),
    ] {
        assert_eq!(
            occurrences(&cron(expression), parse_time(day), parse_time(day) + DAY),
            [parse_time(expected)],
            "{expression}"
        );
    }
}

/// Compares `after` with a model that reads the local clock every quarter of an hour.
#[test]
fn searches_from_any_instant_agree_around_clock_changes() {
    const STEP: u64 = 15 * MINUTE;
    type Matches = fn(u64, u64) -> bool;
    let cases: [(&str, bool, Matches); 8] = [
        ("0 0", true, |minute, hour| (minute, hour) == (0, 0)),
        ("0 2", true, |minute, hour| (minute, hour) == (0, 2)),
        ("30 1,2,23", true, |minute, hour| minute == 30 && [1, 2, 23].contains(&hour)),
        ("15,45 0-3", true, |minute, hour| minute % 30 == 15 && hour <= 3),
        ("*/15 *", false, |_, _| true),
        ("0 *", false, |minute, _| minute == 0),
        ("*/30 2", false, |minute, hour| minute % 30 == 0 && hour == 2),
        ("30 1-23/2", false, |minute, hour| minute == 30 && hour % 2 == 1),
    ];
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
    for name in
        ["Europe/Berlin", "America/New_York", "America/Santiago", "Australia/Lord_Howe", "America/Nuuk"]
    {
        let zone = Zone::find(name).unwrap().rules;
        let local = |time: u64| {
            time.saturating_add_signed(i64::from(zone.to_offset(timestamp(time)).seconds()) * 1_000)
        };
        // Databases list the changes of past years, and describe those of later years by a rule.
        let changes = ["2024-01-01T00:00Z", "2050-01-01T00:00Z"]
            .map(|year| zone.following(timestamp(parse_time(year))));
        let changes = changes.into_iter().flat_map(|changes| changes.take(2));
        let changes: Vec<u64> = changes.map(|change| parse_time(&change.timestamp().to_string())).collect();
        assert_eq!(changes.len(), 4);
        for (fields, is_fixed, matches) in cases {
            let schedule = cron(&format!("TZ={name} {fields} * * *"));
            for &change in &changes {
                let start = change - 4 * HOUR;
                let end = change + 30 * HOUR;
                let mut expected = BTreeSet::new();
                let mut latest = local(start);
                for time in (start + STEP..=end).step_by(STEP as usize) {
                    let now = local(time);
                    // A fixed time is due when the clock first reaches or passes it.
                    let first = if is_fixed { latest + STEP } else { now };
                    if (first..=now).step_by(STEP as usize).any(|t| matches(t / MINUTE % 60, t / HOUR % 24)) {
                        expected.insert(time);
                    }
                    latest = latest.max(now);
                }
                assert_eq!(
                    occurrences(&schedule, start, end),
                    Vec::from_iter(expected.clone()),
                    "{schedule}"
                );
                let edges = (0..=8).map(|step| change - HOUR + step * STEP);
                let edges = edges.flat_map(|edge| [edge - SECOND - 1, edge - 1, edge, edge + SECOND]);
                let random = (0..10).map(|_| rng.random_range(change - 2 * HOUR..change + 2 * HOUR));
                for time in edges.chain(random) {
                    let next = expected.range(time + 1..).next().copied();
                    assert_eq!(schedule.after(time), next, "{schedule} after {}", timestamp(time));
                }
            }
        }
    }
}

#[test]
fn intervals_are_aligned_to_1970() {
    let schedule = Schedule::every(Duration::from_micros(1_500_900));
    assert_eq!(schedule.to_string(), "@every 1s 500ms");
    assert_eq!(occurrences(&schedule, 1_499, 4_500), [1_500, 3_000, 4_500]);
    let time = |micros| UNIX_EPOCH + Duration::from_micros(micros);
    assert_eq!(schedule.next_after(time(1_499_999)), Some(time(1_500_000)));
    assert_eq!(schedule.next_after(time(1_500_000)), Some(time(3_000_000)));
    assert_eq!(schedule.next_after(UNIX_EPOCH - Duration::from_secs(9)), Some(time(1_500_000)));
}

#[test]
fn an_interval_out_of_range_has_no_occurrences() {
    let min = Duration::from_millis(100);
    let max = Duration::from_millis(36_525 * DAY);
    for interval in [min, max] {
        assert_eq!(cron(&Schedule::every(interval).to_string()).check(), Ok(()));
    }
    for interval in [Duration::ZERO, min - Duration::from_nanos(1), max + min, Duration::MAX] {
        let schedule = Schedule::every(interval);
        assert!(schedule.check().unwrap_err().to_string().contains("out of range"));
        assert_eq!(schedule.after(0), None);
        assert_eq!(schedule.count(0, u64::MAX), 0);
        assert_eq!(schedule.nth_latest(0, u64::MAX, 1), None);
    }
}

#[test]
fn count_and_nth_latest_agree_with_after() {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(2);
    let change = parse_time("2026-10-25T01:00Z");
    for expression in ["@every 37m", "TZ=Europe/Berlin */20 1-3 * * *", "TZ=Europe/Berlin 0-9 30 2 * * *"] {
        let schedule = cron(expression);
        let all = occurrences(&schedule, change - 2 * DAY, change + 2 * DAY);
        for _ in 0..40 {
            let mut bound = || all[rng.random_range(1..all.len() - 1)] + rng.random_range(0..3) - 1;
            let after = bound();
            let until = bound();
            let times: Vec<u64> = all.iter().copied().filter(|&time| after < time && time <= until).collect();
            assert_eq!(schedule.count(after, until), times.len() as u64, "{schedule}");
            for n in [0, 1, 7, times.len(), times.len() + 1] {
                let expected = times.len().checked_sub(n).and_then(|index| times.get(index)).copied();
                assert_eq!(schedule.nth_latest(after, until, n as u32), expected, "{schedule}, n = {n}");
            }
        }
    }
}

#[test]
fn long_periods_are_not_scanned() {
    let start = parse_time("2020-01-20T00:00Z");
    let end = parse_time("2030-01-20T00:00Z");
    let every_second = cron("* * * * * *");
    assert_eq!(every_second.count(start, end), (end - start) / SECOND);
    assert_eq!(every_second.nth_latest(start, end, 1_001), Some(end - 1_000 * SECOND));
    assert_eq!(cron("* * * 1 * *").nth_latest(start, end, 60), Some(parse_time("2030-01-01T23:59Z")));
}

#[test]
fn a_count_of_10_000_is_exact() {
    // Extrapolation would add occurrences for the rest of the day.
    let bursts = cron("0-49 0-49 0-3 * * *");
    assert_eq!(bursts.count(DAY - 1, 2 * DAY - 1), 10_000);
}

#[test]
fn occurrences_end_with_the_calendar() {
    for expression in ["* * * * * *", "TZ=Pacific/Kiritimati * * * * * *", "@every 1s"] {
        let schedule = cron(expression);
        assert_eq!(schedule.after(END_OF_CALENDAR - 1), Some(parse_time("4999-01-01T00:00Z")));
        assert_eq!(schedule.after(END_OF_CALENDAR), None);
        assert_eq!(schedule.after(u64::MAX), None);
        assert_eq!(schedule.count(END_OF_CALENDAR - MINUTE, u64::MAX), 60);
        assert_eq!(schedule.count(u64::MAX, u64::MAX), 0);
        assert_eq!(schedule.nth_latest(0, u64::MAX, 1), Some(END_OF_CALENDAR));
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn mutated_input_is_rejected_or_round_trips() {
    let alphabet: Vec<char> = "0123456789*?,-/#@=LW \n\"'.+hé\u{0}\u{a0}".chars().collect();
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(3);
    let mut accepted = 0;
    for _ in 0..1_500 {
        let mut chars: Vec<char> = ACCEPTED[rng.random_range(0..ACCEPTED.len())].0.chars().collect();
        for _ in 0..rng.random_range(1..=3) {
            let index = rng.random_range(0..chars.len());
            let new = alphabet[rng.random_range(0..alphabet.len())];
            match rng.random_range(0..3) {
                0 => chars.insert(index, new),
                1 => chars[index] = new,
                _ => drop(chars.remove(index)),
            }
        }
        let input = String::from_iter(chars);
        match Schedule::cron(&input) {
            Ok(schedule) => {
                accepted += 1;
                assert_eq!(schedule.to_string().parse().as_ref(), Ok(&schedule), "{input:?}");
                let time = rng.random_range(0..parse_time("2100-01-01T00:00Z"));
                assert!(schedule.after(time) > Some(time), "{input:?}");
            }
            // croner must accept every canonical form.
            Err(error) => assert!(!error.to_string().contains("not supported"), "{error}"),
        }
    }
    assert!(accepted > 100, "only {accepted} inputs were valid");
}

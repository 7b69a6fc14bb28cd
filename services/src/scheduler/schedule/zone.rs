//! Looks up time zones by name.

use jiff::tz::{self, TimeZone, TimeZoneDatabase};

use super::error::{Problem, shorten};

/// Names in a time zone database that are not IANA zones. They are rejected because their rules are undefined
/// or differ between hosts.
const NOT_ZONES: [&str; 4] = ["localtime", "posixrules", "Factory", "Etc/Unknown"];

/// How similar a zone must be to an unknown name to be suggested, on a scale from 0 to 1.
const MIN_SIMILARITY: f64 = 0.6;

/// The length up to which a name is treated as an abbreviation.
const MAX_ABBREVIATION_LEN: usize = 4;

#[derive(Clone)]
pub(super) struct Zone {
    /// The zone's name, as spelled in the time zone database.
    pub(super) name: String,
    pub(super) rules: TimeZone,
}

impl Zone {
    pub(super) fn find(name: &str) -> Result<Self, Problem> {
        Self::find_in(tz::db(), name)
    }

    /// Looks up a time zone in the `system` database, and falls back to the bundled one. The system database
    /// is preferred because it is updated without rebuilding the application.
    pub(super) fn find_in(system: &TimeZoneDatabase, name: &str) -> Result<Self, Problem> {
        let name = name.trim();
        if let Some(zone) = Self::look_up(system, name) {
            return Ok(zone);
        }

        let name = shorten(name);
        match nearest_zone(&name) {
            Some(nearest) => Err(Problem::MisspelledZone { name, nearest }),
            None => Err(Problem::UnknownZone(name)),
        }
    }

    fn look_up(system: &TimeZoneDatabase, name: &str) -> Option<Self> {
        let rules = system.get(name).or_else(|_| TimeZoneDatabase::bundled().get(name)).ok()?;
        let iana_name = rules.iana_name()?;
        if NOT_ZONES.contains(&iana_name) {
            return None;
        }
        Some(Self { name: iana_name.to_owned(), rules })
    }
}

/// Returns the zone that was probably meant by the unknown `name`, if any.
fn nearest_zone(name: &str) -> Option<String> {
    // Names with digits get no suggestion. The nearest name to `GMT+2` is `Etc/GMT+2`, which is two hours
    // *behind* UTC.
    if name.contains(|character: char| character.is_ascii_digit()) {
        return None;
    }

    let name = name.to_ascii_lowercase();
    let database = TimeZoneDatabase::bundled();
    let (score, nearest) = database
        .available()
        .filter(|candidate| !NOT_ZONES.contains(&candidate.as_str()))
        .map(|candidate| (similarity(&name, candidate.as_str()), candidate))
        .max_by(|(left_score, _), (right_score, _)| left_score.total_cmp(right_score))?;

    // Abbreviations that differ by one letter, such as `IST` and `MST`, are unrelated zones.
    let is_abbreviation = name.len() <= MAX_ABBREVIATION_LEN;
    let is_similar = if is_abbreviation { score == 1.0 } else { score >= MIN_SIMILARITY };
    is_similar.then(|| nearest.as_str().to_owned())
}

/// Compares a lower-case `name` with the name of a zone. The result is 1 if they are equal.
fn similarity(name: &str, zone: &str) -> f64 {
    let zone = zone.to_ascii_lowercase();
    // A name without a region, such as `Berlin`, is compared with the city.
    let compared_part = match zone.rsplit_once('/') {
        Some((_, city)) if !name.contains('/') => city,
        _ => &zone,
    };
    strsim::normalized_levenshtein(name, compared_part)
}

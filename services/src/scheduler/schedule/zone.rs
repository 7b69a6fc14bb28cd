//! Looks up time zones by name.

use jiff::tz::{self, TimeZone, TimeZoneDatabase};

use super::error::{Problem, shorten};

/// Names in a time zone database that are not IANA zones. They are rejected because their rules are undefined
/// or differ between hosts.
const NOT_ZONES: [&str; 4] = ["localtime", "posixrules", "Factory", "Etc/Unknown"];

const MIN_SIMILARITY: f64 = 0.6;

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
        let rules = system.get(name).or_else(|_| TimeZoneDatabase::bundled().get(name)).ok();
        let zone = rules.and_then(|rules| Some(Self { name: rules.iana_name()?.to_owned(), rules }));
        zone.filter(|zone| !NOT_ZONES.contains(&zone.name.as_str())).ok_or_else(|| {
            let name = shorten(name);
            match nearest(&name) {
                Some(nearest) => Problem::MisspelledZone { name, nearest },
                None => Problem::UnknownZone(name),
            }
        })
    }
}

fn nearest(name: &str) -> Option<String> {
    // The nearest name to `GMT+2` is `Etc/GMT+2`, which is two hours *behind* UTC.
    if name.contains(|c: char| c.is_ascii_digit()) {
        return None;
    }
    let name = name.to_ascii_lowercase();
    let similarity = |candidate: &str| {
        let candidate = candidate.to_ascii_lowercase();
        // A name without a region, such as `Berlin`, is compared with the city.
        let city = candidate.rsplit('/').next().filter(|_| !name.contains('/'));
        strsim::normalized_levenshtein(&name, city.unwrap_or(&candidate))
    };
    let database = TimeZoneDatabase::bundled();
    let candidates = database.available().filter(|candidate| !NOT_ZONES.contains(&candidate.as_str()));
    let scored = candidates.map(|candidate| (similarity(candidate.as_str()), candidate));
    let (score, nearest) = scored.max_by(|a, b| a.0.total_cmp(&b.0))?;
    // Abbreviations that differ by one letter, such as `IST` and `MST`, are unrelated zones.
    (score >= MIN_SIMILARITY && name.len() > 4 || score == 1.0).then(|| nearest.as_str().to_owned())
}

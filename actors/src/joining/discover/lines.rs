//! Parses seeds from a file or from the output of a command.

use std::fmt::Display;
use std::io;

use memberlist_protocol::config::address::Seed;
use memberlist_protocol::internal::SortedSet;
use memberlist_protocol::util::text::list;

use super::MAX_SEEDS;

/// Parses the seed list of one seed source, and remembers invalid lines so that each is logged only once.
#[derive(Clone, Debug, Default)]
pub(super) struct Lines {
    /// The lines that were invalid the last time the seed list was parsed. These lines have already been
    /// logged.
    logged: SortedSet<String>,
}

/// Any two `Lines` values compare equal, so that the set of logged lines does not affect the comparison of
/// two seed sources.
impl PartialEq for Lines {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Lines {}

/// A seed that cannot be parsed.
struct InvalidSeed<'a> {
    /// The line that contains the seed, without its comment.
    line: &'a str,
    message: String,
}

impl Lines {
    /// Parses a seed list. Each line of `bytes` holds one or more seeds, and `#` starts a comment. Invalid
    /// seeds are skipped and logged. `source` names the file or command in the log message.
    ///
    /// # Errors
    /// Fails if the text is not UTF-8, or if all of its seeds are invalid.
    pub(super) fn parse(&mut self, source: impl Display, bytes: Vec<u8>) -> io::Result<Vec<String>> {
        let text = decode_utf8(bytes)?;

        let mut seeds = Vec::new();
        let mut invalid_seeds = Vec::new();
        for (line_number, line) in (1..).zip(text.lines()) {
            let line = line.split('#').next().unwrap_or_default();
            for seed in Seed::split(line) {
                match seed.parse::<Seed>() {
                    Ok(_) => seeds.push(seed.to_owned()),
                    Err(error) if invalid_seeds.len() < MAX_SEEDS => {
                        let message = format!("line {line_number}: {error}");
                        invalid_seeds.push(InvalidSeed { line, message });
                    }
                    // The list of invalid seeds is full.
                    Err(_) => {}
                }
            }
        }

        if seeds.is_empty() && !invalid_seeds.is_empty() {
            let messages = invalid_seeds.iter().map(|seed| &seed.message);
            return Err(io::Error::new(io::ErrorKind::InvalidData, list(messages)));
        }
        self.log_once(source, &invalid_seeds);
        Ok(seeds)
    }

    /// Logs the invalid seeds, except for those whose lines were already invalid the last time.
    fn log_once(&mut self, source: impl Display, invalid_seeds: &[InvalidSeed<'_>]) {
        let new_seeds = invalid_seeds.iter().filter(|seed| !self.logged.contains(seed.line));
        let messages: Vec<_> = new_seeds.map(|seed| &seed.message).collect();
        if !messages.is_empty() {
            tracing::warn!("skipping invalid seeds in {source}: {}", list(messages.iter()));
        }
        self.logged = invalid_seeds.iter().map(|seed| seed.line.to_owned()).collect();
    }
}

fn decode_utf8(bytes: Vec<u8>) -> io::Result<String> {
    String::from_utf8(bytes).map_err(|error| {
        let has_utf16_byte_order_mark = matches!(error.as_bytes(), [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
        let message =
            if has_utf16_byte_order_mark { "encoded as UTF-16; save it as UTF-8" } else { "not UTF-8" };
        io::Error::new(io::ErrorKind::InvalidData, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &[u8]) -> Result<Vec<String>, String> {
        Lines::default().parse("here", text.to_vec()).map_err(|error| error.to_string())
    }

    #[test]
    fn seed_text_has_several_seeds_a_line_and_comments() {
        let text = "\u{feff}# ours\n10.0.0.1:1, [::1]:2\r\n\n  db  # the old one\r\n#db2\na:b";
        assert_eq!(read(text.as_bytes()).unwrap(), ["10.0.0.1:1", "[::1]:2", "db"]);
        assert_eq!(read(b"\n# nobody yet\n"), Ok(Vec::new()));
    }

    #[test]
    fn seed_text_without_any_good_seed_is_an_error_with_reasons() {
        assert_eq!(read(b"\xff").unwrap_err(), "not UTF-8");
        assert!(read(b"\xff\xfea\0\n\0").unwrap_err().contains("UTF-16"));
        let error = read(b"# ours\nhttp://a\n10.0.0.0/8").unwrap_err();
        assert!(
            error.starts_with("line 2: \"http://a\" is not a valid address")
                && error.contains(" and line 3: "),
            "{error}"
        );
        let long = read("a:b\n".repeat(100_000).as_bytes()).unwrap_err();
        assert!(long.len() < 1000, "{long}");
    }
}

//! Safe formatting of untrusted names and long lists.

use std::fmt;
use std::fmt::{Display, Write};

/// Maximum displayed length of a name, in characters.
pub const NAME: usize = 64;

/// Maximum number of list items displayed.
const MAX_ITEMS: usize = 5;

/// Displays an untrusted string safely. The string is escaped and truncated to the given number of
/// characters, so that it cannot garble a terminal or forge a log line.
#[derive(Clone, Copy, Debug)]
pub struct Shown<'a>(pub &'a str, pub usize);

impl Display for Shown<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(text, max_chars) = *self;
        for (index, character) in text.chars().enumerate() {
            if index == max_chars {
                return f.write_char('…');
            }

            match character {
                // Callers quote with `"`, and a backslash before each apostrophe would make sentences hard to read.
                '\'' => f.write_char(character)?,
                _ => write!(f, "{}", character.escape_debug())?,
            }
        }
        Ok(())
    }
}

/// Displays a name escaped and truncated to [`NAME`] characters.
pub fn name(name: &str) -> Shown<'_> {
    Shown(name, NAME)
}

/// Formats a list as `a, b and c`, or as `a, b, c, d, e and 12 more` if it is long.
pub fn list<T: Display>(items: impl ExactSizeIterator<Item = T>) -> String {
    let omitted = items.len().saturating_sub(MAX_ITEMS);
    let mut words: Vec<String> = items.take(MAX_ITEMS).map(|item| item.to_string()).collect();
    if omitted > 0 {
        words.push(format!("{omitted} more"));
    }

    match words.split_last() {
        None => "nobody".into(),
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_would_garble_a_terminal_is_escaped_and_a_long_one_cut() {
        assert_eq!(name("a\u{202e}b\n\u{1b}[31m").to_string(), "a\\u{202e}b\\n\\u{1b}[31m");
        assert_eq!(name(&"x".repeat(1000)).to_string(), "x".repeat(NAME) + "…");
        assert_eq!(Shown("größe", 5).to_string(), "größe");
    }

    #[test]
    fn double_quotes_are_escaped_but_apostrophes_are_not() {
        assert_eq!(name(r#"the seed's "key""#).to_string(), r#"the seed's \"key\""#);
    }

    #[test]
    fn a_list_names_the_first_five() {
        let list = |n: u32| list((1..=n).collect::<Vec<_>>().into_iter());
        assert_eq!([0, 1, 2, 3].map(list), ["nobody", "1", "1 and 2", "1, 2 and 3"]);
        assert_eq!(
            [5, 6, 17].map(list),
            ["1, 2, 3, 4 and 5", "1, 2, 3, 4, 5 and 1 more", "1, 2, 3, 4, 5 and 12 more"]
        );
    }
}

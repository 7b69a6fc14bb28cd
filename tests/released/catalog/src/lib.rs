//! Compares a crate's internal messages with those of the latest release, and its stored records with those of
//! every release.
//!
//! The message types are private, so each crate lists them in a test module named `released`. A [`Catalog`]
//! turns the list into a text file with one section for each entry:
//!
//! ```text
//! [services.states-refused/1]
//! lane = Ordered
//! message = {from: {name: text, run: u64, number: u64}, count: u32}
//! result = {}
//! sample of message = 027431fb0201fb0301fb0401
//! ```
//!
//! Each recorded sample must decode and encode to the same bytes. Each other recorded line must still exist.

use std::fmt::{Debug, Write};
use std::fs;

use data_encoding::HEXLOWER;
use memberlist_protocol::link::Lane;
use memberlist_protocol::wire::schema::Shape;
use memberlist_protocol::wire::schema::description::Description;
use memberlist_protocol::wire::schema::trace::{Mode, trace};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::part::Part;

mod description;
pub mod directories;
mod kinds;
mod part;
mod samples;
#[cfg(test)]
mod tests;

const SAMPLE: &str = "sample of ";

/// The file with the headings of the messages that a release exchanges only with its own predecessors.
const RETIRED: &str = "retired.txt";

/// Adds a message type to a catalog, and returns its [`Entry`]. The entry's name is the KIND by default.
///
/// `PeerMessage` and `MessageType` must be in scope.
#[macro_export]
macro_rules! message {
    ($catalog:expr, $message:ty) => {
        $crate::message!($catalog, $message, <$message as PeerMessage>::KIND)
    };
    ($catalog:expr, $message:ty, $name:expr) => {
        $catalog.entry($name).message::<$message, <$message as ::actix::Message>::Result>(
            <$message as PeerMessage>::KIND,
            <$message as PeerMessage>::LANE,
            MessageType::of::<$message>().description(),
        )
    };
}

/// The messages and values that the current code exchanges with peers.
#[derive(Default)]
pub struct Catalog {
    entries: Vec<Entry>,
}

impl Catalog {
    /// Adds an entry.
    ///
    /// # Panics
    /// Panics if the name is taken.
    pub fn entry(&mut self, name: &str) -> &mut Entry {
        assert!(self.find(name).is_none(), "{name} is listed twice");
        self.entries.push(Entry {
            name: name.to_owned(),
            is_stored: false,
            lines: Vec::new(),
            parts: Vec::new(),
        });
        self.entries.last_mut().expect("an entry was added")
    }

    /// Panics if the sources in `directory`, relative to the repository, have a KIND that this catalog lacks.
    pub fn assert_lists_all_kinds(&self, directory: &str) {
        let mut kinds = kinds::declared_in(&directories::repository().join(directory));
        assert!(!kinds.is_empty(), "found no KIND in {directory}");

        kinds.retain(|kind| self.find(kind).is_none());
        assert!(kinds.is_empty(), "add these KINDs in {directory} to a module `released`: {kinds:?}");
    }

    /// Panics unless the catalog is compatible with `messages/<name>.txt` and, for its [stored](Entry::stored)
    /// entries, with `files/<name>.txt` of each release. If `RECORD_FIXTURES` is set, this first writes the files of
    /// that release.
    pub fn assert_compatible(&self, name: &str) {
        for (subdirectory, is_stored) in [("messages", false), ("files", true)] {
            let current = self.to_text(|entry| entry.is_stored == is_stored);
            if !current.is_empty() {
                self.assert_matches(subdirectory, name, &current);
            }
        }
    }

    fn assert_matches(&self, subdirectory: &str, name: &str, current: &str) {
        let file = format!("{subdirectory}/{name}.txt");
        if let Some(directory) = directories::recording() {
            fs::create_dir_all(directory.join(subdirectory)).expect("failed to create the directory");
            fs::write(directory.join(&file), current).expect("failed to write the fixture");
        }

        // The current samples are checked too, so that the next release can record them.
        let mut report = String::new();
        for problem in self.problems(current, "") {
            let _ = write!(report, "\ncurrent code: {problem}");
        }
        for release in directories::releases_with(&file) {
            let recorded = fs::read_to_string(release.join(&file)).expect("failed to read the fixture");
            let retired = fs::read_to_string(release.join(subdirectory).join(RETIRED)).unwrap_or_default();
            for problem in self.problems(&recorded, &retired) {
                let _ = write!(report, "\n{}: {problem}", release.file_name().unwrap_or_default().display());
            }
        }
        assert!(report.is_empty(), "incompatible with {file}; see tests/released/README.md:{report}");
    }

    fn find(&self, name: &str) -> Option<&Entry> {
        self.entries.iter().find(|entry| entry.name == name)
    }

    fn to_text(&self, is_included: impl Fn(&&Entry) -> bool) -> String {
        let mut sections: Vec<_> = self.entries.iter().filter(is_included).map(Entry::to_text).collect();
        sections.sort();
        sections.join("\n")
    }

    fn problems(&self, recorded: &str, retired: &str) -> Vec<String> {
        let mut problems = Vec::new();
        for section in recorded.split("\n\n") {
            let mut lines = section.lines();
            let heading = lines.next().unwrap_or_default();
            let Some(entry) = self.find(heading.trim_matches(['[', ']'])) else {
                if !retired.lines().any(|line| line == heading) {
                    problems.push(format!("{heading} no longer exists"));
                }
                continue;
            };
            let failures = lines.filter_map(|line| entry.check(line).err());
            problems.extend(failures.map(|why| format!("{heading} {why}")));
        }
        problems
    }
}

/// One message kind, or one encoding that travels inside a message.
pub struct Entry {
    name: String,
    is_stored: bool,
    lines: Vec<String>,
    parts: Vec<Part>,
}

impl Entry {
    /// Marks an encoding that also ends up in a file, a row or a Lease, so that the samples of every release count.
    pub fn stored(&mut self) -> &mut Self {
        self.is_stored = true;
        self
    }

    /// Adds the parts `message` and `result`. Call this through [`message!`].
    pub fn message<M, R>(&mut self, kind: &str, lane: Lane, description: &[u8]) -> &mut Self
    where
        M: Serialize + DeserializeOwned,
        R: Serialize + DeserializeOwned,
    {
        let schema = Description::read(description).expect("the description is malformed").baseline;
        if kind != self.name {
            self.constant("kind", kind);
        }
        self.constant("lane", lane)
            .binary::<M>("message", schema.message)
            .binary::<R>("result", schema.result)
    }

    /// Adds a part that is encoded like a message.
    pub fn value<T: Serialize + DeserializeOwned>(&mut self, part: &'static str) -> &mut Self {
        self.binary::<T>(part, trace::<T>(Mode::Baseline))
    }

    /// Replaces the generated samples of a part. A part with a `Json` value needs this, because the description
    /// does not show its content.
    pub fn with_samples<T: Serialize>(&mut self, part: &str, values: &[T]) -> &mut Self {
        let part = self.parts.iter_mut().find(|known| known.name == part).expect("no such part");
        part.samples = values.iter().map(|value| HEXLOWER.encode(&samples::encode(value))).collect();
        self
    }

    /// Adds a part that is encoded as JSON. Together, the samples must have each field and variant.
    pub fn json<T: Serialize + DeserializeOwned>(
        &mut self,
        part: &'static str,
        samples: &[&str],
    ) -> &mut Self {
        self.parts.push(Part::json::<T>(part, samples));
        self
    }

    /// Adds a value on which all releases must agree, such as a label or a hash.
    pub fn constant(&mut self, name: &str, value: impl Debug) -> &mut Self {
        self.lines.push(format!("{name} = {value:?}"));
        self
    }

    /// Like [`constant`](Self::constant), for bytes.
    pub fn bytes(&mut self, name: &str, bytes: &[u8]) -> &mut Self {
        self.lines.push(format!("{name} = {}", HEXLOWER.encode(bytes)));
        self
    }

    fn binary<T: Serialize + DeserializeOwned>(&mut self, part: &'static str, shape: Shape) -> &mut Self {
        self.lines.extend(description::lines(part, &shape));
        self.parts.push(Part::binary::<T>(part, &shape));
        self
    }

    fn to_text(&self) -> String {
        let mut text = format!("[{}]\n", self.name);
        for line in &self.lines {
            let _ = writeln!(text, "{line}");
        }
        for part in &self.parts {
            for sample in part.samples.iter().filter(|sample| !sample.is_empty()) {
                let _ = writeln!(text, "{SAMPLE}{} = {sample}", part.name);
            }
        }
        text
    }

    fn check(&self, recorded: &str) -> Result<(), String> {
        let (name, value) =
            recorded.split_once(" = ").ok_or_else(|| format!("malformed line: {recorded}"))?;
        if let Some(part) = name.strip_prefix(SAMPLE) {
            let part = self.parts.iter().find(|known| known.name == part);
            let part = part.ok_or_else(|| format!("{name} has no type"))?;
            return part.check(value).map_err(|why| format!("{name} {value} {why}"));
        }

        let prefix = format!("{name} = ");
        match self.lines.iter().find_map(|line| line.strip_prefix(&prefix)) {
            Some(current) if current == value => Ok(()),
            Some(current) => {
                Err(format!("{name} has changed\n    recorded: {value}\n    current:  {current}"))
            }
            None => Err(format!("{name} no longer exists")),
        }
    }
}

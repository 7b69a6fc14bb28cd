//! Sends random values between all pairs of releases of a type. The receiver must get the same value, unless the
//! sender or the receiver refuses it.
//!
//! Compiling each combination would take minutes. So the field type, the release and its place in the message are
//! chosen at run time, through the thread-local [`Setup`].

#[macro_use]
mod macros;
mod leaves;
mod places;
mod releases;

use std::cell::Cell;
use std::collections::BTreeMap;

use actix_memberlist::internal::decode_received;
use actix_memberlist::{Json, PeerMessage, from_bytes, to_bytes};
use memberlist_protocol::wire::schema::Schema;
use memberlist_protocol::wire::schema::compare::Mismatch;
use memberlist_protocol::wire::schema::description::Description;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus as Rng;

use self::leaves::LEAVES;
use self::places::{PLACES, Placed};
use self::releases::{RELEASES, Support};

/// The number of values for each release in each round.
const VALUES: usize = 12;

/// Indexes into [`LEAVES`], [`PLACES`] and [`RELEASES`].
#[derive(Clone, Copy, Default)]
struct Setup {
    leaf: usize,
    place: usize,
    release: usize,
}

thread_local! {
    static SETUP: Cell<Setup> = Cell::default();
}

/// The meaning of a value to the application: the text of each scalar, by the Rust names that lead to it.
type Meaning = BTreeMap<String, String>;

trait Sample: Sized {
    fn sample(rng: &mut Rng) -> Self;
    fn explain(&self, path: &str, meaning: &mut Meaning);

    fn meaning(&self) -> Meaning {
        let mut meaning = Meaning::new();
        self.explain("", &mut meaning);
        meaning
    }
}

/// Stands for any message with the attribute `json`.
#[derive(actix::Message, PeerMessage, serde::Serialize, serde::Deserialize)]
#[rtype(result = "()")]
#[peer_message(json)]
struct AsJson;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Format {
    Bincode,
    Json,
}

impl Format {
    /// Returns the description as a peer receives it.
    fn describe(self) -> Description {
        let traced = match self {
            Self::Bincode => Description::of::<Placed, ()>(""),
            Self::Json => Description::of::<Json<Placed>, ()>(""),
        };
        Description::read(&traced.to_bytes()).unwrap()
    }

    fn encode(self, value: Placed) -> Result<Vec<u8>, String> {
        let encoded = match self {
            Self::Bincode => to_bytes(&value),
            Self::Json => to_bytes(&Json(value)),
        };
        encoded.map(Vec::from).map_err(|error| error.to_string())
    }

    fn decode(self, bytes: &[u8]) -> Result<Placed, String> {
        match self {
            Self::Bincode => from_bytes(bytes),
            Self::Json => decode_received::<AsJson, Placed>(bytes),
        }
    }

    /// Returns whether the receiver has understood the sender. JSON may ignore a field, or fill in a default.
    fn is_faithful(self, sent: &Meaning, received: &Meaning) -> bool {
        let is_kept = |(path, text)| received.get(path).is_none_or(|found| found == text);
        sent == received || (self == Self::Json && sent.iter().all(is_kept))
    }
}

/// The values that one release has encoded.
struct Outbox {
    description: Description,
    values: Vec<(Meaning, Result<Vec<u8>, String>)>,
}

/// Runs `work` on a new thread, because a thread remembers what it has found out about a type.
fn with_setup<T: Send>(setup: Setup, work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            SETUP.set(setup);
            work()
        });
        thread.join().unwrap()
    })
}

fn fill_outbox(format: Format, mut rng: Rng) -> Outbox {
    let values =
        (0..VALUES).map(|_| Placed::sample(&mut rng)).map(|value| (value.meaning(), format.encode(value)));
    Outbox { values: values.collect(), description: format.describe() }
}

fn receive(bytes: &[u8], mismatch: &Mismatch, format: Format) -> Result<Meaning, String> {
    let replaced = mismatch.replaced.iter().find(|field| field.affects(bytes));
    if let Some(difference) = mismatch.message.as_ref().or(replaced) {
        return Err(difference.to_string());
    }
    format.decode(bytes).map(|value| value.meaning())
}

/// Receives the values of all releases as the release of the setup. Returns a line for each that breaks a promise.
fn receive_all(outboxes: &[Outbox], format: Format) -> Vec<String> {
    let Setup { leaf, place, release } = SETUP.get();
    let reader = &RELEASES[release];

    let mut faults = Vec::new();
    for (writer, outbox) in
        RELEASES.iter().zip(outboxes).filter(|(writer, _)| writer.is_comparable(reader, format))
    {
        let is_supported =
            writer.support == Support::Both || (writer.support, format) == (Support::Json, Format::Json);
        let must_arrive = is_supported && reader.accepts(writer, format);

        let mismatch = outbox.description.compare(&outboxes[release].description, Schema::against);
        let fault = outbox.values.iter().find_map(|(sent, encoded)| {
            let received = encoded.clone().and_then(|bytes| receive(&bytes, &mismatch, format));
            let is_right =
                received.as_ref().map_or(!must_arrive, |received| format.is_faithful(sent, received));
            (!is_right).then(|| format!("sent {sent:?}, got {received:?}"))
        });
        if let Some(fault) = fault {
            faults.push(format!(
                "{} -> {} with {} in {}, {format:?}: {fault}",
                writer.name, reader.name, LEAVES[leaf], PLACES[place]
            ));
        }
    }
    faults
}

/// Sends between all pairs of releases. The number of the round selects the field type, the place and the seeds.
fn run_round(round: usize, format: Format) -> Vec<String> {
    let setups = (0..RELEASES.len()).map(|release| Setup {
        leaf: round % LEAVES.len(),
        place: round % PLACES.len(),
        release,
    });
    let rng = |setup: Setup| Rng::seed_from_u64((round * RELEASES.len() + setup.release) as u64);
    let outboxes: Vec<_> =
        setups.clone().map(|setup| with_setup(setup, || fill_outbox(format, rng(setup)))).collect();
    setups.flat_map(|setup| with_setup(setup, || receive_all(&outboxes, format))).collect()
}

fn assert_no_faults(rounds: std::ops::Range<usize>, format: Format) {
    let faults: Vec<_> = rounds.flat_map(|round| run_round(round, format)).collect();
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults[..faults.len().min(20)].join("\n"));
}

#[test]
fn bincode_value_arrives_as_it_was_sent_or_fails() {
    assert_no_faults(0..LEAVES.len(), Format::Bincode);
}

#[test]
fn json_value_arrives_as_it_was_sent_or_fails() {
    assert_no_faults(0..LEAVES.len(), Format::Json);
}

/// The two lengths have no common divisor, so these rounds put each field type in each place.
#[test]
#[ignore = "takes a minute; .ci/run nightly-campaigns runs it"]
fn value_with_any_field_type_in_any_place_arrives_as_it_was_sent_or_fails() {
    for format in [Format::Bincode, Format::Json] {
        assert_no_faults(LEAVES.len()..LEAVES.len() * PLACES.len(), format);
    }
}

//! Tests of tracing the shapes of types, of comparing shapes, and of encoding schemas.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic fails the test")]

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};

use super::compare::{Difference, compare};
use super::trace::{Mode, trace};
use super::*;

/// Declares types that the tests only trace and never construct.
macro_rules! types {
    ($($type:item)*) => { $(#[derive(Deserialize)] #[allow(dead_code, reason = "never constructed")] $type)* };
}

mod descriptions;
mod random;

fn scalar(scalar: Scalar) -> Shape {
    Shape::Scalar(scalar)
}

fn fields<const N: usize>(fields: [(&str, Shape); N]) -> Shape {
    Shape::Fields(fields.map(|(name, shape)| (name.into(), shape)).into())
}

fn variants<const N: usize>(variants: [(&str, Shape); N]) -> Shape {
    Shape::Variants(variants.map(|(name, shape)| (name.into(), shape)).into())
}

fn list(shape: Shape) -> Shape {
    Shape::List(Box::new(shape))
}

fn optional(shape: Shape) -> Shape {
    Shape::Optional(Box::new(shape))
}

/// A string type that rejects every sample.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Picky;

impl<'de> Deserialize<'de> for Picky {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?;
        Err(serde::de::Error::custom("never"))
    }
}

types! {
    struct Guarded { picky: Picky, behind: u8 }
}

mod seen {
    use super::*;

    /// A type that accepts only positive even numbers, and so rejects the first samples.
    struct Even;

    impl<'de> Deserialize<'de> for Even {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            let number = u64::deserialize(deserializer)?;
            if number > 0 && number % 2 == 0 { Ok(Self) } else { Err(serde::de::Error::custom("odd")) }
        }
    }

    /// A type that accepts only a string with a socket address.
    struct Address;

    impl<'de> Deserialize<'de> for Address {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            let text = String::deserialize(deserializer)?;
            text.parse::<SocketAddr>().map_err(serde::de::Error::custom)?;
            Ok(Self)
        }
    }

    /// A type whose first byte selects one of two encodings.
    struct Either;

    impl<'de> Deserialize<'de> for Either {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            deserializer.deserialize_tuple(2, EitherVisitor)
        }
    }

    struct EitherVisitor;

    impl<'de> serde::de::Visitor<'de> for EitherVisitor {
        type Value = Either;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("two parts")
        }

        fn visit_seq<A: serde::de::SeqAccess<'de>>(self, mut parts: A) -> Result<Either, A::Error> {
            let selector = parts.next_element::<u8>()?;
            if selector == Some(0) {
                parts.next_element::<String>()?;
                return Err(serde::de::Error::custom("not this one"));
            }
            parts.next_element::<u64>()?;
            Ok(Either)
        }
    }

    types! {
        struct Id(u64);
        struct Unit;
        enum Command { Get { key: String }, Set(String, Vec<u8>), Clear, Nested(Inner) }
        enum Inner { A, B(bool) }
        struct Tree { value: u8, children: Vec<Tree>, next: Option<Box<Tree>>, last: char }
        enum Sum { Of(Box<Sum>, Box<Sum>), Number(i64) }
        struct Pair<T> { first: T, second: T }
        struct Skips { a: u8, #[serde(skip)] b: u32, #[serde(default)] c: u16, #[serde(alias = "b", alias = "e")] d: u8 }
        enum Open { #[serde(alias = "First")] A, #[serde(other)] Other }
        enum Empty {}
        struct Strict { id: NonZeroU64, even: Even, at: Address, rest: bool }
        struct Never { before: u8, json: serde_json::Value, behind: u8 }
        struct Maybe { json: Option<serde_json::Value>, behind: u8 }
        struct Varies { it: Either, behind: u8 }
    }

    #[test]
    fn a_type_is_seen_as_it_is_encoded() {
        assert_eq!(Shape::of::<Id>(), scalar(Scalar::U64));
        assert_eq!(Shape::of::<(Unit, Id)>(), fields([("", fields([])), ("", scalar(Scalar::U64))]));
        let number = || scalar(Scalar::U8);
        assert_eq!(Shape::of::<[u8; 2]>(), fields([("", number()), ("", number())]));
        assert_eq!(
            Shape::of::<BTreeMap<String, Option<u8>>>(),
            list(fields([("", scalar(Scalar::Text)), ("", optional(number()))]))
        );
        assert_eq!(Shape::of::<HashSet<Arc<str>>>(), list(scalar(Scalar::Text)));
        let time = |name| (name, fields([("secs", scalar(Scalar::U64)), ("nanos", scalar(Scalar::U32))]));
        assert_eq!(Shape::of::<Duration>(), time("").1);
        assert!(matches!(Shape::of::<SystemTime>(), Shape::Fields(fields) if fields.len() == 2));
    }

    #[test]
    fn each_variant_of_each_enum_is_seen() {
        let text = || scalar(Scalar::Text);
        let inner = variants([("A", fields([])), ("B", scalar(Scalar::Bool))]);
        let command = variants([
            ("Get", fields([("key", text())])),
            ("Set", fields([("", text()), ("", list(scalar(Scalar::U8)))])),
            ("Clear", fields([])),
            ("Nested", inner),
        ]);
        assert_eq!(Shape::of::<(Command, Command)>(), fields([("", command.clone()), ("", command)]));
        let result = Shape::of::<Result<u8, String>>();
        assert_eq!(result, variants([("Ok", scalar(Scalar::U8)), ("Err", text())]));
    }

    #[test]
    fn recursion_is_sealed_and_later_fields_are_traced() {
        let tree = fields([
            ("value", scalar(Scalar::U8)),
            ("children", list(Shape::Sealed(1))),
            ("next", optional(Shape::Sealed(1))),
            ("last", scalar(Scalar::Char)),
        ]);
        assert_eq!(Shape::of::<Tree>(), tree);
        let sum = fields([("", Shape::Sealed(1)), ("", Shape::Sealed(1))]);
        assert_eq!(Shape::of::<Sum>(), variants([("Of", sum), ("Number", scalar(Scalar::I64))]));
        let pair = |of: &dyn Fn() -> Shape| fields([("first", of()), ("second", of())]);
        assert_eq!(Shape::of::<Pair<Pair<u8>>>(), pair(&|| pair(&|| scalar(Scalar::U8))));
    }

    #[test]
    fn rejected_samples_do_not_hide_later_fields() {
        let expected = fields([
            ("id", scalar(Scalar::U64)),
            ("even", scalar(Scalar::U64)),
            ("at", scalar(Scalar::Text)),
            ("rest", scalar(Scalar::Bool)),
        ]);
        assert_eq!(Shape::of::<Strict>(), expected);
    }

    #[test]
    fn aliases_follow_the_name_of_their_field() {
        let [narrow, wide] = [Scalar::U8, Scalar::U16].map(scalar);
        assert_eq!(
            Shape::of::<Skips>(),
            fields([("a", narrow.clone()), ("c", wide), ("d\x1fb\x1fe", narrow)])
        );
        assert_eq!(Shape::of::<Open>(), variants([("A\x1fFirst", fields([])), ("Other", fields([]))]));
    }

    #[test]
    fn only_a_tuple_hides_what_follows_a_value_that_rejects_all_samples() {
        let [text, number] = [Scalar::Text, Scalar::U8].map(scalar);
        assert_eq!(
            Shape::of::<(Picky, u8, u8)>(),
            fields([("", text.clone()), ("", Shape::HIDDEN), ("", Shape::HIDDEN)])
        );
        assert_eq!(Shape::of::<(Vec<Picky>, u8)>(), fields([("", list(text.clone())), ("", number.clone())]));
        assert_eq!(
            Shape::of::<BTreeMap<Picky, u8>>(),
            list(fields([("", text.clone()), ("", number.clone())]))
        );
        assert_eq!(Shape::of::<Guarded>(), fields([("picky", text), ("behind", number)]));
    }

    /// 0.1.7 refuses a schema that shows more than these.
    #[test]
    fn baseline_trace_ends_where_that_of_0_1_7_ends() {
        let [text, number] = [Scalar::Text, Scalar::U8].map(scalar);
        assert_eq!(trace::<Guarded>(Mode::Baseline), fields([("", text)]));
        assert_eq!(trace::<(Option<Empty>, u8)>(Mode::Baseline), fields([("", optional(variants([])))]));
        assert_eq!(
            trace::<Skips>(Mode::Baseline),
            fields([("", number.clone()), ("", scalar(Scalar::U16)), ("", number)])
        );
    }

    #[test]
    fn shape_that_cannot_be_seen_is_unknown_or_hidden() {
        let Shape::Fields(never) = Shape::of::<Never>() else { panic!("expected fields") };
        assert_eq!((&never[0].1, &never[1].1), (&scalar(Scalar::U8), &Shape::Unknown));
        let behind = || ("behind", scalar(Scalar::U8));
        assert_eq!(Shape::of::<Maybe>(), fields([("json", optional(Shape::Unknown)), behind()]));
        let Shape::Fields(varies) = Shape::of::<Varies>() else { panic!("expected fields") };
        let it = fields([("", scalar(Scalar::U8)), ("", scalar(Scalar::U64))]);
        assert_eq!((&varies[0].1, &varies[1]), (&it, &("behind".into(), scalar(Scalar::U8))));
    }
}

mod compared {
    use super::*;

    /// The expected outcome of decoding one type as another.
    #[derive(Debug, PartialEq)]
    enum Verdict {
        Same,
        Warned(&'static str),
        Refused(&'static str),
    }
    use Verdict::{Refused, Same, Warned};

    /// Compares the writer's type `W` with the reader's type `R`. Returns the text of the incompatible
    /// difference, and the texts of the harmless ones.
    fn verdict<W: DeserializeOwned, R: DeserializeOwned>() -> (Option<String>, Vec<String>) {
        let comparison = compare(&Shape::of::<W>(), &Shape::of::<R>());
        let refused = comparison.refused.as_ref().map(Difference::to_string);
        let harmless = comparison.harmless.iter().map(Difference::to_string).collect();
        (refused, harmless)
    }

    macro_rules! renamed {
        ($difference:literal) => {
            concat!(
                $difference,
                "; if only its name has changed, keep the earlier name with `#[serde(rename)]`"
            )
        };
    }

    /// Checks rows of `writer type => reader type: expected outcome`.
    macro_rules! verdicts {
        ($($written:ty => $read:ty: $verdict:expr;)*) => {
            $(
                let (refused, harmless) = verdict::<$written, $read>();
                let expected = match $verdict {
                    Same => (None, vec![]),
                    Warned(why) => (None, why.split("; ").map(str::to_owned).collect()),
                    Refused(why) => (Some(why.to_owned()), harmless.clone()),
                };
                let pair = concat!(stringify!($written), " => ", stringify!($read));
                assert_eq!((refused, harmless), expected, "{pair}");
            )*
        };
    }

    types! {
        struct Pay { from: u64, to: u64, amount: u32 }
        struct Bonus { to: u64, amount: u64, year: u32 }
        struct Swapped { to: u64, from: u64, amount: u32 }
        struct Wide { from: u64, to: u64, amount: u64 }
        struct Renamed { from: u64, to: u64, sum: u32 }
        struct Aliased { from: u64, to: u64, #[serde(alias = "amount")] sum: u32 }
        enum Sum { Of(Box<Sum>, Box<Sum>), Number(u8) }
        enum SumLonger { Of(Box<SumLonger>, Box<SumLonger>), Number(u8, u8) }
        enum SumWrapped { Of(Term, Term), Number(u8) }
        struct Term(Box<SumWrapped>);
        enum Flat { Of(u8, u8), Number(u8) }
        struct Wrapped { from: Id, to: Account, amount: u32 }
        struct Id(u64);
        struct Account { number: u64 }
        struct Inserted { from: u64, by: u64, to: u64, amount: u32 }
        struct Longer { from: u64, to: u64, amount: u32, note: String }
        struct Grouped { ends: Ends, amount: u32 }
        struct Ends { from: u64, to: u64 }
        struct Tuple(u64, u64, u32);
        struct Signed { from: u64, to: u64, amount: i32 }
        struct Short { from: u64, to: u64, amount: u8 }
        enum Get { Key(u64), All }
        enum GetMore { Key(u64), All, Some { from: u64 } }
        enum GetBetween { Key(u64), Some { from: u64 }, All }
        enum GetLonger { Key(u64, String), All }
        enum GetOther { Key(String), All }
        enum GetRenamed { Id(u64), All }
        struct Nested { ends: Ends, others: Vec<Ends> }
        struct NestedSwapped { ends: Ends, others: Vec<Sdne> }
        struct Sdne { to: u64, from: u64 }
        struct NestedLonger { ends: Ends, others: Vec<EndsBy> }
        struct EndsBy { from: u64, to: u64, by: bool }
        struct Item { ends: Option<Ends>, n: u8 }
        struct ItemLonger { ends: Option<EndsBy>, n: u8 }
    }

    #[test]
    fn types_fit_unless_values_could_be_misread() {
        verdicts! {
            Pay => Pay: Same;
            // Types whose fields are at different positions.
            Pay => Bonus: Refused("`to` is written as number 2 and read as number 1");
            Pay => Swapped: Refused("`from` is written as number 1 and read as number 2");
            Pay => Inserted: Refused("`to` is written as number 2 and read as number 3");
            Inserted => Pay: Refused("`to` is written as number 3 and read as number 2");
            // Integers are varints.
            Pay => Wide: Warned("`amount` is written as u32 and read as u64");
            Wide => Pay: Warned("`amount` is written as u64 and read as u32");
            Pay => Short: Refused("`amount` is written as u32 and read as u8");
            Pay => Signed: Refused("`amount` is written as u32 and read as i32");
            Pay => Renamed: Refused(renamed!("`amount` is read as `sum`"));
            Pay => Aliased: Same;
            Aliased => Pay: Same;
            Aliased => Swapped: Refused("`from` is written as number 1 and read as number 2");
            Ends => (Sdne,): Refused(renamed!("`from` is read as `0.to`"));
            Ends => (Ends,): Same;
            Pay => Wrapped: Same;
            Pay => Tuple: Same;
            // A field at the end.
            Pay => Longer: Refused("`note` is read, and not written");
            Longer => Pay: Refused("`note` is written, and not read");
            Pay => Grouped: Refused(renamed!("`from` is read as `ends`"));
            // Enums.
            Get => GetMore: Warned("`Some` is read, and not written");
            GetMore => Get: Warned("`Some` is written, and not read");
            Get => GetBetween: Refused("`All` is written as number 2 and read as number 3");
            Get => GetLonger: Warned("`Key.1` is read, and not written");
            Get => GetOther: Refused("`Key` is written as u64 and read as text");
            Get => GetRenamed: Refused(renamed!("`Key` is read as `Id`"));
            Sum => SumWrapped: Same;
            // The last variant of a recursive type is not always at the end.
            Sum => SumLonger: Refused("`Number.1` is read, and not written");
            Option<Sum> => Option<Flat>: Refused(
                "`Of.0` has changed in a way that cannot be checked, because it is recursive, validated or too deep in a \
                 large type"
            );
            // The same variants, followed by another value that would be read as the missing field.
            (Get, u64) => (GetLonger, u64): Refused("`0.Key.1` is read, and not written");
            // Nested types.
            Nested => NestedSwapped: Refused("`others.from` is written as number 1 and read as number 2");
            Nested => NestedLonger: Refused("`others.by` is read, and not written");
            Item => ItemLonger: Refused("`ends.by` is read, and not written");
            // Values of other kinds.
            Option<u64> => u64: Refused("`it` is written as an optional value and read as u64");
            Vec<u64> => [u64; 2]: Refused("`0` is written as a list and read as u64");
            Vec<u8> => String: Warned("`it` is written as a list and read as text");
            Vec<(u8, char)> => BTreeMap<u8, char>: Same;
            Option<Ends> => Option<EndsBy>: Warned("`by` is read, and not written");
            Result<u8, String> => Result<u8, u64>: Refused("`Err` is written as text and read as u64");
            () => u8: Refused("`it` is read, and not written");
            bool => u8: Refused("`it` is written as bool and read as u8");
        }
    }

    #[test]
    fn unknown_shape_fits_anything_and_later_fields_are_compared() {
        let of = |x: Shape, last: Scalar| fields([("x", x), ("last", scalar(last))]);
        let known = || fields([("a", scalar(Scalar::U8)), ("b", scalar(Scalar::U8))]);
        for (one, other) in
            [(known(), Shape::Unknown), (Shape::Unknown, known()), (Shape::Unknown, Shape::Unknown)]
        {
            assert!(compare(&of(one.clone(), Scalar::U8), &of(other.clone(), Scalar::U8)).is_same());
            let differs = compare(&of(one, Scalar::U8), &of(other, Scalar::Text)).refused;
            assert_eq!(differs.unwrap().to_string(), "`last` is written as u8 and read as text");
        }
        assert!(compare(&Shape::Unknown, &known()).is_same());
        assert!(!compare(&scalar(Scalar::U8), &scalar(Scalar::Text)).is_same());
    }
}

mod bytes {
    use super::*;

    fn schema() -> Schema {
        let message = fields([
            ("key", scalar(Scalar::Text)),
            ("", optional(list(variants([("A", fields([])), ("B", Shape::Unknown)])))),
        ]);
        Schema { name: "cache::Lookup".into(), message, result: scalar(Scalar::U64) }
    }

    #[test]
    fn all_versions_of_a_schema_stay_readable() {
        let golden = "0d63616368653a3a4c6f6f6b7570220200036b65790f002021230200014122000001420005";
        assert_eq!(HEXLOWER.encode(&schema().to_bytes()), golden);
    }

    #[test]
    fn schema_round_trips_and_rejects_invalid_input() {
        let bytes = schema().to_bytes();
        assert_eq!(Schema::read(&bytes), Ok(schema()));
        for len in 0..bytes.len() {
            assert!(Schema::read(&bytes[..len]).is_err());
        }
        assert_eq!(Schema::read(&[&bytes[..], &[0]].concat()), Err(WireError::Trailing));
        let deep = [&[0][..], &[LIST; 1000], &[0, 0]].concat();
        assert_eq!(Schema::read(&deep), Err(WireError::Malformed));
    }

    #[test]
    fn long_name_is_truncated_to_whole_characters() {
        let name = "é".repeat(200);
        let long = Schema { name: name.as_str().into(), ..schema() };
        assert_eq!(*Schema::read(&long.to_bytes()).unwrap().name, name[..254]);
    }
}

//! Tests of descriptions, as a node of this version and as 0.1.7 reads them.

use super::*;
use crate::wire::schema::description::Description;

types! {
    struct GuardedWider { picky: Picky, behind: u16 }
    struct GuardedLast { picky: Picky }
    enum Kind { #[serde(alias = "Administrator")] Admin, Editor, #[serde(other)] Unknown }
    struct Ends { from: u32, to: u32 }
    struct EndsWider { #[serde(alias = "start")] from: u64, to: u32 }
    struct EndsSwapped { #[serde(alias = "end")] to: u32, from: u32 }
}

/// Returns a description as it arrives from a peer of this version.
fn current<M: DeserializeOwned>() -> Description {
    let bytes = Description::of::<M, u8>("").to_bytes();
    assert!(bytes.len() <= MAX_SCHEMA);
    Description::read(&bytes).unwrap()
}

/// Returns a description as it arrives from 0.1.7.
fn baseline<M: DeserializeOwned>() -> Description {
    Description::read(&Description::of::<M, u8>("").in_baseline().to_bytes()).unwrap()
}

fn is_accepted(sent: &Description, served: &Description) -> bool {
    let [there, back] = [sent.compare(served, Schema::against), served.compare(sent, Schema::against)];
    assert_eq!(there.message.is_none(), back.message.is_none());
    there.message.is_none()
}

#[test]
fn description_round_trips_and_0_1_7_sees_no_difference_from_its_own() {
    for description in [Description::of::<Ends, u8>("a"), Description::of::<Guarded, Guarded>("b")] {
        let bytes = description.to_bytes();
        assert_eq!(Description::read(&bytes).as_ref(), Ok(&description));

        let seen_by_baseline = Schema::read(&bytes).unwrap();
        assert_ne!(seen_by_baseline, description.baseline);
        assert_eq!(seen_by_baseline.against(&description.baseline), compare::Mismatch::default());
    }
}

#[test]
fn description_has_fixed_bytes() {
    let bytes = Description::of::<Guarded, u8>("").to_bytes();
    assert_eq!(
        HEXLOWER.encode(&bytes),
        "00220100000f2202000100022100482f4146414349434141567761574e7265513847596d566f6157356b4167493d220000"
    );
}

#[test]
fn description_of_0_1_7_may_end_early_but_a_current_one_may_not() {
    assert!(is_accepted(&baseline::<Guarded>(), &current::<Guarded>()));
    assert!(is_accepted(&baseline::<(Picky,)>(), &current::<Guarded>()));
    assert!(!is_accepted(&current::<(Picky,)>(), &current::<Guarded>()));
    assert!(!is_accepted(&current::<GuardedLast>(), &current::<Guarded>()));
    assert!(!is_accepted(&current::<Guarded>(), &current::<GuardedWider>()));
}

#[test]
fn names_in_a_description_of_0_1_7_are_compared_beside_an_alias() {
    assert!(is_accepted(&baseline::<Ends>(), &current::<EndsWider>()));
    assert!(!is_accepted(&baseline::<Ends>(), &current::<EndsSwapped>()));
    assert!(is_accepted(&baseline::<(Kind, u32)>(), &current::<(Kind, u64)>()));
}

#[test]
fn enums_that_contain_each_other_do_not_hide_what_follows() {
    macro_rules! tangle {
        ($($name:ident)*) => {$(
            types! {
                enum $name { V1(Box<A>), V2(Box<B>), V3(Box<C>), V4(Box<D>), V5(Box<E>), V6(Box<F>), V7(Box<G>), V8(Box<H>), End }
            }
        )*};
    }
    tangle!(A B C D E F G H);
    types! {
        struct Before { tangle: A, ends: Option<Ends> }
        struct After { tangle: A, ends: Option<EndsSwapped> }
        enum First { Tangle(A), Ends(Ends) }
        enum Second { Tangle(A), Ends(EndsSwapped) }
    }
    assert!(!is_accepted(&current::<Before>(), &current::<After>()));
    assert!(!is_accepted(&current::<First>(), &current::<Second>()));
}

#[test]
fn type_that_exceeds_the_limit_may_change_except_in_its_deepest_parts() {
    type Large<Deep, Shallow> = ([[[Deep; 32]; 32]; 32], Shallow);
    let large = current::<Large<u32, u32>>();
    assert!(large.schema().message.has_part(&|part| matches!(part, Shape::Sealed(_))));

    assert!(is_accepted(&large, &Description::of::<Large<u32, u32>, u8>("")));
    assert!(is_accepted(&large, &current::<Large<u32, u64>>()));
    assert!(!is_accepted(&large, &current::<Large<i32, u32>>()));
}

#[test]
fn type_that_is_too_large_for_0_1_7_is_compared_in_full() {
    type Large<Deep> = [[[Deep; 8]; 32]; 32];
    assert!(current::<Large<u32>>().baseline.message.has_part(&|part| *part == Shape::Unknown));
    assert!(is_accepted(&current::<Large<u32>>(), &current::<Large<u64>>()));
    assert!(!is_accepted(&current::<Large<u32>>(), &current::<Large<i32>>()));
}

#[test]
fn description_is_limited_in_size() {
    let with_name = |len| Schema {
        name: "n".repeat(len).into(),
        message: Shape::Fields(vec![("f".repeat(98).into(), scalar(Scalar::U8)); 80]),
        result: scalar(Scalar::U8),
    };
    let spare = MAX_SCHEMA - with_name(0).to_bytes().len();
    assert_eq!(Description::read(&with_name(spare).to_bytes()).unwrap().baseline, with_name(spare));
    assert_eq!(Description::read(&with_name(spare + 1).to_bytes()), Err(WireError::TooLong));
}

//! Generates encoded values from the description of a type, so that no code is compiled for each type.

use memberlist_protocol::wire::native::encode_payload;
use memberlist_protocol::wire::schema::{Scalar, Shape};
use serde::Serialize;

/// Returns samples that together have each variant, and each optional value both present and absent.
pub(crate) fn of(shape: &Shape) -> Vec<Vec<u8>> {
    let sample = |case| {
        let mut sample = Sample::default();
        sample.add(shape, case);
        sample.bytes
    };
    (0..cases(shape)).map(sample).collect()
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_payload(value, &mut bytes).expect("the value cannot be encoded");
    bytes
}

/// Returns the number of samples that cover a shape.
fn cases(shape: &Shape) -> usize {
    match shape {
        Shape::Unknown | Shape::Sealed(_) | Shape::Json(_) | Shape::Scalar(_) => 1,
        Shape::Optional(inner) => cases(inner) + 1,
        Shape::List(inner) => cases(inner),
        Shape::Fields(fields) => fields.iter().map(|(_, field)| cases(field)).max().unwrap_or(1),
        Shape::Variants(variants) => variants.iter().map(|(_, fields)| cases(fields)).sum(),
    }
}

#[derive(Default)]
struct Sample {
    bytes: Vec<u8>,
    /// The number of scalars so far, which gives each scalar a distinct value.
    scalars: u8,
}

impl Sample {
    fn add(&mut self, shape: &Shape, case: usize) {
        let mut case = case % cases(shape);
        match shape {
            Shape::Unknown | Shape::Sealed(_) | Shape::Json(_) => {}
            Shape::Scalar(scalar) => self.add_scalar(*scalar),
            Shape::Optional(inner) if case == cases(inner) => self.bytes.push(0),
            // A present value starts like a list with one element.
            Shape::Optional(inner) | Shape::List(inner) => {
                self.bytes.push(1);
                self.add(inner, case);
            }
            Shape::Fields(fields) => fields.iter().for_each(|(_, field)| self.add(field, case)),
            Shape::Variants(variants) => {
                for (index, (_, fields)) in variants.iter().enumerate() {
                    if case < cases(fields) {
                        self.bytes.extend(encode(&index));
                        return self.add(fields, case);
                    }
                    case -= cases(fields);
                }
            }
        }
    }

    fn add_scalar(&mut self, scalar: Scalar) {
        self.scalars += 1;
        let number = self.scalars;

        // Wider integers exceed one byte, so that a narrowed field cannot decode them.
        let wide = 256 + u16::from(number);
        self.bytes.extend(match scalar {
            Scalar::Bool => encode(&(number % 2 == 1)),
            Scalar::U8 | Scalar::I8 => vec![number],
            Scalar::U16 | Scalar::U32 | Scalar::U64 | Scalar::U128 => encode(&wide),
            Scalar::I16 | Scalar::I32 | Scalar::I64 | Scalar::I128 => encode(&i32::from(wide)),
            Scalar::F32 => encode(&f32::from(number)),
            Scalar::F64 => encode(&f64::from(number)),
            Scalar::Char => encode(&char::from(number)),
            Scalar::Text | Scalar::Bytes => encode(&format!("t{number}")),
        });
    }
}

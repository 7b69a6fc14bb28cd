//! Prints the description of a type.

use memberlist_protocol::wire::schema::Shape;

/// Returns one line for the type, and one for each variant of its enums. An added last variant therefore
/// changes no existing line. Nodes accept such a type too, and reject only the values of the new variant.
pub(crate) fn lines(name: &str, shape: &Shape) -> Vec<String> {
    let mut variants = Vec::new();
    let text = print(shape, name, &mut variants);
    [vec![format!("{name} = {text}")], variants].concat()
}

fn print(shape: &Shape, path: &str, lines: &mut Vec<String>) -> String {
    match shape {
        Shape::Unknown | Shape::Sealed(_) | Shape::Json(_) => "unknown".to_owned(),
        Shape::Scalar(scalar) => scalar.to_string(),
        Shape::Optional(inner) => format!("Option<{}>", print(inner, path, lines)),
        Shape::List(inner) => format!("[{}]", print(inner, path, lines)),
        Shape::Fields(fields) => {
            let mut printed = Vec::new();
            for (index, (name, field)) in fields.iter().enumerate() {
                printed.push(if name.is_empty() {
                    print(field, &format!("{path}.{index}"), lines)
                } else {
                    format!("{name}: {}", print(field, &format!("{path}.{name}"), lines))
                });
            }
            format!("{{{}}}", printed.join(", "))
        }
        Shape::Variants(variants) => {
            for (index, (name, fields)) in variants.iter().enumerate() {
                let mut nested = Vec::new();
                let fields = print(fields, &format!("{path}.{name}"), &mut nested);
                lines.push(format!("{path} variant {index} = {name} {fields}"));
                lines.append(&mut nested);
            }
            "enum".to_owned()
        }
    }
}

//! Reads and validates the struct that a derive is applied to.
//!
//! Invariant: all mistakes in the members of a struct are reported at once.

use syn::{Data, DeriveInput, Error, Fields, Result};

use crate::attributes::{MemberKind, StructAttributes, StructMember};

/// Returns the attributes of the struct, and its members.
pub(crate) fn read(input: &DeriveInput) -> Result<(StructAttributes, Vec<StructMember<'_>>)> {
    let ident = &input.ident;
    let named = match &input.data {
        Data::Struct(data) => match &data.fields {
            Fields::Named(fields) => Some(&fields.named),
            _ => None,
        },
        _ => None,
    };
    let Some(named) = named else {
        let text = "only a struct whose fields have names can be a point, such as `struct Cpu { usage: f64 }`";
        return Err(Error::new(ident.span(), text));
    };
    let mut errors = None;
    let container = collect(&mut errors, StructAttributes::read(ident, &input.attrs));
    let members = named.iter().filter_map(|field| {
        // Fields in braces have names.
        let ident = field.ident.as_ref()?;
        collect(&mut errors, StructMember::read(field, ident))
    });
    let members: Vec<StructMember<'_>> = members.collect();
    if errors.is_none() {
        collect(&mut errors, check(&members));
    }
    let Some(container) = container.filter(|_| errors.is_none()) else {
        return Err(errors.unwrap_or_else(|| Error::new(ident.span(), "it cannot be a point")));
    };

    Ok((container, members))
}

/// Adds the error of `result` to the errors so far.
fn collect<T>(errors: &mut Option<Error>, result: Result<T>) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(error) => {
            match errors {
                Some(errors) => errors.combine(error),
                None => *errors = Some(error),
            }
            None
        }
    }
}

/// Refuses a second time, and two tags or two fields of the same name.
fn check(members: &[StructMember<'_>]) -> Result<()> {
    let mut errors = None;
    for (at, member) in members.iter().enumerate() {
        let StructMember { kind, name, .. } = member;
        let mut before = members.iter().take(at).filter(|other| other.kind == *kind);
        let error = match kind {
            MemberKind::Time if before.next().is_some() => "a point has one time".to_owned(),
            MemberKind::Tag if before.any(|other| other.name == *name) => {
                format!("there are two tags `{name}`")
            }
            MemberKind::Field if before.any(|other| other.name == *name) => {
                format!("there are two fields `{name}`")
            }
            _ => continue,
        };
        collect::<()>(&mut errors, Err(Error::new(member.name_span, error)));
    }
    errors.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use syn::parse_quote;

    use super::*;
    use crate::to_point::expand;

    /// The messages of all errors in a struct.
    fn errors(input: &DeriveInput) -> Vec<String> {
        let errors = expand(input).unwrap_err();
        errors.into_iter().map(|error| error.to_string()).collect()
    }

    #[test]
    fn every_mistake_is_reported_with_what_to_write_instead() {
        let assert_errors = |input: DeriveInput, texts: &[&str]| {
            let errors = errors(&input);
            assert_eq!(errors.len(), texts.len(), "{errors:?}");
            for (error, text) in errors.iter().zip(texts) {
                assert!(error.contains(text), "{error:?} has no {text:?}");
            }
        };

        assert_errors(
            parse_quote!(
                enum Cpu {
                    A,
                }
            ),
            &["only a struct whose fields have names"],
        );
        assert_errors(
            parse_quote!(
                struct Cpu(f64);
            ),
            &["struct Cpu { usage: f64 }"],
        );
        assert_errors(
            parse_quote!(
                struct Cpu {
                    #[point(tag)]
                    host: String,
                }
            ),
            &["at least one field"],
        );

        assert_errors(
            parse_quote! {
                #[point(name = "cpu")]
                struct Cpu {
                    #[point(tags)] host: String,
                    #[point(tag, field)] region: String,
                    #[point(time)] at: Option<SystemTime>,
                    #[point(rename = "")] usage: f64,
                    #[point(skip, rename = "x")] other: f64,
                    idle: f64,
                }
            },
            &[
                "`measurement = \"...\"`",
                "`tag`, `field`, `time` and `skip`",
                "it cannot be both",
                "a point always has a time",
                "must not be empty",
                "only tags and fields have names",
            ],
        );

        assert_errors(
            parse_quote! {
                struct Cpu {
                    #[point(tag)] host: String,
                    #[point(tag, rename = "host")] node: String,
                    #[point(time)] at: SystemTime,
                    #[point(time)] then: SystemTime,
                    host_: f64,
                    #[point(rename = "host_")] usage: f64,
                }
            },
            &["two tags `host`", "one time", "two fields `host_`"],
        );

        assert_errors(
            parse_quote! {
                #[point(measurement = "cpu")]
                #[point(measurement = "load")]
                struct Cpu {
                    #[point(rename = "a", rename = "b")] usage: f64,
                    #[point(tag, rename = "c")] #[point(rename = "d")] host: String,
                }
            },
            &["`measurement` is given twice", "`rename` is given twice", "`rename` is given twice"],
        );
        assert_errors(
            parse_quote! {
                #[point(crate = "a", crate = "b")]
                struct Cpu { usage: f64 }
            },
            &["`crate` is given twice"],
        );
    }
}

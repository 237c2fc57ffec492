//! Parses `#[point(...)]` on a struct and on its members.
//!
//! Invariant: no word is ignored. A word that is unknown, that contradicts another, or that gives a
//! name a second time is an error at that word.

use proc_macro2::{Ident, Span};
use syn::{
    Attribute, Error, Field, LitStr, Path, PathArguments, Result, Type, ext::IdentExt,
    meta::ParseNestedMeta, parse_quote, spanned::Spanned,
};

/// The attributes of the struct itself.
pub(crate) struct StructAttributes {
    /// Name of the measurement.
    pub(crate) measurement: String,
    /// The path of the client crate.
    pub(crate) client: Path,
}

/// The part of a point that a member stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberKind {
    Tag,
    Field,
    Time,
    Skip,
}

/// A member of the struct. "Field" here always means a field of a point.
pub(crate) struct StructMember<'a> {
    pub(crate) ident: &'a Ident,
    pub(crate) ty: &'a Type,
    pub(crate) kind: MemberKind,
    /// Name of the tag or field.
    pub(crate) name: String,
    /// The position of the name, for errors.
    pub(crate) name_span: Span,
    /// Whether the type is an `Option`.
    pub(crate) optional: bool,
    /// Whether an unsigned integer is written as a signed one.
    pub(crate) signed: bool,
}

const KINDS: [(&str, MemberKind); 4] = [
    ("tag", MemberKind::Tag),
    ("field", MemberKind::Field),
    ("time", MemberKind::Time),
    ("skip", MemberKind::Skip),
];

/// Calls `logic` for every item of every `#[point(...)]`.
fn for_each_attribute(
    attributes: &[Attribute],
    mut logic: impl FnMut(ParseNestedMeta<'_>) -> Result<()>,
) -> Result<()> {
    let mut own = attributes.iter().filter(|attribute| attribute.path().is_ident("point"));
    own.try_for_each(|attribute| attribute.parse_nested_meta(&mut logic))
}

/// Parses the string after an equals sign into a slot, which must still be empty.
fn read_name(meta: &ParseNestedMeta<'_>, word: &str, slot: &mut Option<LitStr>) -> Result<()> {
    if slot.is_some() {
        return Err(meta.error(format!("`{word}` is given twice; keep one of them")));
    }
    let name: LitStr = meta.value()?.parse()?;
    if name.value().is_empty() {
        return Err(Error::new(name.span(), "a name must not be empty"));
    }
    *slot = Some(name);
    Ok(())
}

impl StructAttributes {
    pub(crate) fn read(ident: &Ident, attributes: &[Attribute]) -> Result<Self> {
        let mut measurement = None;
        let mut client = None;
        for_each_attribute(attributes, |meta| {
            if meta.path.is_ident("measurement") {
                read_name(&meta, "measurement", &mut measurement)
            } else if meta.path.is_ident("crate") {
                read_name(&meta, "crate", &mut client)
            } else {
                Err(meta.error(
                    "unknown attribute; a struct takes `measurement = \"...\"`, and `crate = \"...\"` if quorate_client has \
                     another name",
                ))
            }
        })?;
        let measurement =
            measurement.map_or_else(|| snake_case(&ident.unraw().to_string()), |name| name.value());
        let client = match client {
            Some(name) => name.parse_with(Path::parse_mod_style)?,
            None => parse_quote!(::quorate_client),
        };
        Ok(Self { measurement, client })
    }
}

impl<'a> StructMember<'a> {
    pub(crate) fn read(field: &'a Field, ident: &'a Ident) -> Result<Self> {
        let mut kind = None;
        let mut rename = None;
        let mut signed = None;
        for_each_attribute(&field.attrs, |meta| {
            if meta.path.is_ident("rename") {
                return read_name(&meta, "rename", &mut rename);
            }
            if meta.path.is_ident("signed") {
                signed = Some(meta.path.span());
                return Ok(());
            }

            let known = KINDS.iter().find(|(word, _)| meta.path.is_ident(word));
            let Some((_, new)) = known else {
                return Err(meta.error(
                    "unknown attribute; a member takes one of `tag`, `field`, `time` and `skip`, and `signed` and `rename = \"...\"`",
                ));
            };
            match kind.replace(*new) {
                Some(old) if old != *new => {
                    Err(meta.error("it cannot be both: say one of `tag`, `field`, `time`, `skip`"))
                }
                _ => Ok(()),
            }
        })?;

        let kind = kind.unwrap_or(MemberKind::Field);
        if let (MemberKind::Time | MemberKind::Skip, Some(rename)) = (kind, &rename) {
            return Err(Error::new(rename.span(), "only tags and fields have names in a point"));
        }
        if let Some(span) = signed.filter(|_| kind != MemberKind::Field) {
            return Err(Error::new(
                span,
                "`signed` applies only to fields of the point, not to a tag, the time or a skipped member",
            ));
        }
        let optional = is_option(&field.ty);
        if optional && kind == MemberKind::Time {
            return Err(Error::new(
                field.ty.span(),
                "a point always has a time: use `SystemTime` for this member",
            ));
        }

        let (name, name_span) = match rename {
            Some(rename) => (rename.value(), rename.span()),
            None => (ident.unraw().to_string(), ident.span()),
        };
        Ok(Self { ident, ty: &field.ty, kind, name, name_span, optional, signed: signed.is_some() })
    }
}

/// Whether a type is written as an `Option`.
fn is_option(ty: &Type) -> bool {
    last_segment(ty).is_some_and(|(ident, arguments)| {
        ident == "Option" && matches!(arguments, PathArguments::AngleBracketed(_))
    })
}

/// How the member that holds the time represents it, judged by the name of its type.
pub(crate) enum TimeType {
    /// Nanoseconds as `i64`.
    Signed,
    /// Nanoseconds as `u64`.
    Unsigned,
    /// A `Duration` since the Unix epoch.
    Duration,
    /// A type that converts to and from `SystemTime`.
    Other,
}

impl TimeType {
    pub(crate) fn of(ty: &Type) -> Self {
        match last_segment(ty) {
            Some((ident, _)) if ident == "i64" => Self::Signed,
            Some((ident, _)) if ident == "u64" => Self::Unsigned,
            Some((ident, _)) if ident == "Duration" => Self::Duration,
            _ => Self::Other,
        }
    }
}

fn last_segment(ty: &Type) -> Option<(&Ident, &PathArguments)> {
    match ty {
        // A type that was passed through a macro is wrapped in an invisible group.
        Type::Group(group) => last_segment(&group.elem),
        Type::Paren(paren) => last_segment(&paren.elem),
        Type::Path(path) => path.path.segments.last().map(|last| (&last.ident, &last.arguments)),
        _ => None,
    }
}

/// Converts both `HttpRequest` and `HTTPRequest` to `http_request`.
fn snake_case(name: &str) -> String {
    let letters: Vec<char> = name.chars().collect();
    let mut out = String::with_capacity(name.len() + 4);
    for (at, letter) in letters.iter().enumerate() {
        let before = at.checked_sub(1).and_then(|before| letters.get(before));
        let begins = before.is_some_and(|before| {
            let next_is_small = letters.get(at + 1).is_some_and(|next| next.is_lowercase());
            *before != '_' && (!before.is_uppercase() || next_is_small)
        });
        if letter.is_uppercase() && begins {
            out.push('_');
        }
        out.extend(letter.to_lowercase());
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measurements_are_named_as_their_structs_in_small_letters() {
        for (name, measurement) in [
            ("Cpu", "cpu"),
            ("HttpRequest", "http_request"),
            ("HTTPRequest", "http_request"),
            ("Disk2Io", "disk2_io"),
            ("already_small", "already_small"),
            ("X", "x"),
        ] {
            assert_eq!(snake_case(name), measurement);
        }
    }

    #[test]
    fn options_are_known_however_they_are_written() {
        for ty in [parse_quote!(Option<f64>), parse_quote!(std::option::Option<String>)] {
            assert!(is_option(&ty));
        }
        for ty in [
            parse_quote!(f64),
            parse_quote!(Vec<Option<f64>>),
            parse_quote!(Option),
            parse_quote!(&'a str),
        ] {
            assert!(!is_option(&ty));
        }
    }
}

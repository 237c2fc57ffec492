//! Generates the implementation of `FromRow`.
//!
//! Invariants: the code uses full paths, so the user's own names cannot change it. If a member's
//! type cannot be read, the compiler's error points at that type.

use proc_macro2::{Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::{DeriveInput, Error, Result, spanned::Spanned};

use crate::{
    attributes::{MemberKind, StructAttributes, StructMember, TimeType},
    input,
};

pub(crate) fn expand(input: &DeriveInput) -> Result<TokenStream> {
    let (StructAttributes { measurement, client }, members) = input::read(input)?;
    if let Some(lifetime) = input.generics.lifetimes().next() {
        let text =
            "a struct that is read from a row must own its data: use `String` instead of `&str`";
        return Err(Error::new(lifetime.span(), text));
    }
    let ident = &input.ident;
    let members = members.iter().map(initialiser);
    let (generics, types, bounds) = input.generics.split_for_impl();
    Ok(quote! {
        #[automatically_derived]
        #[allow(unused_qualifications, unused_variables)]
        impl #generics #client::FromRow for #ident #types #bounds {
            const MEASUREMENT: ::core::option::Option<&'static str> = ::core::option::Option::Some(#measurement);

            fn from_row(row: &#client::read::Row) -> ::core::result::Result<Self, #client::error::RowError> {
                ::core::result::Result::Ok(Self { #(#members),* })
            }
        }
    })
}

/// The `name: value` that fills one member from `row`.
fn initialiser(member: &StructMember<'_>) -> TokenStream {
    let StructMember { ident, ty, kind, name, optional, .. } = member;
    let span = Span::call_site().located_at(ty.span());
    let value = match (kind, optional) {
        (MemberKind::Tag, false) => quote_spanned!(span=> row.parse_tag(#name)?),
        (MemberKind::Tag, true) => quote_spanned!(span=> row.parse_optional_tag(#name)?),
        (MemberKind::Field, false) => quote_spanned!(span=> row.get(#name)?),
        (MemberKind::Field, true) => quote_spanned!(span=> row.get_optional(#name)?),
        (MemberKind::Skip, _) => quote_spanned!(span=> ::core::default::Default::default()),
        (MemberKind::Time, _) => match TimeType::of(ty) {
            TimeType::Signed => quote_spanned!(span=> row.time()),
            TimeType::Unsigned => quote_spanned!(span=> row.unsigned_time()?),
            TimeType::Duration => {
                quote_spanned!(span=> ::core::time::Duration::from_nanos(row.unsigned_time()?))
            }
            TimeType::Other => {
                quote_spanned!(span=> ::core::convert::From::from(row.system_time()))
            }
        },
    };
    quote!(#ident: #value)
}

#[cfg(test)]
mod tests {
    use syn::parse_quote;

    use super::*;

    #[test]
    fn a_struct_that_borrows_is_refused_and_a_struct_without_fields_is_not() {
        let borrows = parse_quote! { struct Cpu<'a> { #[point(tag)] host: &'a str } };
        assert!(expand(&borrows).unwrap_err().to_string().contains("use `String`"));
        assert!(expand(&parse_quote! { struct Host { #[point(tag)] host: String } }).is_ok());
    }
}

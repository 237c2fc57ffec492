//! Generates the implementation of `ToPoint`.
//!
//! Invariants: the code uses full paths, so the user's own names cannot change it. If a member's
//! type cannot be stored, the compiler's error points at that type.

use proc_macro2::{Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::{DeriveInput, Error, Path, Result, spanned::Spanned};

use crate::{
    attributes::{MemberKind, StructAttributes, StructMember, TimeType},
    input,
};

pub(crate) fn expand(input: &DeriveInput) -> Result<TokenStream> {
    let ident = &input.ident;
    let (StructAttributes { measurement, client }, members) = input::read(input)?;
    if !members.iter().any(|member| member.kind == MemberKind::Field) {
        let text = "a point needs at least one field, but every member of this struct is a tag, the time or skipped";
        return Err(Error::new(ident.span(), text));
    }

    let (generics, types, bounds) = input.generics.split_for_impl();
    let parts = members.iter().filter_map(|member| member_statement(member, &client));
    let time = if let Some(member) = members.iter().find(|member| member.kind == MemberKind::Time) {
        let time = time(member, &client);
        quote! {
            #[automatically_derived]
            #[allow(unused_qualifications)]
            impl #generics #client::write::PointTime for #ident #types #bounds {
                fn point_time(&self) -> i64 {
                    #time
                }
            }
        }
    } else {
        quote! {
            #[automatically_derived]
            #[allow(unused_qualifications)]
            impl #generics #client::write::Untimed for #ident #types #bounds {}
        }
    };

    Ok(quote! {
        #[automatically_derived]
        #[allow(unused_qualifications)]
        impl #generics #client::ToPoint for #ident #types #bounds {
            fn to_builder(&self) -> #client::write::PointBuilder {
                let builder = #client::Point::builder(#measurement);
                #(#parts)*
                builder
            }
        }
        #time
    })
}

/// The statement that adds a tag or field.
fn member_statement(member: &StructMember<'_>, client: &Path) -> Option<TokenStream> {
    let StructMember { ident, ty, kind, name, optional, signed, .. } = member;
    // Errors point at the type, and names resolve at the call site even if a macro has made the
    // struct.
    let span = Span::call_site().located_at(ty.span());
    let value = if *optional { quote!(value) } else { quote!(&self.#ident) };
    let signed = signed.then(|| quote!(.signed()));
    let add = match kind {
        MemberKind::Tag => quote_spanned! {span=>
            builder.tag(#name, ::std::string::ToString::to_string(#value))
        },
        MemberKind::Field => quote_spanned! {span=>
            builder.field(#name, <#client::write::Value as ::core::convert::From<_>>::from(::core::clone::Clone::clone(#value)) #signed)
        },
        MemberKind::Time | MemberKind::Skip => return None,
    };
    Some(if *optional {
        quote! {
            let builder = match &self.#ident {
                ::core::option::Option::Some(value) => #add,
                ::core::option::Option::None => builder,
            };
        }
    } else {
        quote!(let builder = #add;)
    })
}

/// The expression for the time of the point. A time that is too late becomes `i64::MAX`, which no
/// point may have.
fn time(member: &StructMember<'_>, client: &Path) -> TokenStream {
    let StructMember { ident, ty, .. } = member;
    let span = Span::call_site().located_at(ty.span());
    let ns = match TimeType::of(ty) {
        TimeType::Signed => return quote!(self.#ident),
        TimeType::Other => {
            return quote_spanned!(span=> #client::write::unix_ns(::core::clone::Clone::clone(&self.#ident)));
        }
        TimeType::Unsigned => quote!(self.#ident),
        TimeType::Duration => quote_spanned!(span=> ::core::time::Duration::as_nanos(&self.#ident)),
    };
    quote!(<i64 as ::core::convert::TryFrom<_>>::try_from(#ns).unwrap_or(i64::MAX))
}

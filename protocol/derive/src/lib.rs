//! `#[derive(ToPoint)]` and `#[derive(FromRow)]`. Use them through `quorate-client`, whose traits
//! of the same names describe the attributes.
//!
//! Invariant: a mistake in a struct is reported at its position, with what to write instead.

mod attributes;
mod boxed;
#[cfg(test)]
mod cancel_safety;
mod from_row;
mod input;
mod to_point;

use proc_macro::TokenStream;
use syn::{DeriveInput, Error, ItemFn, parse_macro_input};

/// Converts a struct into a point. See the trait `ToPoint` of `quorate-client`, whose feature
/// `derive` exports this macro by default.
#[proc_macro_derive(ToPoint, attributes(point))]
pub fn to_point(input: TokenStream) -> TokenStream {
    let input = parse_macro_input!(input as DeriveInput);
    to_point::expand(&input).unwrap_or_else(Error::into_compile_error).into()
}

/// Converts a row into a struct. See the trait `FromRow` of `quorate-client`, whose feature
/// `derive` exports this macro by default.
#[proc_macro_derive(FromRow, attributes(point))]
pub fn from_row(input: TokenStream) -> TokenStream {
    let input = parse_macro_input!(input as DeriveInput);
    from_row::expand(&input).unwrap_or_else(Error::into_compile_error).into()
}

/// Compiles the body of an `async fn` only in its own crate, for one allocation in each call. The
/// future must be `Send`. A function in an `impl` must take `self` or name `Self` in its signature.
/// Quorate's crates use this through `quorate-protocol`.
#[doc(hidden)]
#[proc_macro_attribute]
pub fn boxed(_: TokenStream, function: TokenStream) -> TokenStream {
    let function = parse_macro_input!(function as ItemFn);
    boxed::expand(function).unwrap_or_else(Error::into_compile_error).into()
}

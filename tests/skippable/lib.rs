//! A replacement for `#[test]`, with which a test can be skipped from any depth of its calls.
//!
//! Rust's test harness cannot skip a test once it runs. `tests/support/programs.rs` has the other
//! half of the mechanism.

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// Declares a test whose body runs in `crate::support::run_skippable`.
#[proc_macro_attribute]
pub fn test(_arguments: TokenStream, function: TokenStream) -> TokenStream {
    let mut signature = Vec::from_iter(function);
    let body = signature.pop();
    let mut closure = parse("||");
    closure.extend(body);
    let mut call = parse("crate::support::run_skippable");
    call.extend([enclose(Delimiter::Parenthesis, closure)]);
    let mut test = parse("#[::core::prelude::v1::test]");
    test.extend(signature);
    test.extend([enclose(Delimiter::Brace, call)]);
    test
}

fn parse(code: &str) -> TokenStream {
    code.parse().expect("valid tokens")
}

fn enclose(delimiter: Delimiter, tokens: TokenStream) -> TokenTree {
    Group::new(delimiter, tokens).into()
}

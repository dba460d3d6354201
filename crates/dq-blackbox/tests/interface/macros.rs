//! Expands a crate's own macros, so that the implementations they write are listed too.
//!
//! A stable compiler does not print expansions. So each macro is changed to print its body with `stringify!`, and is run.

use std::fs;
use std::process::Command;

use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};
use quote::quote;
use syn::{Item, ItemMacro};

/// Replaces the body of each of a macro's rules.
pub(crate) fn map_bodies(
    rules: TokenStream,
    new: impl Fn(TokenStream) -> TokenStream,
) -> TokenStream {
    let mut after_arrow = false;
    let token = |token: TokenTree| {
        let is_body = after_arrow;
        after_arrow = matches!(&token, TokenTree::Punct(punct) if punct.as_char() == '>');
        match token {
            TokenTree::Group(body) if is_body => {
                Group::new(Delimiter::Brace, new(body.stream())).into()
            }
            token => token,
        }
    };
    rules.into_iter().map(token).collect()
}

/// Returns the items that some calls of one macro write.
pub(crate) fn expand(definition: &ItemMacro, calls: &[&ItemMacro]) -> Vec<Item> {
    let name = &definition.ident;
    let printing = |body| quote!(println!("{}", stringify!(#body)));
    let rules = map_bodies(definition.mac.tokens.clone(), printing);
    let arguments = calls.iter().map(|call| &call.mac.tokens);
    let program = quote! {
        macro_rules! #name { #rules }
        fn main() { #(#name!(#arguments);)* }
    };

    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    fs::write(dir.path().join("expand.rs"), program.to_string()).expect("written");
    let mut rustc = Command::new(std::env::var_os("RUSTC").unwrap_or("rustc".into()));
    let compiled = rustc
        .args(["--edition=2024", "expand.rs"])
        .current_dir(&dir)
        .status();
    assert!(compiled.expect("rustc runs").success(), "{program}");
    let output = Command::new(dir.path().join("expand"))
        .output()
        .expect("it runs");
    let text = String::from_utf8(output.stdout).expect("Rust is UTF-8");
    syn::parse_file(&text).expect("a macro writes items").items
}

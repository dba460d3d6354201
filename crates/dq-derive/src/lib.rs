//! The derive macro for `dq_client::FromRow`.
//!
//! The generated code says `dq_client`, not `::dq_client`, so that a program that depends only on `dq-server` can
//! import that name from there.

#![forbid(unsafe_code)]

use proc_macro2::{Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::ext::IdentExt;
use syn::spanned::Spanned;
use syn::{
    Attribute, Data, DeriveInput, Error, Field, Generics, Ident, LitStr, Member, Result, Token,
    parse_macro_input, parse_quote_spanned,
};

/// Implements `FromRow` for a struct. The [trait's documentation](../dq_client/trait.FromRow.html) describes
/// the `#[dq(…)]` attributes.
#[proc_macro_derive(FromRow, attributes(dq))]
pub fn derive_from_row(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let input = parse_macro_input!(input as DeriveInput);
    expand(input)
        .unwrap_or_else(Error::into_compile_error)
        .into()
}

fn expand(mut input: DeriveInput) -> Result<TokenStream> {
    let name = &input.ident;
    let fields = match &input.data {
        Data::Struct(data) if !data.fields.is_empty() => &data.fields,
        _ => {
            let message = "`FromRow` can only be derived for a struct with fields";
            return Err(Error::new(name.span(), message));
        }
    };
    let options = Options::parse(&input.attrs)?;
    if let Some(rename) = options.rename {
        return Err(Error::new(rename.span(), "`rename` belongs on a field"));
    }
    let row = Ident::new("row", Span::mixed_site());
    let values = fields.iter().zip(fields.members()).map(|(field, member)| {
        let value = field_value(&row, field, &member, options.default, &mut input.generics)?;
        Ok(quote!(#member: #value))
    });
    let values = values.collect::<Result<Vec<_>>>()?;
    let (parameters, arguments, bounds) = input.generics.split_for_impl();
    Ok(quote! {
        #[automatically_derived]
        impl #parameters dq_client::FromRow for #name #arguments #bounds {
            fn from_row(#row: &dq_client::Row<'_>) -> dq_client::Result<Self> {
                ::core::result::Result::Ok(Self { #(#values),* })
            }
        }
    })
}

/// Returns the expression that reads a field, and adds the bounds that it needs to `generics`. The expression has the
/// span of the field's type, so that the compiler reports a missing trait there.
fn field_value(
    row: &Ident,
    field: &Field,
    member: &Member,
    struct_default: Option<Span>,
    generics: &mut Generics,
) -> Result<TokenStream> {
    let options = Options::parse(&field.attrs)?;
    let (ty, span) = (&field.ty, field.ty.span());
    let mut require = |bound| {
        if !generics.params.is_empty() {
            generics.make_where_clause().predicates.push(bound);
        }
    };
    let column = match (options.rename, member) {
        (Some(name), _) => quote!(#name),
        (None, Member::Named(name)) => {
            let name = name.unraw().to_string();
            quote!(#name)
        }
        (None, Member::Unnamed(position)) => {
            let position = position.index as usize;
            quote!(#position)
        }
    };
    require(parse_quote_spanned!(span=> #ty: dq_client::FromValue));
    let value = quote_spanned!(span=> #row.get::<#ty>(#column)?);
    let default = if options.default.is_some() {
        require(parse_quote_spanned!(span=> #ty: ::core::default::Default));
        quote_spanned!(span=> <#ty as ::core::default::Default>::default())
    } else if let Some(span) = struct_default {
        require(parse_quote_spanned!(span=> Self: ::core::default::Default));
        quote_spanned!(span=> <Self as ::core::default::Default>::default().#member)
    } else {
        return Ok(value);
    };
    Ok(quote! {
        if dq_client::ColumnIndex::index(&#column, #row.columns()).is_ok() { #value } else { #default }
    })
}

/// The `#[dq(…)]` attributes of a field or a struct.
#[derive(Default)]
struct Options {
    rename: Option<LitStr>,
    default: Option<Span>,
}

impl Options {
    fn parse(attributes: &[Attribute]) -> Result<Options> {
        let mut options = Options::default();
        for attribute in attributes.iter().filter(|it| it.path().is_ident("dq")) {
            attribute.parse_nested_meta(|meta| {
                let has_value = meta.input.peek(Token![=]);
                let is_repeated = if meta.path.is_ident("rename") && has_value {
                    options.rename.replace(meta.value()?.parse()?).is_some()
                } else if meta.path.is_ident("default") && !has_value {
                    options.default.replace(meta.path.span()).is_some()
                } else {
                    return Err(meta.error("expected `rename = \"column\"` or `default`"));
                };
                if is_repeated {
                    return Err(meta.error("this option is given twice"));
                }
                Ok(())
            })?;
        }
        Ok(options)
    }
}

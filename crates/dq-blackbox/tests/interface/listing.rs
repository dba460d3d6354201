//! Lists a crate's public API as declarations without bodies, sorted so that moving code does not change the listing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use proc_macro2::TokenStream;
use quote::ToTokens;
use syn::{
    Attribute, Expr, Field, Fields, FnArg, ImplItem, Item, ItemImpl, ItemMacro, Pat, Signature,
    TraitItem, Type, Visibility, parse_quote,
};

use crate::macros::map_bodies;
use crate::source::{Import, Names, Source, Target, attributes, imports, is_hidden, name_of};

/// The file in a stable crate's directory that holds its listing.
pub(crate) const RECORD: &str = "api.txt";

/// Lists the crate `name`. The directory `crates` holds it and the other crates of its workspace.
pub(crate) fn of(crates: &Path, name: &str) -> String {
    let mut listing = Listing {
        crates,
        sources: BTreeMap::new(),
        modules: BTreeMap::new(),
        locations: BTreeMap::new(),
    };
    let own = listing.source(name).expect("a crate of the workspace");
    listing.add_module(&own, &Names::new(), &Names::new());
    for source in listing.sources.clone().into_values() {
        for (module, items) in &source.modules {
            for item in items.iter().filter(|item| !is_hidden(attributes(item))) {
                match item {
                    Item::Impl(item) => listing.add_impl(&source, module, item.clone()),
                    Item::Macro(item)
                        if source.directory == own.directory
                            && has(&item.attrs, "macro_export") =>
                    {
                        listing.add_macro(item.clone())
                    }
                    _ => {}
                }
            }
        }
    }
    prettyplease::unparse(&syn::File {
        shebang: None,
        frontmatter: None,
        attrs: Vec::new(),
        items: listing.items(&Names::new()),
    })
}

/// A name, what belongs to it (itself, its methods, its traits), and which of these.
type Key = (String, u8, String);

struct Listing<'a> {
    crates: &'a Path,
    /// The listed crate and those that it re-exports from, by their directories.
    sources: BTreeMap<PathBuf, Rc<Source>>,
    /// The public modules.
    modules: BTreeMap<Names, BTreeMap<Key, Item>>,
    /// The public module in which each crate's item appears; the outermost if there are several.
    locations: BTreeMap<(PathBuf, Target), Names>,
}

impl Listing<'_> {
    /// Returns a crate's sources, or `None` if it is not in the workspace.
    fn source(&mut self, name: &str) -> Option<Rc<Source>> {
        let directory = self.crates.join(name.replace('_', "-"));
        directory.is_dir().then(|| {
            let entry = self.sources.entry(directory);
            Rc::clone(entry.or_insert_with_key(|directory| Rc::new(Source::read(directory))))
        })
    }

    /// Adds the public items of module `from` to the public module `to`.
    fn add_module(&mut self, source: &Source, from: &Names, to: &Names) {
        self.modules.entry(to.clone()).or_default();
        for item in &source.modules[from] {
            match item {
                Item::Use(_) | Item::Mod(_) if is_hidden(attributes(item)) => {}
                Item::Use(item) if is_public(&item.vis) => {
                    for import in imports(&item.tree) {
                        self.add_import(source, from, to, &import, &item.attrs);
                    }
                }
                Item::Mod(item) if is_public(&item.vis) => {
                    let name = [item.ident.to_string()];
                    let (from, to) = ([&from[..], &name].concat(), [&to[..], &name].concat());
                    self.add_module(source, &from, &to);
                }
                _ => self.add_item(source, from, to, item, &[]),
            }
        }
    }

    fn add_import(
        &mut self,
        source: &Source,
        from: &Names,
        to: &Names,
        import: &Import,
        conditions: &[Attribute],
    ) {
        let path = match source.resolve(from, &import.path) {
            Target::Module(module) => {
                return self.add_module(
                    source,
                    &module,
                    &[&to[..], std::slice::from_ref(&import.name)].concat(),
                );
            }
            Target::Item(module, name) if name == import.name => {
                let item = source.item(&module, &name);
                return self.add_item(source, &module, to, item, conditions);
            }
            // Under another name.
            Target::Item(module, name) => [&module[..], &[name]].concat(),
            Target::Foreign(path) => {
                self.add_foreign(&path, to, &import.name, conditions);
                path
            }
        };
        let name = match path.last() {
            Some(last) if *last == import.name => String::new(),
            _ => format!(" as {}", import.name),
        };
        let text = format!("pub use {}{name};", path.join("::"));
        let mut item: syn::ItemUse = syn::parse_str(&text).expect("a declaration");
        item.attrs = of_interest(conditions);
        let key = (import.name.clone(), 0, String::new());
        self.module(to).insert(key, Item::Use(item));
    }

    /// Adds what is re-exported as `name` from `path`, if a crate of the workspace defines it.
    fn add_foreign(&mut self, path: &[String], to: &Names, name: &str, conditions: &[Attribute]) {
        let Some(source) = self.source(&path[0]) else {
            return;
        };
        match source.resolve(&Names::new(), &path[1..]) {
            // A whole crate that has its own record.
            Target::Module(module)
                if module.is_empty() && source.directory.join(RECORD).exists() => {}
            Target::Module(module) => {
                self.add_module(&source, &module, &[&to[..], &[name.to_owned()]].concat());
            }
            Target::Item(module, name) => {
                self.add_item(
                    &source,
                    &module,
                    to,
                    source.item(&module, &name),
                    conditions,
                );
            }
            Target::Foreign(path) => self.add_foreign(&path, to, name, conditions),
        }
    }

    /// Adds an item of the module `from`, if it is public.
    fn add_item(
        &mut self,
        source: &Source,
        from: &Names,
        to: &Names,
        item: &Item,
        conditions: &[Attribute],
    ) {
        if is_hidden(attributes(item)) {
            return;
        }
        let (Some(name), Some(item)) = (name_of(item), declaration(item, conditions)) else {
            return;
        };
        // The text sets it apart from a `pub use` of the same name, and from another crate's item.
        self.module(to).insert((name.clone(), 0, text(&item)), item);
        let location = self
            .locations
            .entry((source.directory.clone(), Target::Item(from.clone(), name)))
            .or_insert_with(|| to.clone());
        if to.len() < location.len() {
            location.clone_from(to);
        }
    }

    fn add_macro(&mut self, mut item: ItemMacro) {
        item.attrs = of_interest(&item.attrs);
        item.mac.tokens = map_bodies(item.mac.tokens, |_| TokenStream::new());
        let name = item
            .ident
            .as_ref()
            .expect("a macro's definition has a name")
            .to_string();
        self.module(&Names::new())
            .insert((name, 3, String::new()), Item::Macro(item));
    }

    /// Adds an `impl` if its type or trait is in the listing and neither is private.
    fn add_impl(&mut self, source: &Source, module: &Names, mut item: ItemImpl) {
        let subject = path_of(&item.self_ty);
        let interface = item.trait_.as_ref().map(|(path, _)| path);
        let of_this_crate = |path: &&syn::Path| {
            let target = source.resolve(module, &names(path));
            (!matches!(target, Target::Foreign(_))).then_some((names(path), target))
        };
        let own: Vec<_> = [subject, interface]
            .iter()
            .flatten()
            .filter_map(of_this_crate)
            .collect();
        let locations: Option<Vec<&Names>> = own
            .iter()
            .map(|(_, target)| {
                self.locations
                    .get(&(source.directory.clone(), target.clone()))
            })
            .collect();
        let (Some(locations), Some((name, _))) = (locations, own.first()) else {
            return;
        };
        let (location, name) = (
            locations[0].clone(),
            name.last().cloned().unwrap_or_default(),
        );

        item.attrs = of_interest(&item.attrs);
        let members = std::mem::take(&mut item.items);
        let key = (name, if item.trait_.is_some() { 2 } else { 1 }, text(&item));
        let mut members: Vec<ImplItem> = members
            .into_iter()
            .filter_map(|of| member(of, item.trait_.is_some()))
            .collect();
        if item.trait_.is_none() && members.is_empty() {
            return;
        }
        // Merge the `impl` blocks of a type, since how they are split is not part of the API.
        let entry = self
            .module(&location)
            .entry(key)
            .or_insert(Item::Impl(item));
        if let Item::Impl(item) = entry {
            item.items.append(&mut members);
            item.items.sort_by_key(member_name);
        }
    }

    fn module(&mut self, names: &Names) -> &mut BTreeMap<Key, Item> {
        self.modules.get_mut(names).expect("added before")
    }

    /// Returns the items of a public module, with the modules in it.
    fn items(&self, of: &Names) -> Vec<Item> {
        let mut items: Vec<Item> = self.modules[of].values().cloned().collect();
        for names in self.modules.keys() {
            if let Some((name, parent)) = names.split_last()
                && parent == &of[..]
            {
                let name = syn::Ident::new(name, proc_macro2::Span::call_site());
                let below = self.items(names);
                items.push(parse_quote!(pub mod #name { #(#below)* }));
            }
        }
        items
    }
}

/// Returns what other crates see of an item; `None` if they do not see it.
fn declaration(item: &Item, conditions: &[Attribute]) -> Option<Item> {
    let mut item = item.clone();
    let (visibility, attributes) = match &mut item {
        Item::Const(item) => {
            *item.expr = Expr::Infer(parse_quote!(_));
            (&item.vis, &mut item.attrs)
        }
        Item::Enum(item) => {
            item.variants = std::mem::take(&mut item.variants)
                .into_iter()
                .filter(|of| !is_hidden(&of.attrs))
                .collect();
            for variant in &mut item.variants {
                variant.attrs = of_interest(&variant.attrs);
                variant
                    .fields
                    .iter_mut()
                    .for_each(|field| field.attrs.clear());
            }
            (&item.vis, &mut item.attrs)
        }
        Item::Fn(item) => {
            item.block = parse_quote!({});
            clean(&mut item.sig);
            (&item.vis, &mut item.attrs)
        }
        Item::Struct(item) => {
            hide_private(&mut item.fields);
            (&item.vis, &mut item.attrs)
        }
        Item::Trait(item) => {
            item.items
                .retain(|of| !matches!(of, TraitItem::Fn(of) if is_hidden(&of.attrs)));
            for member in &mut item.items {
                if let TraitItem::Fn(of) = member {
                    of.attrs = of_interest(&of.attrs);
                    of.default = of.default.as_ref().map(|_| parse_quote!({}));
                    clean(&mut of.sig);
                }
            }
            (&item.vis, &mut item.attrs)
        }
        Item::Type(item) => (&item.vis, &mut item.attrs),
        _ => return None,
    };
    *attributes = of_interest(&[&attributes[..], conditions].concat());
    is_public(visibility).then_some(item)
}

/// Returns what other crates see of a part of an `impl`.
fn member(mut member: ImplItem, of_trait: bool) -> Option<ImplItem> {
    let public = match &mut member {
        ImplItem::Fn(of) => {
            let public = is_public(&of.vis) && !is_hidden(&of.attrs);
            of.attrs = of_interest(&of.attrs);
            of.block = parse_quote!({});
            clean(&mut of.sig);
            public
        }
        ImplItem::Const(of) => {
            of.attrs = of_interest(&of.attrs);
            of.expr = Expr::Infer(parse_quote!(_));
            is_public(&of.vis)
        }
        ImplItem::Type(of) => {
            of.attrs.clear();
            of_trait
        }
        _ => false,
    };
    public.then_some(member)
}

fn member_name(member: &ImplItem) -> String {
    match member {
        ImplItem::Fn(of) => of.sig.ident.to_string(),
        ImplItem::Const(of) => of.ident.to_string(),
        _ => String::new(),
    }
}

/// Replaces private and hidden fields with `_`. Their presence is part of the API, because it rules out struct literals.
fn hide_private(fields: &mut Fields) {
    let hide = |field: &mut Field| {
        let attributes = std::mem::take(&mut field.attrs);
        if !is_public(&field.vis) || is_hidden(&attributes) {
            field.vis = Visibility::Inherited;
            field.ty = Type::Infer(parse_quote!(_));
        }
    };
    fields.iter_mut().for_each(hide);
    if let Fields::Named(fields) = fields {
        let all = std::mem::take(&mut fields.named);
        let (public, private): (Vec<Field>, Vec<Field>) =
            all.into_iter().partition(|field| is_public(&field.vis));
        fields.named = public.into_iter().collect();
        if !private.is_empty() {
            fields.named.push(parse_quote!(_private: _));
        }
    }
}

/// `mut` concerns the body only.
fn clean(signature: &mut Signature) {
    for input in &mut signature.inputs {
        match input {
            FnArg::Receiver(receiver) => receiver.mutability = None,
            FnArg::Typed(typed) => {
                if let Pat::Ident(name) = &mut *typed.pat {
                    name.mutability = None;
                }
            }
        }
    }
}

fn of_interest(attributes: &[Attribute]) -> Vec<Attribute> {
    let wanted = [
        "cfg",
        "deprecated",
        "derive",
        "macro_export",
        "non_exhaustive",
    ];
    let is_wanted =
        |attribute: &&Attribute| wanted.iter().any(|name| attribute.path().is_ident(name));
    attributes.iter().filter(is_wanted).cloned().collect()
}

fn has(attributes: &[Attribute], name: &str) -> bool {
    attributes
        .iter()
        .any(|attribute| attribute.path().is_ident(name))
}

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

/// Returns the path of a type or of what it refers to.
fn path_of(subject: &Type) -> Option<&syn::Path> {
    match subject {
        Type::Path(path) => Some(&path.path),
        Type::Reference(reference) => path_of(&reference.elem),
        _ => None,
    }
}

fn names(path: &syn::Path) -> Names {
    path.segments
        .iter()
        .map(|segment| segment.ident.to_string())
        .collect()
}

fn text(tokens: &impl ToTokens) -> String {
    tokens.to_token_stream().to_string()
}

//! A crate's sources as a tree of modules, in which names can be looked up.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use syn::{Attribute, Item, ItemMacro, ItemMod, UseTree};

use crate::macros;

/// The names of the modules from the crate's root to an item or module.
pub(crate) type Names = Vec<String>;

/// What a name stands for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Module(Names),
    /// An item, and the module that defines it.
    Item(Names, String),
    /// The path of something in another crate.
    Foreign(Names),
}

/// The modules of a crate with their items, without tests.
pub(crate) struct Source {
    pub(crate) directory: PathBuf,
    pub(crate) modules: BTreeMap<Names, Vec<Item>>,
}

impl Source {
    /// Reads the library in a crate's directory.
    pub(crate) fn read(directory: &Path) -> Self {
        let mut source = Self {
            directory: directory.to_owned(),
            modules: BTreeMap::new(),
        };
        let src = directory.join("src");
        source.read_file(&src.join("lib.rs"), &src, Names::new());
        source.expand_macros();
        source
    }

    /// Adds what the crate's own macros write to the modules that call them.
    fn expand_macros(&mut self) {
        let mut written = Vec::new();
        for module in self.modules.keys() {
            let calls = self.macros(module).filter(|it| it.ident.is_none());
            let calls: Vec<&ItemMacro> = calls.collect();
            for same in
                calls.chunk_by(|one, next| one.mac.path.get_ident() == next.mac.path.get_ident())
            {
                let Some(name) = same[0].mac.path.get_ident() else {
                    continue;
                };
                let mut visible = (0..=module.len())
                    .rev()
                    .flat_map(|depth| self.macros(&module[..depth]));
                if let Some(definition) = visible.find(|it| it.ident.as_ref() == Some(name)) {
                    written.push((module.clone(), macros::expand(definition, same)));
                }
            }
        }
        for (module, items) in written {
            self.modules.entry(module).or_default().extend(items);
        }
    }

    /// Returns a module's definitions and calls of macros.
    fn macros(&self, module: &[String]) -> impl Iterator<Item = &ItemMacro> + use<'_> {
        self.modules[module].iter().filter_map(|item| match item {
            Item::Macro(item) => Some(item),
            _ => None,
        })
    }

    /// Reads a module's file, and the modules below it from `directory`.
    fn read_file(&mut self, file: &Path, directory: &Path, names: Names) {
        let text =
            fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let parsed =
            syn::parse_file(&text).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        self.add(parsed.items, directory, names);
    }

    fn add(&mut self, mut items: Vec<Item>, directory: &Path, names: Names) {
        items.retain(|item| !is_test(attributes(item)));
        for item in &mut items {
            if let Item::Mod(module) = item {
                self.add_module(module, directory, &names);
            }
        }
        self.modules.insert(names, items);
    }

    fn add_module(&mut self, module: &mut ItemMod, directory: &Path, parent: &Names) {
        let name = module.ident.to_string();
        let names = [&parent[..], std::slice::from_ref(&name)].concat();
        let below = directory.join(&name);
        if let Some((_, items)) = module.content.take() {
            return self.add(items, &below, names);
        }
        let flat = directory.join(format!("{name}.rs"));
        let file = if flat.exists() {
            flat
        } else {
            below.join("mod.rs")
        };
        self.read_file(&file, &below, names);
    }

    /// Returns what a path in a module stands for.
    pub(crate) fn resolve(&self, module: &Names, path: &[String]) -> Target {
        self.resolve_within(module, path, 16)
    }

    /// Like [`resolve`](Self::resolve). `steps` bounds the recursion for imports such as `use log::log`.
    fn resolve_within(&self, module: &Names, path: &[String], steps: u32) -> Target {
        let mut at = Target::Module(module.clone());
        for (index, name) in path.iter().enumerate() {
            at = match (at, name.as_str()) {
                (Target::Module(_), "crate") => Target::Module(Names::new()),
                (Target::Module(module), "self") => Target::Module(module),
                (Target::Module(module), "super") => {
                    Target::Module(module[..module.len() - 1].to_vec())
                }
                (Target::Module(module), _) => match self.look_up(&module, name, steps) {
                    Some(found) => found,
                    None => return Target::Foreign(path[index..].to_vec()),
                },
                (Target::Foreign(outside), _) => {
                    Target::Foreign([&outside[..], std::slice::from_ref(name)].concat())
                }
                // An associated item, or a variant.
                (item @ Target::Item(..), _) => return item,
            };
        }
        at
    }

    fn look_up(&self, module: &Names, name: &str, steps: u32) -> Option<Target> {
        let steps = steps.checked_sub(1)?;
        let child = [module, &[name.to_owned()][..]].concat();
        if self.modules.contains_key(&child) {
            return Some(Target::Module(child));
        }
        let items = &self.modules[module];
        if items
            .iter()
            .any(|item| name_of(item).as_deref() == Some(name))
        {
            return Some(Target::Item(module.clone(), name.to_owned()));
        }
        let uses = items.iter().filter_map(|item| match item {
            Item::Use(item) => Some(imports(&item.tree)),
            _ => None,
        });
        uses.flatten()
            .find_map(|import| match import.name.as_str() {
                "*" => match self.resolve_within(module, &import.path, steps) {
                    Target::Module(all) if all != *module => self.look_up(&all, name, steps),
                    _ => None,
                },
                known if known == name => Some(self.resolve_within(module, &import.path, steps)),
                _ => None,
            })
    }

    /// Returns an item by the module that defines it.
    pub(crate) fn item(&self, module: &Names, name: &str) -> &Item {
        let found = self.modules[module]
            .iter()
            .find(|item| name_of(item).as_deref() == Some(name));
        found.expect("it was looked up")
    }
}

/// A name that `use` brings, or `*`, and where it comes from.
pub(crate) struct Import {
    pub(crate) name: String,
    pub(crate) path: Names,
}

pub(crate) fn imports(tree: &UseTree) -> Vec<Import> {
    let end = |name: String, path: Names| vec![Import { name, path }];
    match tree {
        UseTree::Path(path) => {
            let mut below = imports(&path.tree);
            for import in &mut below {
                import.path.insert(0, path.ident.to_string());
                if import.name == "self" {
                    import.name = path.ident.to_string();
                }
            }
            below
        }
        UseTree::Name(name) => end(name.ident.to_string(), vec![name.ident.to_string()]),
        UseTree::Rename(name) => end(name.rename.to_string(), vec![name.ident.to_string()]),
        UseTree::Glob(_) => end("*".into(), Names::new()),
        UseTree::Group(group) => group.items.iter().flat_map(imports).collect(),
    }
}

pub(crate) fn name_of(item: &Item) -> Option<String> {
    let name = match item {
        Item::Const(item) => &item.ident,
        Item::Enum(item) => &item.ident,
        Item::Fn(item) => &item.sig.ident,
        Item::Static(item) => &item.ident,
        Item::Struct(item) => &item.ident,
        Item::Trait(item) => &item.ident,
        Item::Type(item) => &item.ident,
        Item::Union(item) => &item.ident,
        _ => return None,
    };
    Some(name.to_string())
}

pub(crate) fn attributes(item: &Item) -> &[Attribute] {
    match item {
        Item::Const(item) => &item.attrs,
        Item::Enum(item) => &item.attrs,
        Item::Fn(item) => &item.attrs,
        Item::Impl(item) => &item.attrs,
        Item::Macro(item) => &item.attrs,
        Item::Mod(item) => &item.attrs,
        Item::Static(item) => &item.attrs,
        Item::Struct(item) => &item.attrs,
        Item::Trait(item) => &item.attrs,
        Item::Type(item) => &item.attrs,
        Item::Union(item) => &item.attrs,
        Item::Use(item) => &item.attrs,
        _ => &[],
    }
}

/// Returns whether one of the attributes is `#[NAME(ARGUMENT)]`.
fn has(attributes: &[Attribute], name: &str, argument: &str) -> bool {
    attributes.iter().any(|attribute| {
        let list = attribute.meta.require_list();
        attribute.path().is_ident(name)
            && list.is_ok_and(|list| list.tokens.to_string() == argument)
    })
}

fn is_test(attributes: &[Attribute]) -> bool {
    has(attributes, "cfg", "test") || has(attributes, "cfg", "doctest")
}

pub(crate) fn is_hidden(attributes: &[Attribute]) -> bool {
    has(attributes, "doc", "hidden")
}

//! Fails when a public item of a released version is no longer there. `released/public-items.txt` has one line for each
//! released item: its path, followed by its public fields, variants, methods and associated items.
//!
//! The check reads the sources with `syn` and follows `pub use`. It compares names, not signatures, and it does not see
//! items that a macro generates. To record a release, run this test with `RECORD_RELEASE` set to a checkout of that
//! release.

use anyhow::Context;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use syn::{Attribute, ImplItem, Item, TraitItem, Type, UseTree, Visibility};

/// Public paths, each with the names of its members.
type PublicItems = BTreeMap<String, BTreeSet<String>>;

/// The path at which a module or item is defined, starting with its crate.
type DefinitionPath = Vec<String>;

/// A name that a module defines or imports.
struct Binding {
    /// `*` for a glob import.
    name: String,
    is_public: bool,
    /// The imported path, as written. `None` for a definition.
    import: Option<Vec<String>>,
}

/// The modules and items of all library crates of a checkout.
#[derive(Default)]
struct Workspace {
    modules: BTreeMap<DefinitionPath, Vec<Binding>>,
    members: BTreeMap<DefinitionPath, BTreeSet<String>>,
    /// Inherent impls and type aliases are resolved after all modules are loaded.
    impls: Vec<(DefinitionPath, Vec<String>, Vec<String>)>,
    aliases: Vec<(DefinitionPath, Vec<String>)>,
}

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

fn is_test_only(attributes: &[Attribute]) -> bool {
    let mut conditions = attributes.iter().filter(|attribute| attribute.path().is_ident("cfg"));
    conditions.any(|attribute| attribute.parse_args::<syn::Ident>().is_ok_and(|condition| condition == "test"))
}

fn type_path(of: &Type) -> Option<Vec<String>> {
    let Type::Path(named) = of else { return None };
    Some(named.path.segments.iter().map(|segment| segment.ident.to_string()).collect())
}

fn child(parent: &[String], name: &str) -> Vec<String> {
    [parent, &[name.to_owned()]].concat()
}

/// Flattens a `use` tree into bound names and their paths.
fn imports(tree: &UseTree, prefix: &[String]) -> Vec<(String, Vec<String>)> {
    let path = |name: &syn::Ident| if name == "self" { prefix.to_vec() } else { child(prefix, &name.to_string()) };
    match tree {
        UseTree::Path(step) => imports(&step.tree, &child(prefix, &step.ident.to_string())),
        UseTree::Name(leaf) => vec![(path(&leaf.ident).pop().unwrap_or_default(), path(&leaf.ident))],
        UseTree::Rename(leaf) => vec![(leaf.rename.to_string(), path(&leaf.ident))],
        UseTree::Glob(_) => vec![("*".to_owned(), prefix.to_vec())],
        UseTree::Group(group) => group.items.iter().flat_map(|tree| imports(tree, prefix)).collect(),
    }
}

/// The name, visibility and public members of an item that is not a module.
fn definition(item: &Item) -> Option<(&syn::Ident, &Visibility, Vec<String>)> {
    let names = |fields: &syn::Fields, all: bool| -> Vec<String> {
        let public = fields.iter().filter(|field| all || is_public(&field.vis));
        public.filter_map(|field| Some(field.ident.as_ref()?.to_string())).collect()
    };
    Some(match item {
        Item::Const(item) => (&item.ident, &item.vis, Vec::new()),
        Item::Static(item) => (&item.ident, &item.vis, Vec::new()),
        Item::Type(item) => (&item.ident, &item.vis, Vec::new()),
        Item::Fn(item) if !is_test_only(&item.attrs) => (&item.sig.ident, &item.vis, Vec::new()),
        Item::Struct(item) => (&item.ident, &item.vis, names(&item.fields, false)),
        Item::Enum(item) => {
            let members = item.variants.iter().flat_map(|variant| {
                let fields = names(&variant.fields, true).into_iter().map(|field| format!("{}.{field}", variant.ident));
                fields.chain([variant.ident.to_string()])
            });
            (&item.ident, &item.vis, members.collect())
        }
        Item::Trait(item) => {
            let members = item.items.iter().filter_map(|member| match member {
                TraitItem::Fn(member) => Some(member.sig.ident.to_string()),
                TraitItem::Const(member) => Some(member.ident.to_string()),
                TraitItem::Type(member) => Some(member.ident.to_string()),
                _ => None,
            });
            (&item.ident, &item.vis, members.collect())
        }
        _ => return None,
    })
}

fn public_member(member: &ImplItem) -> Option<String> {
    let (name, visibility, attributes) = match member {
        ImplItem::Fn(member) => (&member.sig.ident, &member.vis, &member.attrs),
        ImplItem::Const(member) => (&member.ident, &member.vis, &member.attrs),
        _ => return None,
    };
    (is_public(visibility) && !is_test_only(attributes)).then(|| name.to_string())
}

fn parse(file: &Path) -> Vec<Item> {
    let parsed = fs::read_to_string(file).map_err(anyhow::Error::from).and_then(|text| Ok(syn::parse_file(&text)?));
    parsed.with_context(|| file.display().to_string()).expect("parse a source file").items
}

impl Workspace {
    /// Loads the library crates of a checkout, except those that exist only for tests.
    fn load(root: &Path) -> Self {
        let subdirectories = |parent: &str| fs::read_dir(root.join(parent)).expect("list crates").flatten();
        let nested = subdirectories("src").chain(subdirectories("net")).map(|entry| entry.path());
        let top_level = ["storage", "runtime", "net", "gpu", "embedded"].map(|name| root.join(name));
        let mut workspace = Self::default();
        for directory in nested.chain(top_level).filter(|directory| directory.join("src/lib.rs").exists()) {
            let manifest = fs::read_to_string(directory.join("Cargo.toml")).expect("read a manifest");
            let name = manifest.lines().find_map(|line| line.strip_prefix("name = ")).expect("a package has a name");
            let sources = directory.join("src");
            workspace.add_module(vec![name.trim_matches('"').to_owned()], &parse(&sources.join("lib.rs")), &sources);
        }
        workspace
    }

    /// `directory` holds the files of the module's children.
    fn add_module(&mut self, module: DefinitionPath, items: &[Item], directory: &Path) {
        let mut bindings = Vec::new();
        for item in items {
            match item {
                Item::Mod(item) if !is_test_only(&item.attrs) => {
                    let name = item.ident.to_string();
                    let (path, directory) = (child(&module, &name), directory.join(&name));
                    match &item.content {
                        Some((_, items)) => self.add_module(path, items, &directory),
                        None => self.add_module(path, &parse(&directory.with_extension("rs")), &directory),
                    }
                    bindings.push(Binding { name, is_public: is_public(&item.vis), import: None });
                }
                Item::Use(item) if !is_test_only(&item.attrs) => {
                    let bind = |(name, path)| Binding { name, is_public: is_public(&item.vis), import: Some(path) };
                    bindings.extend(imports(&item.tree, &[]).into_iter().map(bind));
                }
                Item::Impl(item) if item.trait_.is_none() && !is_test_only(&item.attrs) => {
                    let members = item.items.iter().filter_map(public_member).collect();
                    self.impls.extend(type_path(&item.self_ty).map(|path| (module.clone(), path, members)));
                }
                item => {
                    let Some((name, visibility, members)) = definition(item) else { continue };
                    let name = name.to_string();
                    if let Item::Type(alias) = item {
                        self.aliases.extend(type_path(&alias.ty).map(|path| (child(&module, &name), path)));
                    }
                    self.members.entry(child(&module, &name)).or_default().extend(members);
                    bindings.push(Binding { name, is_public: is_public(visibility), import: None });
                }
            }
        }
        self.modules.insert(module, bindings);
    }

    /// The definitions that a path means in a module: several if, say, a function and a module share the name, and none
    /// for other projects' crates. `active` holds the lookups in progress, because glob imports can form cycles.
    fn resolve(&self, module: &[String], path: &[String], active: &mut Vec<Vec<String>>) -> Vec<DefinitionPath> {
        let mut found = vec![module.to_vec()];
        for (index, segment) in path.iter().enumerate() {
            let step = |scope: &DefinitionPath| match segment.as_str() {
                "crate" => vec![scope[..1].to_vec()],
                "self" => vec![scope.clone()],
                "super" => vec![scope[..scope.len() - 1].to_vec()],
                name => self.look_up(scope, name, active),
            };
            found = found.iter().flat_map(step).collect();
            if index == 0 && found.is_empty() && self.modules.contains_key(&path[..1]) {
                found.push(path[..1].to_vec());
            }
        }
        found
    }

    fn look_up(&self, module: &[String], name: &str, active: &mut Vec<Vec<String>>) -> Vec<DefinitionPath> {
        let key = child(module, name);
        let Some(bindings) = self.modules.get(module).filter(|_| !active.contains(&key)) else { return Vec::new() };
        let named = || bindings.iter().filter(|binding| binding.name == name);
        let mut found: Vec<_> = named().filter(|binding| binding.import.is_none()).map(|_| key.clone()).collect();
        active.push(key);
        for path in named().filter_map(|binding| binding.import.as_ref()) {
            found.extend(self.resolve(module, path, active));
        }
        if found.is_empty() {
            for path in bindings.iter().filter(|binding| binding.name == "*").filter_map(|glob| glob.import.as_ref()) {
                let sources = self.resolve(module, path, active);
                found.extend(sources.iter().flat_map(|source| self.look_up(source, name, active)));
            }
        }
        active.pop();
        found
    }

    fn public_items(mut self) -> PublicItems {
        for (module, path, members) in std::mem::take(&mut self.impls) {
            for target in self.resolve(&module, &path, &mut Vec::new()) {
                self.members.entry(target).or_default().extend(members.iter().cloned());
            }
        }
        for (alias, path) in std::mem::take(&mut self.aliases) {
            let targets = self.resolve(&alias[..alias.len() - 1], &path, &mut Vec::new());
            let members: Vec<_> =
                targets.iter().filter_map(|target| self.members.get(target)).flatten().cloned().collect();
            self.members.entry(alias).or_default().extend(members);
        }
        let mut items = PublicItems::new();
        for root in self.modules.keys().filter(|path| path.len() == 1) {
            self.export(root, &root[0], &mut items);
        }
        items
    }

    /// Records everything public in a module, under the path by which users reach that module.
    fn export(&self, module: &[String], public_path: &str, items: &mut PublicItems) {
        for binding in self.modules.get(module).into_iter().flatten().filter(|binding| binding.is_public) {
            let targets = match &binding.import {
                Some(path) => self.resolve(module, path, &mut Vec::new()),
                None => vec![child(module, &binding.name)],
            };
            let is_glob = binding.name == "*";
            let path = if is_glob { public_path.to_owned() } else { format!("{public_path}::{}", binding.name) };
            if !is_glob {
                let members = targets.iter().filter_map(|target| self.members.get(target)).flatten();
                items.entry(path.clone()).or_default().extend(members.cloned());
            }
            targets.iter().for_each(|target| self.export(target, &path, items));
        }
    }
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The released items and members that `current` lacks.
fn missing(released: &PublicItems, current: &PublicItems) -> Vec<String> {
    let lacking = released.iter().flat_map(|(path, members)| match current.get(path) {
        Some(present) => members.difference(present).map(|member| format!("{path}::{member}")).collect(),
        None => vec![path.clone()],
    });
    lacking.collect()
}

#[test]
fn released_public_items_still_exist() {
    let file = repository().join("tests/tests/it/released/public-items.txt");
    let text = fs::read_to_string(&file).expect("read the released items");
    let lines = text.lines().map(|line| line.split(' ').map(str::to_owned));
    let mut released: PublicItems = lines.filter_map(|mut words| Some((words.next()?, words.collect()))).collect();
    if let Some(checkout) = std::env::var_os("RECORD_RELEASE") {
        for (path, members) in Workspace::load(Path::new(&checkout)).public_items() {
            released.entry(path).or_default().extend(members);
        }
        let line = |(path, members): (&String, &BTreeSet<String>)| {
            members.iter().fold(path.clone(), |line, member| line + " " + member) + "\n"
        };
        fs::write(&file, released.iter().map(line).collect::<String>()).expect("record the released items");
    }
    assert!(released.len() > 1000, "the list of released items is incomplete");
    let missing = missing(&released, &Workspace::load(&repository()).public_items());
    assert!(missing.is_empty(), "add deprecated aliases to the crate's `compat` module for:\n{}", missing.join("\n"));
}

#[test]
fn a_rename_is_reported_until_it_has_an_alias() {
    let items = |source: &str| {
        let mut workspace = Workspace::default();
        workspace.add_module(vec!["lib".to_owned()], &syn::parse_file(source).unwrap().items, Path::new(""));
        workspace.public_items()
    };
    let released =
        items("pub mod a { pub struct Old { pub x: u8, y: u8 } impl Old { pub fn of() {} fn hidden() {} } }");
    let renamed = "pub mod b { pub struct New { pub x: u8 } impl New { pub fn new() {} } }";
    assert_eq!(missing(&released, &items(renamed)), ["lib::a", "lib::a::Old"]);
    let alias = format!("{renamed} mod compat {{ pub mod a {{ pub use crate::b::New as Old; }} }} pub use compat::*;");
    assert_eq!(missing(&released, &items(&alias)), ["lib::a::Old::of"]);
    let complete = format!("{alias} impl crate::b::New {{ pub fn of() {{}} }}");
    assert_eq!(missing(&released, &items(&complete)), [""; 0]);
}

//! Loads the modules of all library crates, and resolves paths through their imports.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::Context as _;
use syn::{Attribute, Item, ItemImpl, Type, UseTree, Visibility};

/// The path at which a module or item is defined, starting with its crate.
pub(crate) type DefinitionPath = Vec<String>;

/// A name that a module defines or imports.
struct Binding {
    /// `*` for a glob import.
    name: String,
    is_public: bool,
    is_hidden: bool,
    /// The imported path, as written. `None` for a definition.
    import: Option<Vec<String>>,
}

/// A path by which other crates reach a module or an item.
pub(crate) struct Export {
    pub(crate) path: String,
    /// Several if, say, a function and a module share the name.
    pub(crate) targets: Vec<DefinitionPath>,
    /// Whether a part of the path is `#[doc(hidden)]`.
    pub(crate) is_hidden: bool,
}

/// The modules and items of all library crates of a checkout.
#[derive(Default)]
pub struct Workspace {
    modules: BTreeMap<DefinitionPath, Vec<Binding>>,
    /// The named items, except modules.
    pub(crate) items: BTreeMap<DefinitionPath, Vec<Item>>,
    /// The `impl` blocks of each type, with their modules.
    impls: BTreeMap<DefinitionPath, Vec<(DefinitionPath, ItemImpl)>>,
}

pub(crate) fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

/// Whether there is an attribute `#[name(argument)]`.
fn has_attribute(attributes: &[Attribute], name: &str, argument: &str) -> bool {
    let mut named = attributes.iter().filter(|attribute| attribute.path().is_ident(name));
    named.any(|attribute| attribute.parse_args::<syn::Ident>().is_ok_and(|found| found == argument))
}

pub(crate) fn is_test_only(attributes: &[Attribute]) -> bool {
    has_attribute(attributes, "cfg", "test")
}

pub(crate) fn is_hidden(attributes: &[Attribute]) -> bool {
    has_attribute(attributes, "doc", "hidden")
}

pub(crate) fn segments(path: &syn::Path) -> Vec<String> {
    path.segments.iter().map(|segment| segment.ident.to_string()).collect()
}

pub(crate) fn parent(path: &[String]) -> &[String] {
    &path[..path.len() - 1]
}

pub(crate) fn child(parent: &[String], name: &str) -> Vec<String> {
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

/// The name, visibility and attributes of an item that defines a name.
fn header(item: &Item) -> Option<(&syn::Ident, &Visibility, &[Attribute])> {
    Some(match item {
        Item::Const(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Enum(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Fn(item) => (&item.sig.ident, &item.vis, &item.attrs),
        Item::Mod(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Static(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Struct(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Trait(item) => (&item.ident, &item.vis, &item.attrs),
        Item::Type(item) => (&item.ident, &item.vis, &item.attrs),
        _ => return None,
    })
}

fn parse(file: &Path) -> anyhow::Result<Vec<Item>> {
    let parsed = fs::read_to_string(file).map_err(anyhow::Error::from).and_then(|text| Ok(syn::parse_file(&text)?));
    Ok(parsed.with_context(|| format!("cannot parse {}", file.display()))?.items)
}

impl Workspace {
    /// Loads the library crates of a checkout, except those that exist only for tests.
    pub fn load(root: &Path) -> anyhow::Result<Self> {
        let mut directories = ["storage", "runtime", "net", "gpu", "embedded"].map(|name| root.join(name)).to_vec();
        for parent in [root.join("src"), root.join("net")] {
            let entries = fs::read_dir(&parent).with_context(|| format!("cannot list {}", parent.display()))?;
            directories.extend(entries.flatten().map(|entry| entry.path()));
        }
        let (mut workspace, mut impls) = (Self::default(), Vec::new());
        for directory in directories.iter().filter(|directory| directory.join("src/lib.rs").exists()) {
            let manifest = fs::read_to_string(directory.join("Cargo.toml"))?;
            let name =
                manifest.lines().find_map(|line| line.strip_prefix("name = ")).context("a package has no name")?;
            let (root, sources) = (vec![name.trim_matches('"').to_owned()], directory.join("src"));
            workspace.add_module(root, parse(&sources.join("lib.rs"))?, &sources, &mut impls)?;
        }
        Ok(workspace.with_impls(impls))
    }

    /// A workspace of one crate, named `lib`, whose modules are inline.
    pub fn of_source(source: &str) -> anyhow::Result<Self> {
        let (mut workspace, mut impls) = (Self::default(), Vec::new());
        workspace.add_module(vec!["lib".to_owned()], syn::parse_file(source)?.items, Path::new(""), &mut impls)?;
        Ok(workspace.with_impls(impls))
    }

    /// `directory` holds the files of the module's children.
    fn add_module(
        &mut self,
        module: DefinitionPath,
        items: Vec<Item>,
        directory: &Path,
        impls: &mut Vec<(DefinitionPath, ItemImpl)>,
    ) -> anyhow::Result<()> {
        let mut bindings = Vec::new();
        for item in items {
            match item {
                Item::Use(item) if !is_test_only(&item.attrs) => {
                    let (is_public, is_hidden) = (is_public(&item.vis), is_hidden(&item.attrs));
                    let bind = |(name, path)| Binding { name, is_public, is_hidden, import: Some(path) };
                    bindings.extend(imports(&item.tree, &[]).into_iter().map(bind));
                }
                Item::Impl(item) if !is_test_only(&item.attrs) => impls.push((module.clone(), item)),
                item => {
                    let header = header(&item).filter(|(.., attributes)| !is_test_only(attributes));
                    let Some((name, visibility, attributes)) = header else { continue };
                    let (name, is_public, is_hidden) = (name.to_string(), is_public(visibility), is_hidden(attributes));
                    let (path, directory) = (child(&module, &name), directory.join(&name));
                    bindings.push(Binding { name, is_public, is_hidden, import: None });
                    if let Item::Mod(item) = item {
                        let file = directory.with_extension("rs");
                        let items = item.content.map_or_else(|| parse(&file), |(_, items)| Ok(items))?;
                        self.add_module(path, items, &directory, impls)?;
                    } else {
                        self.items.entry(path).or_default().push(item);
                    }
                }
            }
        }
        self.modules.insert(module, bindings);
        Ok(())
    }

    fn with_impls(mut self, impls: Vec<(DefinitionPath, ItemImpl)>) -> Self {
        for (module, block) in impls {
            for target in self.resolve_type(&module, &block.self_ty) {
                self.impls.entry(target).or_default().push((module.clone(), block.clone()));
            }
        }
        self
    }

    pub(crate) fn impls_of(&self, definition: &[String]) -> &[(DefinitionPath, ItemImpl)] {
        self.impls.get(definition).map_or(&[], Vec::as_slice)
    }

    /// Whether the path starts with a crate of the workspace.
    pub(crate) fn contains(&self, path: &[String]) -> bool {
        self.modules.contains_key(&path[..1])
    }

    pub(crate) fn resolve_type(&self, module: &[String], of: &Type) -> Vec<DefinitionPath> {
        let Type::Path(named) = of else { return Vec::new() };
        self.resolve(module, &segments(&named.path))
    }

    /// The definitions that a path means in a module. A path into another project's crate ends where that crate exports
    /// it. A name that the module neither defines nor imports, such as one of the prelude, stays as it is.
    pub(crate) fn resolve(&self, module: &[String], path: &[String]) -> Vec<DefinitionPath> {
        self.follow(module, path, &mut Vec::new())
    }

    /// `active` holds the lookups in progress, because glob imports can form cycles.
    fn follow(&self, module: &[String], path: &[String], active: &mut Vec<Vec<String>>) -> Vec<DefinitionPath> {
        let mut found = vec![module.to_vec()];
        for (index, segment) in path.iter().enumerate() {
            let step = |scope: &DefinitionPath| match segment.as_str() {
                "crate" => vec![scope[..1].to_vec()],
                "self" => vec![scope.clone()],
                "super" => vec![parent(scope).to_vec()],
                name => match self.look_up(scope, name, active) {
                    // It is defined by another project or by a macro.
                    none if none.is_empty() && index > 0 => vec![child(scope, name)],
                    found => found,
                },
            };
            found = found.iter().flat_map(step).collect();
            // In `anyhow::Result`, the first name is the crate, even if the module imports the macro `anyhow::anyhow`.
            if index == 0 && path.len() > 1 {
                found.retain(|definition| self.contains(definition) || *definition != [segment.as_str(); 2]);
            }
            if index == 0 && found.is_empty() {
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
            found.extend(self.follow(module, path, active));
        }
        if found.is_empty() {
            for path in bindings.iter().filter(|binding| binding.name == "*").filter_map(|glob| glob.import.as_ref()) {
                let sources = self.follow(module, path, active);
                found.extend(sources.iter().flat_map(|source| self.look_up(source, name, active)));
            }
        }
        active.pop();
        found
    }

    /// All paths by which other crates reach something.
    pub(crate) fn exports(&self) -> Vec<Export> {
        let mut exports = Vec::new();
        for root in self.modules.keys().filter(|path| path.len() == 1) {
            self.export(root, &root[0], false, &mut exports);
        }
        exports
    }

    fn export(&self, module: &[String], public_path: &str, is_hidden: bool, exports: &mut Vec<Export>) {
        for binding in self.modules.get(module).into_iter().flatten().filter(|binding| binding.is_public) {
            let targets = match &binding.import {
                Some(path) => self.resolve(module, path),
                None => vec![child(module, &binding.name)],
            };
            let (is_glob, is_hidden) = (binding.name == "*", is_hidden || binding.is_hidden);
            let path = if is_glob { public_path.to_owned() } else { format!("{public_path}::{}", binding.name) };
            targets.iter().for_each(|target| self.export(target, &path, is_hidden, exports));
            if !is_glob {
                let items = || targets.iter().filter_map(|target| self.items.get(target)).flatten().filter_map(header);
                let is_hidden = is_hidden || items().any(|(.., attributes)| self::is_hidden(attributes));
                exports.push(Export { path, targets, is_hidden });
            }
        }
    }
}

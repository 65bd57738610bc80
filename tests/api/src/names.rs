//! The public paths of a workspace, each with its public fields, variants, methods and associated items.

use std::collections::{BTreeMap, BTreeSet};

use syn::{Attribute, Fields, Ident, ImplItem, Item, TraitItem};

use crate::workspace::{Workspace, is_hidden, is_public, is_test_only, parent};

#[derive(Debug, Default)]
pub struct Names(BTreeMap<String, BTreeSet<String>>);

/// Whether a list includes `#[doc(hidden)]` items.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Hidden {
    Include,
    Exclude,
}

/// A name, and whether it is hidden.
type Member = (String, bool);

impl Names {
    pub fn of(workspace: &Workspace, hidden: Hidden) -> Self {
        let is_listed = |is_hidden: bool| !is_hidden || hidden == Hidden::Include;
        let mut names = Self::default();
        for export in workspace.exports().into_iter().filter(|export| is_listed(export.is_hidden)) {
            let members = export.targets.iter().flat_map(|target| members(workspace, target));
            let listed = members.filter(|(_, is_hidden)| is_listed(*is_hidden)).map(|(name, _)| name);
            names.0.entry(export.path).or_default().extend(listed);
        }
        names
    }

    /// Parses lines that have a path, followed by its members.
    pub fn parse(text: &str) -> Self {
        let lines = text.lines().map(|line| line.split(' ').map(str::to_owned));
        Self(lines.filter_map(|mut words| Some((words.next()?, words.collect()))).collect())
    }

    /// The input of [`Names::parse`].
    pub fn text(&self) -> String {
        let line = |(path, members): (&String, &BTreeSet<String>)| {
            members.iter().fold(path.clone(), |line, member| line + " " + member) + "\n"
        };
        self.0.iter().map(line).collect()
    }

    pub fn add(&mut self, other: Self) {
        for (path, members) in other.0 {
            self.0.entry(path).or_default().extend(members);
        }
    }

    /// The items and members that `other` lacks.
    pub fn without(&self, other: &Self) -> Vec<String> {
        let lacking = self.0.iter().flat_map(|(path, members)| match other.0.get(path) {
            Some(present) => members.difference(present).map(|member| format!("{path}::{member}")).collect(),
            None => vec![path.clone()],
        });
        lacking.collect()
    }
}

fn member(name: &Ident, attributes: &[Attribute]) -> Member {
    (name.to_string(), is_hidden(attributes))
}

fn fields(fields: &Fields, is_variant: bool) -> impl Iterator<Item = Member> {
    let public = fields.iter().filter(move |field| is_variant || is_public(&field.vis));
    public.filter_map(|field| Some(member(field.ident.as_ref()?, &field.attrs)))
}

fn members(workspace: &Workspace, definition: &[String]) -> Vec<Member> {
    let mut found = Vec::new();
    for item in workspace.items.get(definition).into_iter().flatten() {
        match item {
            Item::Struct(item) => found.extend(fields(&item.fields, false)),
            Item::Enum(item) => {
                for variant in &item.variants {
                    let (name, is_hidden) = member(&variant.ident, &variant.attrs);
                    found
                        .extend(fields(&variant.fields, true).map(|(field, _)| (format!("{name}.{field}"), is_hidden)));
                    found.push((name, is_hidden));
                }
            }
            Item::Trait(item) => found.extend(item.items.iter().filter_map(|item| match item {
                TraitItem::Fn(item) => Some(member(&item.sig.ident, &item.attrs)),
                TraitItem::Const(item) => Some(member(&item.ident, &item.attrs)),
                TraitItem::Type(item) => Some(member(&item.ident, &item.attrs)),
                _ => None,
            })),
            Item::Type(alias) => {
                let targets = workspace.resolve_type(parent(definition), &alias.ty);
                found.extend(targets.iter().flat_map(|target| members(workspace, target)));
            }
            _ => {}
        }
    }
    for (_, block) in workspace.impls_of(definition).iter().filter(|(_, block)| block.trait_.is_none()) {
        found.extend(block.items.iter().filter_map(|item| {
            let (name, visibility, attributes) = match item {
                ImplItem::Fn(item) => (&item.sig.ident, &item.vis, &item.attrs),
                ImplItem::Const(item) => (&item.ident, &item.vis, &item.attrs),
                _ => return None,
            };
            let is_hidden = is_hidden(attributes) || is_hidden(&block.attrs);
            (is_public(visibility) && !is_test_only(attributes)).then(|| (name.to_string(), is_hidden))
        }));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(source: &str, hidden: Hidden) -> Names {
        Names::of(&Workspace::of_source(source).unwrap(), hidden)
    }

    #[test]
    fn a_rename_is_reported_until_it_has_an_alias() {
        let released = "pub mod a { pub struct Old { pub x: u8, y: u8 } impl Old { pub fn of() {} fn private() {} } }";
        let released = Names::parse(&names(released, Hidden::Exclude).text());
        let missing = |source: &str| released.without(&names(source, Hidden::Include));
        let renamed = "pub mod b { pub struct New { pub x: u8 } impl New { pub fn new() {} } }";
        assert_eq!(missing(renamed), ["lib::a", "lib::a::Old"]);
        let alias =
            format!("{renamed} mod compat {{ pub mod a {{ pub use crate::b::New as Old; }} }} pub use compat::*;");
        assert_eq!(missing(&alias), ["lib::a::Old::of"]);
        assert_eq!(missing(&format!("{alias} impl crate::b::New {{ pub fn of() {{}} }}")), [""; 0]);
    }

    #[test]
    fn a_new_item_is_reported_unless_it_is_hidden() {
        let released = "pub struct Old; mod private { pub fn new() {} #[doc(hidden)] pub fn internal() {} }";
        let added =
            |new: &str| names(&format!("{released} {new}"), Hidden::Exclude).without(&names(released, Hidden::Exclude));
        assert_eq!(added("pub use private::*;"), ["lib::new"]);
        assert_eq!(added("impl Old { pub fn new() {} }"), ["lib::Old::new"]);
        for new in [
            "pub(crate) fn new() {}",
            "pub use private::internal;",
            "#[doc(hidden)] pub use private::new;",
            "#[doc(hidden)] pub mod internal { pub struct New; }",
            "impl Old { #[doc(hidden)] pub fn new() {} }",
        ] {
            assert_eq!(added(new), [""; 0], "{new}");
        }
    }
}

//! Rewrites the paths in a declaration, so that they mean the same outside the module of the declaration.

use std::collections::BTreeMap;

use syn::visit_mut::{self, VisitMut};
use syn::{GenericArgument, Item, Lifetime, Path, PathArguments, Type, TypeReference};

use crate::workspace::{DefinitionPath, Workspace, child, parent, segments};

/// The preferred public path of each definition.
pub(crate) type PublicPaths = BTreeMap<DefinitionPath, String>;

pub(crate) struct Rewriter<'a> {
    pub(crate) workspace: &'a Workspace,
    pub(crate) public_paths: &'a PublicPaths,
    pub(crate) module: &'a [String],
    /// Replaces `Self`.
    pub(crate) self_type: Option<Type>,
    /// Set if the declaration mentions something that has no public path.
    pub(crate) is_incomplete: bool,
}

impl Rewriter<'_> {
    fn public_path(&self, path: &Path) -> Option<String> {
        // A macro may have defined the name in this module.
        let own = path.get_ident().and_then(|name| self.public_paths.get(&child(self.module, &name.to_string())));
        let mut definitions = self.workspace.resolve(self.module, &segments(path)).into_iter();
        own.cloned().or_else(|| {
            definitions.find_map(|definition| match self.workspace.contains(&definition) {
                true => self.public_paths.get(&definition).cloned(),
                false => Some(definition.join("::")),
            })
        })
    }

    /// The rewritten target, if the type is a private alias.
    fn expand_alias(&mut self, of: &Type) -> Option<Type> {
        let Type::Path(named) = of else { return None };
        let definition = self.workspace.resolve_type(self.module, of).into_iter().next()?;
        let item = self.workspace.items.get(&definition).filter(|_| !self.public_paths.contains_key(&definition))?;
        let [Item::Type(alias)] = item.as_slice() else { return None };
        let mut arguments = named.path.segments.last()?.arguments.clone();
        self.visit_path_arguments_mut(&mut arguments);
        let mut target = (*alias.ty).clone();
        let mut inner = Rewriter { module: parent(&definition), self_type: None, is_incomplete: false, ..*self };
        inner.visit_type_mut(&mut target);
        self.is_incomplete |= inner.is_incomplete || alias.generics.lifetimes().next().is_some();
        if let PathArguments::AngleBracketed(list) = arguments {
            for (parameter, argument) in alias.generics.type_params().zip(&list.args) {
                if let GenericArgument::Type(argument) = argument {
                    Substitute(&parameter.ident, argument).visit_type_mut(&mut target);
                }
            }
        }
        Some(target)
    }
}

impl VisitMut for Rewriter<'_> {
    fn visit_type_mut(&mut self, of: &mut Type) {
        match (&*of, &self.self_type) {
            (Type::Path(named), Some(self_type)) if named.path.is_ident("Self") => *of = self_type.clone(),
            _ => match self.expand_alias(of) {
                Some(target) => *of = target,
                None => visit_mut::visit_type_mut(self, of),
            },
        }
    }

    fn visit_path_mut(&mut self, path: &mut Path) {
        visit_mut::visit_path_mut(self, path);
        let Some(mut public) = self.public_path(path).and_then(|public| syn::parse_str::<Path>(&public).ok()) else {
            self.is_incomplete = true;
            return;
        };
        if let Some((new, old)) = public.segments.last_mut().zip(path.segments.last()) {
            new.arguments = old.arguments.clone();
        }
        *path = public;
    }

    fn visit_attribute_mut(&mut self, _: &mut syn::Attribute) {}
}

/// Replaces a type parameter.
pub(crate) struct Substitute<'a>(pub(crate) &'a syn::Ident, pub(crate) &'a Type);

impl VisitMut for Substitute<'_> {
    fn visit_type_mut(&mut self, of: &mut Type) {
        match of {
            Type::Path(named) if named.path.is_ident(self.0) => *of = self.1.clone(),
            _ => visit_mut::visit_type_mut(self, of),
        }
    }
}

/// Gives a name to the lifetimes that a return type elides.
pub(crate) struct NameElided(pub(crate) Lifetime);

impl VisitMut for NameElided {
    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        reference.lifetime.get_or_insert_with(|| self.0.clone());
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = self.0.clone();
        }
    }

    // Function types have their own elision.
    fn visit_parenthesized_generic_arguments_mut(&mut self, _: &mut syn::ParenthesizedGenericArguments) {}

    fn visit_type_bare_fn_mut(&mut self, _: &mut syn::TypeBareFn) {}
}

/// Makes every named lifetime `'static`.
pub(crate) struct MakeStatic;

impl VisitMut for MakeStatic {
    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        *lifetime = syn::parse_quote!('static);
    }
}

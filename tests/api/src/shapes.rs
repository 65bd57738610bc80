//! Writes code that uses every public item as a program could: it matches structs and enums exhaustively, calls functions,
//! and implements traits. The code is only compiled.
//!
//! It does not check the auto traits (`Send`, `Sync`), or declarations that mention a type without a public path. A
//! comment in the code names each of those declarations.

use proc_macro2::TokenStream;
use quote::{ToTokens as _, format_ident, quote};
use syn::punctuated::Punctuated;
use syn::visit_mut::VisitMut as _;
use syn::{
    Attribute, Fields, FnArg, GenericParam, Generics, ImplItem, Item, ItemImpl, ItemTrait, Path, Signature, Token,
    TraitItem, Type, parse_quote,
};

use crate::type_paths::{MakeStatic, NameElided, PublicPaths, Rewriter, Substitute};
use crate::workspace::{Workspace, is_hidden, is_public, parent};

/// Derive macros, and the traits that they implement.
const DERIVED: [(&str, &str); 12] = [
    ("Clone", "Clone"),
    ("Copy", "Copy"),
    ("Debug", "std::fmt::Debug"),
    ("Default", "Default"),
    ("Deserialize", "serde::Deserialize<'static>"),
    ("Eq", "Eq"),
    ("Error", "std::error::Error"),
    ("Hash", "std::hash::Hash"),
    ("Ord", "Ord"),
    ("PartialEq", "PartialEq"),
    ("PartialOrd", "PartialOrd"),
    ("Serialize", "serde::Serialize"),
];

/// The code, with one line for each check. Items that are `#[doc(hidden)]` are left out.
pub fn code(workspace: &Workspace) -> anyhow::Result<String> {
    let mut exports = workspace.exports();
    exports.retain(|export| !export.is_hidden);
    // The path of the definition comes first, and then short paths. Aliases in other crates come last.
    let rank = |path: &str, definition: &[String]| {
        let is_alias =
            (!path.starts_with(&format!("{}::", definition[0])), !path.ends_with(&definition[definition.len() - 1]));
        (is_alias, path.len(), path.to_owned())
    };
    let mut paths: Vec<_> =
        exports.iter().flat_map(|export| export.targets.iter().map(|target| (&export.path, target))).collect();
    paths.sort_by_cached_key(|(path, definition)| (*definition, rank(path, definition)));
    paths.dedup();
    let public_paths = paths.iter().rev().map(|(path, definition)| ((*definition).clone(), (*path).clone())).collect();
    let mut writer = Writer { workspace, public_paths: &public_paths, lines: Vec::new() };
    for (path, definition) in paths {
        for item in workspace.items.get(definition).into_iter().flatten() {
            writer.item(item, definition, &syn::parse_str(path)?, public_paths[definition] != *path);
        }
    }
    Ok(writer.lines.concat())
}

struct Writer<'a> {
    workspace: &'a Workspace,
    public_paths: &'a PublicPaths,
    lines: Vec<String>,
}

impl<'a> Writer<'a> {
    fn rewriter(&self, module: &'a [String]) -> Rewriter<'a> {
        let (workspace, public_paths) = (self.workspace, self.public_paths);
        Rewriter { workspace, public_paths, module, self_type: None, is_incomplete: false }
    }

    fn write(&mut self, rewriter: &Rewriter<'_>, name: &TokenStream, check: &TokenStream) {
        let line = match rewriter.is_incomplete {
            true => format!("// Not checked, because it mentions a type without a public path: {name}\n"),
            false => format!("const _: () = {{ {check} }};\n"),
        };
        self.lines.push(compact(line));
    }

    fn item(&mut self, item: &Item, definition: &'a [String], path: &Path, is_alias: bool) {
        let mut rewriter = self.rewriter(parent(definition));
        if let Item::Struct(syn::ItemStruct { generics, .. }) | Item::Enum(syn::ItemEnum { generics, .. }) = item {
            let arguments = generics.split_for_impl().1;
            rewriter.self_type = Some(parse_quote!(#path #arguments));
        }
        let check = match item {
            Item::Struct(syn::ItemStruct { generics, .. }) | Item::Enum(syn::ItemEnum { generics, .. }) if is_alias => {
                let (original, arguments) = (&self.public_paths[definition], generics.split_for_impl().1);
                let original: Option<Path> = syn::parse_str(original).ok();
                let (generics, bounds) = declare(generics, &mut rewriter);
                quote!(fn check #generics(value: #path #arguments) -> #original #arguments #bounds { value })
            }
            _ if is_alias => return,
            Item::Struct(item) if is_public(&item.vis) => {
                self.members(definition, path, &item.generics, &item.attrs);
                let arm = pattern(&quote!(#path), &item.fields, false, &item.attrs, &mut rewriter);
                matcher(path, &item.generics, &arm, &mut rewriter)
            }
            Item::Enum(item) => {
                self.members(definition, path, &item.generics, &item.attrs);
                let mut arms = TokenStream::new();
                for variant @ syn::Variant { ident, fields, attrs, .. } in &item.variants {
                    if !is_hidden(&variant.attrs) {
                        arms.extend(pattern(&quote!(#path::#ident), fields, true, attrs, &mut rewriter));
                    }
                }
                arms.extend(is_non_exhaustive(&item.attrs).then(|| quote!(_ => {})));
                matcher(path, &item.generics, &arms, &mut rewriter)
            }
            Item::Fn(item) if is_public(&item.vis) => {
                call(&quote!(#path), &item.sig, &Generics::default(), &mut rewriter)
            }
            Item::Const(syn::ItemConst { ty, .. }) | Item::Static(syn::ItemStatic { ty, .. }) => {
                let of = field_type(ty, &mut rewriter);
                quote!(fn check() { let _: *const #of = &#path; })
            }
            Item::Type(item) => alias(path, item, &mut rewriter),
            Item::Trait(item) => implementations(path, item, &mut rewriter),
            _ => return,
        };
        self.write(&rewriter, &quote!(#path), &check);
    }

    /// Checks the traits, methods and associated constants of a type.
    fn members(&mut self, definition: &'a [String], path: &Path, generics: &Generics, attributes: &[Attribute]) {
        let mut traits = derived_traits(attributes);
        for (module, block) in self.workspace.impls_of(definition) {
            match &block.trait_ {
                None => self.inherent_impl(module, block),
                Some((_, name, _)) if !name.is_ident("Drop") && block.generics.type_params().next().is_none() => {
                    let (mut rewriter, mut name) = (self.rewriter(module), name.clone());
                    rewriter.self_type = Some(parse_quote!(#path));
                    rewriter.visit_path_mut(&mut name);
                    NameElided(parse_quote!('static)).visit_path_mut(&mut name);
                    MakeStatic.visit_path_mut(&mut name);
                    // An implementation of a private trait is not public.
                    traits.extend((!rewriter.is_incomplete).then_some(name));
                }
                Some(_) => {}
            }
        }
        if !traits.is_empty() && generics.lifetimes().count() == generics.params.len() {
            let lifetimes = generics.lifetimes().map(|_| quote!('static));
            let arguments = (!generics.params.is_empty()).then(|| quote!(<#(#lifetimes),*>));
            let check = quote!(fn check() where #path #arguments: #(#traits)+* {});
            self.write(&self.rewriter(parent(definition)), &quote!(#path), &check);
        }
    }

    fn inherent_impl(&mut self, module: &'a [String], block: &ItemImpl) {
        let is_checked = |visibility, attributes: &[Attribute]| {
            let is_conditional =
                attributes.iter().chain(&block.attrs).any(|attribute| attribute.path().is_ident("cfg"));
            is_public(visibility) && !is_conditional && !is_hidden(attributes) && !is_hidden(&block.attrs)
        };
        for item in &block.items {
            let (mut rewriter, mut owner, mut generics) =
                (self.rewriter(module), (*block.self_ty).clone(), block.generics.clone());
            rewriter.visit_type_mut(&mut owner);
            if owner.to_token_stream().to_string().contains("'_") {
                generics.params.insert(0, parse_quote!('owner));
                NameElided(parse_quote!('owner)).visit_type_mut(&mut owner);
            }
            rewriter.self_type = Some(owner.clone());
            let (name, check) = match item {
                ImplItem::Fn(item) if is_checked(&item.vis, &item.attrs) => {
                    let name = &item.sig.ident;
                    (name, call(&quote!(<#owner>::#name), &item.sig, &generics, &mut rewriter))
                }
                ImplItem::Const(item) if is_checked(&item.vis, &item.attrs) => {
                    let (name, of) = (&item.ident, field_type(&item.ty, &mut rewriter));
                    let (generics, bounds) = declare(&generics, &mut rewriter);
                    (name, quote!(fn check #generics() #bounds { let _: *const #of = &<#owner>::#name; }))
                }
                _ => continue,
            };
            self.write(&rewriter, &quote!(#owner::#name), &check);
        }
    }
}

fn is_non_exhaustive(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| attribute.path().is_ident("non_exhaustive"))
}

fn derived_traits(attributes: &[Attribute]) -> Vec<Path> {
    let lists = attributes.iter().filter(|attribute| attribute.path().is_ident("derive"));
    let names = lists.filter_map(|list| list.parse_args_with(Punctuated::<Path, Token![,]>::parse_terminated).ok());
    let known =
        |name: Path| DERIVED.iter().find(|(known, _)| name.segments.last().is_some_and(|last| last.ident == known));
    names.flatten().filter_map(known).filter_map(|(_, path)| syn::parse_str(path).ok()).collect()
}

/// The parameter list and the `where` clause of a function with these generics.
fn declare(generics: &Generics, rewriter: &mut Rewriter<'_>) -> (TokenStream, TokenStream) {
    let mut generics = generics.clone();
    rewriter.visit_generics_mut(&mut generics);
    let (parameters, _, bounds) = generics.split_for_impl();
    (quote!(#parameters), quote!(#bounds))
}

/// The type, or `_` if it has no public path.
fn field_type(of: &Type, rewriter: &mut Rewriter<'_>) -> Type {
    let (mut of, was_incomplete) = (of.clone(), std::mem::take(&mut rewriter.is_incomplete));
    rewriter.visit_type_mut(&mut of);
    if std::mem::replace(&mut rewriter.is_incomplete, was_incomplete) { parse_quote!(_) } else { of }
}

/// A match arm that names every public field, and checks its type. Unlike a reference, a raw pointer is not coerced with
/// `Deref`.
fn pattern(
    path: &TokenStream,
    fields: &Fields,
    is_variant: bool,
    attributes: &[Attribute],
    rewriter: &mut Rewriter<'_>,
) -> TokenStream {
    let is_visible = |field: &syn::Field| (is_variant || is_public(&field.vis)) && !is_hidden(&field.attrs);
    let is_exhaustive = !is_non_exhaustive(attributes) && fields.iter().all(is_visible);
    let (mut members, mut names, mut types) = (Vec::new(), Vec::new(), Vec::new());
    for (member, field) in fields.members().zip(fields).filter(|(_, field)| is_visible(field)) {
        names.push(format_ident!("f{}", members.len()));
        members.push(member);
        types.push(field_type(&field.ty, rewriter));
    }
    let pattern = match fields {
        Fields::Unit if is_exhaustive => quote!(#path),
        Fields::Unnamed(_) if is_exhaustive => quote!(#path(#(#names),*)),
        _ if is_exhaustive => quote!(#path { #(#members: #names),* }),
        _ => quote!(#path { #(#members: #names,)* .. }),
    };
    quote!(#pattern => { #(let _: *const #types = #names;)* })
}

fn matcher(path: &Path, generics: &Generics, arms: &TokenStream, rewriter: &mut Rewriter<'_>) -> TokenStream {
    let arguments = generics.split_for_impl().1;
    let (generics, bounds) = declare(generics, rewriter);
    quote!(fn check #generics(value: #path #arguments) #bounds { match &value { #arms } })
}

/// A function with the same signature, which calls the original. `outer` are the generics of the `impl` block.
fn call(function: &TokenStream, signature: &Signature, outer: &Generics, rewriter: &mut Rewriter<'_>) -> TokenStream {
    let Signature { constness, asyncness, mut generics, inputs, mut output, .. } = signature.clone();
    let arguments = generics.params.iter().filter_map(|parameter| match parameter {
        GenericParam::Type(parameter) => Some(parameter.ident.clone()),
        GenericParam::Const(parameter) => Some(parameter.ident.clone()),
        GenericParam::Lifetime(_) => None,
    });
    let arguments: Vec<_> = arguments.collect();
    let arguments = (!arguments.is_empty()).then(|| quote!(::<#(#arguments),*>));
    generics.params.extend(outer.params.clone());
    generics
        .make_where_clause()
        .predicates
        .extend(outer.where_clause.iter().flat_map(|clause| clause.predicates.clone()));
    let mut types = Vec::new();
    for input in inputs {
        let (mut of, is_receiver) = match input {
            FnArg::Receiver(receiver) => (*receiver.ty, true),
            FnArg::Typed(typed) => (*typed.ty, false),
        };
        if let (Type::Reference(reference), true) = (&mut of, is_receiver) {
            let lifetime = reference.lifetime.get_or_insert_with(|| {
                generics.params.push(parse_quote!('this));
                parse_quote!('this)
            });
            NameElided(lifetime.clone()).visit_return_type_mut(&mut output);
        }
        rewriter.visit_type_mut(&mut of);
        types.push(of);
    }
    rewriter.visit_return_type_mut(&mut output);
    let names: Vec<_> = (0..types.len()).map(|index| format_ident!("a{index}")).collect();
    let ((generics, bounds), wait) = (declare(&generics, rewriter), asyncness.map(|_| quote!(.await)));
    quote! {
        #constness #asyncness fn check #generics(#(#names: #types),*) #output #bounds { #function #arguments(#(#names),*) #wait }
    }
}

/// Converts an alias to its target. An alias does not state the bounds of its parameters, so these get their defaults.
fn alias(path: &Path, item: &syn::ItemType, rewriter: &mut Rewriter<'_>) -> TokenStream {
    let (mut target, mut generics) = ((*item.ty).clone(), item.generics.clone());
    for parameter in item.generics.type_params() {
        parameter.default.iter().for_each(|default| Substitute(&parameter.ident, default).visit_type_mut(&mut target));
    }
    let has_default = |parameter: &GenericParam| matches!(parameter, GenericParam::Type(one) if one.default.is_some());
    generics.params = generics.params.into_iter().filter(|parameter| !has_default(parameter)).collect();
    rewriter.visit_type_mut(&mut target);
    let (arguments, (parameters, bounds)) = (generics.split_for_impl().1, declare(&generics, rewriter));
    quote!(fn check #parameters(value: *const #path #arguments) -> *const (#target) #bounds { value })
}

/// Implements a trait twice: with only its required items, and with all of them.
fn implementations(path: &Path, item: &ItemTrait, rewriter: &mut Rewriter<'_>) -> TokenStream {
    let mut item = item.clone();
    item.items.retain(|member| !matches!(member, TraitItem::Fn(one) if one.default.is_some() && is_hidden(&one.attrs)));

    for member in &mut item.items {
        if let TraitItem::Fn(syn::TraitItemFn { default: Some(body), .. }) = member {
            body.stmts.clear();
        }
        if let TraitItem::Const(syn::TraitItemConst { default: Some((_, value)), .. }) = member {
            *value = parse_quote!(());
        }
    }
    rewriter.visit_item_trait_mut(&mut item);
    let (arguments, supertraits) = (item.generics.split_for_impl().1, &item.supertraits);
    // Such a trait only names its supertraits, and has a blanket implementation.
    if item.items.is_empty() {
        return quote!(fn implements<T: #path>() {} fn check<T: #supertraits>() { implements::<T>() });
    }
    let mut generics = item.generics.clone();
    generics.params.push(parse_quote!(Other: #path #arguments));
    let generics = generics.split_for_impl().0;
    let is_async_trait =
        |attribute: &Attribute| attribute.path().segments.iter().any(|part| part.ident == "async_trait");
    let attribute = item.attrs.iter().any(is_async_trait).then(|| quote!(#[async_trait::async_trait]));
    let implementation = |name: TokenStream, has_provided_items: bool| {
        let members = item.items.iter().filter_map(|member| match member {
            TraitItem::Fn(syn::TraitItemFn { sig, default, .. }) if default.is_none() || has_provided_items => {
                Some(quote!(#sig { unreachable!() }))
            }
            TraitItem::Const(syn::TraitItemConst { ident, ty, default, .. })
                if default.is_none() || has_provided_items =>
            {
                Some(quote!(const #ident: #ty = unreachable!();))
            }
            TraitItem::Type(syn::TraitItemType { ident, .. }) => Some(quote!(type #ident = Other::#ident;)),
            _ => None,
        });
        quote! {
            struct #name<T>(T);
            #attribute impl #generics #path #arguments for #name<Other> where Self: #supertraits { #(#members)* }
        }
    };
    [implementation(quote!(Required), false), implementation(quote!(All), true)].into_iter().collect()
}

/// Removes most of the spaces that separate tokens.
fn compact(line: String) -> String {
    let pairs =
        [(" :: ", "::"), (" <", "<"), ("< ", "<"), (" >", ">"), (" ,", ","), (" ;", ";"), (" : ", ": "), ("& ", "&")];
    pairs.into_iter().chain([("* const", "*const"), (" . ", ".")]).fold(line, |line, (old, new)| line.replace(old, new))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const RELEASED: &str = "
        use std::sync::Arc;
        #[derive(Clone)] pub struct Config { pub name: String }
        pub struct Opaque { pub size: u8, private: u8 }
        pub enum Mode { Off, On(u8) }
        pub trait Backend: Send { fn get(&self) -> u8; }
        pub const LIMIT: u32 = 1;
        impl Config { pub fn label(&self, _prefix: &str) -> &str { &self.name } }
        pub async fn start(_config: Arc<Config>) -> Option<Mode> { None }";

    /// Whether the checks of `RELEASED` compile after a change to its text.
    fn accepts(old: &str, new: &str) -> bool {
        assert!(RELEASED.contains(old));
        let checks = code(&Workspace::of_source(RELEASED).unwrap()).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let compiles = |source: String| {
            std::fs::write(directory.path().join("lib.rs"), source).unwrap();
            let mut rustc = Command::new("rustc");
            rustc.args(["--edition=2024", "--crate-type=lib", "--emit=metadata", "lib.rs"]).current_dir(&directory);
            rustc.output().unwrap().status.success()
        };
        let library = format!("pub mod lib {{ {} }}\n", RELEASED.replace(old, new));
        assert!(compiles(library.clone()), "{library}");
        compiles(library + &checks)
    }

    #[test]
    fn breaking_changes_do_not_compile() {
        for (old, new) in [
            ("pub name: String", "pub name: String, pub added: bool"),
            ("pub name: String", "pub name: String, private: bool"),
            ("pub name: String", "pub name: Arc<String>"),
            ("#[derive(Clone)]", ""),
            ("On(u8)", "On(u8), Added"),
            ("On(u8)", "On(u8, u8)"),
            ("-> u8;", "-> u8; fn added(&self);"),
            ("LIMIT: u32", "LIMIT: u64"),
            ("_prefix: &str", "_prefix: &str, _added: bool"),
            ("Option<Mode>", "Option<u8>"),
            ("async fn", "fn"),
        ] {
            assert!(!accepts(old, new), "{new}");
        }
    }

    #[test]
    fn compatible_changes_compile() {
        for (old, new) in [
            ("private: u8", "private: u16, added: bool"),
            ("-> u8;", "-> u8; fn provided(&self) {}"),
            ("_prefix: &str", "_prefix: impl AsRef<str>"),
        ] {
            assert!(accepts(old, new), "{new}");
        }
    }
}

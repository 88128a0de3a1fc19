//! Provides `#[boxed]`, which implements a trait declared with `#[async_trait]` in a form that
//! compiles faster.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! `async_trait` gives each method bounds such as `'life0: 'async_trait`. Under such bounds rustc
//! cannot share its trait solver cache between methods, so each method proves `Send` again for
//! every future and field that it reaches. With `#[boxed]`, the trait method only forwards to a
//! function without bounds, which boxes the future.

use proc_macro::TokenStream;
use quote::{format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{
    FnArg, Ident, ImplItem, ItemImpl, Lifetime, ReturnType, Signature, TraitItemFn, parse_quote,
};

/// Moves the body of each `async fn` into an inherent method, and makes the trait method return its
/// boxed future. A method without a body calls the existing inherent method of the same name.
/// Methods must take `&self` or `&mut self`, and must not have generic parameters.
#[proc_macro_attribute]
pub fn boxed(_: TokenStream, item: TokenStream) -> TokenStream {
    let mut block = syn::parse_macro_input!(item as ItemImpl);
    let mut own = ItemImpl { trait_: None, items: Vec::new(), ..block.clone() };
    for item in &mut block.items {
        let (signature, called) = match item {
            ImplItem::Fn(method) if method.sig.asyncness.is_some() => {
                let mut body = method.clone();
                body.sig.ident = format_ident!("{}_body", method.sig.ident);
                own.items.push(ImplItem::Fn(body.clone()));
                (method.sig.clone(), body.sig.ident)
            }
            ImplItem::Verbatim(bodiless) => {
                let method: TraitItemFn = parse_quote!(#bodiless);
                (method.sig.clone(), method.sig.ident)
            }
            _ => continue,
        };
        let (boxing, forwarding) = generate_wrappers(signature, &called);
        own.items.push(boxing);
        *item = forwarding;
    }
    AssociatedTypeResolver(&block).visit_item_impl_mut(&mut own);
    quote!(#own #block).into()
}

/// Generates the function that boxes the future of `called`, and the trait method that forwards to
/// that function.
fn generate_wrappers(mut signature: Signature, called: &Ident) -> (ImplItem, ImplItem) {
    let name = &signature.ident;
    let boxing = format_ident!("{name}_boxed");
    let mut names: Vec<Ident> = Vec::new();
    for input in &mut signature.inputs {
        if let FnArg::Typed(input) = input {
            let name = format_ident!("argument{}", names.len());
            *input.pat = parse_quote!(#name);
            names.push(name);
        }
    }
    let output = match &signature.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => quote!(#output),
    };
    let future = |life| quote!(::core::pin::Pin<Box<dyn Future<Output = #output> + Send + #life>>);

    let mut inputs = signature.inputs.clone();
    inputs.iter_mut().for_each(|it| LifetimeNamer(&mut || parse_quote!('all)).visit_fn_arg_mut(it));
    let returned = future(quote!('all));
    let boxer = parse_quote! {
        fn #boxing<'all>(#inputs) -> #returned {
            // If the inherent method were missing, the call would resolve to the trait method and
            // recurse forever. This second trait makes such a call ambiguous, so that it fails to
            // compile.
            #[allow(dead_code)]
            trait TheTypeLacksThisMethod { fn #called() {} }
            impl<T> TheTypeLacksThisMethod for T {}
            Box::pin(Self::#called(self, #(#names),*))
        }
    };

    // The trait's declaration has one lifetime for each reference, and one for the future.
    let mut lives: Vec<Lifetime> = Vec::new();
    let mut next = || {
        let life = Lifetime::new(&format!("'life{}", lives.len()), name.span());
        lives.push(life.clone());
        life
    };
    let mut inputs = signature.inputs.clone();
    inputs.iter_mut().for_each(|it| LifetimeNamer(&mut next).visit_fn_arg_mut(it));
    let returned = future(quote!('future));
    let forwarding = parse_quote! {
        fn #name<#(#lives,)* 'future>(#inputs) -> #returned where #(#lives: 'future,)* Self: 'future {
            self.#boxing(#(#names),*)
        }
    };
    (boxer, forwarding)
}

/// Gives each elided lifetime a name.
struct LifetimeNamer<'a>(&'a mut dyn FnMut() -> Lifetime);

impl VisitMut for LifetimeNamer<'_> {
    fn visit_receiver_mut(&mut self, receiver: &mut syn::Receiver) {
        if let syn::ReceiverKind::Reference(_, life @ None, _) = &mut receiver.kind {
            *life = Some(self.0());
        }
    }

    fn visit_type_reference_mut(&mut self, reference: &mut syn::TypeReference) {
        reference.lifetime.get_or_insert_with(&mut self.0);
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, life: &mut Lifetime) {
        if life.ident == "_" {
            *life = self.0();
        }
    }
}

/// Replaces associated types such as `Self::Stream` with their definitions, because inherent
/// methods cannot refer to them that way.
struct AssociatedTypeResolver<'a>(&'a ItemImpl);

impl VisitMut for AssociatedTypeResolver<'_> {
    fn visit_type_mut(&mut self, found: &mut syn::Type) {
        for item in &self.0.items {
            if let ImplItem::Type(syn::ImplItemType { ident, ty, .. }) = item
                && *found == parse_quote!(Self::#ident)
            {
                *found = ty.clone();
            }
        }
        visit_mut::visit_type_mut(self, found);
    }
}

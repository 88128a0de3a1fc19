//! `#[boxed]` implements a trait that `#[async_trait]` has declared, and compiles much faster than that macro.
//!
//! `async_trait` gives each method bounds such as `'life0: 'async_trait`. Under such bounds rustc does not use its
//! global cache of proofs (rust-lang/rust#87012). So each method proves `Send` again for every future and field
//! that it reaches. Here the method only forwards, and the box is made in a function without bounds.

use proc_macro::TokenStream;
use quote::{format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{FnArg, Ident, ImplItem, ImplItemFn, ItemImpl, Lifetime, ReturnType, parse_quote};

/// Moves the body of each `async fn` to a method of the type itself, and lets the trait's method box it.
/// The methods take `&self` or `&mut self`, and have no generic parameters.
#[proc_macro_attribute]
pub fn boxed(_: TokenStream, item: TokenStream) -> TokenStream {
    let mut block = syn::parse_macro_input!(item as ItemImpl);
    let mut own = ItemImpl { trait_: None, items: Vec::new(), ..block.clone() };
    for item in &mut block.items {
        if let ImplItem::Fn(method) = item
            && method.sig.asyncness.is_some()
        {
            own.items.extend(split(method));
        }
    }
    Qualify(&block).visit_item_impl_mut(&mut own);
    quote!(#own #block).into()
}

/// Makes `method` forward, and returns the `async fn` and the function that boxes it.
fn split(method: &mut ImplItemFn) -> [ImplItem; 2] {
    let mut body = method.clone();
    let name = &method.sig.ident;
    let (plain, boxing) = (format_ident!("{name}_body"), format_ident!("{name}_boxed"));
    body.sig.ident = plain.clone();

    let mut names: Vec<Ident> = Vec::new();
    for input in &mut method.sig.inputs {
        if let FnArg::Typed(input) = input {
            let name = format_ident!("argument{}", names.len());
            *input.pat = parse_quote!(#name);
            names.push(name);
        }
    }
    let output = match &method.sig.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => quote!(#output),
    };
    let future = |life| quote!(::core::pin::Pin<Box<dyn Future<Output = #output> + Send + #life>>);

    let mut inputs = method.sig.inputs.clone();
    inputs.iter_mut().for_each(|it| Name(&mut || parse_quote!('all)).visit_fn_arg_mut(it));
    let returned = future(quote!('all));
    let boxer = parse_quote! {
        fn #boxing<'all>(#inputs) -> #returned { Box::pin(self.#plain(#(#names),*)) }
    };

    // The trait's declaration has one lifetime for each reference, and one for the future.
    let mut lives: Vec<Lifetime> = Vec::new();
    let mut next = || {
        let life = Lifetime::new(&format!("'life{}", lives.len()), name.span());
        lives.push(life.clone());
        life
    };
    let mut inputs = method.sig.inputs.clone();
    inputs.iter_mut().for_each(|it| Name(&mut next).visit_fn_arg_mut(it));
    let returned = future(quote!('future));
    *method = parse_quote! {
        fn #name<#(#lives,)* 'future>(#inputs) -> #returned where #(#lives: 'future,)* Self: 'future {
            self.#boxing(#(#names),*)
        }
    };
    [ImplItem::Fn(body), boxer]
}

/// Gives each elided lifetime a name.
struct Name<'a>(&'a mut dyn FnMut() -> Lifetime);

impl VisitMut for Name<'_> {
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

/// Replaces `Self::Stream` with the type that the block gives it, because the type's own methods cannot name it.
struct Qualify<'a>(&'a ItemImpl);

impl VisitMut for Qualify<'_> {
    fn visit_type_mut(&mut self, found: &mut syn::Type) {
        for item in &self.0.items {
            if let (ImplItem::Type(named), syn::Type::Path(path)) = (item, &*found)
                && path
                    .path
                    .segments
                    .iter()
                    .map(|it| it.ident.to_string())
                    .eq(["Self".to_owned(), named.ident.to_string()])
            {
                *found = named.ty.clone();
            }
        }
        visit_mut::visit_type_mut(self, found);
    }
}

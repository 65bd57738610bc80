//! The harnesses of this crate's fuzz targets. Each returns whether the input was accepted.

use proxy::internal::Options;

use crate::annotations::snippet::{SnippetKind, SnippetParser};
use crate::namespace_budgets::Budgets;
pub use crate::traefik::fuzz::traefik_rule;

/// Translates an nginx snippet. The result must reach the nodes unchanged, and a comment must not change it.
pub fn nginx_snippet(text: &str) -> bool {
    let translate = |text: &str| {
        let (budgets, mut options) = (Budgets::default(), Options::default());
        SnippetParser::new(budgets.for_namespace("shop")).parse(text)?.apply_to(&mut options, SnippetKind::Server);
        Some(options)
    };
    let options = translate(text);
    assert_eq!(translate(&format!("# }} \" deny all;\n{text}")), options);
    let Some(options) = options else { return false };
    let json = serde_json::to_vec(&options).expect("encode the options");
    assert_eq!(serde_json::from_slice::<Options>(&json).expect("decode the options"), options);
    true
}

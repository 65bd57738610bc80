//! Route settings that reproduce the behavior of ingress-nginx, mainly parsed configuration snippets.
//!
//! Values may contain nginx variables. Regular expressions are unanchored and may contain lookahead.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::is_default;

pub use crate::patterns::lookahead::patterns_without_lookahead;
pub use crate::variables::has_defined_variables;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct NginxSettings {
    /// Runs before a location is selected.
    #[serde(skip_serializing_if = "is_default")]
    pub server: Snippet,
    /// Runs in the route's own location.
    #[serde(skip_serializing_if = "is_default")]
    pub location: Snippet,
    /// Runs last, in place of the route's plain rewrite template.
    #[serde(skip_serializing_if = "is_default")]
    pub rewrite_target: Option<SnippetRewrite>,
    /// Headers for the request to the external authentication service. An empty value removes the header.
    #[serde(skip_serializing_if = "is_default")]
    pub auth_headers: Vec<(String, String)>,
    /// Whether an `OPTIONS` request from an origin that CORS does not allow is handled like any other request.
    #[serde(skip_serializing_if = "is_default")]
    pub forwards_other_preflights: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Snippet {
    #[serde(skip_serializing_if = "is_default")]
    pub block: SnippetBlock,
    #[serde(skip_serializing_if = "is_default")]
    pub locations: Vec<SnippetLocation>,
}

/// The directives of one level. Only the statements depend on their order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SnippetBlock {
    #[serde(skip_serializing_if = "is_default")]
    pub statements: Vec<SnippetStatement>,
    #[serde(skip_serializing_if = "is_default")]
    pub headers: Vec<SnippetHeader>,
    /// Client CIDRs and whether they are allowed. The first match decides, and other clients are allowed.
    #[serde(skip_serializing_if = "is_default")]
    pub access: Vec<(IpNet, bool)>,
    /// The content type of a `return` with a text.
    #[serde(skip_serializing_if = "is_default")]
    pub content_type: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnippetLocation {
    pub path: LocationPath,
    pub block: SnippetBlock,
    /// Whether the block can deny requests. Such a location takes precedence over the route's own path.
    pub restricts_access: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LocationPath {
    Exact(String),
    Prefix(String),
    /// `^~`: a prefix that takes precedence over regular expressions.
    PriorityPrefix(String),
    Pattern(String),
}

/// The directives of nginx's rewrite module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum SnippetStatement {
    /// `text` is the URL of a redirect, or else the body.
    Return {
        status: u16,
        text: String,
    },
    Rewrite(SnippetRewrite),
    Set {
        name: String,
        value: String,
    },
    If {
        value: String,
        test: SnippetTest,
        negated: bool,
        block: SnippetBlock,
    },
    Break,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnippetTest {
    /// The value is neither empty nor `0`.
    IsSet,
    Equals(String),
    Matches(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnippetRewrite {
    pub pattern: String,
    pub to: String,
    pub flag: RewriteFlag,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RewriteFlag {
    Continue,
    Last,
    Break,
    Redirect(u16),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnippetHeader {
    pub action: HeaderAction,
    pub name: String,
    pub value: String,
}

/// Setting an empty value removes the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HeaderAction {
    SetRequest,
    /// Sets a request header to the header that `value` names, after external authentication has set that one.
    CopyRequest,
    SetResponse,
    AddResponse,
}

impl NginxSettings {
    pub(crate) fn has_snippets(&self) -> bool {
        !(is_default(&self.server) && is_default(&self.location) && self.rewrite_target.is_none())
    }

    /// All regular expressions.
    pub(crate) fn patterns(&self) -> Vec<&String> {
        self.rewrite_target.iter().map(|rewrite| &rewrite.pattern).chain(self.snippet_patterns()).collect()
    }

    /// The regular expressions of the snippets. Each route has its own matchers for them.
    pub fn snippet_patterns(&self) -> Vec<&String> {
        let mut patterns = Vec::new();
        let mut blocks = vec![&self.server.block, &self.location.block];
        for location in self.server.locations.iter().chain(&self.location.locations) {
            if let LocationPath::Pattern(pattern) = &location.path {
                patterns.push(pattern);
            }
            blocks.push(&location.block);
        }
        while let Some(outer) = blocks.pop() {
            for statement in &outer.statements {
                match statement {
                    SnippetStatement::Rewrite(rewrite) => patterns.push(&rewrite.pattern),
                    SnippetStatement::If { test, block, .. } => {
                        if let SnippetTest::Matches(pattern) = test {
                            patterns.push(pattern);
                        }
                        blocks.push(block);
                    }
                    _ => {}
                }
            }
        }
        patterns
    }
}

//! Rewrites the request path in a sequence of steps. Routing happens first, on the original path, so stripping `/api`
//! cannot capture another route's requests.

use serde::{Deserialize, Serialize};

use super::expansion::Expansion;
use super::match_budget::{MatchBudget, TooLong};
use super::path::{self, DecodedPath};
use super::patterns;
use super::patterns::Regex;

/// The headers that give the backend the stripped prefix and the original path.
const PREFIX: &str = "x-forwarded-prefix";
const REPLACED: &str = "x-replaced-path";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RewriteStep {
    /// Strips the first of these prefixes that matches.
    Strip(Vec<String>),
    /// The same with regular expressions.
    StripPattern(Vec<String>),
    Add(String),
    Replace(String),
    /// Replaces every match. `$1` and so on refer to capture groups.
    ReplacePattern {
        pattern: String,
        to: String,
    },
}

impl RewriteStep {
    pub(crate) fn patterns(&self) -> &[String] {
        match self {
            Self::StripPattern(patterns) => patterns,
            Self::ReplacePattern { pattern, .. } => std::slice::from_ref(pattern),
            Self::Strip(_) | Self::Add(_) | Self::Replace(_) => &[],
        }
    }
}

/// A step's compiled patterns.
pub(crate) type CompiledStep = Vec<Regex>;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RewrittenPath {
    pub(crate) path: String,
    /// Headers that describe the original path.
    pub(crate) headers: Vec<(&'static str, String)>,
}

impl From<String> for RewrittenPath {
    fn from(path: String) -> Self {
        Self { path, headers: Vec::new() }
    }
}

impl RewrittenPath {
    pub(crate) fn apply_steps(mut self, steps: &[RewriteStep], compiled: &[CompiledStep]) -> Result<Self, TooLong> {
        let mut work = MatchBudget::default();
        for (step, own) in steps.iter().zip(compiled) {
            match step {
                RewriteStep::Strip(prefixes) => {
                    let path = DecodedPath::new(&self.path);
                    let found = prefixes.iter().find(|prefix| path.as_str().starts_with(prefix.as_str()));
                    self.strip(found.map(|prefix| path.original(0..prefix.len()).to_owned()));
                }
                RewriteStep::StripPattern(_) => {
                    let found = self.beginning(own, &mut work)?;
                    self.strip(found);
                }
                RewriteStep::Add(prefix) => {
                    self.path = Expansion::path().finish([prefix.trim_end_matches('/'), &self.path])?
                }
                RewriteStep::Replace(path) => self.replace(Expansion::path().finish([path.as_str()])?),
                RewriteStep::ReplacePattern { to, .. } => {
                    for pattern in own {
                        let old = path::with_encoded_delimiters(&self.path);
                        let new = patterns::replace_all(pattern, to, &old, &mut work)?;
                        if new != old {
                            self.replace(Expansion::path().finish([path::encode_invalid(&new).as_str()])?);
                        }
                    }
                }
            }
        }
        if !self.path.starts_with('/') {
            self.path.insert(0, '/');
        }
        Ok(self)
    }

    /// The first match of these patterns that is a prefix of the path.
    fn beginning(&self, patterns: &[Regex], work: &mut MatchBudget) -> Result<Option<String>, TooLong> {
        let path = DecodedPath::new(&self.path);
        for pattern in patterns {
            let found = pattern.find(path.as_str(), work)?.map(|found| found.as_str());
            if let Some(found) = found.filter(|found| !found.is_empty() && path.as_str().starts_with(found)) {
                return Ok(Some(path.original(0..found.len()).to_owned()));
            }
        }
        Ok(None)
    }

    fn strip(&mut self, prefix: Option<String>) {
        let Some(prefix) = prefix else { return };
        let rest = self.path.strip_prefix(&prefix).unwrap_or_default();
        let is_whole = rest.is_empty() || rest.starts_with('/');
        self.path = if is_whole { rest.to_owned() } else { format!("/{rest}") };
        self.headers.push((PREFIX, prefix));
    }

    fn replace(&mut self, path: String) {
        if path != self.path {
            self.headers.push((REPLACED, std::mem::replace(&mut self.path, path)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(all: &[&str]) -> Vec<String> {
        all.iter().map(|text| (*text).to_owned()).collect()
    }

    fn changed(path: &str, steps: &[RewriteStep]) -> Result<RewrittenPath, TooLong> {
        let compile = |step: &RewriteStep| step.patterns().iter().map(|one| patterns::anywhere(one).unwrap()).collect();
        let compiled: Vec<CompiledStep> = steps.iter().map(compile).collect();
        RewrittenPath::from(path.to_owned()).apply_steps(steps, &compiled)
    }

    #[test]
    fn rewrites_paths_like_traefik() {
        let strip = |prefixes: &[&str]| RewriteStep::Strip(texts(prefixes));
        let add = |prefix: &str| RewriteStep::Add(prefix.to_owned());
        let pattern =
            |pattern: &str, to: &str| RewriteStep::ReplacePattern { pattern: pattern.to_owned(), to: to.to_owned() };
        for (path, steps, wanted) in [
            ("/api", vec![strip(&["/api"])], "/"),
            ("/api/x", vec![strip(&["/x", "/api"])], "/x"),
            ("/apix", vec![strip(&["/api"])], "/x"),
            ("/other", vec![strip(&["/api"])], "/other"),
            ("/a/b/c", vec![strip(&["/a"]), strip(&["/b"])], "/c"),
            ("/api", vec![strip(&["/api"]), add("/v2/")], "/v2"),
            ("/x", vec![add("/in/")], "/in/x"),
            ("/x/y", vec![RewriteStep::Replace("/z".to_owned())], "/z"),
            ("/a1/x", vec![RewriteStep::StripPattern(texts(&["/b", "/a[0-9]"]))], "/x"),
            ("/x/a1", vec![RewriteStep::StripPattern(texts(&["/a[0-9]"]))], "/x/a1"),
            ("/foo/1/2", vec![pattern("^/foo/(.*)", "/bar/$1")], "/bar/1/2"),
            ("/other", vec![pattern("^/foo/(.*)", "/bar/$1")], "/other"),
        ] {
            assert_eq!(changed(path, &steps).unwrap().path, wanted, "{path} {steps:?}");
        }
        let told = changed("/api/x", &[strip(&["/api"]), pattern("x", "y")]).unwrap().headers;
        assert_eq!(told, [(PREFIX, "/api".to_owned()), (REPLACED, "/x".to_owned())]);
    }

    #[test]
    fn limits_rewritten_path_length() {
        let step = RewriteStep::ReplacePattern { pattern: String::new(), to: "x".repeat(4096) };
        assert_eq!(changed("/aaaaaaa", &[step]), Err(TooLong));
        let add = |times: usize| vec![RewriteStep::Add(format!("/{}", "x".repeat(4095))); times];
        assert!(changed("/a", &add(3)).is_ok());
        assert_eq!(changed("/a", &add(4)), Err(TooLong));
    }

    #[test]
    fn rewrite_respects_match_budget() {
        let step = RewriteStep::StripPattern(texts(&["(?:a{30}){20}x"]));
        assert_eq!(changed("/a", std::slice::from_ref(&step)).unwrap().path, "/a");
        assert_eq!(changed(&format!("/{}", "a".repeat(12_000)), &[step]), Err(TooLong));
    }
}

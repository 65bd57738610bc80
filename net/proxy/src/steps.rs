//! What becomes of a path on its way to the backend, one step after another. Which requests a route has is decided before, by the path as
//! its client wrote it: whoever takes `/api` off all paths has none of those that are another's. Pure.

use regex_lite::Regex;
use serde::{Deserialize, Serialize};

use super::patterns;
use super::work::{TooLong, Work};

/// By which backends are told what was taken off, and what a whole path was.
const PREFIX: &str = "x-forwarded-prefix";
const REPLACED: &str = "x-replaced-path";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Takes off the first of these that the path begins with.
    Strip(Vec<String>),
    /// The same, by expressions.
    StripPattern(Vec<String>),
    Add(String),
    Replace(String),
    /// Wherever the expression is met; `$1` and the like stand for what groups have found.
    ReplacePattern {
        pattern: String,
        to: String,
    },
}

impl Step {
    pub(crate) fn patterns(&self) -> &[String] {
        match self {
            Self::StripPattern(patterns) => patterns,
            Self::ReplacePattern { pattern, .. } => std::slice::from_ref(pattern),
            Self::Strip(_) | Self::Add(_) | Self::Replace(_) => &[],
        }
    }
}

/// The expressions of a step, with their weights.
pub(crate) type Compiled = Vec<(Regex, usize)>;

/// A path as the backend gets it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Changed {
    pub(crate) path: String,
    /// Headers that tell how it was.
    pub(crate) told: Vec<(&'static str, String)>,
}

impl From<String> for Changed {
    fn from(path: String) -> Self {
        Self { path, told: Vec::new() }
    }
}

impl Changed {
    pub(crate) fn follow(mut self, steps: &[Step], compiled: &[Compiled]) -> Result<Self, TooLong> {
        let mut work = Work::of_route();
        for (step, own) in steps.iter().zip(compiled) {
            match step {
                Step::Strip(prefixes) => {
                    let found = prefixes.iter().find(|prefix| self.path.starts_with(prefix.as_str()));
                    self.strip(found.cloned());
                }
                Step::StripPattern(_) => {
                    let found = self.beginning(own, &mut work)?;
                    self.strip(found);
                }
                Step::Add(prefix) => self.path = format!("{}{}", prefix.trim_end_matches('/'), self.path),
                Step::Replace(path) => self.replace(path.clone()),
                Step::ReplacePattern { to, .. } => {
                    for pattern in own {
                        let path = patterns::replaced(pattern, to, &self.path, &mut work)?;
                        self.replace(path);
                    }
                }
            }
            // Each further step may tell the backend all of it.
            if self.path.len() > patterns::LONGEST {
                return Err(TooLong);
            }
        }
        if !self.path.starts_with('/') {
            self.path.insert(0, '/');
        }
        Ok(self)
    }

    /// What the first of these expressions finds that the path begins with.
    fn beginning(&self, patterns: &[(Regex, usize)], work: &mut Work) -> Result<Option<String>, TooLong> {
        for (pattern, weight) in patterns {
            work.take(self.path.len(), *weight)?;
            let found = pattern.find(&self.path).map(|found| found.as_str());
            if let Some(found) = found.filter(|found| !found.is_empty() && self.path.starts_with(found)) {
                return Ok(Some(found.to_owned()));
            }
        }
        Ok(None)
    }

    fn strip(&mut self, prefix: Option<String>) {
        let Some(prefix) = prefix else { return };
        let rest = self.path.strip_prefix(&prefix).unwrap_or_default();
        let is_whole = rest.is_empty() || rest.starts_with('/');
        self.path = if is_whole { rest.to_owned() } else { format!("/{rest}") };
        self.told.push((PREFIX, prefix));
    }

    fn replace(&mut self, path: String) {
        if path != self.path {
            self.told.push((REPLACED, std::mem::replace(&mut self.path, path)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(all: &[&str]) -> Vec<String> {
        all.iter().map(|text| (*text).to_owned()).collect()
    }

    fn changed(path: &str, steps: &[Step]) -> Result<Changed, TooLong> {
        let compile = |step: &Step| step.patterns().iter().map(|one| patterns::anywhere(one).unwrap()).collect();
        let compiled: Vec<Compiled> = steps.iter().map(compile).collect();
        Changed::from(path.to_owned()).follow(steps, &compiled)
    }

    #[test]
    fn a_path_is_changed_as_by_traefik() {
        let strip = |prefixes: &[&str]| Step::Strip(texts(prefixes));
        let add = |prefix: &str| Step::Add(prefix.to_owned());
        let pattern = |pattern: &str, to: &str| Step::ReplacePattern { pattern: pattern.to_owned(), to: to.to_owned() };
        for (path, steps, wanted) in [
            ("/api", vec![strip(&["/api"])], "/"),
            ("/api/x", vec![strip(&["/x", "/api"])], "/x"),
            ("/apix", vec![strip(&["/api"])], "/x"),
            ("/other", vec![strip(&["/api"])], "/other"),
            ("/a/b/c", vec![strip(&["/a"]), strip(&["/b"])], "/c"),
            ("/api", vec![strip(&["/api"]), add("/v2/")], "/v2"),
            ("/x", vec![add("/in/")], "/in/x"),
            ("/x/y", vec![Step::Replace("/z".to_owned())], "/z"),
            ("/a1/x", vec![Step::StripPattern(texts(&["/b", "/a[0-9]"]))], "/x"),
            ("/x/a1", vec![Step::StripPattern(texts(&["/a[0-9]"]))], "/x/a1"),
            ("/foo/1/2", vec![pattern("^/foo/(.*)", "/bar/$1")], "/bar/1/2"),
            ("/other", vec![pattern("^/foo/(.*)", "/bar/$1")], "/other"),
        ] {
            assert_eq!(changed(path, &steps).unwrap().path, wanted, "{path} {steps:?}");
        }
        let told = changed("/api/x", &[strip(&["/api"]), pattern("x", "y")]).unwrap().told;
        assert_eq!(told, [(PREFIX, "/api".to_owned()), (REPLACED, "/x".to_owned())]);
    }

    #[test]
    fn nothing_makes_a_long_path_of_a_short_one() {
        let step = Step::ReplacePattern { pattern: String::new(), to: "x".repeat(4096) };
        assert_eq!(changed("/aaaaaaa", &[step]), Err(TooLong));
        let add = |times: usize| vec![Step::Add(format!("/{}", "x".repeat(4095))); times];
        assert!(changed("/a", &add(3)).is_ok());
        assert_eq!(changed("/a", &add(4)), Err(TooLong));
    }

    #[test]
    fn a_long_path_is_not_held_against_a_large_expression() {
        let step = Step::StripPattern(texts(&["(?:a{30}){20}x"]));
        assert_eq!(changed("/a", std::slice::from_ref(&step)).unwrap().path, "/a");
        assert_eq!(changed(&format!("/{}", "a".repeat(12_000)), &[step]), Err(TooLong));
    }
}

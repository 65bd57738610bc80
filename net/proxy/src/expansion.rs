//! The one builder for text that is made from a route's template and a request: rewritten paths, redirect URLs, auth
//! URLs and headers. A tenant writes the template and a client writes the request, so the builder fails before it
//! allocates more than its limit.

use regex_lite::Captures;

use super::match_budget::TooLong;

/// For a rewritten path, and for a URL from a regular expression.
const MAX_PATH_BYTES: usize = 16 << 10;
/// For other URLs and for header values.
const MAX_VALUE_BYTES: usize = 32 << 10;

pub(crate) struct Expansion {
    text: String,
    limit: usize,
}

impl Expansion {
    pub(crate) fn path() -> Self {
        Self { text: String::new(), limit: MAX_PATH_BYTES }
    }

    pub(crate) fn value() -> Self {
        Self { text: String::new(), limit: MAX_VALUE_BYTES }
    }

    pub(crate) fn push(&mut self, part: &str) -> Result<(), TooLong> {
        if self.text.len() + part.len() > self.limit {
            return Err(TooLong);
        }
        self.text.push_str(part);
        Ok(())
    }

    /// Appends the parts and returns the text.
    pub(crate) fn finish<'a>(mut self, parts: impl IntoIterator<Item = &'a str>) -> Result<String, TooLong> {
        parts.into_iter().try_for_each(|part| self.push(part))?;
        Ok(self.text)
    }

    /// Appends a template. `reference` gets the text after each `$`, and returns the value and the remaining text, or
    /// `None` if the `$` is a literal.
    pub(crate) fn push_template<'t, V: AsRef<str>>(
        &mut self,
        mut template: &'t str,
        reference: impl Fn(&'t str) -> Option<(V, &'t str)>,
    ) -> Result<(), TooLong> {
        while let Some((literal, after)) = template.split_once('$') {
            self.push(literal)?;
            let found = reference(after);
            self.push(found.as_ref().map_or("$", |(value, _)| value.as_ref()))?;
            template = found.map_or(after, |(_, rest)| rest);
        }
        self.push(template)
    }

    /// Appends a template with nginx's `$0` to `$9`.
    pub(crate) fn push_numbered<'a>(
        &mut self,
        template: &str,
        group: impl Fn(usize) -> Option<&'a str>,
    ) -> Result<(), TooLong> {
        self.push_template(template, |after| {
            let (digit, rest) = after.split_at_checked(1)?;
            Some((group(digit.parse().ok()?).unwrap_or_default(), rest))
        })
    }

    /// Appends a template with Go's `$1`, `$name`, `${name}` and `$$`.
    pub(crate) fn push_captures(&mut self, template: &str, captures: &Captures<'_>) -> Result<(), TooLong> {
        self.push_template(template, |after| {
            if let Some(rest) = after.strip_prefix('$') {
                return Some(("$", rest));
            }
            let (name, rest) = split_name(after)?;
            let group = name.parse().map_or_else(|_| captures.name(name), |number| captures.get(number));
            Some((group.map_or("", |group| group.as_str()), rest))
        })
    }
}

/// Splits `name` or `{name}` from the start of a text.
pub(crate) fn split_name(text: &str) -> Option<(&str, &str)> {
    let braced = text.strip_prefix('{');
    let text = braced.unwrap_or(text);
    let end = text.find(|char: char| !char.is_ascii_alphanumeric() && char != '_').unwrap_or(text.len());
    let (name, rest) = text.split_at(end);
    let rest = if braced.is_some() { rest.strip_prefix('}')? } else { rest };
    (!name.is_empty()).then_some((name, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_numbered_groups() {
        let (groups, mut path) = (["/all", "/", "x$1"], Expansion::path());
        path.push_numbered("/v1/$2$9$10$é?a=$", |at| groups.get(at).copied()).unwrap();
        assert_eq!(path.text, "/v1/x$1/0$é?a=$");
    }

    #[test]
    fn expands_captures_like_the_regex_library() {
        let pattern = regex_lite::Regex::new("(a)(?<second>b)(c)?").unwrap();
        let captures = pattern.captures("ab").unwrap();
        for template in ["$1-$2-$3-$9", "${1}x$1x", "$second/${second}s", "$$1$", "${1", "$-$é", "$0$$$2"] {
            let (mut ours, mut theirs) = (Expansion::path(), String::new());
            ours.push_captures(template, &captures).unwrap();
            captures.expand(template, &mut theirs);
            assert_eq!(ours.text, theirs, "{template}");
        }
    }

    #[test]
    fn stops_before_it_exceeds_the_limit() {
        let (group, mut path) = ("a".repeat(8000), Expansion::path());
        assert_eq!(path.push_numbered(&"$1".repeat(130_000), |_| Some(&group)), Err(TooLong));
        assert_eq!(path.text.len(), 16_000);
    }
}

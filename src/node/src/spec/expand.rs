//! `$(NAME)` expansion in commands, arguments, variables and `subPathExpr`. Pure.
//!
//! `$$` is a literal dollar; a reference to an unknown name stays as it is written, as the API documents.

/// The longest string that Linux passes to a program (`MAX_ARG_STRLEN`). Without a limit, nested references could grow
/// exponentially and exhaust memory.
fn max_argument_bytes() -> usize {
    32 * runtime::arch::page_size()
}

/// The length of the text after the last `)`.
fn unclosed_bytes(input: &str) -> usize {
    input.rsplit(')').next().map_or(0, str::len)
}

/// Splits `(NAME)REST`. The last `unclosed` bytes are not searched, because `$($($(…` would take quadratic time.
fn split_reference(text: &str, unclosed: usize) -> Option<(&str, &str)> {
    text.strip_prefix('(').filter(|body| body.len() > unclosed)?.split_once(')')
}

/// Expands `input`, calling `lookup` for each name. Expansion stops beyond the kernel's limit; the result is still too
/// long, so the kernel rejects it as it would the full string.
pub fn expand<'a>(input: &str, lookup: impl Fn(&str) -> Option<&'a str>) -> String {
    let mut out = String::with_capacity(input.len());
    let (mut rest, unclosed) = (input, unclosed_bytes(input));
    while let Some(dollar) = rest.find('$') {
        out.push_str(&rest[..dollar]);
        if out.len() > max_argument_bytes() {
            return out;
        }
        let after = &rest[dollar + 1..];
        if let Some(tail) = after.strip_prefix('$') {
            out.push('$');
            rest = tail;
        } else if let Some((name, tail)) = split_reference(after, unclosed) {
            match lookup(name) {
                Some(value) => out.push_str(value),
                None => {
                    out.push_str("$(");
                    out.push_str(name);
                    out.push(')');
                }
            }
            rest = tail;
        } else {
            out.push('$');
            rest = after;
        }
    }
    out.push_str(rest);
    out
}

/// The first `$(NAME)` in `input` that `lookup` does not know.
pub fn first_unknown<'a>(input: &str, lookup: impl Fn(&str) -> Option<&'a str>) -> Option<String> {
    let (mut rest, unclosed) = (input, unclosed_bytes(input));
    while let Some(dollar) = rest.find('$') {
        let after = &rest[dollar + 1..];
        if let Some(tail) = after.strip_prefix('$') {
            rest = tail;
        } else if let Some((name, tail)) = split_reference(after, unclosed) {
            if lookup(name).is_none() {
                return Some(name.to_owned());
            }
            rest = tail;
        } else {
            rest = after;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::{expand, first_unknown, max_argument_bytes};

    fn vars(name: &str) -> Option<&'static str> {
        match name {
            "A" => Some("1"),
            "EMPTY" => Some(""),
            _ => None,
        }
    }

    #[test]
    fn expands_known_names_and_keeps_unknown_ones() {
        for (input, want) in [
            ("x$(A)y", "x1y"),
            ("$(A)$(A)", "11"),
            ("$(NOPE)", "$(NOPE)"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("$A $", "$A $"),
            ("$(A", "$(A"),
            ("$(A)$($$", "1$($"),
            ("$()", "$()"),
            ("$(EMPTY)!", "!"),
            ("π$(A)", "π1"),
        ] {
            assert_eq!(expand(input, vars), want, "{input}");
        }
    }

    #[test]
    fn expansion_stops_at_the_kernel_limit() {
        let long = "x".repeat(max_argument_bytes());
        let made = expand(&"$(LONG)".repeat(1_000), |_| Some(&long));
        assert!(made.len() > max_argument_bytes() && made.len() <= 2 * max_argument_bytes(), "{}", made.len());
    }

    #[test]
    fn unclosed_references_take_linear_time() {
        let input = format!("$(A){}", "$(".repeat(1 << 20));
        assert_eq!(first_unknown(&input, vars), None);
        assert!(expand(&input, vars).starts_with("1$($("));
    }

    #[test]
    fn reports_first_unknown_reference() {
        assert_eq!(first_unknown("$(A)/$(B)/$(C)", vars).as_deref(), Some("B"));
        assert_eq!(first_unknown("$(A)/$$(B)", vars), None);
    }
}

//! Go's `strconv.ParseBool`, for annotations, flags and query parameters.

/// Returns `None` if the text is not a boolean.
pub fn parse(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_other_words() {
        assert_eq!(["T", "False", "yes", "", "tRUE"].map(parse), [Some(true), Some(false), None, None, None]);
    }
}

//! Turns field names into labels as upstream does: `storageClassName` becomes `Storage Class Name`.

/// Words that are always written in upper case.
const ACRONYMS: [&str; 4] = ["API", "URL", "UID", "GUID"];

/// Returns names that are not plain field names unchanged.
pub(super) fn readable(name: &str) -> String {
    if !name.chars().all(|ch| ch.is_alphabetic() || ch == '-') {
        return name.to_owned();
    }
    let mut parts = words(name).into_iter().peekable();
    let mut shown = Vec::new();
    while let Some(part) = parts.next() {
        let is_acronym = part.chars().count() > 1 && !part.contains(char::is_lowercase);
        let next = parts.next_if(|next| is_acronym && next.starts_with(char::is_uppercase));
        shown.push(capital(part + &next.unwrap_or_default()));
    }
    shown.join(" ")
}

fn capital(word: String) -> String {
    if ACRONYMS.contains(&word.to_uppercase().as_str()) {
        return word.to_uppercase();
    }
    let mut signs = word.chars();
    match signs.next() {
        Some(first) if word.to_lowercase() == word => first.to_uppercase().chain(signs).collect(),
        _ => word,
    }
}

/// Splits camel case into words. A capital letter before lower-case letters starts a word.
fn words(name: &str) -> Vec<String> {
    let class = |ch: char| (ch.is_lowercase(), ch.is_uppercase());
    let mut runs: Vec<String> = Vec::new();
    for ch in name.chars() {
        match runs.last_mut().filter(|run| run.ends_with(|last| class(last) == class(ch))) {
            Some(run) => run.push(ch),
            None => runs.push(ch.to_string()),
        }
    }
    for at in 1..runs.len() {
        if runs[at - 1].ends_with(char::is_uppercase)
            && runs[at].starts_with(char::is_lowercase)
            && let Some(capital) = runs[at - 1].pop()
        {
            runs[at].insert(0, capital);
        }
    }
    runs.retain(|run| !run.is_empty());
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_fields_are_readable() {
        let names = ["storageClassName", "clusterIP", "kind", "apiVersion", "uid", "app.io/x", "podIPs"].map(readable);
        let expected = ["Storage Class Name", "Cluster IP", "Kind", "API Version", "UID", "app.io/x", "Pod I Ps"];
        assert_eq!(names, expected);
    }
}

//! Names of fields for people: `storageClassName` is `Storage Class Name`. As upstream parts them. Pure.

/// Written in capitals wherever they stand.
const ACRONYMS: [&str; 4] = ["API", "URL", "UID", "GUID"];

/// What is no plain name of a field stays.
pub(super) fn readable(name: &str) -> String {
    if !name.chars().all(|sign| sign.is_alphabetic() || sign == '-') {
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

/// Runs of small and of capital letters; a capital before small letters belongs to these.
fn words(name: &str) -> Vec<String> {
    let class = |sign: char| (sign.is_lowercase(), sign.is_uppercase());
    let mut runs: Vec<String> = Vec::new();
    for sign in name.chars() {
        match runs.last_mut().filter(|run| run.ends_with(|last| class(last) == class(sign))) {
            Some(run) => run.push(sign),
            None => runs.push(sign.to_string()),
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

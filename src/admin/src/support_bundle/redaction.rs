//! Removes secrets from free text, such as logs and the messages of events. It replaces the values that the allow-lists
//! have withheld, also in base64, and text that has the form of a credential.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use regex::bytes::Regex;
use serde_json::Value;
use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;

pub(super) const REDACTED: &str = "[redacted]";
/// A shorter credential would match ordinary text everywhere.
const MIN_CREDENTIAL_BYTES: usize = 4;
/// The same limit for values that are probably no credentials.
const MIN_VALUE_BYTES: usize = 8;
/// Longer values are replaced line by line.
const MAX_VALUE_BYTES: usize = 4096;
/// The limit for the values of one source, because any user who can create a pod can add values.
const MAX_TOTAL_VALUE_BYTES: usize = 2 << 20;
/// After a match, only this many of its last bytes are searched for the start of another secret.
const MAX_OVERLAP_BYTES: usize = 64;
/// Text that shares this many bytes with the start of a secret is replaced too.
const MAX_SHARED_BYTES: usize = 64;
/// The limit for the secrets that are compared with one position of a text.
const MAX_COMPARISONS: usize = 16;

/// The first group of each pattern is replaced.
const PATTERNS: [&str; 12] = [
    // The user and password of a URL, and its query.
    r#"://([^\s"']+)@"#,
    r#"://[^\s"'?]*\?([^\s"']+)"#,
    r#"K10[0-9a-f]{64}::([^\s"']+)"#,
    r"\b[a-z0-9]{6}\.([a-z0-9]{16})\b",
    r"(eyJ[\w-]{8,}\.[\w-]+\.[\w-]*)",
    r"\b(?:Bearer|Basic) ([\w.~+/=-]{16,})",
    r"-----BEGIN [A-Z ]*PRIVATE KEY-----((?:(?:\s|\\[rn])*[A-Za-z0-9+/=]{16,})+(?:(?:\s|\\[rn])*[A-Za-z0-9+/=]+)?)",
    r#"(?i)(?:password|passwd|token|secret|(?:api|access|secret)[_-]?key)(?:=|":\s*)("(?:[^"\\\n]|\\.)*"|[^\s,;]+)"#,
    // The output of a backup hook.
    r#"-hook of pod \S+ failed: ([^"\n]*)"#,
    // The program in a container's start error, where older nodes quote expanded Secrets: on a line, and in a whole
    // message of several lines.
    r#"(?m)\bexec: \\?"(.*?)(?:\\?": executable file not found|: no such file or directory|$)"#,
    r#"\A.*?\bexec: "((?s:.*?)[^\n])(?:": executable file not found in \$PATH|: no such file or directory)?\z"#,
    // Validation and parser errors quote the value.
    r#"(?i)invalid (?:value|type):? (?:string )?(\\?"(?:[^"\\\n]|\\.)*"|'[^'\n]*')"#,
];

/// Values that must not appear in the archive.
#[derive(Default)]
pub(super) struct Secrets {
    credentials: BTreeSet<String>,
    /// Withheld values that may or may not be secret, such as the arguments of a container.
    values: BTreeSet<String>,
    /// The values of allowed fields. For example, a namespace is no secret because a variable has it as its value.
    public: BTreeSet<String>,
    value_bytes: usize,
}

impl Secrets {
    pub(super) fn merge(&mut self, other: Self) {
        self.credentials.extend(other.credentials);
        self.values.extend(other.values);
        self.public.extend(other.public);
    }

    /// Also adds the password of `USER:PASSWORD` and of a join token.
    pub(super) fn add_credential(&mut self, text: &str) {
        let text = text.trim();
        for part in
            [Some(text), text.rsplit(':').next(), text.split_once(':').map(|(_, rest)| rest)].into_iter().flatten()
        {
            if part.len() >= MIN_CREDENTIAL_BYTES && !["true", "false"].contains(&part) {
                self.credentials.insert(part.to_owned());
            }
        }
    }

    /// Also adds the values in lines such as `--name=value` and `name: value`. Paths are not added.
    pub(super) fn add_value(&mut self, text: &str) {
        let in_lines = text.lines().filter_map(|line| Some(line.split_once(": ").or(line.split_once('='))?.1));
        for part in std::iter::once(text).chain(in_lines).map(|part| part.trim().trim_matches(['"', '\''])) {
            let is_path =
                part.starts_with('/') && !part.contains(|letter: char| letter.is_ascii_uppercase() || letter == '+');
            if (MIN_VALUE_BYTES..=MAX_VALUE_BYTES).contains(&part.len())
                && !is_path
                && self.is_complete()
                && self.values.insert(part.to_owned())
            {
                self.value_bytes += part.len();
            }
        }
    }

    /// Adds a value that was withheld from a setting or variable with this name.
    pub(super) fn add_named(&mut self, name: &str, value: &str) {
        if is_credential_name(name) && !name.to_lowercase().ends_with("file") {
            self.add_credential(value);
        } else {
            self.add_value(value);
        }
    }

    /// False once further values are dropped.
    pub(super) fn is_complete(&self) -> bool {
        self.value_bytes < MAX_TOTAL_VALUE_BYTES
    }

    pub(super) fn add_public(&mut self, text: &str) {
        if text.len() >= MIN_VALUE_BYTES {
            self.public.insert(text.to_owned());
        }
    }
}

pub(super) fn is_credential_name(name: &str) -> bool {
    let name = name.to_lowercase();
    ["token", "secret", "key", "pass", "cred"].iter().any(|word| name.contains(word)) || name == "auth"
}

/// The forms in which a message can contain the secret.
fn encodings(secret: &str) -> Vec<Vec<u8>> {
    let escaped = Value::from(secret).to_string();
    let mut forms = vec![secret.as_bytes().to_vec(), escaped.as_bytes()[1..escaped.len() - 1].to_vec()];
    // In a longer base64 text, the secret can start at three offsets, and its neighbors affect the characters at both ends.
    for offset in 0..3_usize {
        let encoded = STANDARD_NO_PAD.encode([&[0_u8; 2][..offset], secret.as_bytes()].concat());
        let inner = &encoded.as_bytes()[(offset * 4).div_ceil(3)..(offset + secret.len()) * 4 / 3];
        forms.extend((inner.len() >= MIN_VALUE_BYTES).then(|| inner.to_vec()));
    }
    forms
}

pub(super) struct Redactor {
    /// By their first bytes, so that the time does not grow with the number of secrets.
    known: HashMap<[u8; MIN_CREDENTIAL_BYTES], BTreeSet<Vec<u8>>>,
    patterns: Vec<Regex>,
}

impl Redactor {
    pub(super) fn new(secrets: Secrets) -> Result<Self, regex::Error> {
        let Secrets { credentials, values, public, .. } = secrets;
        let mut known: HashMap<_, BTreeSet<_>> = HashMap::new();
        for form in
            credentials.union(&values).filter(|secret| !public.contains(*secret)).flat_map(|secret| encodings(secret))
        {
            if let Some(start) = form.first_chunk::<MIN_CREDENTIAL_BYTES>().copied() {
                known.entry(start).or_default().insert(form);
            }
        }
        let patterns =
            PATTERNS.iter().map(|pattern| Regex::new(&format!("(?-u){pattern}"))).collect::<Result<_, _>>()?;
        Ok(Self { known, patterns })
    }

    /// All matches are found in the original text, so that one replacement cannot hide another match.
    pub(super) fn text(&self, text: &str) -> String {
        let bytes = text.as_bytes();
        let groups = self.patterns.iter().flat_map(|pattern| pattern.captures_iter(bytes));
        let mut ranges: Vec<(usize, usize)> =
            groups.filter_map(|groups| groups.get(1)).map(|found| (found.start(), found.end())).collect();
        let mut start = 0;
        while start < bytes.len() {
            let length = self.longest_secret_at(&bytes[start..]).unwrap_or(0);
            match ranges.last_mut() {
                _ if length == 0 => {}
                Some((first, end)) if (*first..=*end).contains(&start) => *end = (*end).max(start + length),
                _ => ranges.push((start, start + length)),
            }
            start += length.saturating_sub(MAX_OVERLAP_BYTES).max(1);
        }
        ranges.sort_unstable();
        let (mut redacted, mut done) = (Vec::with_capacity(bytes.len()), 0);
        for (start, end) in ranges {
            if start > done || redacted.is_empty() {
                redacted.extend_from_slice(&bytes[done..start]);
                redacted.extend_from_slice(REDACTED.as_bytes());
            }
            done = done.max(end);
        }
        redacted.extend_from_slice(&bytes[done..]);
        String::from_utf8_lossy(&redacted).into_owned()
    }

    /// The length of the longest known secret with which the text starts. Many similar values could make the search
    /// very slow, so it can end early. It then returns a length that covers every secret that could still match.
    fn longest_secret_at(&self, mut text: &[u8]) -> Option<usize> {
        let candidates = self.known.get(text.first_chunk::<MIN_CREDENTIAL_BYTES>()?)?;
        for _ in 0..MAX_COMPARISONS {
            let before = candidates.range::<[u8], _>((Bound::Unbounded, Bound::Included(text))).next_back()?;
            if text.starts_with(before) {
                return Some(before.len());
            }
            // A shorter secret must be a prefix of both.
            text = &text[..before.iter().zip(text).take_while(|(one, other)| one == other).count()];
            if text.len() >= MAX_SHARED_BYTES {
                break;
            }
        }
        Some(text.len())
    }

    /// Redacts the strings in a document.
    pub(super) fn json(&self, value: Value) -> Value {
        match value {
            Value::String(text) => self.text(&text).into(),
            Value::Array(items) => items.into_iter().map(|item| self.json(item)).collect(),
            Value::Object(fields) => fields.into_iter().map(|(name, field)| (name, self.json(field))).collect(),
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_the_program_in_start_errors() {
        let redactor = Redactor::new(Secrets::default()).unwrap();
        for program in ["db --pin 1234", "db \"1234\"", "db 12\n34"] {
            let missing = |program| format!("Error: exec: \"{program}\": executable file not found in $PATH");
            assert_eq!(redactor.text(&missing(program)), missing(REDACTED));
            let stat = format!("exec: \"/{program}\": stat /{program}: no such file or directory");
            assert_eq!(redactor.text(&stat), "exec: \"[redacted]: no such file or directory");
        }
        assert_eq!(redactor.text("exec: \"db 12\nnext line\n"), "exec: \"[redacted]\nnext line\n");
    }

    #[test]
    fn replaces_known_values_in_all_their_forms() {
        let mut secrets = Secrets::default();
        secrets.add_named("s3-secret-key", "hunter\"2-hunter2");
        secrets.add_value("--dsn=overlap-one");
        secrets.add_value("one-overlap");
        secrets.add_value("kube-system");
        secrets.add_value("/bin/busybox");
        secrets.add_public("kube-system");
        let redactor = Redactor::new(secrets).unwrap();
        assert_eq!(redactor.text("hunter\"2-hunter2 é hunter\\\"2-hunter2"), "[redacted] é [redacted]");
        assert_eq!(redactor.text("an overlap-one-overlap."), "an [redacted].");
        assert_eq!(redactor.text("kube-system runs /bin/busybox"), "kube-system runs /bin/busybox");
        for user in ["a", "ab", "abc"] {
            let redacted = redactor.text(&STANDARD_NO_PAD.encode(format!("{user}:hunter\"2-hunter2\n")));
            assert!(redacted.contains(REDACTED) && redacted.len() < 20, "{redacted}");
        }
    }

    #[test]
    fn many_similar_values_stay_within_the_limits() {
        let mut secrets = Secrets::default();
        (8..4000).for_each(|length| secrets.add_value(&"a".repeat(length)));
        assert!(!secrets.is_complete());
        secrets.add_credential("aaaaaaaaAx");
        let redactor = Redactor::new(secrets).unwrap();
        assert_eq!(redactor.text(&format!("x {} y aaaaaaaab", "a".repeat(500_000))), "x [redacted] y [redacted]b");
        let unfinished = "image -----BEGIN PRIVATE KEY-----\nthe next line";
        assert_eq!(redactor.text(unfinished), unfinished);
    }

    #[test]
    fn replaces_text_that_has_the_form_of_a_credential() {
        let redactor = Redactor::new(Secrets::default()).unwrap();
        for line in [
            "via http://ann:p/a@HIDDEN@proxy:3128 failed",
            "GET https://bucket/key?X-Amz-Signature=HIDDEN failed",
            &format!("K10{}::server:HIDDEN", "a".repeat(64)),
            "backup.rk.io/pre-hook of pod shop/db failed: mysql -u root -pHIDDEN",
            "Authorization: Bearer HIDDEN0123456789",
            "eyJhbGciOiJ.HIDDEN.signature",
            "-----BEGIN EC PRIVATE KEY-----\n0123456789HIDDEN0123\nHIDDEN=\n",
            r#"{"password": "a \" HIDDEN"} DB_TOKEN=HIDDEN"#,
            r#"data[a]: Invalid value: "HIDDEN": too long"#,
        ] {
            assert!(!redactor.text(line).contains("HIDDEN"), "{line}");
        }
        let ordinary =
            "secret \"db\" not found; cannot pull docker.io/a@sha256:1 from https://mirror/v2; the token: wrong";
        assert_eq!(redactor.text(ordinary), ordinary);
    }

    #[test]
    fn the_search_among_values_that_almost_match_ends_early() {
        let mut secrets = Secrets::default();
        (8..2000).for_each(|length| secrets.add_value(&format!("{}A", "a".repeat(length))));
        secrets.add_credential("aaaaaa");
        let redactor = Redactor::new(secrets).unwrap();
        assert_eq!(redactor.longest_secret_at(&[b'a'; 3000]), Some(1999));
        assert_eq!(redactor.longest_secret_at(&[b'a'; 50]), Some(50 - MAX_COMPARISONS));
        assert_eq!(redactor.longest_secret_at(&[b'a'; 12]), Some(6));
    }
}

//! Reads `seeds.txt`, which describes its own format. The replay test and xtask both include this file, so that xtask
//! does not depend on the fuzzed crates.

/// An input from which a fuzzer starts.
pub(crate) struct Seed<'a> {
    pub(crate) target: &'a str,
    pub(crate) is_accepted: bool,
    pub(crate) input: Vec<u8>,
}

/// The error is the first invalid line.
pub(crate) fn parse(text: &str) -> Result<Vec<Seed<'_>>, &str> {
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| parse_line(line).ok_or(line)).collect()
}

fn parse_line(line: &str) -> Option<Seed<'_>> {
    let (target, rest) = line.split_once(' ')?;
    let (result, mut rest) = rest.split_once(' ').filter(|(result, _)| matches!(*result, "accept" | "reject"))?;
    let mut input = Vec::new();
    while let Some((literal, escape)) = rest.split_once('\\') {
        input.extend_from_slice(literal.as_bytes());
        let (kind, after) = escape.split_at_checked(1)?;
        let (bytes, after) = match kind {
            "0" => (vec![0], after),
            "n" => (vec![b'\n'], after),
            "r" => (vec![b'\r'], after),
            "\\" => (vec![b'\\'], after),
            "x" => (vec![u8::from_str_radix(after.get(..2)?, 16).ok()?], &after[2..]),
            "{" => after.split_once('}').and_then(|(count, after)| Some((vec![0; count.parse().ok()?], after)))?,
            _ => return None,
        };
        input.extend(bytes);
        rest = after;
    }
    input.extend_from_slice(rest.as_bytes());
    Some(Seed { target, is_accepted: result == "accept", input })
}

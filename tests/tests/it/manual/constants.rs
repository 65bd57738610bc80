//! Compares the manual's limits, ports and dependencies with the code.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

fn read(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ is in the workspace");
    fs::read_to_string(root.join(path)).expect(path)
}

/// The expression of a constant, without digit separators.
fn constant(source: &str, name: &str) -> Option<String> {
    let (_, definition) = source.split_once(&format!("const {name}:"))?;
    Some(definition.split_once(" = ")?.1.split_once(';')?.0.replace('_', ""))
}

/// Puts an integer, a shift or a range into the text.
fn fill(text: &str, expression: &str) -> Option<String> {
    if text.contains("{port}") {
        return Some(text.replace("{port}", &expression.replace("..=", "–")));
    }
    let (base, shift) = expression.split_once(" << ").unwrap_or((expression, "0"));
    let value = base.parse::<u64>().ok()? << shift.parse::<u32>().ok()?;
    let size = if value % (1 << 20) == 0 { format!("{} MiB", value >> 20) } else { format!("{} KiB", value >> 10) };
    let count = if value < 1000 { value.to_string() } else { format!("{},{:03}", value / 1000, value % 1000) };
    Some(text.replace("{bytes}", &size).replace("{}", &count))
}

#[test]
fn limits_and_ports_equal_the_constants() {
    let (mut page, mut wrong) = (String::new(), Vec::new());
    for line in include_str!("constants.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let [file, name, text] = line.splitn(3, " | ").collect::<Vec<_>>()[..] else {
            page = read(line);
            continue;
        };
        match constant(&read(file), name).and_then(|expression| fill(text, &expression)) {
            Some(expected) if page.contains(&expected) => {}
            Some(expected) => wrong.push(format!("{file}: {name} needs the text {expected:?}")),
            None => wrong.push(format!("{file}: cannot evaluate {name}")),
        }
    }
    assert!(wrong.is_empty(), "update the manual, or constants.txt:\n{}", wrong.join("\n"));
}

#[test]
fn ports_with_a_flag_equal_its_default() {
    // Another test compares the configuration reference with the command line.
    let (ports, flags) = (read("docs/reference/ports.md"), read("docs/reference/configuration.md"));
    for flag in ["--https-listen-port", "--wireguard-port", "--service-node-port-range"] {
        let row = flags.lines().find(|line| line.starts_with(&format!("| `{flag}`"))).expect(flag);
        let default = row.split(" | ").nth(2).expect("a column of defaults").trim_matches('`').replace('-', "–");
        assert!(ports.contains(&format!(" {default} (`{flag}`)")) && !default.is_empty(), "{row}");
    }
}

#[test]
fn the_list_of_dependencies_is_complete() {
    let (manifest, page) = (read("Cargo.toml"), read("docs/internals/dependencies.md"));
    let section = |name: &str| {
        let lines = manifest.split_once(&format!("\n[{name}]\n")).expect(name).1.lines();
        lines.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once(" = "))
    };
    let external = section("workspace.dependencies").filter(|(_, source)| !source.contains("path = "));
    let used: BTreeSet<_> = external.chain(section("patch.crates-io")).map(|(name, _)| name).collect();
    let rows = page.lines().take_while(|line| !line.starts_with("## ")).filter_map(|line| line.strip_prefix("| "));
    let listed: BTreeSet<_> = rows.skip(1).flat_map(|row| row.split(" | ").next().unwrap_or(row).split(", ")).collect();
    assert_eq!(used.symmetric_difference(&listed).collect::<Vec<_>>(), [&""; 0], "used or listed, but not both");
}

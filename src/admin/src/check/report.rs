//! What `rk check` prints: lines without colours, as wide as the terminal. Fixes stay whole, for they have commands to copy.

use super::{Finding, Level};
use anyhow::Context;

/// What is fine in one line, then what is not, the worst last: there a reader looks first.
pub(super) fn text(findings: &[Finding], columns: usize) -> String {
    let fine: Vec<_> = findings.iter().filter(|one| one.result == Level::Ok && one.message.is_empty()).collect();
    let mut text = String::new();
    if !fine.is_empty() {
        let names: Vec<_> = fine.iter().map(|one| one.check).collect();
        text.push_str(&format!("{}\n", kubectl::folded(&format!("ok: {}", names.join(", ")), columns, 0)));
    }
    let mut told: Vec<_> = findings.iter().filter(|one| !one.message.is_empty()).collect();
    told.sort_by_key(|one| one.result);
    for one in told {
        let level = match one.result {
            Level::Ok => "note",
            Level::Warning => "warning",
            Level::Error => "error",
        };
        let told = format!("{level}: {}: {}", one.check, one.message);
        text.push_str(&format!("\n{}\n", kubectl::folded(&told, columns, 0)));
        if !one.fix.is_empty() {
            text.push_str(&format!("  fix: {}\n", one.fix));
        }
    }
    if findings.iter().all(|one| one.result != Level::Error) {
        text.push_str("\nThis machine can run rk.\n");
    }
    text
}

#[derive(serde::Serialize)]
struct Report<'a> {
    result: Level,
    checks: &'a [Finding],
}

pub(super) fn json(findings: &[Finding]) -> anyhow::Result<String> {
    let result = findings.iter().map(|one| one.result).max().unwrap_or(Level::Ok);
    let report = Report { result, checks: findings };
    serde_json::to_string_pretty(&report).map(|text| text + "\n").context("write the result")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings() -> Vec<Finding> {
        let of = |check, finding| Finding { check, ..finding };
        vec![
            of("cgroups", Finding::error("no memory controller", "restart")),
            of("kernel", Finding::note("")),
            of("clock", Finding::warning("is slow", "set it")),
            of("hardware", Finding::note("swap is on")),
        ]
    }

    #[test]
    fn the_worst_comes_last_with_its_fix() {
        let expected = "ok: kernel\n\nnote: hardware: swap is on\n\nwarning: clock: is slow\n  fix: set it\n\n\
                        error: cgroups: no memory controller\n  fix: restart\n";
        assert_eq!(text(&findings(), 80), expected);
        assert!(text(&findings()[1..], 80).ends_with("\nThis machine can run rk.\n"));
    }

    #[test]
    fn a_narrow_terminal_breaks_no_words_and_no_commands() {
        let warning = Finding::warning("the clock is slow", "`timedatectl set-ntp true` sets it");
        let expected = "\nwarning: clock: the\nclock is slow\n  fix: `timedatectl set-ntp true` sets it\n";
        assert!(text(&[Finding { check: "clock", ..warning }], 20).starts_with(expected));
    }

    #[test]
    fn programs_get_every_check_and_the_worst_result() {
        let value: serde_json::Value = serde_json::from_str(&json(&findings()).unwrap()).unwrap();
        assert_eq!(value["result"], "error");
        assert_eq!(value["checks"][1], serde_json::json!({"check": "kernel", "result": "ok"}));
        assert_eq!(value["checks"][2]["fix"], "set it");
    }
}

//! Formats the output of `rk check`. Lines wrap at the terminal width, except fixes, which contain commands to copy.

use super::{Finding, Level};
use anyhow::Context;

/// Passed checks on one line, then the findings with the most severe last.
pub(super) fn text(findings: &[Finding], columns: usize) -> String {
    let fine: Vec<_> = findings.iter().filter(|one| one.result == Level::Ok && one.message.is_empty()).collect();
    let mut text = String::new();
    if !fine.is_empty() {
        let names: Vec<_> = fine.iter().map(|one| one.title()).collect();
        text.push_str(&format!("{}\n", kubectl::wrap_text(&format!("ok: {}", names.join(", ")), columns, 0)));
    }
    let mut lines: Vec<_> = findings.iter().filter(|one| !one.message.is_empty()).collect();
    lines.sort_by_key(|one| one.result);
    for one in lines {
        let level = match one.result {
            Level::Ok => "note",
            Level::Warning => "warning",
            Level::Error => "error",
        };
        let lines = format!("{level}: {}: {}", one.title(), one.message);
        text.push_str(&format!("\n{}\n", kubectl::wrap_text(&lines, columns, 0)));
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
    serde_json::to_string_pretty(&report).map(|text| text + "\n").context("cannot write the result")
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
    fn prints_the_most_severe_finding_last() {
        let expected = "ok: kernel\n\nnote: hardware: swap is on\n\nwarning: clock: is slow\n  fix: set it\n\n\
                        error: cgroups: no memory controller\n  fix: restart\n";
        assert_eq!(text(&findings(), 80), expected);
        assert!(text(&findings()[1..], 80).ends_with("\nThis machine can run rk.\n"));
    }

    #[test]
    fn wrapping_keeps_words_and_commands_whole() {
        let warning = Finding::warning("the clock is slow", "`timedatectl set-ntp true` sets it");
        let expected = "\nwarning: clock: the\nclock is slow\n  fix: `timedatectl set-ntp true` sets it\n";
        assert!(text(&[Finding { check: "clock", ..warning }], 20).starts_with(expected));
    }

    #[test]
    fn json_has_every_check_and_the_worst_result() {
        let value: serde_json::Value = serde_json::from_str(&json(&findings()).unwrap()).unwrap();
        assert_eq!(value["result"], "error");
        assert_eq!(value["checks"][1], serde_json::json!({"check": "kernel", "result": "ok"}));
        assert_eq!(value["checks"][2]["fix"], "set it");
    }
}

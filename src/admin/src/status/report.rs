//! The results of the checks, and their text and JSON formats.

use crate::requests::Fetched;
use host::terminal;
use serde::Serialize;
use serde_json::Value;
use std::fmt::Display;

/// Further findings are only counted.
const MAX_FINDINGS: usize = 12;
/// Further reasons why one check is incomplete are only counted.
const MAX_REASONS: usize = 3;

/// A problem that needs attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) what: String,
    /// The suggested next step.
    pub(super) next: String,
}

impl Finding {
    pub(super) fn new(what: String, next: String) -> Self {
        Self { what, next }
    }
}

/// What one check has found, and what it could not examine.
#[derive(Debug, Default)]
pub(super) struct Check {
    name: &'static str,
    /// A line for the summary.
    pub(super) summary: Option<String>,
    pub(super) findings: Vec<Finding>,
    /// Why the check is incomplete.
    pub(super) gaps: Vec<String>,
    /// The records behind the summary, for the JSON format.
    pub(super) details: Vec<Value>,
}

impl Check {
    pub(super) fn new(name: &'static str) -> Self {
        Self { name, ..Self::default() }
    }

    pub(super) fn of(name: &'static str, findings: Fetched<Vec<Finding>>) -> Self {
        let mut check = Self::new(name);
        check.findings = check.read(findings).unwrap_or_default();
        check
    }

    /// Returns the data, or records why it is missing.
    pub(super) fn read<T>(&mut self, data: Result<T, impl Display>) -> Option<T> {
        data.map_err(|reason| self.gaps.push(reason.to_string())).ok()
    }

    fn outcome(&self) -> Outcome {
        let result = match (self.findings.is_empty(), self.gaps.is_empty()) {
            (false, _) => CheckResult::Problem,
            (true, false) => CheckResult::NotChecked,
            (true, true) => CheckResult::Ok,
        };
        let mut reasons = self.gaps.clone();
        reasons.dedup();
        let more = reasons.len().saturating_sub(MAX_REASONS);
        reasons.truncate(MAX_REASONS);
        reasons.extend((more > 0).then(|| format!("and {more} more")));
        let reason = (!reasons.is_empty()).then(|| reasons.join("; "));
        Outcome { check: self.name, result, reason, details: self.details.clone() }
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Report {
    /// Whether all checks are complete and found no problem.
    pub(super) well: bool,
    /// `cluster`, `agent` or `witness`.
    scope: &'static str,
    findings: Vec<Finding>,
    facts: Vec<SummaryLine>,
    checks: Vec<Outcome>,
}

/// One line of the summary.
#[derive(Debug, Serialize)]
struct SummaryLine {
    subject: &'static str,
    state: String,
}

#[derive(Debug, Serialize)]
struct Outcome {
    check: &'static str,
    result: CheckResult,
    /// Why the check is incomplete. A check with a problem can be incomplete too.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    details: Vec<Value>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum CheckResult {
    Ok,
    Problem,
    NotChecked,
}

const CLUSTER: &str = "cluster";

/// Such as `1 restart` or `2 restarts`.
pub(super) fn count(number: impl Display, noun: &str) -> String {
    let number = number.to_string();
    format!("{number} {noun}{}", if number == "1" { "" } else { "s" })
}

impl Report {
    /// `role` is set if only this machine was checked.
    pub(super) fn new(role: Option<&'static str>, checks: Vec<Check>) -> Self {
        let outcomes: Vec<Outcome> = checks.iter().map(Check::outcome).collect();
        let summary = |check: &Check| Some(SummaryLine { subject: check.name, state: check.summary.clone()? });
        Self {
            well: outcomes.iter().all(|outcome| outcome.result == CheckResult::Ok),
            scope: role.unwrap_or(CLUSTER),
            facts: checks.iter().filter_map(summary).collect(),
            findings: checks.into_iter().flat_map(|check| check.findings).collect(),
            checks: outcomes,
        }
    }

    /// The incomplete checks, grouped by their reason.
    fn incomplete(&self) -> Vec<(&str, Vec<&str>)> {
        let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
        for Outcome { check, reason, .. } in &self.checks {
            let Some(reason) = reason.as_deref() else { continue };
            match groups.iter_mut().find(|(known, _)| *known == reason) {
                Some((_, checks)) => checks.push(*check),
                None => groups.push((reason, vec![*check])),
            }
        }
        groups
    }

    /// Formats the report for a terminal of this width. Commands are not wrapped, so that they can be copied.
    pub(crate) fn text(&self, columns: usize) -> String {
        let indented = |line: &str| kubectl::wrap_text(line, columns.saturating_sub(2), 2);
        let place = if self.scope == CLUSTER { String::new() } else { format!(" on this {}", self.scope) };
        let mut text = match self.findings.len() {
            0 if self.well => format!("No problems found{place}.\n\n"),
            0 => "Health is unknown, because some checks could not be completed.\n\n".to_owned(),
            number => format!("{} found{place}:\n\n", count(number, "problem")),
        };
        for Finding { what, next } in self.findings.iter().take(MAX_FINDINGS) {
            text.push_str(&format!("{}\n    > {}\n", indented(what), terminal::sanitize_line(next)));
        }
        if self.findings.len() > MAX_FINDINGS {
            text.push_str(&format!("  and {} more: rk status -o json\n", self.findings.len() - MAX_FINDINGS));
        }
        text.push_str(if self.findings.is_empty() { "" } else { "\n" });
        let line = |(reason, checks): (&str, Vec<&str>)| indented(&format!("{}: {reason}", checks.join(", "))) + "\n";
        let incomplete: String = self.incomplete().into_iter().map(line).collect();
        if !incomplete.is_empty() {
            text.push_str(&format!("Not checked:\n{incomplete}\n"));
        }
        let passed = self.checks.iter().filter(|outcome| outcome.result == CheckResult::Ok);
        let passed = passed.map(|outcome| outcome.check).collect::<Vec<_>>().join(", ");
        let mut lines: Vec<(&str, &str)> = self.facts.iter().map(|fact| (fact.subject, fact.state.as_str())).collect();
        lines.extend((!passed.is_empty()).then_some(("passed", passed.as_str())));
        lines.extend((self.scope != CLUSTER).then_some(("cluster", "to check it, run rk status on a server")));
        let width = lines.iter().map(|(subject, _)| subject.len()).max().unwrap_or(0);
        for (subject, state) in lines {
            let state = kubectl::wrap_text(state, columns.saturating_sub(width + 2), width + 2);
            text.push_str(&format!("{subject:<width$}  {}\n", state.trim_start()));
        }
        terminal::sanitize_lines(&text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::Failure;
    use serde_json::json;

    fn passed(name: &'static str, summary: &str) -> Check {
        Check { summary: Some(summary.to_owned()), ..Check::new(name) }
    }

    #[test]
    fn healthy_cluster_has_a_short_report() {
        let report = Report::new(None, vec![passed("nodes", "1 of 1 ready"), Check::new("webhooks")]);
        assert!(report.well);
        assert_eq!(report.text(80), "No problems found.\n\nnodes   1 of 1 ready\npassed  nodes, webhooks\n");
        assert!(
            Report::new(Some("agent"), vec![Check::new("disk")])
                .text(80)
                .starts_with("No problems found on this agent.")
        );
    }

    #[test]
    fn an_incomplete_check_is_not_healthy() {
        let late = |name| Check::of(name, Err(Failure::new("no response within 10s")));
        let report = Report::new(None, vec![late("servers"), passed("nodes", "1 of 1 ready"), late("store")]);
        assert!(!report.well);
        let expected = "Health is unknown, because some checks could not be completed.\n\n\
            Not checked:\n  servers, store: no response within 10s\n\nnodes   1 of 1 ready\npassed  nodes\n";
        assert_eq!(report.text(80), expected);
        let first = json!({"check": "servers", "result": "not-checked", "reason": "no response within 10s"});
        assert_eq!(serde_json::to_value(&report).unwrap()["checks"][0], first);
    }

    #[test]
    fn a_problem_does_not_hide_that_its_check_is_incomplete() {
        let mut check = Check::of("volumes", Ok(vec![Finding::new("\u{1b}[2Jfull\nagain".into(), "free\nit".into())]));
        check.gaps = (1..=5).map(|node| format!("node {node}")).collect();
        let expected = "1 problem found:\n\n  \u{fffd}[2Jfull\n  again\n    > free\u{fffd}it\n\n\
            Not checked:\n  volumes: node 1; node 2; node 3; and 2 more\n\n";
        assert_eq!(Report::new(None, vec![check]).text(80), expected);
    }

    #[test]
    fn long_summary_lines_wrap_with_indent() {
        let report = Report::new(None, vec![passed("memory", "pods 20 MiB (shop/report 20 MiB); 19 GiB free")]);
        let text = "memory  pods 20 MiB\n        (shop/report 20\n        MiB); 19 GiB\n        free\n";
        assert!(report.text(24).contains(text), "{}", report.text(24));
    }

    #[test]
    fn counts_use_the_plural() {
        assert_eq!([count(1, "restart"), count(2, "restart")], ["1 restart", "2 restarts"]);
    }
}

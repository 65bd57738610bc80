//! Checks a worker's metrics before they become part of the node's. A compromised worker must neither report the series
//! of another component nor make the whole response unparsable.

use crate::Kind;

const MAX_LABELS: usize = 16;

/// Whether `text` is in the Prometheus text format, as `exposition` writes it, and has only the metrics of this kind.
pub(crate) fn are_valid(kind: Kind, text: &str) -> bool {
    let prefix = match kind {
        Kind::Proxy => "rk_ingress_",
        Kind::Dns => "coredns_",
        Kind::Announcer => return text.is_empty(),
    };
    text.split_inclusive('\n').all(|line| line.strip_suffix('\n').and_then(|line| check_line(line, prefix)).is_some())
}

fn check_line<'a>(line: &'a str, prefix: &str) -> Option<()> {
    let after_metric = |text: &'a str| after_name(text).filter(|_| text.starts_with(prefix));
    let is_valid = if let Some(header) = line.strip_prefix("# ") {
        match header.split_once(' ')? {
            ("HELP", help) => !after_metric(help)?.strip_prefix(' ')?.contains(|c: char| c == '\\' || c.is_control()),
            ("TYPE", kind) => matches!(after_metric(kind)?, " counter" | " gauge" | " histogram"),
            _ => false,
        }
    } else {
        let rest = after_metric(line)?;
        let value = rest.strip_prefix('{').map_or(Some(rest), after_labels)?;
        value.strip_prefix(' ')?.parse::<f64>().is_ok_and(f64::is_finite)
    };
    is_valid.then_some(())
}

/// Names that start with `_` are excluded, because the label `__name__` would rename the series.
fn after_name(text: &str) -> Option<&str> {
    let rest = text.strip_prefix(|c: char| c.is_ascii_alphabetic())?;
    Some(rest.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_'))
}

/// Skips `name="value",…}`. Prometheus rejects the whole response if a sample repeats a label name.
fn after_labels(mut text: &str) -> Option<&str> {
    let mut names = Vec::new();
    loop {
        if let Some(rest) = text.strip_prefix('}') {
            return Some(rest);
        }
        let (name, value) = text.split_once("=\"")?;
        if !after_name(name)?.is_empty() || names.contains(&name) || names.len() == MAX_LABELS {
            return None;
        }
        names.push(name);
        text = value.trim_start_matches(|c| c != '"' && c != '\\');
        while let Some(escaped) = text.strip_prefix('\\') {
            text = escaped.strip_prefix(['\\', '"', 'n'])?.trim_start_matches(|c| c != '"' && c != '\\');
        }
        text = text.strip_prefix('"')?;
        text = if text.starts_with('}') { text } else { text.strip_prefix(',')? };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_well_formed_metrics_of_the_workers_kind() {
        let valid = "# HELP rk_ingress_a Some text.\n# TYPE rk_ingress_a counter\nrk_ingress_a 1\n\
            rk_ingress_a{b=\"\",c=\"é} \\\"\\\\\\n\"} 0.5\n";
        assert!(are_valid(Kind::Proxy, valid) && are_valid(Kind::Announcer, ""));
        assert!(!are_valid(Kind::Dns, valid) && !are_valid(Kind::Announcer, valid));
        for invalid in [
            "kubelet_running_pods 0\n",
            "# TYPE kubelet_running_pods gauge\n",
            "# HELP kubelet_running_pods Text.\n",
            "# TYPE rk_ingress_a other\n",
            "# EOF\n",
            "rk_ingress_a 1",
            "rk_ingress_a one\n",
            "rk_ingress_a 1 1700000000\n",
            "rk_ingress_a{__name__=\"up\"} 1\n",
            "rk_ingress_a{b=\"\n\"} 1\n",
            "rk_ingress_a{b=\"\\x\"} 1\n",
            "rk_ingress_a{b=\"\"c=\"\"} 1\n",
            "rk_ingress_a{b=\"\",b=\"\"} 1\n",
        ] {
            assert!(!are_valid(Kind::Proxy, &format!("{valid}{invalid}")), "{invalid:?}");
        }
    }
}

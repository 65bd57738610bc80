//! Checks the requirements of replicated volumes. They are optional, so no finding is an error.

use node::ReplicationSupport;

use super::{Finding, Level};

pub(super) fn run() -> Vec<Finding> {
    // The caller's thread may already run a runtime.
    let checked = std::thread::spawn(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        Some(runtime.block_on(ReplicationSupport::check()))
    });

    match checked.join() {
        Ok(Some(support)) => evaluate(&support),
        _ => vec![Finding::note("not checked, because rk cannot start the check")],
    }
}

fn evaluate(support: &ReplicationSupport) -> Vec<Finding> {
    let findings = support.unmet.iter().map(|unmet| {
        if support.is_wanted {
            Finding::warning(&unmet.problem, &unmet.fix)
        } else {
            Finding::new(Level::Ok, format!("{} (only replicated volumes need this)", unmet.problem), &unmet.fix)
        }
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use node::UnmetRequirement;

    use super::*;

    #[test]
    fn warns_only_on_a_host_with_drbdsetup() {
        for (is_wanted, level) in [(false, Level::Ok), (true, Level::Warning)] {
            let unmet = vec![UnmetRequirement { problem: "no module".into(), fix: "install it".into() }];

            assert_eq!(evaluate(&ReplicationSupport { is_wanted, unmet })[0].result, level);
        }
    }
}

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

    let slow_writes = (support.is_wanted && support.has_slow_writes).then(|| {
        Finding::warning(
            "this kernel flushes the disk for every 4 KiB that is written to a replica, which is very slow",
            "boot Linux 6.0 or later, such as Ubuntu's HWE kernel",
        )
    });

    findings.chain(slow_writes).collect()
}

#[cfg(test)]
mod tests {
    use node::UnmetRequirement;

    use super::*;

    #[test]
    fn warns_only_on_a_host_with_drbdsetup() {
        for (is_wanted, level) in [(false, Level::Ok), (true, Level::Warning)] {
            let unmet = vec![UnmetRequirement { problem: "no module".into(), fix: "install it".into() }];

            assert_eq!(evaluate(&ReplicationSupport { is_wanted, unmet, has_slow_writes: false })[0].result, level);

            let old_kernel = ReplicationSupport { is_wanted, unmet: Vec::new(), has_slow_writes: true };
            assert_eq!(evaluate(&old_kernel).len(), usize::from(is_wanted));
        }
    }
}

//! Loads the files that `--admission-control-config-file` and `--scheduler-config` name.

use crate::cli::component_files::ComponentFileArgs;
use anyhow::Context;
use apiserver::PodSecurityConfiguration;
use scheduler::ScoringStrategy;
use std::path::Path;

#[derive(Debug, Default)]
pub(crate) struct ComponentFiles {
    pub(crate) pod_security: PodSecurityConfiguration,
    pub(crate) scoring_strategy: Option<ScoringStrategy>,
}

pub(super) fn resolve(args: &ComponentFileArgs) -> anyhow::Result<ComponentFiles> {
    let mut files = ComponentFiles::default();
    if let Some(path) = &args.admission_control_config_file {
        files.pod_security =
            pod_security(path).with_context(|| format!("--admission-control-config-file {}", path.display()))?;
    }
    if let Some(path) = &args.scheduler_config {
        files.scoring_strategy =
            scoring_strategy(path).with_context(|| format!("--scheduler-config {}", path.display()))?;
    }

    Ok(files)
}

fn pod_security(path: &Path) -> anyhow::Result<PodSecurityConfiguration> {
    let read_relative = |other: &Path| {
        let other = path.parent().unwrap_or(path).join(other);
        super::text(&other).map_err(|error| format!("cannot read {}: {error:#}", other.display()))
    };

    PodSecurityConfiguration::parse(&super::text(path)?, &read_relative).map_err(anyhow::Error::msg)
}

fn scoring_strategy(path: &Path) -> anyhow::Result<Option<ScoringStrategy>> {
    ScoringStrategy::from_configuration(&super::text(path)?).map_err(anyhow::Error::msg)
}

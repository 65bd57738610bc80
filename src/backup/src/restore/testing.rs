//! Reads what a restore would write, for tests without a cluster.

use super::RestoreOptions;
use super::selection::{find_volume, select};
use super::source::{Backups, LATEST, Objects};
use crate::repository::Repository;
use anyhow::Context;
use std::io::Read;

/// The contents of all files that `rk backup restore latest --volume NAMESPACE/PVC` selects.
pub(crate) fn latest_data(repository: &Repository, claim: &str) -> anyhow::Result<String> {
    let backups = Backups::new(repository.clone(), LATEST, None)?;
    let newest = backups.newest()?;
    let selection = find_volume(&backups, &newest, claim, &mut Objects::default())?;
    let copy = selection.claims.iter().find_map(|claim| claim.data.as_ref()).context("no PVC has data")?;
    let mut data = String::new();
    for file in newest.files(copy)? {
        repository.reader(&file?.1).read_to_string(&mut data)?;
    }
    Ok(data)
}

/// The PVCs that get data from `rk backup restore latest --namespace NAMESPACE`, and the problems that it reports.
pub(crate) fn latest_namespace(repository: &Repository, namespace: &str) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let backups = Backups::new(repository.clone(), LATEST, None)?;
    let options = RestoreOptions { namespaces: vec![namespace.to_owned()], ..RestoreOptions::default() };
    let selection = select(&backups, &backups.newest()?, &options)?.pop().context("nothing is selected")?;
    let with_data = selection.claims.iter().filter(|claim| claim.data.is_some());
    Ok((with_data.map(ToString::to_string).collect(), selection.problems))
}

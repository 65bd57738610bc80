//! `POST /rk/v1/snapshots`, through which `rk snapshot save` requests a snapshot from the running server.
//! Administrators only.

use super::snapshotter::{SavedSnapshot, Snapshotter};
use anyhow::{Context, ensure};
use bytes::Bytes;
use http::{Request, StatusCode, header};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub const PATH: &str = "/rk/v1/snapshots";
/// The superuser group.
const ADMINISTRATORS: &str = "system:masters";
/// Enough for a large datastore on a slow SD card.
const SAVE_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Debug, Serialize, Deserialize)]
struct SaveRequest {
    base: String,
    /// An absolute path on the server. Defaults to its snapshot directory.
    dir: Option<PathBuf>,
}

/// Why a snapshot was not taken.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    #[error("a snapshot contains every Secret: only members of {ADMINISTRATORS} may take one")]
    NotAdministrator,
    #[error("the snapshot request is malformed")]
    Malformed(#[source] serde_json::Error),
    #[error("{0:#}")]
    Failed(anyhow::Error),
}

impl SaveError {
    pub fn status(&self) -> StatusCode {
        match self {
            Self::NotAdministrator => StatusCode::FORBIDDEN,
            Self::Malformed(_) => StatusCode::BAD_REQUEST,
            Self::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

/// Handles a snapshot request on the server.
pub async fn handle(snapshots: &Snapshotter, groups: &[String], body: &[u8]) -> Result<String, SaveError> {
    if !groups.iter().any(|group| group == ADMINISTRATORS) {
        return Err(SaveError::NotAdministrator);
    }
    let SaveRequest { base, dir } = serde_json::from_slice(body).map_err(SaveError::Malformed)?;
    let saved = snapshots.save(&base, dir.as_deref()).await.map_err(SaveError::Failed)?;
    tracing::info!(path = %saved.path.display(), revision = saved.revision, "saved an on-demand snapshot");
    serde_json::to_string(&saved).map_err(|error| SaveError::Failed(error.into()))
}

/// Requests a snapshot in `dir` from the running server, and returns its path.
pub(crate) async fn save_in(kubeconfig: &Path, dir: &Path) -> anyhow::Result<PathBuf> {
    Ok(request_snapshot(kubeconfig, "backup", Some(dir.to_owned())).await?.path)
}

/// Requests a snapshot from the running server.
pub(super) async fn request_snapshot(
    kubeconfig: &Path,
    base: &str,
    dir: Option<PathBuf>,
) -> anyhow::Result<SavedSnapshot> {
    let config = membership::kubeconfig::load(kubeconfig)?;
    let https = config.https_client()?.with_timeout(SAVE_TIMEOUT);
    let server = config.server;
    let body = serde_json::to_vec(&SaveRequest { base: base.to_owned(), dir })?;
    let request = Request::post(PATH).header(header::CONTENT_TYPE, "application/json").body(Bytes::from(body))?;
    let response =
        https.send(request).await.with_context(|| format!("cannot request a snapshot from the server at {server}"))?;
    let saved: SavedSnapshot = serde_json::from_slice(&response).context("cannot parse the server's response")?;
    ensure!(
        saved.path.exists(),
        "the server at {server} saved the snapshot {} on another machine: check the kubeconfig {}",
        saved.path.display(),
        kubeconfig.display()
    );
    Ok(saved)
}

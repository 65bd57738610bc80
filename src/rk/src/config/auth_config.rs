//! External authentication and authorization: builds the API server's configuration from flags and files.
//!
//! Everything is validated before the server starts. The two configuration files are reloaded when they change, and an
//! invalid file leaves the previous configuration in effect.

mod flags;

use crate::cli::authentication::AuthenticationArgs;
use crate::{config, manifests};
use anyhow::Context;
use apiserver::ApiServer;
use apiserver::external_auth::{
    Algorithm, AuthenticationConfiguration, AuthorizationConfiguration, ExternalAuthConfig, ExternalAuthError,
};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The settings from flags, and the paths of the configuration files.
#[derive(Debug, Clone, Default)]
pub(crate) struct AuthSettings {
    flags: ExternalAuthConfig,
    authentication: Option<PathBuf>,
    authorization: Option<PathBuf>,
    is_configured: bool,
}

impl AuthSettings {
    pub(crate) fn resolve(args: AuthenticationArgs) -> anyhow::Result<Self> {
        let settings = flags::resolve(args)?;
        settings.with_file_context(settings.read()?.check())?;
        Ok(settings)
    }

    /// Adds the file names to field errors. Other errors already name their source.
    fn with_file_context(&self, outcome: Result<(), ExternalAuthError>) -> anyhow::Result<()> {
        let files: Vec<_> = self.files().map(|path| path.display().to_string()).collect();
        match outcome {
            Err(error @ ExternalAuthError::Fields(_)) if !files.is_empty() => Err(error).context(files.join(", ")),
            outcome => Ok(outcome?),
        }
    }

    fn files(&self) -> impl Iterator<Item = &Path> {
        self.authentication.iter().chain(&self.authorization).map(PathBuf::as_path)
    }

    fn read(&self) -> anyhow::Result<ExternalAuthConfig> {
        let mut sign_in = self.flags.clone();
        if let Some(path) = &self.authentication {
            let anonymous = sign_in.authentication.anonymous.take();
            sign_in.authentication =
                read(path, AuthenticationConfiguration::read).context("--authentication-config")?;
            // Setting both the flag and the field is rejected at startup, but a reload may add the field.
            sign_in.authentication.anonymous = sign_in.authentication.anonymous.or(anonymous);
            sign_in.algorithms = Algorithm::ALL.to_vec();
        }
        if let Some(path) = &self.authorization {
            let document = read(path, AuthorizationConfiguration::read).context("--authorization-config")?;
            sign_in.authorization = Some(document);
        }
        Ok(sign_in)
    }
}

fn read<T, E>(path: &Path, parse: impl Fn(&str) -> Result<T, E>) -> anyhow::Result<T>
where
    E: std::error::Error + Send + Sync + 'static,
{
    let place = || path.display().to_string();
    let text = config::text(path).with_context(place)?;
    parse(&text).with_context(place)
}

/// Applies the configuration to the API server and reloads it on changes for the life of the process.
pub(crate) fn start(settings: &AuthSettings, api: &ApiServer) -> anyhow::Result<()> {
    if !settings.is_configured {
        return Ok(());
    }
    // Watch before reading, so that no change is missed.
    let changes = settings.files().next().is_some().then(|| watch(settings)).transpose()?;
    let contents = contents(settings);
    settings.with_file_context(api.configure_external_auth(&settings.read()?))?;
    if let Some(changes) = changes {
        tokio::spawn(reload_on_change(settings.clone(), api.clone(), changes, contents));
    }
    Ok(())
}

type Changes = manifests::Events;

/// Watches the parent directories, because files and symlinks are usually replaced and not rewritten.
fn watch(settings: &AuthSettings) -> anyhow::Result<Changes> {
    let inotify = Inotify::init(InitFlags::IN_CLOEXEC).context("cannot start inotify")?;
    let directories: BTreeSet<_> = settings.files().filter_map(Path::parent).collect();
    for directory in directories {
        let what = AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVED_TO;
        inotify.add_watch(directory, what).with_context(|| format!("cannot watch {}", directory.display()))?;
    }
    Ok(manifests::events(Arc::new(inotify)))
}

fn contents(settings: &AuthSettings) -> Vec<Option<Vec<u8>>> {
    settings.files().map(|path| std::fs::read(path).ok()).collect()
}

async fn reload_on_change(
    settings: AuthSettings,
    api: ApiServer,
    mut changes: Changes,
    mut known: Vec<Option<Vec<u8>>>,
) {
    while changes.recv().await.is_some() {
        let current = contents(&settings);
        if current == known {
            continue;
        }
        known = current;
        let taken =
            settings.read().and_then(|sign_in| settings.with_file_context(api.configure_external_auth(&sign_in)));
        match taken {
            Ok(()) => tracing::info!("reloaded the authentication and authorization configuration"),
            Err(error) => {
                let error = format!("{error:#}");
                tracing::error!(%error, "the changed authentication or authorization configuration is invalid; keeping the \
                     previous one");
            }
        }
    }
}

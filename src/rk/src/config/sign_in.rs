//! Who else may say who somebody is, and what he may do: from flags and files to [`apiserver::sign_in::SignIn`]. Everything is
//! looked at before the server starts; the two configuration files are read again when they change, and one that does not
//! do leaves all as it was.

mod flags;

use crate::cli::sign_in::SignInArgs;
use crate::{config, manifests};
use anyhow::Context;
use apiserver::ApiServer;
use apiserver::sign_in::{Algorithm, AuthenticationConfiguration, AuthorizationConfiguration, SignIn, SignInError};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// What flags say, and the files that say the rest.
#[derive(Debug, Clone, Default)]
pub(crate) struct Settings {
    flags: SignIn,
    authentication: Option<PathBuf>,
    authorization: Option<PathBuf>,
    /// Whether anything is said at all.
    any: bool,
}

impl Settings {
    pub(crate) fn resolve(args: SignInArgs) -> anyhow::Result<Self> {
        let settings = flags::resolve(args)?;
        settings.placed(settings.read()?.check())?;
        Ok(settings)
    }

    /// Puts before a field's fault where the field is. Others say it by themselves.
    fn placed(&self, outcome: Result<(), SignInError>) -> anyhow::Result<()> {
        let files: Vec<_> = self.files().map(|path| path.display().to_string()).collect();
        match outcome {
            Err(error @ SignInError::Fields(_)) if !files.is_empty() => Err(error).context(files.join(", ")),
            outcome => Ok(outcome?),
        }
    }

    fn files(&self) -> impl Iterator<Item = &Path> {
        self.authentication.iter().chain(&self.authorization).map(PathBuf::as_path)
    }

    fn read(&self) -> anyhow::Result<SignIn> {
        let mut sign_in = self.flags.clone();
        if let Some(path) = &self.authentication {
            let anonymous = sign_in.authentication.anonymous.take();
            sign_in.authentication =
                read(path, AuthenticationConfiguration::read).context("--authentication-config")?;
            // The flag and the field together are refused at the start; the field may come later.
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

/// Hands all to the API server, and what changes later as well, for as long as the process lives.
pub(crate) fn start(settings: &Settings, api: &ApiServer) -> anyhow::Result<()> {
    if !settings.any {
        return Ok(());
    }
    // Watched before it is read: no change is missed.
    let changes = settings.files().next().is_some().then(|| watch(settings)).transpose()?;
    let contents = contents(settings);
    settings.placed(api.sign_in(&settings.read()?))?;
    if let Some(changes) = changes {
        tokio::spawn(follow(settings.clone(), api.clone(), changes, contents));
    }
    Ok(())
}

type Changes = manifests::Events;

/// Folders, since files are replaced rather than written, and links to them turned.
fn watch(settings: &Settings) -> anyhow::Result<Changes> {
    let inotify = Inotify::init(InitFlags::IN_CLOEXEC).context("start inotify")?;
    let folders: BTreeSet<_> = settings.files().filter_map(Path::parent).collect();
    for folder in folders {
        let what = AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVED_TO;
        inotify.add_watch(folder, what).with_context(|| format!("watch {}", folder.display()))?;
    }
    Ok(manifests::events(Arc::new(inotify)))
}

fn contents(settings: &Settings) -> Vec<Option<Vec<u8>>> {
    settings.files().map(|path| std::fs::read(path).ok()).collect()
}

async fn follow(settings: Settings, api: ApiServer, mut changes: Changes, mut known: Vec<Option<Vec<u8>>>) {
    while changes.recv().await.is_some() {
        let current = contents(&settings);
        if current == known {
            continue;
        }
        known = current;
        let taken = settings.read().and_then(|sign_in| settings.placed(api.sign_in(&sign_in)));
        match taken {
            Ok(()) => tracing::info!("the changed configuration of sign-in holds from now on"),
            Err(error) => {
                let error = format!("{error:#}");
                tracing::error!(%error, "the changed configuration of sign-in does not do: the former one still holds");
            }
        }
    }
}

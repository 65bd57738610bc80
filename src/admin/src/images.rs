//! `rk images`: import, list, remove and pull. The command uses the admin socket if rk is running, and otherwise opens
//! the image store itself.
//!
//! Only one process may open the store, because opening it cleans up unfinished work. A server binds its socket and
//! then calls [`lock_store`]. A command takes the lock and then looks for the socket. So either the command finds the
//! server, or the server waits for the command.

#[doc(hidden)]
pub mod all_nodes;
mod progress_bar;

pub(crate) use runtime::images::decimal_size as human_size;

use crate::admin_socket::AdminClient;
use anyhow::Context;
use futures::FutureExt as _;
use host::registries;
use host::terminal::format_table;
use progress_bar::{ByteCounter, show_during};
use runtime::images::{ImageUse, RegistriesConfig, Requester, open_archive};
use runtime::{Auth, ImageError, ImageRecord, ImageRef, Images, Runtime, RuntimeConfig};
use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use tokio::io::{AsyncRead, BufReader};
use tokio_util::io::SyncIoBridge;

/// The location of the image store. Each field holds the flag with the same name.
#[derive(Debug)]
pub struct StoreOptions {
    pub data_dir: PathBuf,
    pub state_dir: PathBuf,
    pub cgroup_root: String,
    pub registries: PathBuf,
}

/// Where a node keeps images and writable layers.
pub fn store_path(data_dir: &Path) -> PathBuf {
    data_dir.join("agent/containers")
}

/// Takes the exclusive lock on the image store. Dropping the file releases it.
pub async fn lock_store(data_dir: &Path) -> anyhow::Result<File> {
    let path = data_dir.join("agent/images.lock");
    let place = path.display().to_string();
    let locked = tokio::task::spawn_blocking(move || {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        let file = File::options().create(true).append(true).open(&path)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                tracing::info!("waiting for another process that has the image store open");
                file.lock()?;
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
        Ok(file)
    });
    locked.await.context("the image store lock task failed")?.with_context(|| format!("cannot lock {place}"))
}

/// Imports the images in an archive. `-` is standard input.
pub async fn import_archive(store: &StoreOptions, file: PathBuf) -> anyhow::Result<()> {
    let access = open_as_root(store).await?;
    for record in access.import(file).await? {
        let lines = if record.names.is_empty() { std::slice::from_ref(&record.id) } else { &record.names[..] };
        lines.iter().for_each(|name| println!("{name}"));
    }
    Ok(())
}

/// Lists the images on this node.
pub async fn list(store: &StoreOptions) -> anyhow::Result<()> {
    let access = open_as_root(store).await?;
    let records = match access {
        StoreAccess::Running(rk) => rk.images().await?,
        StoreAccess::Direct(runtime, _) => runtime.images().list_without_config(),
    };
    print!("{}", table(&records));
    Ok(())
}

/// Removes images by name or ID.
pub async fn remove(store: &StoreOptions, force: bool, names: Vec<String>) -> anyhow::Result<()> {
    let access = open_as_root(store).await?;
    let mut access = Some(access);
    for name in names {
        let users = match access.take() {
            Some(StoreAccess::Direct(runtime, turn)) => {
                let users = runtime.remove_image(&name, force)?;
                access = Some(StoreAccess::Direct(runtime, turn));
                users
            }
            Some(StoreAccess::Running(rk)) => rk.remove(&name, force).await?,
            None => {
                let rk = AdminClient::connect(&store.state_dir)
                    .await?
                    .context("rk stopped while the command was running")?;
                rk.remove(&name, force).await?
            }
        };
        match users.is_empty() {
            true => println!("removed {name}"),
            false => println!("removed {name}; its layers remain in use by {}", users.join(", ")),
        }
    }
    Ok(())
}

/// Pulls an image. `creds` is `user:password`.
pub async fn pull(store: &StoreOptions, image: String, creds: Option<String>) -> anyhow::Result<()> {
    let access = open_as_root(store).await?;
    let records = match access {
        StoreAccess::Running(rk) => {
            let status =
                || async { AdminClient::connect(&store.state_dir).await.ok()??.pull_status(&image).await.ok()? };
            show_during("pulling", Box::pin(rk.pull(image.clone(), creds)), status).await?
        }
        StoreAccess::Direct(runtime, _turn) => {
            let name: ImageRef = image.parse()?;
            let auth = creds.as_deref().map_or(Ok(Auth::Anonymous), registries::parse_pair)?;
            let status = || async { runtime.images().pull_status(&name, &[]) };
            vec![
                show_during("pulling", Box::pin(pull_image_or_artifact(runtime.images(), &name, &auth)), status)
                    .await?,
            ]
        }
    };
    records.iter().for_each(|record| println!("{}", record.id));
    Ok(())
}

/// An artifact is not a valid image, but an administrator can pull it in advance for image volumes.
pub(crate) async fn pull_image_or_artifact(
    images: &Images,
    name: &ImageRef,
    auth: &Auth,
) -> Result<ImageRecord, ImageError> {
    // The errors of mirrors are available only as text.
    let result = images.pull(name, auth, |_| ()).boxed().await;
    if !result.as_ref().is_err_and(|error| error.to_string().contains("but its config lists 0")) {
        return result;
    }

    let requester = Requester { marks: &[], may_use: &|_| false, usage: ImageUse::Volume };
    images.pull_as(requester, name, auth).boxed().await
}

async fn open_as_root(store: &StoreOptions) -> anyhow::Result<StoreAccess> {
    host::startup_requirements::require_root("rk images")?;
    StoreAccess::open(store).await
}

/// Access to the image store: through the running rk, or direct.
pub(crate) enum StoreAccess {
    Running(AdminClient),
    /// Holds the store's lock.
    Direct(Runtime, File),
}

impl StoreAccess {
    pub(crate) async fn open(args: &StoreOptions) -> anyhow::Result<Self> {
        if let Some(rk) = AdminClient::connect(&args.state_dir).await? {
            return Ok(Self::Running(rk));
        }
        let data_dir = host::paths::real_path(&args.data_dir)?;
        let turn = lock_store(&data_dir).await?;
        // An rk that started in the meantime is waiting for the lock or has opened the store.
        if let Some(rk) = AdminClient::connect(&args.state_dir).await? {
            return Ok(Self::Running(rk));
        }
        // Load the containers too, so that layers in use are kept.
        let runtime = Runtime::open(RuntimeConfig {
            root: store_path(&data_dir),
            state: host::paths::real_path(&args.state_dir)?,
            exe: std::env::current_exe().context("cannot find rk's own executable")?,
            cgroup_parent: args.cgroup_root.clone(),
            // Only the running rk can share images between nodes.
            registries: RegistriesConfig { shared: BTreeSet::new(), ..registries::load(&args.registries)? },
        })
        .await
        .context("cannot open the image store")?;
        Ok(Self::Direct(runtime, turn))
    }

    async fn import(self, file: PathBuf) -> anyhow::Result<Vec<ImageRecord>> {
        let (input, counter) = open_input(&file)?;
        let work = async {
            match self {
                Self::Running(rk) => rk.import(input).await,
                Self::Direct(runtime, _turn) => {
                    let input = SyncIoBridge::new(input);
                    Ok(tokio::task::spawn_blocking(move || runtime.images().import(input)).await??)
                }
            }
        };

        counter.show_during("importing", work).await.with_context(|| format!("cannot import {}", file.display()))
    }
}

type Input = Pin<Box<dyn AsyncRead + Send>>;

/// Opens an archive, with a counter of the bytes that were read. `-` is standard input.
fn open_input(file: &Path) -> anyhow::Result<(Input, ByteCounter)> {
    let (size, input): (u64, Input) = if file.as_os_str() == "-" {
        (0, Box::pin(tokio::io::stdin()))
    } else {
        let archive = open_archive(file).with_context(|| format!("cannot open {}", file.display()))?;
        (archive.metadata()?.len(), Box::pin(tokio::fs::File::from_std(archive)))
    };

    let counter = ByteCounter::new(size);
    Ok((Box::pin(BufReader::with_capacity(256 << 10, counter.count(input))), counter))
}

/// Imports an archive; `-` is standard input.
pub async fn import(images: Images, file: PathBuf) -> anyhow::Result<Vec<ImageRecord>> {
    tokio::task::spawn_blocking(move || {
        let archive: Box<dyn Read> = if file.as_os_str() == "-" {
            Box::new(std::io::stdin().lock())
        } else {
            Box::new(open_archive(&file).with_context(|| format!("cannot open {}", file.display()))?)
        };
        images.import(archive).with_context(|| format!("cannot import {}", file.display()))
    })
    .await
    .context("the import task failed")?
}

fn table(records: &[ImageRecord]) -> String {
    let mut rows = vec![["IMAGE".to_owned(), "ID".to_owned(), "SIZE".to_owned()]];
    for record in records {
        let id = short_id(&record.id);
        let names = if record.names.is_empty() { vec!["<none>".to_owned()] } else { record.names.clone() };
        rows.extend(names.into_iter().map(|name| [name, id.clone(), human_size(record.size)]));
    }
    format_table(&rows)
}

fn short_id(id: &str) -> String {
    id.trim_start_matches("sha256:").chars().take(12).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_decimal() {
        assert_eq!([999, 1_500, 2_340_000, 7_000_000_000].map(human_size), ["999 B", "1.5 kB", "2.3 MB", "7.0 GB"]);
    }
}

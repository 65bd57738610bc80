//! `rk images`: import, list, remove and pull. The image store belongs to the running rk, which is asked over its
//! socket; when none runs, the command opens the store itself.
//!
//! Never do two processes have it open, for each clears away at its start what was under way. A server binds its socket, and
//! then takes its [`turn`] to open the store; a command takes its turn, and then looks for the socket. So either the command
//! finds the server, or the server waits for the command.

use crate::local::Local;
use anyhow::Context;
use host::registries;
use host::screen::aligned;
use runtime::images::{RegistriesConfig, open_archive};
use runtime::{Auth, ImageRecord, ImageRef, Images, Runtime, RuntimeConfig};
use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io::Read;
use std::path::{Path, PathBuf};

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

/// The right to open the store, until it is dropped.
pub async fn turn(data_dir: &Path) -> anyhow::Result<File> {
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
    locked.await.context("waiting for the image store stopped")?.with_context(|| format!("lock {place}"))
}

/// Imports the images in an archive. `-` is standard input.
pub async fn import_archive(store: &StoreOptions, file: PathBuf) -> anyhow::Result<()> {
    let door = open_as_root(store).await?;
    for record in door.import(file).await? {
        let told = if record.names.is_empty() { std::slice::from_ref(&record.id) } else { &record.names[..] };
        told.iter().for_each(|name| println!("{name}"));
    }
    Ok(())
}

/// Lists the images on this node.
pub async fn list(store: &StoreOptions) -> anyhow::Result<()> {
    let door = open_as_root(store).await?;
    let records = match door {
        Door::Running(rk) => rk.images().await?,
        Door::Own(runtime, _) => runtime.images().list(),
    };
    print!("{}", table(&records));
    Ok(())
}

/// Removes images by name or ID.
pub async fn remove(store: &StoreOptions, force: bool, names: Vec<String>) -> anyhow::Result<()> {
    let door = open_as_root(store).await?;
    let mut door = Some(door);
    for name in names {
        let users = match door.take() {
            Some(Door::Own(runtime, turn)) => {
                let users = runtime.remove_image(&name, force)?;
                door = Some(Door::Own(runtime, turn));
                users
            }
            Some(Door::Running(rk)) => rk.remove(&name, force).await?,
            None => {
                let rk = Local::connect(&store.state_dir).await?.context("rk was stopped meanwhile")?;
                rk.remove(&name, force).await?
            }
        };
        match users.is_empty() {
            true => println!("removed {name}"),
            false => println!("removed {name}; its layers stay for {}", users.join(", ")),
        }
    }
    Ok(())
}

/// Pulls an image. `creds` is `user:password`.
pub async fn pull(store: &StoreOptions, image: String, creds: Option<String>) -> anyhow::Result<()> {
    let door = open_as_root(store).await?;
    let records = match door {
        Door::Running(rk) => rk.pull(image, creds).await?,
        Door::Own(runtime, _turn) => {
            let name: ImageRef = image.parse()?;
            let auth = creds.as_deref().map_or(Ok(Auth::Anonymous), registries::parse_pair)?;
            vec![runtime.images().pull(&name, &auth, |_| ()).await?]
        }
    };
    records.iter().for_each(|record| println!("{}", record.id));
    Ok(())
}

async fn open_as_root(store: &StoreOptions) -> anyhow::Result<Door> {
    host::preflight::require_root("rk images")?;
    Door::open(store).await
}

/// The way to the store.
pub(crate) enum Door {
    Running(Local),
    /// With the turn that keeps others out.
    Own(Runtime, File),
}

impl Door {
    pub(crate) async fn open(args: &StoreOptions) -> anyhow::Result<Self> {
        if let Some(rk) = Local::connect(&args.state_dir).await? {
            return Ok(Self::Running(rk));
        }
        let data_dir = host::paths::real_path(&args.data_dir)?;
        let turn = turn(&data_dir).await?;
        // One that has come meanwhile waits for its turn, or has had it.
        if let Some(rk) = Local::connect(&args.state_dir).await? {
            return Ok(Self::Running(rk));
        }
        // Opened with the containers: layers that one of them still uses stay.
        let runtime = Runtime::open(RuntimeConfig {
            root: store_path(&data_dir),
            state: host::paths::real_path(&args.state_dir)?,
            exe: std::env::current_exe().context("find rk's own executable")?,
            cgroup_parent: args.cgroup_root.clone(),
            // Whether nodes share images is the running rk's to know.
            registries: RegistriesConfig { shared: BTreeSet::new(), ..registries::load(&args.registries)? },
        })
        .await
        .context("open the image store")?;
        Ok(Self::Own(runtime, turn))
    }

    async fn import(self, file: PathBuf) -> anyhow::Result<Vec<ImageRecord>> {
        let rk = match self {
            Self::Own(runtime, _turn) => return import(runtime.images().clone(), file).await,
            Self::Running(rk) => rk,
        };
        if file.as_os_str() == "-" {
            return rk.import(tokio::io::stdin()).await;
        }
        let archive = open_archive(&file).with_context(|| format!("open {}", file.display()))?;
        rk.import(tokio::fs::File::from_std(archive)).await.with_context(|| format!("import {}", file.display()))
    }
}

/// Imports an archive; `-` is standard input.
pub async fn import(images: Images, file: PathBuf) -> anyhow::Result<Vec<ImageRecord>> {
    tokio::task::spawn_blocking(move || {
        let archive: Box<dyn Read> = if file.as_os_str() == "-" {
            Box::new(std::io::stdin().lock())
        } else {
            Box::new(open_archive(&file).with_context(|| format!("open {}", file.display()))?)
        };
        images.import(archive).with_context(|| format!("import {}", file.display()))
    })
    .await
    .context("the import stopped")?
}

fn table(records: &[ImageRecord]) -> String {
    let mut rows = vec![["IMAGE".to_owned(), "ID".to_owned(), "SIZE".to_owned()]];
    for record in records {
        let id: String = record.id.trim_start_matches("sha256:").chars().take(12).collect();
        let names = if record.names.is_empty() { vec!["<none>".to_owned()] } else { record.names.clone() };
        rows.extend(names.into_iter().map(|name| [name, id.clone(), human_size(record.size)]));
    }
    aligned(&rows)
}

pub(crate) fn human_size(bytes: u64) -> String {
    match bytes {
        0..1_000 => format!("{bytes} B"),
        1_000..1_000_000 => format!("{}.{} kB", bytes / 1_000, bytes % 1_000 / 100),
        1_000_000..1_000_000_000 => format!("{}.{} MB", bytes / 1_000_000, bytes % 1_000_000 / 100_000),
        _ => format!("{}.{} GB", bytes / 1_000_000_000, bytes % 1_000_000_000 / 100_000_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_decimal() {
        assert_eq!([999, 1_500, 2_340_000, 7_000_000_000].map(human_size), ["999 B", "1.5 kB", "2.3 MB", "7.0 GB"]);
    }
}

//! Builds single-layer images from files, such as the image that contains rk's executable.

use super::digest::{Digest, Hashing};
use super::manifest::{Config, ConfigFile, RootFs, RunConfig};
use super::platform::architecture;
use super::store::{Addition, LayerId, LayerName, Store};
use super::{FileSource, ImageConfig, ImageError, ImageFile, ImageRecord, ImageRef};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::Arc;
use tar::{Builder, EntryType, Header};

pub(super) fn build(
    store: &Arc<Store>,
    name: &ImageRef,
    files: &[ImageFile],
    config: &ImageConfig,
) -> Result<ImageRecord, ImageError> {
    let path = store.temporary(&store.ingest_dir());
    let result = File::options()
        .create_new(true)
        .read(true)
        .write(true)
        .open(&path)
        .and_then(|file| write_layer(files, file))
        .map_err(ImageError::io(&path))
        .and_then(|tar| register(store, name, config, tar));
    crate::dir_tree::discard(&path);
    result
}

fn register(
    store: &Arc<Store>,
    name: &ImageRef,
    config: &ImageConfig,
    mut tar: File,
) -> Result<ImageRecord, ImageError> {
    let dir = store.ingest_dir();
    tar.seek(SeekFrom::Start(0)).map_err(ImageError::io(&dir))?;
    let (diff_id, _) = Hashing::new(&mut tar).finish().map_err(ImageError::io(&dir))?;
    let file = ConfigFile {
        created: None,
        architecture: architecture().to_owned(),
        variant: None,
        os: "linux".to_owned(),
        config: Some(run_config(config)),
        rootfs: RootFs { kind: "layers".to_owned(), diff_ids: vec![diff_id.to_string()] },
    };
    let bytes = serde_json::to_vec(&file)
        .map_err(|error| ImageError::Malformed { what: name.to_string(), reason: error.to_string() })?;
    let config = Config::parse(&name.to_string(), bytes, 1)?;

    let layers = LayerId::of_image(&config.diff_ids);
    let _lease = Store::lease(store, &LayerName::of_image(&config.diff_ids));
    if !store.has_layer(layers[0]) {
        tar.seek(SeekFrom::Start(0)).map_err(ImageError::io(&dir))?;
        store.add_layer(&layers, 0, &tar)?;
    }

    let addition = Addition {
        names: name.without_digest().into_iter().collect(),
        repo_digest: Some(name.with_digest(Digest::of(config.bytes()))),
        pin: true,
        ..Addition::default()
    };
    store.register(&config, &addition)
}

fn run_config(config: &ImageConfig) -> RunConfig {
    let set = |names: &[String]| -> BTreeMap<String, Value> {
        names.iter().map(|name| (name.clone(), Value::Object(serde_json::Map::new()))).collect()
    };
    RunConfig {
        user: config.user.clone(),
        env: config.env.clone(),
        entrypoint: config.entrypoint.clone(),
        cmd: config.cmd.clone(),
        working_dir: config.working_dir.clone(),
        exposed_ports: set(&config.exposed_ports),
        volumes: set(&config.volumes),
        stop_signal: config.stop_signal.clone(),
        labels: config.labels.clone(),
    }
}

/// Owners and times are zero, so that the layer is reproducible.
fn write_layer<W: Write>(files: &[ImageFile], into: W) -> io::Result<W> {
    let mut tar = Builder::new(into);
    for file in files {
        let path = file.path.strip_prefix("/").unwrap_or(&file.path);
        let mut header = Header::new_gnu();
        header.set_mode(file.mode);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        header.set_size(0);
        match &file.source {
            FileSource::Bytes(bytes) => append(&mut tar, header, path, bytes.len() as u64, &bytes[..])?,
            FileSource::Host(source) => {
                let source = File::open(source)?;
                let size = source.metadata()?.len();
                append(&mut tar, header, path, size, source.take(size))?;
            }
            FileSource::Directory => {
                header.set_entry_type(EntryType::Directory);
                tar.append_data(&mut header, path, io::empty())?;
            }
            FileSource::Symlink(target) => {
                header.set_entry_type(EntryType::Symlink);
                tar.append_link(&mut header, path, target)?;
            }
        }
    }
    tar.into_inner()
}

fn append<W: Write>(
    tar: &mut Builder<W>,
    mut header: Header,
    path: &std::path::Path,
    size: u64,
    data: impl Read,
) -> io::Result<()> {
    header.set_entry_type(EntryType::Regular);
    header.set_size(size);
    tar.append_data(&mut header, path, data)
}

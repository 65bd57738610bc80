//! `kubectl cp`: a tar stream to or from the container's own `tar`.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Component, Path, PathBuf};

use tokio::io::{duplex, sink, stderr};
use tokio_util::io::SyncIoBridge;

use crate::commands::exec::{Streams, path, stream};
use crate::error::{Result, told};
use crate::resource::pods;
use crate::resource::session::Session;

/// Between the connection and the disk.
const AHEAD: usize = 256 << 10;

/// One end: `[NAMESPACE/]POD:PATH`, or a path here.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Place {
    Here(PathBuf),
    There { namespace: Option<String>, pod: String, path: String },
}

impl Place {
    fn of(text: &str) -> Result<Self> {
        let Some((pod, path)) = text.split_once(':').filter(|_| !text.starts_with(['.', '/'])) else {
            return Ok(Self::Here(text.into()));
        };
        if pod.is_empty() || path.is_empty() {
            return Err(told("filespec must match the canonical format: [[namespace/]pod:]file/path"));
        }
        let (namespace, pod) =
            pod.split_once('/').map_or((None, pod), |(namespace, pod)| (Some(namespace.to_owned()), pod));
        Ok(Self::There { namespace, pod: pod.to_owned(), path: path.to_owned() })
    }
}

/// A container, to run `tar` in.
struct Container<'s> {
    session: &'s Session,
    pod: serde_json::Value,
    name: String,
}

impl<'s> Container<'s> {
    async fn find(session: &'s Session, namespace: Option<String>, pod: &str) -> Result<Self> {
        let mut target = session.target(session.known("pods")?, pod);
        target.namespace = namespace.unwrap_or(target.namespace);
        let pod = pods::of(session, &target).await?.into_iter().next().ok_or_else(|| told("no such pod"))?;
        let name = pods::container(&pod, session.args.text("container"), false)?;
        Ok(Self { session, pod, name })
    }

    fn path(&self, command: &[&str], input: bool) -> Result<String> {
        let command: Vec<_> = command.iter().map(|word| (*word).to_owned()).collect();
        path(self.session, &self.pod, &self.name, &command, input, false)
    }

    async fn is_folder(&self, place: &str) -> Result<bool> {
        // The status of `test` would be told as that of a command of the user's.
        let path = self.path(&["sh", "-c", "test -d \"$1\" && echo yes; true", "sh", place], false)?;
        let (mut here, output) = duplex(64);
        let streams = Streams { input: None::<tokio::io::Empty>, output, errors: sink(), terminal: None };
        if stream(self.session, &path, streams).await.is_err() {
            return Ok(false);
        }
        let mut answer = String::new();
        tokio::io::AsyncReadExt::read_to_string(&mut here, &mut answer).await?;
        Ok(answer.trim() == "yes")
    }
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let [from, to] = session.args.words.as_slice() else {
        return Err(told("source and destination are required: kubectl cp SOURCE DESTINATION"));
    };
    match (Place::of(from)?, Place::of(to)?) {
        (Place::There { namespace, pod, path }, Place::Here(to)) => {
            download(&Container::find(session, namespace, &pod).await?, &path, to).await
        }
        (Place::Here(from), Place::There { namespace, pod, path }) => {
            fs::symlink_metadata(&from)
                .map_err(|_| told(format!("{} doesn't exist in local filesystem", from.display())))?;
            upload(&Container::find(session, namespace, &pod).await?, from, &path).await
        }
        _ => Err(told("one of src or dest must be a remote file specification")),
    }
}

async fn download(container: &Container<'_>, from: &str, to: PathBuf) -> Result<()> {
    let (output, input) = duplex(AHEAD);
    let prefix = PathBuf::from(from.trim_start_matches("./").trim_start_matches('/'));
    let mut input = SyncIoBridge::new(input);
    let unpacking = tokio::task::spawn_blocking(move || {
        let unpacked = unpack(&mut input, &prefix, &to);
        // Read to its end, so that the other side can end in order.
        io::copy(&mut input, &mut io::sink()).and(unpacked)
    });
    let streams = Streams { input: None::<tokio::io::Empty>, output, errors: stderr(), terminal: None };
    let copied = stream(container.session, &container.path(&["tar", "cf", "-", from], false)?, streams).await;
    let written = unpacking.await.map_err(|error| told(error.to_string()))?;
    copied?;
    if written? == 0 { Err(told(format!("{from}: nothing was there to be copied"))) } else { Ok(()) }
}

/// What is below `prefix` comes below `to`. Returns how much it was.
fn unpack(input: &mut impl Read, prefix: &Path, to: &Path) -> io::Result<usize> {
    let into_folder = to.is_dir();
    let mut archive = tar::Archive::new(input);
    let mut count = 0;
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        let name: PathBuf =
            name.components().filter(|part| *part != Component::RootDir && *part != Component::CurDir).collect();
        let below = name.strip_prefix(prefix).unwrap_or(&name).to_owned();
        // Whoever made the archive may not choose a place outside.
        if below.components().any(|part| !matches!(part, Component::Normal(_))) {
            eprintln!("warning: {} leads out of the destination, and is left out", name.display());
            continue;
        }
        let kind = entry.header().entry_type();
        let place = match below.as_os_str().is_empty() {
            true if into_folder && !kind.is_dir() => to.join(name.file_name().unwrap_or(OsStr::new("file"))),
            true => to.to_owned(),
            false => to.join(&below),
        };
        if kind.is_dir() {
            fs::create_dir_all(&place)?;
        } else if kind.is_file() || kind == tar::EntryType::Continuous {
            place.parent().map_or(Ok(()), fs::create_dir_all)?;
            entry.unpack(&place)?;
        } else {
            eprintln!("warning: skipping {}: links and devices are not copied", name.display());
            continue;
        }
        count += 1;
    }
    Ok(count)
}

async fn upload(container: &Container<'_>, from: PathBuf, to: &str) -> Result<()> {
    let own = from.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    let to = to.trim_end_matches('/');
    let to = if to.is_empty() || container.is_folder(to).await? { format!("{to}/{own}") } else { to.to_owned() };
    let (folder, name) = to.rsplit_once('/').map_or((".", to.as_str()), |(folder, name)| (folder, name));
    let folder = if folder.is_empty() { "/" } else { folder };
    let (output, input) = duplex(AHEAD);
    let output = SyncIoBridge::new(output);
    let packing = tokio::task::spawn_blocking({
        let name = name.to_owned();
        move || pack(output, &from, &name)
    });
    let command = if container.session.args.on("no-preserve") {
        vec!["tar", "--no-same-permissions", "--no-same-owner", "-xmf", "-", "-C", folder]
    } else {
        vec!["tar", "-xmf", "-", "-C", folder]
    };
    let streams = Streams { input: Some(input), output: sink(), errors: stderr(), terminal: None };
    stream(container.session, &container.path(&command, true)?, streams).await?;
    Ok(packing.await.map_err(|error| told(error.to_string()))??)
}

fn pack(output: impl Write, from: &Path, name: &str) -> io::Result<()> {
    let mut archive = tar::Builder::new(output);
    archive.follow_symlinks(false);
    if from.is_dir() {
        archive.append_dir_all(name, from)?;
    } else {
        archive.append_path_with_name(from, name)?;
    }
    archive.into_inner()?.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_here_or_in_a_pod() {
        let there = |namespace: Option<&str>, path: &str| Place::There {
            namespace: namespace.map(str::to_owned),
            pod: "p".into(),
            path: path.into(),
        };
        assert_eq!(Place::of("p:/x").unwrap(), there(None, "/x"));
        assert_eq!(Place::of("n/p:x:y").unwrap(), there(Some("n"), "x:y"));
        assert_eq!(Place::of("./a:b").unwrap(), Place::Here("./a:b".into()));
        assert!(Place::of(":x").is_err() && Place::of("p:").is_err());
    }

    #[test]
    fn what_is_packed_is_unpacked_below_its_new_name() {
        let folder = tempfile::tempdir().unwrap();
        let from = folder.path().join("from");
        fs::create_dir_all(from.join("deep")).unwrap();
        fs::write(from.join("deep/file"), "text").unwrap();
        let mut archive = Vec::new();
        pack(&mut archive, &from, "srv/data").unwrap();
        let to = folder.path().join("to");
        assert_eq!(unpack(&mut archive.as_slice(), Path::new("srv/data"), &to).unwrap(), 3);
        assert_eq!(fs::read_to_string(to.join("deep/file")).unwrap(), "text");
    }

    #[test]
    fn an_archive_cannot_write_elsewhere() {
        let folder = tempfile::tempdir().unwrap();
        let mut header = tar::Header::new_gnu();
        header.set_size(1);
        header.as_old_mut().name[..7].copy_from_slice(b"a/../..");
        header.set_cksum();
        let mut archive = tar::Builder::new(Vec::new());
        archive.append(&header, &b"x"[..]).unwrap();
        let archive = archive.into_inner().unwrap();
        assert_eq!(unpack(&mut archive.as_slice(), Path::new("a"), &folder.path().join("to")).unwrap(), 0);
    }
}

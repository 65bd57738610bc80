//! `kubectl cp`: a tar stream to or from the container's own `tar`.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Component, Path, PathBuf};

use tokio::io::{duplex, sink, stderr};
use tokio_util::io::SyncIoBridge;

use crate::commands::exec::{Streams, path, stream};
use crate::error::{Result, local_error};
use crate::resource::pods;
use crate::resource::session::Session;

/// The size of each buffer between the connection and the disk.
const BUFFER_BYTES: usize = 256 << 10;

/// A source or destination: `[NAMESPACE/]POD:PATH`, or a local path.
#[derive(Clone, Debug, PartialEq, Eq)]
enum FileSpec {
    Local(PathBuf),
    Remote { namespace: Option<String>, pod: String, path: String },
}

impl FileSpec {
    fn parse(text: &str) -> Result<Self> {
        let Some((pod, path)) = text.split_once(':').filter(|_| !text.starts_with(['.', '/'])) else {
            return Ok(Self::Local(text.into()));
        };
        if pod.is_empty() || path.is_empty() {
            return Err(local_error("filespec must match the canonical format: [[namespace/]pod:]file/path"));
        }
        let (namespace, pod) =
            pod.split_once('/').map_or((None, pod), |(namespace, pod)| (Some(namespace.to_owned()), pod));
        Ok(Self::Remote { namespace, pod: pod.to_owned(), path: path.to_owned() })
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
        let mut target = session.target(session.built_in_resource("pods")?, pod);
        target.namespace = namespace.unwrap_or(target.namespace);
        let pod =
            pods::for_target(session, &target).await?.into_iter().next().ok_or_else(|| local_error("no such pod"))?;
        let name = pods::container(&pod, session.args.text("container"), false)?;
        Ok(Self { session, pod, name })
    }

    fn path(&self, command: &[&str], input: bool) -> Result<String> {
        let command: Vec<_> = command.iter().map(|word| (*word).to_owned()).collect();
        path(self.session, &self.pod, &self.name, &command, input, false)
    }

    async fn is_dir(&self, remote_path: &str) -> Result<bool> {
        // Always exit with 0, because a failed `test` would be reported like a failed user command.
        let path = self.path(&["sh", "-c", "test -d \"$1\" && echo yes; true", "sh", remote_path], false)?;
        let (mut here, output) = duplex(64);
        let streams = Streams { input: None::<tokio::io::Empty>, output, errors: sink(), terminal: None };
        if stream(self.session, &path, streams).await.is_err() {
            return Ok(false);
        }
        let mut response = String::new();
        tokio::io::AsyncReadExt::read_to_string(&mut here, &mut response).await?;
        Ok(response.trim() == "yes")
    }
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let [from, to] = session.args.words.as_slice() else {
        return Err(local_error("source and destination are required: kubectl cp SOURCE DESTINATION"));
    };
    match (FileSpec::parse(from)?, FileSpec::parse(to)?) {
        (FileSpec::Remote { namespace, pod, path }, FileSpec::Local(to)) => {
            download(&Container::find(session, namespace, &pod).await?, &path, to).await
        }
        (FileSpec::Local(from), FileSpec::Remote { namespace, pod, path }) => {
            fs::symlink_metadata(&from)
                .map_err(|_| local_error(format!("{} doesn't exist in local filesystem", from.display())))?;
            upload(&Container::find(session, namespace, &pod).await?, from, &path).await
        }
        _ => Err(local_error("one of src or dest must be a remote file specification")),
    }
}

async fn download(container: &Container<'_>, from: &str, to: PathBuf) -> Result<()> {
    let (output, input) = duplex(BUFFER_BYTES);
    let prefix = PathBuf::from(from.trim_start_matches("./").trim_start_matches('/'));
    let mut input = BufReader::with_capacity(BUFFER_BYTES, SyncIoBridge::new(input));
    let unpacking = tokio::task::spawn_blocking(move || {
        let unpacked = unpack(&mut input, &prefix, &to);
        // Drain the stream, so that the remote side can finish cleanly.
        io::copy(&mut input, &mut io::sink()).and(unpacked)
    });
    let streams = Streams { input: None::<tokio::io::Empty>, output, errors: stderr(), terminal: None };
    let copied = stream(container.session, &container.path(&["tar", "cf", "-", from], false)?, streams).await;
    let written = unpacking.await.map_err(|error| local_error(error.to_string()))?;
    copied?;
    if written? == 0 { Err(local_error(format!("{from}: no files found to copy"))) } else { Ok(()) }
}

/// Extracts the entries under `prefix` into `to`. Returns the number of entries.
fn unpack(input: &mut impl Read, prefix: &Path, to: &Path) -> io::Result<usize> {
    let into_dir = to.is_dir();
    let mut archive = tar::Archive::new(input);
    let mut count = 0;
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        let name: PathBuf =
            name.components().filter(|part| *part != Component::RootDir && *part != Component::CurDir).collect();
        let below = name.strip_prefix(prefix).unwrap_or(&name).to_owned();
        // Do not let the archive write outside the destination.
        if below.components().any(|part| !matches!(part, Component::Normal(_))) {
            eprintln!("warning: skipping {}: the path is outside the destination", name.display());
            continue;
        }
        let kind = entry.header().entry_type();
        let remote_path = match below.as_os_str().is_empty() {
            true if into_dir && !kind.is_dir() => to.join(name.file_name().unwrap_or(OsStr::new("file"))),
            true => to.to_owned(),
            false => to.join(&below),
        };
        if kind.is_dir() {
            fs::create_dir_all(&remote_path)?;
        } else if kind.is_file() || kind == tar::EntryType::Continuous {
            remote_path.parent().map_or(Ok(()), fs::create_dir_all)?;
            entry.unpack(&remote_path)?;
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
    let to = if to.is_empty() || container.is_dir(to).await? { format!("{to}/{own}") } else { to.to_owned() };
    let (dir, name) = to.rsplit_once('/').map_or((".", to.as_str()), |(dir, name)| (dir, name));
    let dir = if dir.is_empty() { "/" } else { dir };
    let (output, input) = duplex(BUFFER_BYTES);
    let output = BufWriter::with_capacity(BUFFER_BYTES, SyncIoBridge::new(output));
    let packing = tokio::task::spawn_blocking({
        let name = name.to_owned();
        move || pack(output, &from, &name)
    });
    let command = if container.session.args.on("no-preserve") {
        vec!["tar", "--no-same-permissions", "--no-same-owner", "-xmf", "-", "-C", dir]
    } else {
        vec!["tar", "-xmf", "-", "-C", dir]
    };
    let streams = Streams { input: Some(input), output: sink(), errors: stderr(), terminal: None };
    stream(container.session, &container.path(&command, true)?, streams).await?;
    Ok(packing.await.map_err(|error| local_error(error.to_string()))??)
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
    fn parses_local_and_remote_file_specs() {
        let there = |namespace: Option<&str>, path: &str| FileSpec::Remote {
            namespace: namespace.map(str::to_owned),
            pod: "p".into(),
            path: path.into(),
        };
        assert_eq!(FileSpec::parse("p:/x").unwrap(), there(None, "/x"));
        assert_eq!(FileSpec::parse("n/p:x:y").unwrap(), there(Some("n"), "x:y"));
        assert_eq!(FileSpec::parse("./a:b").unwrap(), FileSpec::Local("./a:b".into()));
        assert!(FileSpec::parse(":x").is_err() && FileSpec::parse("p:").is_err());
    }

    #[test]
    fn copies_a_tree_under_its_new_name() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        fs::create_dir_all(from.join("deep")).unwrap();
        fs::write(from.join("deep/file"), "text").unwrap();
        let mut archive = Vec::new();
        pack(&mut archive, &from, "srv/data").unwrap();
        let to = dir.path().join("to");
        assert_eq!(unpack(&mut archive.as_slice(), Path::new("srv/data"), &to).unwrap(), 3);
        assert_eq!(fs::read_to_string(to.join("deep/file")).unwrap(), "text");
    }

    #[test]
    fn archive_cannot_escape_the_destination() {
        let dir = tempfile::tempdir().unwrap();
        let mut header = tar::Header::new_gnu();
        header.set_size(1);
        header.as_old_mut().name[..7].copy_from_slice(b"a/../..");
        header.set_cksum();
        let mut archive = tar::Builder::new(Vec::new());
        archive.append(&header, &b"x"[..]).unwrap();
        let archive = archive.into_inner().unwrap();
        assert_eq!(unpack(&mut archive.as_slice(), Path::new("a"), &dir.path().join("to")).unwrap(), 0);
    }
}

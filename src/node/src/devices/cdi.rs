//! The Container Device Interface (CDI). Vendors describe devices in spec files, and a container that requests a device
//! by its qualified name (`vendor.com/class=name`) gets the edits from that file.
//!
//! The files are read only when a container needs them. Later directories take precedence. Two files in one directory
//! must not describe the same device.

mod spec_file;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::container_edits::DeviceEdits;
use spec_file::{CdiSpec, ParseError};

/// Larger spec files are not read.
const MAX_FILE_BYTES: u64 = 16 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CdiError {
    #[error("unresolvable CDI device {0}: no file describes it")]
    Unknown(String),
    #[error("unresolvable CDI device {name}: cannot read {}", path.display())]
    Unreadable { name: String, path: PathBuf, source: ReadError },
    #[error("CDI device {name} is described by {} and by {}", first.display(), second.display())]
    Conflict { name: String, first: PathBuf, second: PathBuf },
    #[error("CDI device {name} in {} requires {what}, which rk does not support", path.display())]
    Unsupported { name: String, path: PathBuf, what: String },
    #[error("CDI device {name} requires the hook program {}, which does not exist on this node", program.display())]
    NoProgram { name: String, program: PathBuf },
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Parse(#[from] ParseError),
}

struct LoadedSpec {
    path: PathBuf,
    file: Result<CdiSpec, ReadError>,
}

/// The container edits for the named devices. A file's common edits are applied once.
pub(super) fn resolve(dirs: &[PathBuf], names: &[String]) -> Result<DeviceEdits, CdiError> {
    let dirs: Vec<Vec<LoadedSpec>> = dirs.iter().rev().map(|dir| read_directory(dir)).collect();
    merge(&dirs, names).map_err(|error| match error {
        CdiError::Unknown(name) => {
            let mut broken = dirs.into_iter().flatten().filter_map(|found| Some((found.path, found.file.err()?)));
            match broken.next() {
                Some((path, source)) => CdiError::Unreadable { name, path, source },
                None => CdiError::Unknown(name),
            }
        }
        other => other,
    })
}

fn merge(dirs: &[Vec<LoadedSpec>], names: &[String]) -> Result<DeviceEdits, CdiError> {
    let (mut edits, mut seen) = (DeviceEdits::default(), BTreeSet::new());
    for name in names {
        let (path, file) = find(dirs, name)?;
        let unsupported = |what| CdiError::Unsupported { name: name.clone(), path: path.to_owned(), what };
        let common = Some(&file.container_edits).filter(|_| seen.insert(path));
        for part in common.into_iter().chain(file.device(name)) {
            edits.extend(part.edits().map_err(unsupported)?);
        }
        if let Some(hook) = edits.hooks.iter().find(|hook| !hook.path.exists()) {
            return Err(CdiError::NoProgram { name: name.clone(), program: hook.path.clone() });
        }
    }
    Ok(edits)
}

fn find<'a>(dirs: &'a [Vec<LoadedSpec>], name: &str) -> Result<(&'a Path, &'a CdiSpec), CdiError> {
    for dir in dirs {
        let mut fitting = dir.iter().filter_map(|found| Some((found.path.as_path(), found.file.as_ref().ok()?)));
        let mut fitting = fitting.by_ref().filter(|(_, file)| file.device(name).is_some());
        match (fitting.next(), fitting.next()) {
            (None, _) => {}
            (Some(found), None) => return Ok(found),
            (Some((first, _)), Some((second, _))) => {
                let (first, second) = (first.to_owned(), second.to_owned());
                return Err(CdiError::Conflict { name: name.to_owned(), first, second });
            }
        }
    }
    Err(CdiError::Unknown(name.to_owned()))
}

fn read_directory(dir: &Path) -> Vec<LoadedSpec> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut paths: Vec<PathBuf> = entries.filter(|path| spec_file::is_spec_file(path)).collect();
    paths.sort();
    paths.into_iter().map(|path| LoadedSpec { file: read(&path), path }).collect()
}

fn read(path: &Path) -> Result<CdiSpec, ReadError> {
    if fs::metadata(path)?.len() > MAX_FILE_BYTES {
        return Err(io::Error::from(io::ErrorKind::FileTooLarge).into());
    }
    Ok(CdiSpec::parse(path, &fs::read(path)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GPUS: &str = r#"{"cdiVersion": "0.6.0", "kind": "vendor.com/gpu",
        "devices": [
            {"name": "0", "containerEdits": {"deviceNodes": [{"path": "/dev/gpu0"}], "env": ["ONE=1"]}},
            {"name": "1", "containerEdits": {"deviceNodes": [
                {"path": "/dev/gpu1", "hostPath": "/dev/other", "type": "c", "major": 195, "minor": 1, "permissions": "rw"}]}}],
        "containerEdits": {"additionalGids": [44], "mounts": [
            {"hostPath": "/usr/lib/libgpu.so", "containerPath": "/usr/lib/libgpu.so", "options": ["ro", "nosuid", "rbind"]}]}}"#;

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|&name| name.to_owned()).collect()
    }

    struct SpecDirs(tempfile::TempDir);

    impl SpecDirs {
        fn with(files: &[(&str, &str)]) -> SpecDirs {
            let dirs = SpecDirs(tempfile::tempdir().unwrap());
            for dir in dirs.paths() {
                fs::create_dir(dir).unwrap();
            }
            files.iter().for_each(|(path, text)| fs::write(dirs.0.path().join(path), text).unwrap());
            dirs
        }

        fn paths(&self) -> [PathBuf; 2] {
            ["etc", "run"].map(|name| self.0.path().join(name))
        }

        fn resolve(&self, wanted: &[&str]) -> Result<DeviceEdits, CdiError> {
            resolve(&self.paths(), &names(wanted))
        }
    }

    #[test]
    fn container_gets_device_edits_and_common_edits() {
        let edits =
            SpecDirs::with(&[("etc/gpu.json", GPUS)]).resolve(&["vendor.com/gpu=0", "vendor.com/gpu=1"]).unwrap();
        assert_eq!((edits.mounts.len(), &edits.groups[..], edits.env["ONE"].as_str()), (1, &[44][..], "1"));
        assert!(edits.mounts[0].readonly);
        let [first, second] = &edits.devices[..] else { panic!("{:?}", edits.devices) };
        assert_eq!((first.host_path.as_path(), first.permissions.as_str()), (Path::new("/dev/gpu0"), "rwm"));
        assert_eq!((second.stated.numbers, second.permissions.as_str()), (Some(('c', 195, 1)), "rw"));
    }

    #[test]
    fn later_directory_wins_and_duplicates_within_one_conflict() {
        let other = "cdiVersion: \"1.0.0\"\nkind: vendor.com/gpu\ndevices:\n- name: \"0\"\n  containerEdits:\n    env: [\"ONE=2\"]\n";
        let dirs = SpecDirs::with(&[("etc/gpu.json", GPUS), ("run/gpu.yaml", other)]);
        assert_eq!(dirs.resolve(&["vendor.com/gpu=0"]).unwrap().env["ONE"], "2");
        assert_eq!(dirs.resolve(&["vendor.com/gpu=1"]).unwrap().devices.len(), 1);
        fs::write(dirs.paths()[1].join("again.yaml"), other).unwrap();
        assert!(matches!(dirs.resolve(&["vendor.com/gpu=0"]), Err(CdiError::Conflict { .. })));
    }

    #[test]
    fn errors_name_the_unsupported_feature() {
        let hook = |name: &str, path: &str| {
            format!(
                r#"{{"cdiVersion": "0.5.0", "kind": "v.com/a", "devices": [{{"name": "x", "containerEdits":
                {{"hooks": [{{"hookName": "{name}", "path": "{path}", "args": ["a"]}}]}}}}]}}"#
            )
        };
        let error =
            |text: &str| SpecDirs::with(&[("etc/a.json", text)]).resolve(&["v.com/a=x"]).unwrap_err().to_string();
        assert!(error(&hook("poststop", "/bin/sh")).contains("requires poststop hooks"));
        assert!(error(&hook("createContainer", "/no/such-ctk")).contains("requires the hook program /no/such-ctk"));
        assert!(error("{}").split_once(": cannot read ").is_some_and(|(_, path)| path.ends_with("a.json")));
        assert_eq!(error(GPUS), "unresolvable CDI device v.com/a=x: no file describes it");
        let done =
            SpecDirs::with(&[("etc/a.json", &hook("createContainer", "/bin/sh"))]).resolve(&["v.com/a=x"]).unwrap();
        assert_eq!(done.hooks.len(), 1);
    }
}

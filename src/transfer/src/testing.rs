//! Random directory trees and an in-process node, for this crate's tests.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileExt, PermissionsExt, lchown, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use nix::sys::stat::{Mode, SFlag, mknod};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use crate::files::open_root;
use crate::walk::Walk;
use crate::{Entry, Kind, Operation, Request, Session, WorkDir, sys};

pub(crate) fn list(dir: &Path) -> Vec<Entry> {
    Walk::new(&open_root(dir).unwrap()).unwrap().map(Result::unwrap).collect()
}

pub(crate) fn contents(dir: &Path) -> Vec<(Entry, Vec<u8>)> {
    let read = |entry: Entry| {
        let data = if entry.kind == Kind::File { fs::read(dir.join(&entry.path)).unwrap() } else { Vec::new() };
        (entry, data)
    };
    list(dir).into_iter().map(read).collect()
}

pub(crate) fn work_dir(parent: &Path) -> WorkDir {
    let path = parent.join("work");
    fs::create_dir(&path).unwrap();
    WorkDir { path, min_free_percent: 0 }
}

pub(crate) fn request(operation: Operation) -> Request {
    Request { operation, volume: "pv".to_owned(), path: PathBuf::new(), claim: None, capacity: 0 }
}

/// Returns the client's end of a session that `handle` serves on another thread.
pub(crate) fn serve(handle: impl FnOnce(&mut Session) -> io::Result<()> + Send + 'static) -> UnixStream {
    let (client, node) = UnixStream::pair().unwrap();
    std::thread::spawn(move || {
        let mut session = Session::new(node).unwrap();
        if let Err(error) = session.request().and_then(|_| handle(&mut session)) {
            session.fail(&error.to_string());
        }
    });
    client
}

pub(crate) fn random_tree(dir: &Path, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    (0..120).for_each(|_| random_change(dir, &mut random));
}

/// Creates, changes, renames or removes one entry.
pub(crate) fn random_change(dir: &Path, random: &mut StdRng) {
    let entries = list(dir);
    let mut pick = |accept: fn(&Entry) -> bool| {
        let matching: Vec<_> = entries.iter().filter(|entry| accept(entry)).collect();
        matching.choose(random).map(|entry| dir.join(&entry.path))
    };
    let parent = pick(|entry| entry.kind == Kind::Directory).unwrap();
    let (file, leaf) = (pick(|entry| entry.kind == Kind::File), pick(|entry| entry.kind != Kind::Directory));
    let any = pick(|entry| entry.path.file_name().is_some());
    // These bytes sort before and after the separator, and are not all UTF-8.
    let name: Vec<u8> = (0..random.random_range(1..4)).map(|_| *b"a-0 \n\xff".choose(random).unwrap()).collect();
    let new = parent.join(OsString::from_vec(name));
    if new.symlink_metadata().is_ok() {
        return;
    }
    let is_root = nix::unistd::geteuid().is_root();
    match (random.random_range(0..14), file, leaf, any) {
        (0 | 1, ..) => fs::create_dir(new).unwrap(),
        (2, ..) => symlink(dir.with_file_name("outside"), new).unwrap(),
        (3, ..) => {
            let kinds = [SFlag::S_IFIFO, SFlag::S_IFSOCK, SFlag::S_IFCHR, SFlag::S_IFBLK];
            let kind = kinds[random.random_range(0..if is_root { 4 } else { 2 })];
            mknod(&new, kind, Mode::S_IRUSR, nix::sys::stat::makedev(240, 1)).unwrap();
        }
        (4, _, Some(leaf), _) => fs::hard_link(leaf, new).unwrap(),
        (5, _, Some(leaf), _) => fs::remove_file(leaf).unwrap(),
        (6, .., Some(any)) if !new.starts_with(&any) => fs::rename(any, new).unwrap(),
        (7, .., Some(any)) if is_root => lchown(any, Some(random.random_range(0..70_000)), Some(7)).unwrap(),
        (8, Some(file), ..) => {
            sys::set_xattr(&file, OsStr::new("user.test"), &random.random::<[u8; 9]>()).unwrap();
            fs::set_permissions(file, Permissions::from_mode(0o600 | random.random_range(0..0o10000))).unwrap();
        }
        (9 | 10, Some(file), ..) => {
            let offset = if random.random_ratio(1, 6) { 2_500_000 } else { random.random_range(0..9000) };
            File::options().write(true).open(file).unwrap().write_all_at(&random.random::<[u8; 32]>(), offset).unwrap();
        }
        _ => fs::write(new, vec![random.random::<u8>(); random.random_range(0..3) * 5000]).unwrap(),
    }
}

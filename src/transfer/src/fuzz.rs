//! The harnesses of this crate's fuzz targets. Each returns whether the input was accepted.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{getegid, geteuid};

use crate::builder::TreeBuilder;
use crate::entry::{Entry, Kind, Totals, take_number};
use crate::files::WorkDir;
use crate::protocol::{self, Request, Tag};

/// Builds a volume from a stream of frames. Frames and entries must survive a round trip. Every symbolic link points to
/// a directory beside the volume, which must not change.
pub fn volume_stream(directory: &Path, input: &[u8]) -> bool {
    let (work, outside) = (WorkDir { path: directory.join("volume"), min_free_percent: 0 }, directory.join("outside"));
    for path in [&work.path, &outside] {
        fs::create_dir(path).expect("create a directory");
    }
    let state = || {
        let metadata = fs::metadata(&outside).expect("read the metadata");
        (metadata.mode(), metadata.mtime(), metadata.ctime(), metadata.ctime_nsec())
    };
    let before = state();
    let result = build(&work, &outside, input);
    assert_eq!(state(), before);
    let count = |path: &Path| fs::read_dir(path).expect("list a directory").count();
    assert_eq!((count(directory), count(&outside)), (2, 0));
    result.is_ok()
}

fn build(work: &WorkDir, outside: &Path, mut input: &[u8]) -> io::Result<Totals> {
    let mut builder = TreeBuilder::new(work)?;
    loop {
        let (start, mut sent) = (input, Vec::new());
        let (tag, payload) = protocol::receive(&mut input)?;
        protocol::send(&mut sent, tag, &payload).expect("send a frame");
        assert_eq!(sent, start[..start.len() - input.len()]);
        match tag {
            Tag::Entry => builder.add(entry(&payload, outside)?)?,
            Tag::Data => builder.write(&payload)?,
            Tag::Hole => builder.skip(take_number(&mut payload.as_slice())?).map(drop)?,
            Tag::End => return builder.finish(),
            _ => protocol::parse::<Request>(Tag::Request, (tag, payload)).map(drop)?,
        }
    }
}

fn entry(mut payload: &[u8], outside: &Path) -> io::Result<Entry> {
    let (mut entry, mut encoded) = (Entry::decode(&mut payload)?, Vec::new());
    entry.encode(&mut encoded);
    assert_eq!(Entry::decode(&mut encoded.as_slice()).expect("decode an encoded entry"), entry);
    if let Kind::Symlink(target) = &mut entry.kind {
        *target = outside.to_owned();
    }
    // Any user can create and remove these files.
    Ok(Entry { uid: geteuid().as_raw(), gid: getegid().as_raw(), mode: entry.mode | 0o700, ..entry })
}

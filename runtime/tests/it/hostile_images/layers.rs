//! Hostile members of layers and image archives. They are written as PAX records, which can hold any bytes.

use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tar::EntryType;

/// Reserved for experiments. Without a driver, opening such a device fails with `ENXIO` and has no effect.
pub(super) const UNUSED_MAJOR: u32 = 60;

/// The paths in an image that the runtime reads, writes or mounts on, for the containers of this test.
pub(super) const SENSITIVE_PATHS: [&str; 17] = [
    "etc",
    "etc/passwd",
    "etc/group",
    "etc/hosts",
    "etc/ld.so.cache",
    "etc/ld.so.conf",
    "etc/ld.so.conf.d/00-rk-devices.conf",
    "etc/generated",
    "dev",
    "dev/null",
    "proc",
    "sys",
    "data",
    "declared",
    "declared/file",
    "work",
    "usr/lib",
];

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Symlink,
    HardLink,
    Device,
    Fifo,
    Whiteout,
    OverlayAttributes,
    File,
}

impl Kind {
    pub(super) const ALL: [Self; 7] =
        [Self::Symlink, Self::Device, Self::Fifo, Self::HardLink, Self::Whiteout, Self::OverlayAttributes, Self::File];
}

#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) path: String,
    pub(super) kind: EntryType,
    pub(super) target: String,
    pub(super) attributes: Vec<(&'static str, String)>,
    pub(super) data: Vec<u8>,
}

impl Member {
    pub(super) fn file(path: &str, data: &[u8]) -> Self {
        Self { data: data.to_vec(), ..Self::new(path, EntryType::Regular) }
    }

    pub(super) fn link(path: &str, kind: EntryType, target: &str) -> Self {
        Self { target: target.to_owned(), ..Self::new(path, kind) }
    }

    fn new(path: &str, kind: EntryType) -> Self {
        Self { path: path.to_owned(), kind, target: String::new(), attributes: Vec::new(), data: Vec::new() }
    }
}

/// A path that leads to the decoy, or to one of its files, unless it is resolved inside the image.
pub(super) fn path_to_decoy(random: &mut StdRng, decoy: &str) -> String {
    let up = "../".repeat(12);
    let start = ["", "", &up, "/proc/self/root", "/proc/1/root", "/.."].choose(random).unwrap().to_string();
    let end = ["", "", "/passwd", "/marker", "/new", "/a/fs"].choose(random).unwrap();
    format!("{start}{decoy}{end}")
}

/// The members that put a file of this kind at `path`, and those that then use it.
pub(super) fn members(random: &mut StdRng, decoy: &str, path: &str, kind: Kind) -> Vec<Member> {
    let target = path_to_decoy(random, decoy);
    match kind {
        Kind::Symlink => {
            let mut members = vec![Member::link(path, EntryType::Symlink, &target)];
            match random.random_range(0..8) {
                0 => members.push(Member::file(&format!("{path}/passwd"), b"overwritten")),
                1 => members.push(Member::file(&format!("{path}/.wh.marker"), b"")),
                2 => members.push(Member::link("stolen", EntryType::Link, &format!("{path}/marker"))),
                3 => members.push(Member::new(&format!("{path}/a/fs/implied/directory"), EntryType::Directory)),
                // The link's target exists in the image too, as a device.
                4 => members.push(Member::new(&format!("{decoy}/passwd"), EntryType::Char)),
                _ => {}
            }
            members
        }
        Kind::HardLink if random.random() => vec![Member::link(path, EntryType::Link, &target)],
        Kind::HardLink => {
            vec![Member::link("link", EntryType::Symlink, &target), Member::link(path, EntryType::Link, "link")]
        }
        Kind::Device => {
            let kind = *[EntryType::Char, EntryType::Block].choose(random).unwrap();
            match random.random_ratio(1, 4) {
                true => vec![Member::new("device", kind), Member::link(path, EntryType::Symlink, "/device")],
                false => vec![Member::new(path, kind)],
            }
        }
        Kind::Fifo => vec![Member::new(path, EntryType::Fifo)],
        Kind::Whiteout => {
            let (parent, name) = path.rsplit_once('/').unwrap_or((".", path));
            let hidden = [name, name, ".wh..opq", "..", &target].choose(random).unwrap().to_string();
            vec![Member::file(&format!("{parent}/.wh.{hidden}"), b"")]
        }
        Kind::OverlayAttributes => {
            let attributes = vec![
                ("SCHILY.xattr.trusted.overlay.redirect", target.clone()),
                ("SCHILY.xattr.trusted.overlay.metacopy", String::new()),
                ("SCHILY.xattr.user.overlay.redirect", target),
            ];
            let kind = *[EntryType::Directory, EntryType::Regular].choose(random).unwrap();
            vec![Member { attributes, ..Member::new(path, kind) }]
        }
        Kind::File => {
            let line = format!("root:x:0:0::{target}:{target}\ninclude {target}\n");
            vec![Member::file(path, line.repeat(*[1, 10_000].choose(random).unwrap()).as_bytes())]
        }
    }
}

pub(super) fn tar(members: &[Member]) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for member in members {
        let mut records = vec![("path", member.path.as_bytes())];
        if !member.target.is_empty() {
            records.push(("linkpath", member.target.as_bytes()));
        }
        records.extend(member.attributes.iter().map(|(name, value)| (*name, value.as_bytes())));
        tar.append_pax_extensions(records).unwrap();

        let mut header = tar::Header::new_ustar();
        header.set_entry_type(member.kind);
        header.set_size(member.data.len() as u64);
        // If the runtime applies these through a link, the decoy changes.
        header.set_mode(0o4777);
        header.set_uid(7);
        header.set_gid(7);
        header.set_mtime(1);
        header.set_device_major(UNUSED_MAJOR).unwrap();
        header.set_device_minor(0).unwrap();
        tar.append_data(&mut header, "member", member.data.as_slice()).unwrap();
    }
    tar.into_inner().unwrap()
}

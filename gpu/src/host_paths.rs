//! Expands glob patterns and follows symbolic links below a root directory. All paths are absolute, as seen from inside
//! that root.

use std::ffi::OsString;
use std::fs;
use std::path::{Component, Path, PathBuf};

/// The kernel's limit for one path.
pub(crate) const MAX_LINKS: usize = 40;
/// The most paths that one pattern expands to.
const MAX_MATCHES: usize = 1024;

/// Where rk finds `path`.
pub(crate) fn under(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// The existing paths that match a pattern with `*`, `?` and `[…]`, sorted.
pub(crate) fn glob(root: &Path, pattern: &Path) -> Vec<PathBuf> {
    let mut found = vec![PathBuf::from("/")];
    for part in pattern.iter().filter(|part| *part != "/") {
        let pattern = part.as_encoded_bytes();
        if !pattern.iter().any(|byte| b"*?[".contains(byte)) {
            found.iter_mut().for_each(|path| path.push(part));
            continue;
        }
        let entries = |dir: &PathBuf| {
            let names = fs::read_dir(under(root, dir)).into_iter().flatten().flatten().map(|entry| entry.file_name());
            names
                .filter(|name| matches(pattern, name.as_encoded_bytes()))
                .map(|name| dir.join(name))
                .collect::<Vec<_>>()
        };
        found = found.iter().flat_map(entries).take(MAX_MATCHES).collect();
    }
    found.retain(|path| fs::symlink_metadata(under(root, path)).is_ok());
    found.sort();
    found
}

fn matches(mut pattern: &[u8], mut name: &[u8]) -> bool {
    // The pattern after the last `*`, and the part of the name that this `*` has not consumed.
    let mut star: Option<(&[u8], &[u8])> = None;
    while let Some((byte, rest)) = name.split_first() {
        if let Some(after) = pattern.strip_prefix(b"*") {
            (pattern, star) = (after, Some((after, name)));
        } else if let Some(after) = match_one(pattern, *byte) {
            (pattern, name) = (after, rest);
        } else if let Some((after, [_, remaining @ ..])) = star {
            (pattern, name, star) = (after, remaining, Some((after, remaining)));
        } else {
            return false;
        }
    }
    pattern.iter().all(|byte| *byte == b'*')
}

/// The rest of the pattern, if its first element matches `byte`.
fn match_one(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (first, rest) = pattern.split_first()?;
    if *first != b'[' {
        return (*first == b'?' || *first == byte).then_some(rest);
    }
    let (class, rest) = rest.split_at(rest.iter().position(|byte| *byte == b']')?);
    let (is_negated, class) = class.strip_prefix(b"^").map_or((false, class), |class| (true, class));
    let in_range = class.windows(3).any(|range| range[1] == b'-' && (range[0]..=range[2]).contains(&byte));
    ((in_range || (byte != b'-' && class.contains(&byte))) != is_negated).then(|| &rest[1..])
}

/// The path without symbolic links. No link leads out of the root. `None` if the path is missing or loops.
pub(crate) fn resolve(root: &Path, path: &Path) -> Option<PathBuf> {
    let reversed = |path: &Path| path.iter().rev().map(OsString::from).collect::<Vec<_>>();
    let (mut resolved, mut pending, mut links) = (PathBuf::from("/"), reversed(path), 0);
    while let Some(part) = pending.pop() {
        let next = normalize(&resolved.join(part));
        if !fs::symlink_metadata(under(root, &next)).ok()?.is_symlink() || next == Path::new("/") {
            resolved = next;
        } else if links < MAX_LINKS {
            links += 1;
            pending.extend(reversed(&fs::read_link(under(root, &next)).ok()?));
        } else {
            return None;
        }
    }
    Some(resolved)
}

/// Removes `.` and `..` without reading the file system.
pub(crate) fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => {
                normal.pop();
            }
            _ => {}
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::tests::Root;

    #[test]
    fn matches_like_a_shell() {
        for (pattern, name, expected) in [
            ("card*", "card0", true),
            ("card*", "card", true),
            ("card*", "renderD128", false),
            ("*.so*", "a.s.so.1", true),
            ("fb?", "fb10", false),
            ("nvidia[0-3]", "nvidia2", true),
            ("nvidia[0-3]", "nvidia-", false),
            ("nvidia[^0]", "nvidia0", false),
            ("nvidia[0", "nvidia0", false),
        ] {
            assert_eq!(matches(pattern.as_bytes(), name.as_bytes()), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn links_stay_inside_the_root() {
        let root = Root::new();
        root.write("usr/lib/a", "");
        root.link("lib", "/usr/lib");
        root.link("usr/lib/up", "../../../../usr/lib/a");
        root.link("usr/lib/out", "/etc/passwd");
        root.link("usr/lib/loop", "loop");
        let resolved = |path: &str| resolve(root.path(), Path::new(path));
        assert_eq!(resolved("/lib/up"), Some("/usr/lib/a".into()));
        assert_eq!((resolved("/lib/out"), resolved("/lib/loop")), (None, None));
    }
}

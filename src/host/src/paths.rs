//! Resolves file system paths.

use std::path::{Path, PathBuf};

/// Resolves symlinks so that the path matches the mount table. The path need not exist.
pub fn real_path(path: &Path) -> std::io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    for ancestor in path.ancestors() {
        match ancestor.canonicalize() {
            // Join component by component, because joining an empty remainder adds a trailing slash.
            Ok(real) => {
                return Ok(path.strip_prefix(ancestor).into_iter().flatten().fold(real, |at, name| at.join(name)));
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(std::io::Error::new(error.kind(), format!("{}: {error}", ancestor.display()))),
        }
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn real_path_resolves_symlinks() {
        let folder = std::env::temp_dir().join(format!("rk-config-{}", std::process::id()));
        std::fs::create_dir_all(folder.join("disk")).unwrap();
        let real = folder.canonicalize().unwrap();
        std::os::unix::fs::symlink(real.join("disk"), real.join("link")).unwrap();
        assert_eq!(real_path(&real.join("link/new/deep")).unwrap(), real.join("disk/new/deep"));
        assert_eq!(real_path(&real.join("link")).unwrap().as_os_str(), real.join("disk").as_os_str());
        std::fs::write(real.join("file"), "").unwrap();
        let error = real_path(&real.join("file/below")).unwrap_err().to_string();
        assert!(error.contains("file/below: "), "{error}");
        std::fs::remove_dir_all(&folder).unwrap();
    }
}

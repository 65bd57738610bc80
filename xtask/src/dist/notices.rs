//! The license notices of an executable. Each distinct text appears once, after the components that it applies to.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};

use super::commit::Commit;
use super::components::Components;
use super::crates::Crate;
use super::file_tree::{self, name_of};
use super::{VERSION, fill};
use crate::arch::Arch;

const APACHE: &str = include_str!("../../../LICENSE");
const MIT: &str = include_str!("../../packaging/licenses/MIT.txt");
const UNICODE: &str = include_str!("../../packaging/licenses/Unicode-3.0.txt");

/// License texts, each with the components that use it.
#[derive(Default)]
struct Texts(Vec<Text>);

struct Text {
    /// Copies of a license often differ only in white space.
    words: String,
    original: String,
    components: Vec<String>,
}

impl Texts {
    fn add(&mut self, component: String, text: &str) {
        let words: String = text.split_whitespace().collect();
        match self.0.iter_mut().find(|known| known.words == words) {
            Some(known) => known.components.push(component),
            None => self.0.push(Text { words, original: text.replace('\r', ""), components: vec![component] }),
        }
    }

    fn add_crate(&mut self, item: &Crate) -> anyhow::Result<()> {
        let name = format!("{} {}", item.id.name, item.id.version);
        let files = license_files(&item.directory)?;
        for path in &files {
            self.add(
                format!("{name}: {}", path.strip_prefix(&item.directory)?.display()),
                &file_tree::read_text(path)?,
            );
        }
        if files.is_empty() {
            let authors =
                if item.authors.is_empty() { format!("the authors of {name}") } else { item.authors.join(", ") };
            let text = standard_text(item.license.as_deref().unwrap_or_default(), &authors);
            self.add(name.clone(), &text.with_context(|| format!("the crate {name} has no license file"))?);
        }
        Ok(())
    }
}

/// The text for a crate that names its license, but does not include it.
fn standard_text(expression: &str, authors: &str) -> anyhow::Result<String> {
    let offers = |license| !expression.contains(" AND ") && expression.split(" OR ").any(|choice| choice == license);
    if offers("Apache-2.0") {
        Ok(APACHE.to_owned())
    } else if offers("MIT") {
        Ok(fill(MIT, &[("AUTHORS", authors)]))
    } else {
        bail!("no standard text for {expression:?}; add it to xtask/packaging/licenses and to `standard_text`")
    }
}

/// Also searches subdirectories, which contain the licenses of bundled C code and data.
fn license_files(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for path in file_tree::list(directory)? {
        let name = name_of(&path).to_lowercase();
        if path.is_dir() {
            if !name.starts_with('.') && !["tests", "benches", "examples", "contrib"].contains(&name.as_str()) {
                files.extend(license_files(&path)?);
            }
        } else if is_license_file(&name) || name_of(directory).eq_ignore_ascii_case("licenses") {
            files.push(path);
        }
    }
    Ok(files)
}

fn is_license_file(name: &str) -> bool {
    ["license", "licence", "unlicense", "copying", "copyright", "notice"].iter().any(|start| name.starts_with(start))
        && ![".rs", ".py", ".sh", ".yml", ".toml"].iter().any(|extension| name.ends_with(extension))
}

pub(super) fn render(components: &Components, arch: Arch, commit: &Commit) -> anyhow::Result<String> {
    let (glibc, libgcc) = (&components.glibc, &components.libgcc);
    let mut notices = fill(
        include_str!("../../packaging/notices.txt"),
        &[
            ("VERSION", VERSION),
            ("ARCH", arch.name()),
            ("TRIPLE", arch.triple()),
            ("COMMIT", &commit.id),
            ("VENDOR", &glibc.vendor),
            ("GLIBC_VERSION", glibc.upstream_version()),
            ("GLIBC_PACKAGE", &format!("{} {}", glibc.name, glibc.version)),
            ("GLIBC_SOURCE", glibc.source_of("glibc")),
            ("LIBGCC_VERSION", libgcc.upstream_version()),
            ("LIBGCC_SOURCE", libgcc.source_of("gcc")),
        ],
    );
    let mut texts = Texts::default();
    texts.add("rk, and its data from the Kubernetes project".into(), APACHE);
    texts.add("glibc".into(), &components.lgpl);
    texts.add(format!("glibc: the copyright file of {}", glibc.name), &glibc.copyright);
    for text in [APACHE, &fill(MIT, &[("AUTHORS", "The Rust Project Contributors")]), UNICODE] {
        texts.add("Rust standard library".into(), text);
    }
    for item in components.crates.iter().filter(|item| !item.id.in_workspace) {
        let license = item.license.as_deref().unwrap_or("see its license text");
        let repository = item.repository.as_ref().map(|url| format!(", {url}")).unwrap_or_default();
        writeln!(notices, "{} {}: {license}{repository}", item.id.name, item.id.version)?;
        texts.add_crate(item)?;
    }
    let rule = "=".repeat(80);
    for text in texts.0 {
        writeln!(notices, "\n{rule}\n{}\n{rule}\n\n{}", text.components.join("\n"), text.original.trim_end())?;
    }
    Ok(notices)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_texts_that_differ_only_in_white_space() {
        let mut texts = Texts::default();
        for (component, text) in [("a", "Copyright A\n"), ("b", "  Copyright\r\nA"), ("c", "Copyright C")] {
            texts.add(component.into(), text);
        }
        assert_eq!(texts.0.iter().map(|text| text.components.join(" ")).collect::<Vec<_>>(), ["a b", "c"]);
    }

    #[test]
    fn finds_the_licenses_of_bundled_code() {
        let directory = tempfile::tempdir().unwrap();
        let mut tree = file_tree::FileTree::default();
        for path in ["LICENSE-MIT", "src/license.rs", "tests/LICENSE", "zstd/COPYING"] {
            tree.file(path, b"");
        }
        tree.write_to(directory.path(), 0).unwrap();
        let expected = ["LICENSE-MIT", "zstd/COPYING"].map(|path| directory.path().join(path));
        assert_eq!(license_files(directory.path()).unwrap(), expected);
    }

    #[test]
    fn does_not_guess_a_missing_text() {
        assert!(standard_text("MIT", "A. Author").unwrap().contains("Copyright (c) A. Author"));
        assert!(standard_text("MIT OR Apache-2.0 AND ISC", "").is_err());
        assert!(standard_text("", "").is_err());
    }
}

//! Shell completions and man pages, which the executable itself generates.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};

use super::file_tree::{self, FileTree};
use super::{VERSION, programs};
use crate::arch::Arch;

pub(super) struct Manuals {
    pub(super) bash: Vec<u8>,
    pub(super) zsh: Vec<u8>,
    pub(super) fish: Vec<u8>,
    /// File names, such as `rk-server.1`, and their content.
    pub(super) pages: Vec<(String, Vec<u8>)>,
}

impl Manuals {
    pub(super) fn generate(executable: &[u8], arch: Arch, scratch: &Path) -> anyhow::Result<Self> {
        let mut tree = FileTree::default();
        tree.executable("rk", executable);
        tree.write_to(scratch, 0)?;
        let rk = |arguments: &[&str]| {
            let mut command = if arch.is_native() {
                programs::isolated(scratch.join("rk"), scratch)
            } else {
                let mut command = programs::isolated(programs::emulator(arch).context("cannot find QEMU")?, scratch);
                command.arg("./rk");
                command
            };
            programs::output(command.current_dir(scratch).args(arguments))
                .with_context(|| format!("cannot run `rk {}` for {arch}", arguments.join(" ")))
        };
        let version = String::from_utf8(rk(&["--version"])?)?;
        if !version.contains(VERSION) {
            eprintln!("warning: packaging version {VERSION}, but the executable reports: {}", version.trim());
        }
        let completion = |shell| {
            let script = rk(&["completion", shell])?;
            ensure!(!script.is_empty(), "`rk completion {shell}` printed nothing");
            Ok(script)
        };
        fs::create_dir(scratch.join("man"))?;
        rk(&["man-pages", "man"])?;
        ensure!(scratch.join("man/rk.1").is_file(), "`rk man-pages` did not write rk.1");
        let pages = file_tree::list(&scratch.join("man"))?
            .iter()
            .map(|path| Ok((file_tree::name_of(path).into_owned(), file_tree::read(path)?)))
            .collect::<anyhow::Result<_>>()?;
        Ok(Self { bash: completion("bash")?, zsh: completion("zsh")?, fish: completion("fish")?, pages })
    }

    pub(super) fn completions_archive(&self, time: u64) -> anyhow::Result<Vec<u8>> {
        let mut tree = FileTree::default();
        tree.file("completions/rk.bash", &self.bash);
        tree.file("completions/_rk", &self.zsh);
        tree.file("completions/rk.fish", &self.fish);
        file_tree::gzip(&tree.to_tar(time)?)
    }

    pub(super) fn man_archive(&self, time: u64) -> anyhow::Result<Vec<u8>> {
        let mut tree = FileTree::default();
        for (name, page) in &self.pages {
            tree.file(&format!("man1/{name}"), page);
        }
        file_tree::gzip(&tree.to_tar(time)?)
    }
}

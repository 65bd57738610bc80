//! Prepares the configuration files of a backup for a new machine. A file that exists on the machine is never replaced.
//!
//! Settings that only fit the old machine are commented out. Files from outside the configuration directory are not
//! written to their old paths, which the repository chooses, but below [`RELOCATED`].

use super::pending::NEW_CONFIG;
use super::report;
use super::source::Source;
use crate::repository::manifest::{CONFIG, FILES};
use anyhow::Context;
use objects::yaml;
use pki::files;
use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};

/// The subdirectory of the configuration directory for files that were elsewhere on the old machine.
const RELOCATED: &str = "restored-files";
/// Larger files are not installed.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// The restored server joins no cluster, and its name and tokens come from the backup.
const JOIN_KEYS: [&str; 7] =
    ["server", "token", "token-file", "agent-token", "agent-token-file", "node-name", "with-node-id"];
const ADDRESS_KEYS: [&str; 3] = ["node-ip", "advertise-address", "bind-address"];

/// Saves a copy of the backup's configuration in `stage`. With `install`, also stages the files that are missing in
/// `config_dir`. Blocking.
pub(super) fn stage(
    source: &Source,
    stage: &Path,
    data_dir: &Path,
    config_dir: &Path,
    install: bool,
) -> anyhow::Result<()> {
    let (config_copy, files_copy, new) = (stage.join("config"), stage.join("files"), stage.join(NEW_CONFIG));
    let (config_files, other_files) =
        (source.save_files(CONFIG, &config_copy)?, source.save_files(FILES, &files_copy)?);
    if !install {
        return Ok(());
    }
    if source.manifest.server_arguments.iter().any(|argument| argument.starts_with('-')) {
        // They may contain a token, so they are not printed.
        let path = stage.join("server-arguments");
        files::write_private(&path, format!("{}\n", source.manifest.server_arguments.join("\n")).as_bytes())?;
        report(&format!("the old server had command-line flags, which are not restored: see {}", path.display()));
    }
    let mut relocated = BTreeMap::new();
    for file in other_files {
        let (old, relative) = (Path::new("/").join(&file), Path::new(RELOCATED).join(&file));
        if !old.exists()
            && let Some(content) = read(&files_copy.join(&file))?
        {
            files::write_private(&new.join(&relative), &content)?;
            let target = config_dir.join(relative).display().to_string();
            report(&format!("restoring {} as {target}", old.display()));
            relocated.insert(old.display().to_string(), target);
        }
    }
    let name = source.manifest.config_file.as_deref().and_then(Path::file_name);
    let name = name.and_then(|name| name.to_str()).unwrap_or("config.yaml");
    let same_data_dir = source.manifest.data_dir == data_dir;
    for file in config_files {
        let (copy, target) = (config_copy.join(&file), config_dir.join(&file));
        let Some(mut content) = read(&copy)? else { continue };
        let skipped = |why: &str| {
            report(&format!(
                "not restoring {}, because {why}; the backup's copy is {}",
                target.display(),
                copy.display()
            ));
        };
        match fs::read(&target) {
            Ok(own) if own == content => continue,
            Ok(_) => {
                skipped("this machine has its own");
                continue;
            }
            Err(_) => {}
        }
        if file.extension().is_some_and(|extension| extension == "env") {
            skipped("the installer manages it");
            continue;
        }
        if is_settings_file(&file, name) {
            let adapted = adapt(&content, &|key, value| fits(key, value, same_data_dir), &relocated);
            let Some((text, disabled)) = adapted else {
                skipped("rk cannot remove the old machine's settings from it");
                continue;
            };
            if !disabled.is_empty() {
                report(&format!("commenting out in {}: {}", target.display(), disabled.join(", ")));
            }
            content = text.into_bytes();
        }
        files::write_private(&new.join(&file), &content)?;
    }
    Ok(())
}

fn read(path: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    let context = || format!("read {}", path.display());
    if fs::metadata(path).with_context(context)?.len() > MAX_FILE_BYTES {
        report(&format!("not installing {}, because it is larger than {} MiB", path.display(), MAX_FILE_BYTES >> 20));
        return Ok(None);
    }
    fs::read(path).map(Some).with_context(context)
}

/// Whether `file` is the configuration file `name` or one of its drop-in files.
fn is_settings_file(file: &Path, name: &str) -> bool {
    file == Path::new(name) || file.starts_with(PathBuf::from(format!("{name}.d")))
}

/// Whether a setting of the old machine is valid on this one.
fn fits(key: &str, value: &str, same_data_dir: bool) -> bool {
    let is_local = |address: &str| address.trim().parse().is_ok_and(|ip: IpAddr| UdpSocket::bind((ip, 0)).is_ok());
    match key {
        "data-dir" => same_data_dir,
        "iface" | "flannel-iface" => nix::net::if_::if_nametoindex(value).is_ok(),
        _ if ADDRESS_KEYS.contains(&key) => value.split(',').all(is_local),
        _ => !JOIN_KEYS.contains(&key),
    }
}

/// Comments out the settings that do not fit, and replaces relocated paths. Returns the new text and the disabled
/// keys, or `None` if the file is not in a form in which that works.
fn adapt(
    content: &[u8],
    fits: &dyn Fn(&str, &str) -> bool,
    relocated: &BTreeMap<String, String>,
) -> Option<(String, Vec<String>)> {
    let text = yaml::text(content).ok()?;
    let disabled = unfit_keys(&text, fits)?;
    let is_separator = |character: char| character.is_whitespace() || "\"'=,[]".contains(character);
    let (mut adapted, mut is_disabled) = (String::new(), false);
    for line in text.split_inclusive('\n') {
        // The value of a key continues on indented lines and in list items.
        if !line.starts_with([' ', '\t', '-', '#', '\r', '\n']) {
            let key = line.split(':').next().unwrap_or_default().trim().trim_matches(['"', '\'']);
            is_disabled = disabled.iter().any(|disabled| disabled == key);
        }
        if is_disabled && !line.trim().is_empty() {
            adapted.push_str("# ");
        }
        for piece in line.split_inclusive(is_separator) {
            let word = piece.trim_end_matches(is_separator);
            adapted.push_str(relocated.get(word).map_or(word, String::as_str));
            adapted.push_str(&piece[word.len()..]);
        }
    }
    unfit_keys(&adapted, fits)?.is_empty().then_some((adapted, disabled))
}

fn unfit_keys(text: &str, fits: &dyn Fn(&str, &str) -> bool) -> Option<Vec<String>> {
    let Some(document) = yaml::single(text).ok()? else { return Some(Vec::new()) };
    let mut unfit = Vec::new();
    for (key, value) in document.members().ok()? {
        let flag = key.trim_end_matches('+');
        if value.items().iter().any(|item| item.text().is_ok_and(|text| !fits(flag, text))) {
            unfit.push(key.to_owned());
        }
    }
    Some(unfit)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn adapted(text: &str) -> Option<(String, Vec<String>)> {
        let relocated = [("/srv/keys".to_owned(), "/etc/rk/restored-files/srv/keys".to_owned())].into();
        adapt(text.as_bytes(), &|key, value| key != "node-ip" && fits(key, value, false), &relocated)
    }

    #[test]
    fn comments_out_the_settings_of_the_old_machine() {
        let text = "# site 1\nnode-ip:\n- 10.0.0.1\n\ndisable:\n  - traefik\n\"server\": https://a\ndata-dir: /data\n";
        let expected =
            "# site 1\n# node-ip:\n# - 10.0.0.1\n\ndisable:\n  - traefik\n# \"server\": https://a\n# data-dir: /data\n";
        let keys = ["data-dir", "node-ip", "server"].map(str::to_owned).to_vec();
        assert_eq!(adapted(text), Some((expected.to_owned(), keys)));
        assert_eq!(adapted("token: a\n").unwrap().0, "# token: a\n");
    }

    #[test]
    fn replaces_only_whole_paths() {
        let text = "a: \"/srv/keys\"\nb: /srv/keys.pub\nc: [x=/srv/keys]\n";
        let new = "/etc/rk/restored-files/srv/keys";
        assert_eq!(adapted(text).unwrap().0, format!("a: \"{new}\"\nb: /srv/keys.pub\nc: [x={new}]\n"));
    }

    #[test]
    fn refuses_a_file_that_it_cannot_edit() {
        assert_eq!(adapted("{\"debug\": true, \"node-ip\": \"10.0.0.1\"}"), None);
        assert_eq!(adapted("a: [\n"), None);
        assert!(adapted("{\"debug\": true}").is_some());
    }

    #[test]
    fn finds_the_configuration_file_and_its_drop_ins() {
        let files = ["config.yaml", "config.yaml.d/a.yaml", "registries.yaml"];
        assert_eq!(files.map(|file| is_settings_file(Path::new(file), "config.yaml")), [true, true, false]);
    }
}

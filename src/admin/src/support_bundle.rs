//! `rk support-bundle`: one archive with this machine's logs, status and configuration, and the cluster's objects and
//! events.
//!
//! Two layers keep secrets out. Settings ([`settings`]) and objects ([`cluster_objects`]) are copied through allow-lists, which
//! also collect the values that they withhold. [`redaction`] then removes those values from all text. Nothing reaches
//! the archive except through [`Bundle::archive`], which applies the second layer.
//!
//! Each source has a limit for size and time. A source that fails is listed in `contents.txt`, and the rest continues.

mod cluster_objects;
mod host_files;
mod redaction;
mod settings;

use crate::ListFormat;
use crate::local_machine::{self, LocalMachine};
use crate::requests::{Deadline, Failure, Fetched};
use crate::status::{self, StatusOptions};
use anyhow::{Context, anyhow, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::future::join4;
use host::terminal::sanitize_line;
use jiff::Timestamp;
use redaction::{Redactor, Secrets};
use serde_json::Value;
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The limit for each of the two stages: reading the configuration, and everything else.
const STAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit for each log and each list of objects.
const MAX_FILE_BYTES: usize = 8 << 20;

const OMITTED: &str = "Never included: Secrets, ConfigMaps, annotations, keys and tokens; the environment, arguments and \
    logs of containers; Helm values.\nRead the files before you share them. They contain names, addresses and messages.\n";

/// The options of `rk support-bundle`. Each field holds the flag with the same name.
#[derive(Debug)]
pub struct BundleOptions {
    pub output: Option<PathBuf>,
    pub kubeconfig: PathBuf,
    pub data_dir: Option<PathBuf>,
    pub state_dir: PathBuf,
    pub config_dir: PathBuf,
    pub log_file: Vec<PathBuf>,
}

/// A file's content before redaction.
enum Content {
    Text(String),
    /// JSON documents, one for each line of the file.
    JsonLines(Vec<String>),
    Json(Value),
}

/// The files and withheld values of some sources.
#[derive(Default)]
struct Bundle {
    files: Vec<(String, Content)>,
    /// What is missing or incomplete, and why.
    gaps: Vec<String>,
    secrets: Secrets,
}

impl Bundle {
    fn add(&mut self, name: &str, content: Fetched<Content>) {
        match content {
            Ok(content) => self.files.push((name.to_owned(), content)),
            Err(failure) => self.gap(name, failure),
        }
    }

    fn gap(&mut self, what: &str, why: impl std::fmt::Display) {
        self.gaps.push(format!("{what}: {why}"));
    }

    fn merge(&mut self, other: Self) {
        self.files.extend(other.files);
        self.gaps.extend(other.gaps);
        self.secrets.merge(other.secrets);
    }

    /// Returns the compressed archive, whose files are in `directory`, and the redacted gaps.
    fn archive(mut self, directory: &str, now: Timestamp) -> anyhow::Result<(Vec<u8>, Vec<String>)> {
        for (name, content) in &mut self.files {
            let Content::Text(text) = content else { continue };
            let omitted = omit_audit_bodies(text);
            if omitted > 0 {
                self.gaps.push(format!("{name}: lines that may be part of audit entries with objects ({omitted})"));
            }
        }
        let redactor = Redactor::new(self.secrets)?;
        let gaps: Vec<String> = self.gaps.iter().map(|gap| sanitize_line(&redactor.text(gap))).collect();
        let list = |lines: Vec<&str>| lines.iter().flat_map(|&line| ["  ", line, "\n"]).collect::<String>();
        let included = list(self.files.iter().map(|(name, _)| name.as_str()).collect());
        let missing = list(if gaps.is_empty() { vec!["nothing"] } else { gaps.iter().map(String::as_str).collect() });
        let contents = format!("Created at {now:.0}.\n\nIncluded:\n{included}\nNot collected:\n{missing}\n{OMITTED}");
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        let mut append = |name: &str, text: String| {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(now.as_second().try_into().unwrap_or(0));
            archive.append_data(&mut header, format!("{directory}/{name}"), text.as_bytes())
        };
        append("contents.txt", contents)?;
        for (name, content) in self.files {
            let text = match content {
                Content::Text(text) => redactor.text(&text),
                Content::Json(value) => format!("{:#}\n", redactor.json(value)),
                Content::JsonLines(lines) => {
                    let redact =
                        |line: &String| serde_json::from_str(line).map(|value| redactor.json(value).to_string() + "\n");
                    lines.iter().map(redact).collect::<Result<String, _>>()?
                }
            };
            append(&name, text)?;
        }
        Ok((archive.into_inner()?.finish()?, gaps))
    }
}

/// The audit log can go to rk's standard output, and its entries can contain whole objects, including Secrets. Returns
/// the number of omitted lines.
fn omit_audit_bodies(text: &mut String) -> usize {
    let (mut kept, mut omitted, mut may_be_continuation) = (String::new(), 0, false);
    for line in text.split_inclusive('\n') {
        let has_body = line.contains("\"requestObject\"") || line.contains("\"responseObject\"");
        // The journal splits a long entry into lines of 48 KiB, of which only the first has those keys.
        let is_long = line.len() >= 48 << 10;
        if has_body || is_long || may_be_continuation {
            omitted += 1;
            kept.push_str("(a line that may be part of an audit entry is omitted)\n");
        } else {
            kept.push_str(line);
        }
        may_be_continuation = is_long || line == host_files::TRUNCATED;
    }
    *text = kept;
    omitted
}

pub async fn run(options: BundleOptions) -> anyhow::Result<()> {
    let (first_stage, now) = (Deadline::after(STAGE_TIMEOUT), Timestamp::now());
    let (data_dir, owner) = (options.data_dir.clone(), local_machine::socket_owner(&options.state_dir).await);
    let config_dir = options.config_dir.clone();
    let read = first_stage.blocking(move || {
        let machine = LocalMachine::find(data_dir, owner);
        let name = host::machine_name::for_command(&machine.data_dir, None).unwrap_or_default();
        (settings::collect(&machine, &config_dir), machine, name)
    });
    // Without the configuration, its secrets could not be removed from the logs.
    let ((mut bundle, flags), machine, node) =
        read.await.map_err(|failure| anyhow!("cannot read the configuration and the data directory: {failure}"))?;
    let name = format!("rk-support-{}-{}", host_files::file_name(&node), now.strftime("%Y%m%dT%H%M%SZ"));
    let output = options.output.clone().unwrap_or_else(|| format!("{name}.tar.gz").into());
    check_output(&output)?;

    let deadline = Deadline::after(STAGE_TIMEOUT);
    let (status, check, host, cluster) = join4(
        Box::pin(status(&options, &machine)),
        Box::pin(host_files::check(&machine, &flags, deadline)),
        Box::pin(host_files::collect(&machine, &options, deadline)),
        Box::pin(cluster_objects::collect(&options.kubeconfig, &machine, &node, deadline)),
    )
    .await;
    bundle.add("check.txt", check);
    [status, host, cluster].into_iter().for_each(|part| bundle.merge(part));

    let (archive, gaps) = bundle.archive(&name, now).context("cannot build the archive")?;
    gaps.iter().for_each(|gap| eprintln!("not collected: {gap}"));
    if output == Path::new("-") {
        let mut stdout = std::io::stdout();
        return stdout.write_all(&archive).and_then(|()| stdout.flush()).context("cannot write to standard output");
    }
    durable::replace(&output, &archive)
        .with_context(|| format!("cannot write {}; choose another path with --output", output.display()))?;
    println!("wrote {} ({} KiB); read its files before you share it", output.display(), archive.len().div_ceil(1024));
    Ok(())
}

fn check_output(output: &Path) -> anyhow::Result<()> {
    if output == Path::new("-") {
        ensure!(
            !std::io::stdout().is_terminal(),
            "--output - writes the archive to standard output: redirect it to a file"
        );
    } else {
        ensure!(output.symlink_metadata().is_err(), "{} exists: choose another path with --output", output.display());
    }
    Ok(())
}

async fn status(options: &BundleOptions, machine: &LocalMachine) -> Bundle {
    let options = StatusOptions {
        kubeconfig: options.kubeconfig.clone(),
        data_dir: Some(machine.data_dir.clone()),
        state_dir: options.state_dir.clone(),
        within: "720h".to_owned(),
        timeout: "20s".to_owned(),
        output: ListFormat::Json,
    };
    let mut bundle = Bundle::default();
    match Box::pin(status::collect(&options)).await {
        Ok(report) => {
            bundle.add("status.txt", Ok(Content::Text(report.text(usize::MAX))));
            bundle.add("status.json", serde_json::to_value(&report).map(Content::Json).map_err(Failure::of));
        }
        Err(error) => bundle.gap("status.txt", Failure::of(error)),
    }
    bundle
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omits_audit_entries_with_objects() {
        let long = "x".repeat(48 << 10);
        let start = format!("{}end of an entry\n", host_files::TRUNCATED);
        let mut text = format!(
            "{start}first\n{{\"requestObject\":1}}\nsecond\n{{\"responseObject\":\"{long}\n{long}}}\nx\"}}\nthird\n"
        );
        let bundle = Bundle { files: vec![("log".to_owned(), Content::Text(text.clone()))], ..Bundle::default() };
        assert_eq!(omit_audit_bodies(&mut text), 5);
        assert_eq!(
            text.lines().filter(|line| !line.ends_with("omitted)")).collect::<Vec<_>>(),
            ["first", "second", "third"]
        );
        let (_, gaps) = bundle.archive("bundle", Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(gaps, ["log: lines that may be part of audit entries with objects (5)"]);
    }
}

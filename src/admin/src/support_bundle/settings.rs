//! Collects the settings of this machine from configuration files, service definitions and the running process.
//!
//! No file is copied. Each is parsed into names and values, and a value is shown only if its name is on an allow-list.
//! Comments and files that cannot be parsed are left out.

use super::redaction::{REDACTED, Secrets, is_credential_name};
use super::{Bundle, Content};
use crate::local_machine::LocalMachine;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use objects::yaml::{self, Node};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

const MAX_SOURCE_BYTES: u64 = 1 << 20;
const MAX_DIRECTORY_ENTRIES: usize = 100;
/// Bounds the expansion of YAML aliases.
const MAX_SETTINGS: usize = 2000;
pub(super) const SERVICES: [&str; 2] = ["rk", "rk-agent"];

/// The flags, variables and keys of registries.yaml whose values are shown. Names that end in `-file` or `-dir` are
/// paths, and are shown too.
const SHOWN: &str = "advertise-address agent-certificate-life anonymous-auth api-vip audit-log-maxage audit-log-maxbackup \
    audit-log-maxsize audit-log-path authentication-config authorization-config backup-retention backup-schedule \
    backup-verify-schedule \
    bind-address cgroup-root cluster-cidr cluster-dns cluster-domain cluster-init config default-local-storage-path \
    default-not-ready-toleration-seconds default-unreachable-toleration-seconds demo disable disable-agent \
    disable-default-registry-endpoint disable-kube-proxy disable-network-policy embedded-registry \
    encryption-provider-config etcd-listen event-ttl fast-failover flannel-backend flannel-iface gpu-config \
    helm-job-image history https-listen-port iface image-gc-high-threshold image-gc-low-threshold \
    image-pull-credentials-verification-policy insecure-skip-verify kube-reserved load-balancer-pool log log-format \
    max-pods metered-link network network-external-ip no-offline-start no-proxy node-external-ip node-ip node-label \
    node-monitor-grace-period node-name \
    node-taint oidc-groups-claim oidc-groups-prefix oidc-signing-algs oidc-username-claim oidc-username-prefix \
    pod-max-pids registries release-key runtime-handler-alias s3 s3-bucket s3-bucket-lookup s3-config-secret \
    s3-endpoint-ca s3-folder s3-insecure s3-part-size s3-region s3-timeout selinux service-cidr service-node-port-range \
    skip-check snapshot-interval snapshot-retention system-reserved tls-cipher-suites tls-min-version tls-san verbose \
    wireguard-port with-node-id witness write-kubeconfig write-kubeconfig-group write-kubeconfig-mode";
/// Settings of which only the scheme, host and port are shown.
const URLS: &str = "all-proxy backup-repository endpoint http-proxy https-proxy oidc-issuer-url s3-endpoint server url";
/// Files in the data directory that hold one credential.
const TOKEN_FILES: [&str; 3] = ["server/token", "server/node-token", "agent/pki/machine-secret"];

/// The values of the shown flags of the service, by flag name.
pub(super) type Flags = BTreeMap<String, String>;

#[derive(Default)]
struct Collector {
    secrets: Secrets,
    flags: Flags,
    /// Files that may hold credentials.
    credential_files: BTreeSet<PathBuf>,
    text: String,
    gaps: Vec<String>,
}

/// Blocking.
pub(super) fn collect(machine: &LocalMachine, config_dir: &Path) -> (Bundle, Flags) {
    let mut all = Collector::default();
    for service in SERVICES {
        all.source(&config_dir.join(format!("{service}.env")), Collector::environment_file);
        for directory in ["/usr/lib/systemd/system", "/etc/systemd/system"].map(Path::new) {
            let drop_ins = entries(&directory.join(format!("{service}.service.d")));
            for unit in std::iter::once(directory.join(format!("{service}.service"))).chain(drop_ins) {
                all.source(&unit, Collector::service_definition);
            }
        }
        all.source(&Path::new("/etc/init.d").join(service), Collector::service_definition);
    }
    if let Some(process) = machine.process {
        all.source(Path::new(&format!("/proc/{process}/environ")), Collector::process_environment);
        all.source(Path::new(&format!("/proc/{process}/cmdline")), |all, text| {
            all.command_line(text.split_terminator('\0'))
        });
    }
    let path = |all: &Collector, flag: &str| {
        all.flags.get(flag).map_or(config_dir.join(format!("{flag}.yaml")), PathBuf::from)
    };
    let (config, mut service_flags) = (path(&all, "config"), all.flags.clone());
    if config.exists() {
        service_flags.insert("config".to_owned(), config.display().to_string());
    }
    let drop_ins = entries(Path::new(&format!("{}.d", config.display())));
    std::iter::once(config).chain(drop_ins).for_each(|file| all.source(&file, Collector::yaml));
    all.flags.extend(service_flags.clone());
    all.source(&path(&all, "registries"), Collector::yaml);

    let files = entries(config_dir);
    all.text.push_str(&format!("# files in {}\n", config_dir.display()));
    all.text.extend(files.iter().map(|file| format!("{}\n", file.display())));
    let is_known =
        |file: &Path| ["yaml", "env", "local-server"].iter().any(|end| file.extension() == Some(end.as_ref()));
    all.credential_files.extend(files.into_iter().filter(|file| !is_known(file)));
    all.credential_files.extend(TOKEN_FILES.map(|file| machine.data_dir.join(file)));
    for text in all.credential_files.iter().filter_map(|file| read(file).ok()) {
        if text.trim().lines().count() == 1 {
            all.secrets.add_credential(&text);
        }
    }
    let files = vec![("configuration.txt".to_owned(), Content::Text(all.text))];
    (Bundle { files, gaps: all.gaps, secrets: all.secrets }, service_flags)
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().take(MAX_DIRECTORY_ENTRIES);
    entries.map(|entry| entry.path()).collect::<BTreeSet<_>>().into_iter().collect()
}

fn read(path: &Path) -> io::Result<String> {
    // Opening a FIFO would block.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_SOURCE_BYTES).read_to_end(&mut bytes)?;
    Ok(yaml::lossy_text(&bytes).into_owned())
}

fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|listed| listed == name)
}

/// Splits text into statements and words as a shell does. It expands nothing.
fn statements(text: &str) -> Vec<Vec<String>> {
    let (mut all, mut words, mut word) = (Vec::new(), Vec::new(), None::<String>);
    let (mut letters, mut quote) = (text.chars().chain(['\n']), None);
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (Some(open), _) if open == letter => quote = None,
            (None | Some('"'), '\\') => {
                if let Some(escaped) = letters.next().filter(|escaped| *escaped != '\n') {
                    word.get_or_insert_default().push(escaped);
                }
            }
            (None, '"' | '\'') => (quote, word) = (Some(letter), Some(word.take().unwrap_or_default())),
            (None, '#') if word.is_none() => {
                letters.find(|letter| *letter == '\n');
                all.push(std::mem::take(&mut words));
            }
            (None, '\n') => {
                words.extend(word.take());
                all.push(std::mem::take(&mut words));
            }
            (None, ' ' | '\t' | '\r') => words.extend(word.take()),
            _ => word.get_or_insert_default().push(letter),
        }
    }
    all.retain(|words| !words.is_empty());
    all
}

impl Collector {
    /// Adds the settings of one file, if it exists.
    fn source(&mut self, path: &Path, parse: fn(&mut Self, &str)) {
        match read(path) {
            Ok(text) => {
                let known_gaps = self.gaps.len();
                self.text.push_str(&format!("# {}\n", path.display()));
                parse(self, &text);
                self.text.push('\n');
                self.gaps[known_gaps..].iter_mut().for_each(|gap| *gap = format!("{}: {gap}", path.display()));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => self.gaps.push(format!("{}: {error}", path.display())),
        }
    }

    /// Adds a line for a setting. `label` is how the source writes its name.
    fn setting(&mut self, label: &str, name: &str, value: &str) {
        let name = name.trim_end_matches('+').to_lowercase().replace('_', "-");
        let name = name.strip_prefix("rk-").or(name.strip_prefix("k3s-")).unwrap_or(&name);
        let is_path = (name.ends_with("-file") || name.ends_with("-dir") || name == "backup-repository")
            && value.starts_with('/');
        // After a stray quotation mark, a value includes the following lines.
        let is_one_line = !value.trim_end().contains('\n');
        let shown = if is_one_line && (value.is_empty() || is_path || is_listed(SHOWN, name)) {
            self.flags.insert(name.to_owned(), value.to_owned());
            self.credential_files.extend((is_path && is_credential_name(name)).then(|| PathBuf::from(value)));
            self.secrets.add_public(value);
            value.to_owned()
        } else if is_one_line && is_listed(URLS, name) {
            self.origin(value)
        } else {
            self.secrets.add_named(name, value);
            if let Ok(pair) = STANDARD.decode(value).map(String::from_utf8) {
                pair.iter().for_each(|pair| self.secrets.add_named(name, pair));
            }
            REDACTED.to_owned()
        };
        self.text.push_str(&format!("{label}{shown}\n"));
    }

    /// Reduces a URL to its scheme, host and port. A password may contain any character, so a URL parser is of no use.
    fn origin(&mut self, url: &str) -> String {
        let scheme = url.split_once("://").map(|(scheme, _)| scheme);
        let scheme = scheme.filter(|scheme| ["http", "https", "s3", "socks5", "socks5h"].contains(scheme));
        let (scheme, rest) = url.split_at(scheme.map_or(0, |scheme| scheme.len() + 3));
        let (user, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (host, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        for user in [user.into(), percent_encoding::percent_decode_str(user).decode_utf8_lossy()] {
            self.secrets.add_credential(&user);
        }
        self.secrets.add_value(path.split_once('?').map_or("", |(_, query)| query));
        let hidden = |part: &str, text: String| if part.len() > 1 { text } else { String::new() };
        format!("{scheme}{}{host}{}", hidden(user, format!("{REDACTED}@")), hidden(path, format!("/{REDACTED}")))
    }

    /// A variable's name is shown only if it has the usual form, because a line of a key can look like an assignment.
    fn variable(&mut self, assignment: &str) {
        let is_name = |name: &str| {
            let is_usual = name.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_');
            (is_usual && name.contains('_')) || ["http_proxy", "https_proxy", "all_proxy", "no_proxy"].contains(&name)
        };
        match assignment.split_once('=') {
            Some((name, value)) if is_name(name) => self.setting(&format!("{name}="), name, value),
            Some((name, value)) => {
                self.secrets.add_named(name, value);
                self.text.push_str(&format!("{REDACTED}\n"));
            }
            None => self.secrets.add_value(assignment),
        }
    }

    fn environment_file(&mut self, text: &str) {
        // systemd and the shell differ in their rules for quotation marks, so also record the plain lines.
        for (name, value) in text.lines().filter_map(|line| line.split_once('=')) {
            if is_credential_name(name) {
                self.secrets.add_named(name, value.trim().trim_matches(['"', '\'']));
            }
        }
        for words in statements(text) {
            let statement = words.join(" ");
            // In a shell script, one line can have several assignments. In systemd's format, a value can have spaces.
            if words.iter().filter(|word| word.contains('=')).count() > 1 {
                words.iter().for_each(|word| self.variable(word));
            } else {
                self.variable(statement.strip_prefix("export ").unwrap_or(&statement));
            }
        }
    }

    /// The process also inherits unrelated environment variables from its parent process.
    fn process_environment(&mut self, text: &str) {
        for (name, value) in text.split('\0').filter_map(|variable| variable.split_once('=')) {
            if ["RK_", "K3S_", "AWS_", "SSL_"].iter().any(|prefix| name.starts_with(prefix))
                || name.to_lowercase().ends_with("_proxy")
            {
                self.variable(&format!("{name}={value}"));
            } else if is_credential_name(name) {
                self.secrets.add_named(name, value);
            }
        }
    }

    /// A systemd unit or an OpenRC script.
    fn service_definition(&mut self, text: &str) {
        // An apostrophe in another line must not start a quotation.
        for words in text.replace("\\\n", " ").lines().flat_map(statements) {
            let Some((key, first)) = words[0].split_once('=') else { continue };
            let values = std::iter::once(first).chain(words[1..].iter().map(String::as_str));
            match key {
                "ExecStart" => self.command_line(values),
                "command_args" => self.command_line(statements(first).concat().iter().map(String::as_str)),
                "Environment" => values.for_each(|assignment| self.variable(assignment)),
                "EnvironmentFile" if !first.contains("/rk.env") && !first.contains("/rk-agent.env") => {
                    self.environment_file(&read(Path::new(first.trim_start_matches('-'))).unwrap_or_default());
                }
                _ => {}
            }
        }
    }

    fn command_line<'w>(&mut self, words: impl Iterator<Item = &'w str>) {
        let (mut words, mut has_role) = (words.peekable(), false);
        while let Some(word) = words.next() {
            let flag = word
                .strip_prefix("--")
                .map(|flag| flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value))));
            match flag.filter(|(name, _)| is_key(name)) {
                Some((name, value)) => {
                    let takes_any = is_credential_name(name);
                    let value = value.or_else(|| words.next_if(|next| takes_any || !next.starts_with('-')));
                    self.setting(
                        &format!("--{name}{}", if value.is_some() { "=" } else { "" }),
                        name,
                        value.unwrap_or_default(),
                    );
                }
                None if !has_role => {
                    has_role = ["server", "agent"].contains(&word);
                    self.text.extend(has_role.then(|| format!("rk {word}\n")));
                }
                None => {
                    // A short flag, which may have its value attached.
                    let value = if word.starts_with('-') { word.get(2..).unwrap_or_default() } else { word };
                    self.secrets.add_value(value.trim_start_matches('='));
                    self.text.push_str(&format!("{REDACTED}\n"));
                }
            }
        }
    }

    fn yaml(&mut self, text: &str) {
        match yaml::single(text) {
            Ok(None) => {}
            Ok(Some(document)) if document.members().is_ok() => {
                self.yaml_node("", "", &document, &mut { MAX_SETTINGS })
            }
            // The error could quote the file.
            _ => {
                self.gaps.push("not a valid YAML mapping".to_owned());
                for (name, value) in text.lines().filter_map(|line| line.split_once(':')) {
                    self.secrets.add_named(name.trim(), value.trim().trim_matches(['"', '\'']));
                }
            }
        }
    }

    /// Adds a line such as `configs.docker.io.auth.password: [redacted]` for each value.
    fn yaml_node(&mut self, path: &str, name: &str, node: &Node<'_>, remaining: &mut usize) {
        let Some(less) = remaining.checked_sub(1) else { return };
        *remaining = less;
        if less == 0 {
            self.gaps.push(format!("only the first {MAX_SETTINGS} entries were read"));
        } else if node.is_list() {
            node.items().iter().for_each(|item| self.yaml_node(path, name, item, remaining));
        } else if let Ok(members) = node.members() {
            for (key, member) in members {
                let shown = match path {
                    "mirrors" | "configs" => self.origin(key),
                    _ if is_key(key) => key.to_owned(),
                    _ => REDACTED.to_owned(),
                };
                let path = if path.is_empty() { shown } else { format!("{path}.{shown}") };
                self.yaml_node(&path, key, member, remaining);
            }
        } else if let Ok(value) = node.text() {
            self.setting(&format!("{path}: "), name, value);
        }
    }
}

/// Whether the text has the form of a flag's name.
fn is_key(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || b"3-_+".contains(&byte);
    (1..=48).contains(&text.len()) && text.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::super::redaction::Redactor;
    use super::*;

    /// Returns the lines. Each `HIDDEN-…` value must be withheld, and each of `secrets` removed from other text.
    fn shown(parse: fn(&mut Collector, &str), source: &str, secrets: &[&str]) -> Vec<String> {
        let mut all = Collector::default();
        parse(&mut all, source);
        assert!(!all.text.contains("HIDDEN"), "{}", all.text);
        let redactor = Redactor::new(all.secrets).unwrap();
        secrets.iter().for_each(|secret| assert_eq!(redactor.text(secret), REDACTED));
        all.text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn shows_only_allowed_keys_of_yaml_files() {
        let config =
            "# HIDDEN\nnode-ip: 192.0.2.1\ntoken: HIDDEN-1\nnew-flag: [HIDDEN-2]\nserver: https://a:HIDDEN/3@b:6443/c";
        let expected = [
            "new-flag: [redacted]",
            "node-ip: 192.0.2.1",
            "server: https://[redacted]@b:6443/[redacted]",
            "token: [redacted]",
        ];
        assert_eq!(shown(Collector::yaml, config, &["HIDDEN-1", "HIDDEN-2", "HIDDEN/3"]), expected);
        let registries =
            format!("configs: {{'u:HIDDEN-1@r.io': {{auth: {{auth: {}}}}}}}", STANDARD.encode("u:HIDDEN-2"));
        let expected = ["configs.[redacted]@r.io.auth.auth: [redacted]"];
        assert_eq!(shown(Collector::yaml, &registries, &["HIDDEN-1", "HIDDEN-2"]), expected);
        assert!(shown(Collector::yaml, "token: HIDDEN-1\nnode-ip: [", &["HIDDEN-1"]).is_empty());
    }

    #[test]
    fn shows_only_allowed_variables() {
        let file = "RK_NODE_NAME='a'\nexport RK_TOKEN='it'\\''s\nRK_NODE_IP=HIDDEN-1'\n# it's HIDDEN\n\
                    https_proxy=u:HIDDEN%402@p:3128\nHIDDEN3==\nRK_LOG=info MY_PASS=HIDDEN-4";
        let expected = [
            "RK_NODE_NAME=a",
            "RK_TOKEN=[redacted]",
            "https_proxy=[redacted]@p:3128",
            "[redacted]",
            "RK_LOG=info",
            "MY_PASS=[redacted]",
        ];
        assert_eq!(shown(Collector::environment_file, file, &["HIDDEN@2", "HIDDEN-4"]), expected);
    }

    #[test]
    fn shows_only_allowed_flags_of_a_service() {
        let expected = ["rk server", "--token=[redacted]", "--demo", "--node-ip=192.0.2.1", "[redacted]", "[redacted]"];
        for definition in [
            "Description=rk's\nExecStart=/bin/rk server --token \"-HIDDEN 1\" \\\n --demo --node-ip=192.0.2.1 -t HIDDEN-2",
            "command_args=\"rk /bin/rk server --token '-HIDDEN 1' --demo --node-ip 192.0.2.1 -t HIDDEN-2\"",
        ] {
            assert_eq!(shown(Collector::service_definition, definition, &["-HIDDEN 1", "HIDDEN-2"]), expected);
        }
    }

    #[test]
    fn shows_a_backup_repository_that_is_a_directory() {
        let mut all = Collector::default();
        all.variable("RK_BACKUP_REPOSITORY=/mnt/backup");
        assert_eq!(all.text, "RK_BACKUP_REPOSITORY=/mnt/backup\n");
    }
}

//! Tests `install.sh` against a release served on loopback: the files that it writes. The script always runs in its own
//! network and mount namespaces.
#![expect(clippy::panic, reason = "a broken expectation ends the test that has it")]

mod bad_input;
mod downgrade;
mod release;
mod service;
mod signature;
mod sources;
mod uninstall;

use rk_tests::http_server::{Pages, Site};
use rk_tests::image::digest;
use rk_tests::need::{self, Need};
use rk_tests::process::{Background, check, output};
use rk_tests::{Host, Network, until};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

const NEEDS: &[Need] = &[
    Need::Root,
    Need::Program("curl"),
    Need::Program("sha256sum"),
    Need::Program("ip"),
    Need::Program("nsenter"),
    Need::Program("unshare"),
    Need::Program("mount"),
];
/// A stand-in for rk, for tests that only install.
const FAKE: &[u8] = b"#!/bin/sh\necho fake rk\n";

fn script() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../install.sh")
}

fn arch() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

/// Temporary installation directories and a release server.
struct InstallEnv {
    folder: TempDir,
    site: Site,
    host: Host,
    _network: Network,
}

impl InstallEnv {
    /// Serves `rk` as release `v1` and as the latest release. `sum` is the published checksum.
    fn new(rk: &[u8], sum: &str) -> Self {
        let folder = tempfile::Builder::new().prefix("rkinstall").tempdir_in("/tmp").expect("make a folder");
        for name in ["bin", "systemd", "config", "tools"] {
            fs::create_dir(folder.path().join(name)).expect("make a folder");
        }
        let mut pages = Pages::default();
        for release in ["/latest/download", "/download/v1"] {
            let sums = format!("{sum}  rk-{}\n", arch());
            pages.add(format!("{release}/sha256sum-{}.txt", arch()), "text/plain", sums);
            pages.add(format!("{release}/rk-{}", arch()), "application/octet-stream", rk);
        }
        let mut network = Network::new();
        let host = network.host();
        Self { folder, site: Site::start(host.listen(), pages), host, _network: network }
    }

    fn fake() -> Self {
        Self::new(FAKE, &digest(FAKE))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_else(|error| panic!("read {name}: {error}"))
    }

    /// Runs `cat install.sh | sh -s - arguments` with only `variables` in its environment.
    fn command(&self, variables: &[(&str, &str)], arguments: &str) -> Command {
        self.shell(variables, &format!("install_rk {arguments}"))
    }

    /// Runs shell code in the test's directory, with an empty `/run`. Its function `install_rk` pipes `$SCRIPT` into
    /// `$INTERPRETER`. Programs in `tools` replace the machine's.
    fn shell(&self, variables: &[(&str, &str)], code: &str) -> Command {
        let mut command = self.host.command("unshare");
        let prelude = r#"set -e; mount -t tmpfs tmpfs /run
            install_rk() { cat "$SCRIPT" | env PATH="${ONLY_PATH:-$PATH}" $INTERPRETER -s - "$@"; }"#;
        command.args(["--mount", "--propagation=private", "sh", "-c", &format!("{prelude}\n{code}")]);
        let path = format!("{}:{}", self.path("tools").display(), std::env::var("PATH").expect("there is a PATH"));
        command.current_dir(self.folder.path()).env_clear().env("PATH", path);
        command.env("SCRIPT", script()).env("INTERPRETER", "/bin/sh");
        command.env("INSTALL_RK_BASE_URL", format!("http://{}", self.site.address));
        command.env("INSTALL_RK_SKIP_START", "true").env("INSTALL_RK_SKIP_ENABLE", "true");
        command.env("INSTALL_RK_BIN_DIR", self.path("bin")).env("INSTALL_RK_SYSTEMD_DIR", self.path("systemd"));
        command.env("INSTALL_RK_CONFIG_DIR", self.path("config"));
        command.envs(variables.iter().copied());
        command
    }

    fn install(&self, variables: &[(&str, &str)], arguments: &str) -> String {
        check(&mut self.command(variables, arguments), None).unwrap_or_else(|error| panic!("{error:#}"))
    }

    fn refused(&self, variables: &[(&str, &str)]) -> String {
        let output = output(&mut self.command(variables, ""), None).expect("run the script");
        assert!(!output.status.success(), "the script succeeded");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    /// Runs [`Self::shell`], which must succeed. Returns standard output and standard error.
    #[track_caller]
    fn run(&self, variables: &[(&str, &str)], code: &str) -> String {
        match check(&mut self.shell(variables, &format!("exec 2>&1\n{code}")), None) {
            Ok(text) => text,
            Err(error) => panic!("{error:#}"),
        }
    }
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in:\n{text}");
    }
}

#[test]
fn script_passes_lint() {
    if !need::met("script_passes_lint", &[Need::Program("shellcheck")]) {
        return;
    }
    check(Command::new("shellcheck").arg("--shell=sh").arg(script()), None).unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
fn the_package_builder_gets_only_the_units() {
    if !need::met("the_package_builder_gets_only_the_units", &[NEEDS, &[Need::Program("setpriv")]].concat()) {
        return;
    }
    let place = InstallEnv::fake();
    let text = fs::read_to_string(script()).expect("read the script");
    assert_eq!(text.matches("PUBLIC_KEY=''").count(), 1);
    assert_contains(&text, &["\nPUBLIC_KEY=''\n"]);
    let functions = text.strip_suffix("main \"$@\"\n").expect("the last line calls main");
    let call = "BIN_DIR=/usr/bin SYSTEMD_DIR=systemd/new CONFIG_DIR=/etc/rk NAME=rk-agent role=agent in_unit=' agent'";
    fs::write(place.path("build.sh"), format!("{functions}{call}\nwrite_systemd\n")).expect("write the script");
    let code =
        "chmod 755 .; chown 65534 systemd; setpriv --reuid=65534 sh build.sh; find systemd ! -type d | LC_ALL=C sort";
    assert_eq!(place.run(&[], code), "systemd/new/rk-agent-shutdown.service\nsystemd/new/rk-agent.service\n");
    assert_contains(&place.read("systemd/new/rk-agent.service"), &["ExecStart=/usr/bin/rk agent\n"]);
}

#[test]
fn refuses_to_install_over_a_package() {
    if !need::met("refuses_to_install_over_a_package", NEEDS) {
        return;
    }
    let place = InstallEnv::fake();
    let code = "mkdir -p /run/package/bin /run/package/lib/systemd/system
        touch /run/package/bin/rk /run/package/lib/systemd/system/rk.service
        mount -t overlay overlay -o lowerdir=/run/package:/usr /usr
        ! install_rk";
    assert_contains(&place.run(&[], code), &["installed by a .deb or .rpm package", "package manager"]);
    assert!(place.site.asked().is_empty() && !place.path("systemd/rk.service").exists());
}

#[test]
fn a_piped_script_installs_the_latest_server() {
    if !need::met("a_piped_script_installs_the_latest_server", NEEDS) {
        return;
    }
    let place = InstallEnv::fake();
    place.install(&[("RK_TOKEN", "it's a secret")], "--tls-san=example.org");
    assert_eq!(place.read("bin/rk").as_bytes(), FAKE);
    let unit = place.read("systemd/rk.service");
    let start = format!("ExecStart={} server --tls-san=example.org\n", place.path("bin/rk").display());
    for line in [
        &start,
        "Type=notify\n",
        "OOMScoreAdjust=-999\n",
        "KillMode=process\n",
        "Wants=rk-shutdown.service\nAfter=rk-shutdown.service\n",
        "TimeoutStopSec=90\n",
        "Delegate=yes\n",
        "After=nvpmodel.service\n",
        "Restart=always\n",
        "After=network-online.target remote-fs.target ",
    ] {
        assert!(unit.contains(line), "no {line} in {unit}");
    }
    assert!(unit.contains(&format!("EnvironmentFile=-{}\n", place.path("config/rk.env").display())), "{unit}");
    let environment = place.path("config/rk.env");
    let mode = fs::metadata(&environment).expect("there is an environment file").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let mut shell = Command::new("sh");
    shell.args(["-c", ". \"$0\"; printf %s \"$RK_TOKEN\""]).arg(&environment);
    assert_eq!(check(&mut shell, None).expect("read it with sh"), "it's a secret");
    assert!(place.site.asked().iter().all(|asked| asked.starts_with("GET /latest/download/")));
    for name in ["bin/rk-killall.sh", "bin/rk-uninstall.sh"] {
        check(Command::new("sh").arg("-n").arg(place.path(name)), None).expect("a script that sh can read");
    }
}

#[test]
fn checksum_mismatch_installs_nothing() {
    if !need::met("checksum_mismatch_installs_nothing", NEEDS) {
        return;
    }
    let place = InstallEnv::new(FAKE, &"0".repeat(64));
    let error = place.refused(&[]);
    assert!(error.contains("sha256") && error.contains("nothing was installed"), "{error}");
    for name in ["bin", "systemd", "config"] {
        assert_eq!(fs::read_dir(place.path(name)).expect("list the folder").count(), 0, "{name} stays empty");
    }
    let error = place.refused(&[("INSTALL_RK_VERSION", "v9")]);
    assert!(error.contains("404") && error.contains("download failed") && error.contains("/download/v9/"), "{error}");
}

#[test]
fn variables_choose_version_role_and_command() {
    if !need::met("variables_choose_version_role_and_command", NEEDS) {
        return;
    }
    let place = InstallEnv::fake();
    place.install(&[("INSTALL_RK_VERSION", "v1"), ("INSTALL_RK_EXEC", "server --disable-agent")], "--node-name=x");
    assert!(place.site.asked().iter().all(|asked| asked.starts_with("GET /download/v1/")));
    assert!(place.read("systemd/rk.service").contains("/rk server --disable-agent --node-name=x\n"));
    let error = place.refused(&[("RK_URL", "https://192.0.2.1:6443")]);
    assert!(error.contains("an agent needs RK_TOKEN"), "{error}");
    let asked = place.site.asked().len();
    let variables = [
        ("RK_URL", "https://192.0.2.1:6443,https://192.0.2.2:6443"),
        ("RK_TOKEN", "t"),
        ("INSTALL_RK_SKIP_DOWNLOAD", "true"),
    ];
    place.install(&variables, "");
    assert_eq!(place.site.asked().len(), asked, "nothing is downloaded");
    assert!(place.read("systemd/rk-agent.service").contains("/rk agent\n"));
    assert!(place.read("config/rk-agent.env").contains("RK_URL='https://192.0.2.1:6443,https://192.0.2.2:6443'"));
    let joining = [("RK_URL", "https://192.0.2.1:6443"), ("INSTALL_RK_SKIP_DOWNLOAD", "true")];
    let error = place.refused(&[&joining[..], &[("INSTALL_RK_EXEC", "server")]].concat());
    assert!(error.contains("a server that joins needs RK_TOKEN"), "{error}");
    place.install(&[&joining[..], &[("RK_TOKEN", "t")]].concat(), "server");
    let unit = place.read("systemd/rk.service");
    assert!(unit.contains("/rk server\n") && unit.contains("RestartPreventExitStatus=78\n"), "{unit}");
    assert!(place.read("config/rk.env").contains("RK_URL='https://192.0.2.1:6443'"));
    place.install(&[("INSTALL_RK_SKIP_DOWNLOAD", "true")], "server --node-name=y");
    assert!(place.read("systemd/rk.service").contains("/rk server --node-name=y\n"), "the role as an argument");
    let theirs = [
        ("K3S_URL", "https://192.0.2.1:6443"),
        ("K3S_TOKEN", "t"),
        ("CONTAINERD_ALL_PROXY", "http://192.0.2.2"),
        ("INSTALL_K3S_CHANNEL", "stable"),
    ];
    let error = place.refused(&theirs);
    let store = place.refused(&[("K3S_DATASTORE_ENDPOINT", "mysql://u:secret@192.0.2.1/k3s")]);
    assert!(store.contains("K3S_DATASTORE_ENDPOINT is not supported") && !store.contains("secret"), "{store}");
    for told in [
        "K3S_URL (use RK_URL)",
        "K3S_TOKEN (use RK_TOKEN)",
        "CONTAINERD_ALL_PROXY (use ALL_PROXY)",
        "INSTALL_K3S_CHANNEL (use INSTALL_RK_VERSION)",
    ] {
        assert!(error.contains(told), "{told}: {error}");
    }
    let error = place.refused(&[("INSTALL_RK_EXEC", "serve")]);
    assert!(error.contains("must begin with server or agent, not 'serve'"), "{error}");
    fs::remove_file(place.path("bin/rk")).expect("remove the executable");
    let error = place.refused(&[("INSTALL_RK_SKIP_DOWNLOAD", "true")]);
    assert!(error.contains("INSTALL_RK_SKIP_DOWNLOAD is set"), "{error}");
}

#[test]
fn rerunning_the_script_upgrades() {
    if !need::met("rerunning_the_script_upgrades", NEEDS) {
        return;
    }
    let place = InstallEnv::fake();
    let joining = [("RK_URL", "https://192.0.2.1:6443"), ("RK_TOKEN", "it's a secret")];
    place.install(&joining, "--node-label 'room=edge box' --data-dir=/mnt/a");
    let files = ["systemd/rk-agent.service", "config/rk-agent.env"];
    let before = files.map(|file| place.read(file));
    let said = place.install(&[], "");
    assert!(said.contains("upgrading the service rk-agent"), "{said}");
    assert_eq!(files.map(|file| place.read(file)), before);
    place.install(&joining, "");
    assert_eq!(files.map(|file| place.read(file)), before, "an agent's command, typed again");
    place.install(&[], "agent --node-label=y");
    assert!(place.read(files[1]).contains("RK_DATA_DIR='/mnt/a'"), "it would join anew with an empty folder");
    place.install(&[("RK_TOKEN", "new")], "--node-label=x");
    assert!(place.read(files[0]).contains("/rk agent --node-label=x\n"));
    let environment = place.read(files[1]);
    assert!(environment.contains("RK_TOKEN='new'") && environment.contains("RK_URL='https://192"), "{environment}");
    fs::write(place.path(files[1]), format!("{environment}SSL_CERT_FILE=/ca.pem\n")).expect("write a variable more");
    place.install(&[], "");
    assert!(place.read(files[1]).contains("SSL_CERT_FILE='/ca.pem'"), "what people have written there stays");
    assert!(!place.path("systemd/rk.service").exists(), "no server beside the agent");
    let elsewhere = place.path("elsewhere").display().to_string();
    let error = place.refused(&[("INSTALL_RK_BIN_DIR", &elsewhere)]);
    assert!(error.contains("set INSTALL_RK_BIN_DIR"), "{error}");
}

#[test]
fn refuses_agent_install_next_to_enabled_server() {
    if !need::met("refuses_agent_install_next_to_enabled_server", NEEDS) {
        return;
    }
    let place = InstallEnv::fake();
    place.install(&[], "");
    let enabled = place.path("systemd/multi-user.target.wants/rk.service");
    fs::create_dir(place.path("systemd/multi-user.target.wants")).expect("make a folder");
    std::os::unix::fs::symlink(place.path("systemd/rk.service"), &enabled).expect("enable the server");
    let joining = [("RK_URL", "https://192.0.2.1:6443"), ("RK_TOKEN", "t")];
    let error = place.refused(&joining);
    assert!(error.contains("the service rk is already installed"), "{error}");
    place.install(&[], "");
    fs::remove_file(&enabled).expect("disable the server");
    place.install(&joining, "");
}

#[test]
fn installs_to_opt_when_usr_is_read_only() {
    if !need::met("installs_to_opt_when_usr_is_read_only", NEEDS) {
        return;
    }
    let place = InstallEnv::fake();
    let code =
        "mount -t tmpfs -o ro tmpfs /usr/local/bin; mount -t tmpfs tmpfs /opt; install_rk; install_rk; cat /opt/bin/rk";
    let said = place.run(&[("INSTALL_RK_BIN_DIR", "")], code);
    assert!(said.contains("installed: /opt/bin/rk server") && said.contains("echo fake rk"), "{said}");
    assert!(place.read("systemd/rk.service").contains("ExecStart=/opt/bin/rk server\n"));
}

/// An executable script.
pub(crate) fn script_at(path: &Path, text: &str) {
    // Write in another process, or children forked by other tests would inherit the open file (ETXTBSY).
    let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod 755 "$0""#;
    check(Command::new("sh").args(["-c", write]).arg(path).arg(text), None).expect("write a script");
}

/// Prints the arguments as OpenRC passes them, after a second round of shell parsing.
const OPENRC: &str = r#"RC_SVCNAME=rk; depend() { :; }; . "$0"; eval "set -- $command_args"; printf '%s\n' "$@""#;

#[test]
fn flags_and_variables_are_passed_unchanged() {
    if !need::met("flags_and_variables_are_passed_unchanged", NEEDS) {
        return;
    }
    let place = InstallEnv::fake();
    let openrc = place.path("openrc").display().to_string();
    let exec = "server --node-label 'room=edge box'";
    let variables = [("INSTALL_RK_EXEC", exec), ("https_proxy", "http://p:1"), ("No_Proxy", "a b"), ("RK_S3", "it's")];
    let arguments = r#"'--node-label=a=$word%1' "--node-label=it's \"x\"" --config-file '*'"#;
    place.install(&variables, arguments);
    let unit = place.read("systemd/rk.service");
    let expected = r#" server --node-label "room=edge box" "--node-label=a=$$word%%1" "--node-label=it's \"x\"" --config-file "*""#;
    assert!(unit.lines().any(|line| line.starts_with("ExecStart=") && line.ends_with(expected)), "{unit}");
    assert!(unit.contains("LimitNOFILE=1048576\n"), "containers get k3s's limit of open files");
    let environment = place.read("config/rk.env");
    for line in ["https_proxy='http://p:1'\n", "No_Proxy='a b'\n", "RK_S3='it'\\''s'\n"] {
        assert!(environment.contains(line), "no {line} in {environment}");
    }

    place.install(&[&variables[..], &[("INSTALL_RK_OPENRC_DIR", openrc.as_str())]].concat(), arguments);
    let words = check(Command::new("sh").args(["-c", OPENRC]).arg(place.path("openrc/rk")), None);
    let words = words.unwrap_or_else(|error| panic!("{error:#}"));
    let expected =
        "server\n--node-label\nroom=edge box\n--node-label=a=$word%1\n--node-label=it's \"x\"\n--config-file\n*\n";
    assert!(words.ends_with(expected), "{words}");
    assert!(place.read("openrc/rk").contains("rc_ulimit=\"-n 1048576\"\n"));
}

#[test]
fn data_dir_is_found_however_it_is_configured() {
    if !need::met("data_dir_is_found_however_it_is_configured", NEEDS) {
        return;
    }
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    for (arguments, variable, config) in [
        ("server --data-dir=/mnt/a", "", None),
        ("server --data-dir /mnt/a", "", None),
        ("server", "/mnt/a", None),
        ("server", "", Some(b"data-dir: /mnt/a\n".to_vec())),
        ("server", "", Some(b"data-dir : /mnt/a\n".to_vec())),
        ("server", "", Some(br#"{"data-dir":"/mnt/a","demo":true}"#.to_vec())),
        ("server", "", Some("\u{feff}data-dir: \"/mnt/a\"  # the disk\r\ntoken: x\r\n".into())),
        ("server", "", Some(utf16("\u{feff}token: x\r\n'data-dir': '/mnt/a'\r\n"))),
        ("server", "/mnt/a", Some(b"data-dir: /mnt/b\n".to_vec())),
    ] {
        let place = InstallEnv::fake();
        let variables = if variable.is_empty() { vec![] } else { vec![("RK_DATA_DIR", variable)] };
        place.install(&variables, arguments);
        if let Some(config) = &config {
            fs::write(place.path("config/config.yaml"), config).expect("write the configuration");
        }
        script_at(&place.path("bin/rk"), "echo \"$1 $RK_DATA_DIR\"");
        let mut killall = Command::new(place.path("bin/rk-killall.sh"));
        let told = check(killall.env_remove("RK_DATA_DIR"), None).unwrap_or_else(|error| panic!("{error:#}"));
        assert_eq!(told, "kill-all /mnt/a\n", "{arguments} {variable} {config:?}");
        check(Command::new("sh").arg("-n").arg(place.path("bin/rk-uninstall.sh")), None)
            .expect("a script that sh can read");
    }
}

#[test]
fn openrc_restarts_rk_until_a_permanent_failure() {
    if !need::met("openrc_restarts_rk_until_a_permanent_failure", NEEDS) {
        return;
    }
    let place = InstallEnv::fake();
    let folder = place.path("openrc").display().to_string();
    place.install(&[("INSTALL_RK_OPENRC_DIR", &folder), ("INSTALL_RK_SYSTEMD_DIR", "")], "server --node-name=x");
    let service = place.read("openrc/rk");
    let supervised = place.path("bin/rk-supervised.sh");
    let command = format!("command=\"{}\"\n", supervised.display());
    let arguments = format!("command_args=\"rk {} server --node-name=x\"\n", place.path("bin/rk").display());
    for line in
        [&command, &arguments, "supervisor=supervise-daemon\n", "respawn_max=0\n", "retry=\"SIGTERM/60/SIGKILL/5\"\n"]
    {
        assert!(service.contains(line), "no {line} in {service}");
    }
    for script in [&place.path("openrc/rk"), &supervised] {
        check(Command::new("sh").arg("-n").arg(script), None).expect("a script that sh can read");
    }

    // A fake of OpenRC's command that fails while the start is in progress, and then records the call.
    let (tried, told) = (place.path("tried"), place.path("told"));
    let fails_once = format!(
        "[ -e {tried} ] || {{ touch {tried}; exit 1; }}\necho \"$*\" >>{told}",
        tried = tried.display(),
        told = told.display()
    );
    script_at(&place.path("bin/rc-service"), &fails_once);
    let path = format!("{}:{}", place.path("bin").display(), std::env::var("PATH").expect("there is a PATH"));
    let run = |rk: &str| {
        script_at(&place.path("bin/rk"), rk);
        let mut command = Command::new(&supervised);
        command.arg("rk").arg(place.path("bin/rk")).arg("server").env("PATH", &path);
        Background::start(command, &place.path("rk.log"))
    };
    let ended = |process: &mut Background| {
        until("it ends", Duration::from_secs(60), || process.ended().ok_or("it runs")).code()
    };
    assert_eq!(ended(&mut run("exit 3")), Some(3), "supervise-daemon starts it again");
    assert!(!told.exists());
    let mut last = run("exit 78");
    let stopped = until("openrc is told", Duration::from_secs(60), || {
        fs::read_to_string(&told).ok().filter(|text| text.ends_with('\n')).ok_or("not yet")
    });
    assert_eq!(stopped, "--quiet rk stop\n");
    assert!(last.ended().is_none(), "it would be started again");
    assert_eq!(last.end(nix::sys::signal::Signal::SIGTERM).code(), Some(78));
    assert!(place.read("rk.log").contains("exit status 78"));
    // The script leaves no process behind; its children would have its environment.
    let own = format!("PATH={path}");
    until("all of it has ended", Duration::from_secs(60), || {
        let entries = fs::read_dir("/proc").expect("list the processes").flatten();
        let environment = |entry: &fs::DirEntry| fs::read(entry.path().join("environ")).unwrap_or_default();
        let left =
            entries.filter(|entry| environment(entry).split(|byte| *byte == 0).any(|pair| pair == own.as_bytes()));
        let left: Vec<_> = left.map(|entry| entry.file_name()).collect();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    });

    // The script exits when the test allows it.
    let (ready, told, gate) = (place.path("ready"), place.path("asked"), place.path("gate"));
    check(Command::new("mkfifo").arg(&gate), None).expect("make a pipe");
    let tidy = format!(
        "trap 'touch {}; read -r line <{}; kill $!; exit 0' TERM\ntail -f /dev/null &\ntouch {}\nwait",
        told.display(),
        gate.display(),
        ready.display()
    );
    let mut orderly = run(&tidy);
    until("rk runs", Duration::from_secs(60), || fs::metadata(&ready));
    orderly.signal(nix::sys::signal::Signal::SIGTERM);
    until("rk is told", Duration::from_secs(60), || fs::metadata(&told));
    assert!(orderly.ended().is_none(), "rk is waited for");
    fs::write(&gate, "go\n").expect("let it end");
    assert_eq!(ended(&mut orderly), Some(0));
}

#[test]
fn command_line_tokens_are_stored_in_a_root_only_file() {
    if !need::met("command_line_tokens_are_stored_in_a_root_only_file", NEEDS) {
        return;
    }
    let place = InstallEnv::fake();
    place.install(&[("RK_URL", "https://192.0.2.1:6443"), ("RK_S3_BUCKET", "b")], "server --token hush --node-name=x");
    assert!(place.read("systemd/rk.service").contains("/rk server --node-name=x\n"));
    let environment = place.read("config/rk.env");
    assert!(environment.contains("RK_TOKEN='hush'") && environment.contains("RK_S3_BUCKET='b'"), "{environment}");
}

/// The ELF headers must name no interpreter and no shared library.
#[test]
fn the_executable_is_static() {
    let elf = fs::read(rk_tests::rk()).expect("read rk");
    assert_eq!(&elf[..5], b"\x7fELF\x02", "a 64-bit ELF file");
    let number = |at: usize, length: usize| {
        elf[at..at + length].iter().rev().fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte))
    };
    let place = |at: usize, length: usize| usize::try_from(number(at, length)).expect("offsets fit");
    let (table, entry, count) = (place(32, 8), place(54, 2), place(56, 2));
    assert!(count > 0, "the file has program headers");
    for header in (0..count).map(|index| table + index * entry) {
        let kind = number(header, 4);
        assert_ne!(kind, 3, "PT_INTERP: the executable wants a dynamic loader");
        if kind == 2 {
            let (start, length) = (place(header + 8, 8), place(header + 32, 8));
            let needed = (start..start + length).step_by(16).any(|at| number(at, 8) == 1);
            assert!(!needed, "DT_NEEDED: the executable wants a shared library");
        }
    }
}

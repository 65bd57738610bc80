//! Lint rules for the source files, each with its rationale.

use std::fs;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ lies in the workspace").to_owned()
}

/// Every Rust file of the workspace, relative to its root.
fn sources() -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    let mut folders =
        ["src", "storage", "runtime", "net", "gpu", "embedded", "tests", "xtask"].map(|top| root().join(top)).to_vec();
    while let Some(folder) = folders.pop() {
        let Ok(entries) = fs::read_dir(&folder) else { continue };
        for entry in entries.flatten() {
            let path = entry.path();
            if path.is_dir() && path.file_name().is_some_and(|name| name != "target") {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = fs::read_to_string(&path).expect("read a source file");
                found.push((path.strip_prefix(root()).expect("below the root").to_owned(), text));
            }
        }
    }
    assert!(found.len() > 50, "the sources were not found");
    found
}

/// A file's production code, and the inline test modules at its end.
fn split_off_unit_tests(text: &str) -> (&str, &str) {
    text.split_at(text.find("tests {\n").unwrap_or(text.len()))
}

fn report(rule: &str, reason: &str, offenders: &[String]) {
    assert!(offenders.is_empty(), "{rule}: {reason}\n{}", offenders.join("\n"));
}

fn offenders(breaks: impl Fn(&Path, &str) -> bool) -> Vec<String> {
    let files = sources();
    files.iter().filter(|(path, text)| breaks(path, text)).map(|(path, _)| path.display().to_string()).collect()
}

#[test]
fn no_file_is_longer_than_a_thousand_lines() {
    let found = offenders(|_, text| text.lines().count() > 1000);
    report("at most 1,000 lines", "a file is read whole; split it by feature", &found);
}

#[test]
fn nine_files_in_ten_stay_under_five_hundred_lines() {
    let mut lengths: Vec<_> = sources().iter().map(|(_, text)| text.lines().count()).collect();
    lengths.sort_unstable();
    let ninth = lengths[lengths.len() * 9 / 10];
    assert!(ninth <= 500, "the 90th percentile of file length is {ninth} lines");
}

#[test]
fn file_names_describe_their_content() {
    let banned = ["utils", "util", "helpers", "helper", "common", "misc", "manager", "mod"];
    let found = offenders(|path, _| {
        let stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        banned.contains(&stem.as_str())
    });
    report("no drawer of odds and ends", "a name must say what is inside; mod.rs hides it too", &found);
}

#[test]
fn every_file_starts_with_a_module_comment() {
    let found = offenders(|_, text| !text.starts_with("//!") && !text.starts_with("#!["));
    report("a //! comment at the top", "a reader wants purpose and invariants before code", &found);
}

#[test]
fn unsafe_is_only_in_sys_directories() {
    let word = concat!("un", "safe ");
    let uses = |text: &str| {
        text.lines().map(str::trim_start).any(|line| {
            !line.starts_with("//")
                && (line.contains(&format!("{word}{{"))
                    || line.contains(&format!("{word}fn"))
                    || line.contains(&format!("{word}impl")))
        })
    };
    let in_sys = |path: &Path| path.components().any(|part| part.as_os_str() == "sys") || path.ends_with("sys.rs");
    let found = offenders(|path, text| uses(text) && !in_sys(path));
    report("unsafe code lives in sys/", "it must be findable and small", &found);
}

/// Files that may sleep, either as a polling interval or as the duration of a measurement.
const PAUSES: &[&str] = &[
    "runtime/tests/it/limits.rs",
    "runtime/tests/it/support.rs",
    "src/client/src/testing.rs",
    "src/node/tests/pods/termination.rs",
    "src/node/tests/pods/test_host.rs",
    "storage/tests/it/speed.rs",
];

/// Whether a function sleeps without having paused tokio's clock.
fn sleeps_without_pause(text: &str) -> bool {
    let mut is_paused = false;
    text.lines().any(|line| {
        let starts_function = line.split_whitespace().any(|word| word == "fn");
        if starts_function || line.contains("time::resume()") {
            is_paused = false;
        }
        is_paused |= line.contains("time::pause()");
        line.contains(concat!("thread::", "sleep")) || (!is_paused && line.contains(concat!("time::", "sleep(")))
    })
}

#[test]
fn pausing_the_clock_exempts_only_the_rest_of_that_function() {
    let (pause, sleep) = ("time::pause();", concat!("time::", "sleep(TIMEOUT).await;"));
    let is_reported = |lines: &[&str]| sleeps_without_pause(&lines.join("\n"));
    assert!(!is_reported(&["async fn a() {", pause, sleep, "}"]));
    assert!(is_reported(&["async fn a() {", sleep, pause, "}"]));
    assert!(is_reported(&["async fn a() {", pause, "time::resume();", sleep, "}"]));
    assert!(is_reported(&["async fn a() {", pause, "}", "async fn b() {", sleep, "}"]));
}

#[test]
fn nothing_sleeps_in_tests() {
    let found = offenders(|path, text| {
        let is_test_file = path.components().any(|part| part.as_os_str() == "tests");
        let text = if is_test_file { text } else { split_off_unit_tests(text).1 };
        // With a paused clock, a sleep only advances timers and takes no real time.
        sleeps_without_pause(text)
            && !text.contains("start_paused")
            && !PAUSES.iter().any(|allowed| path == Path::new(allowed))
    });
    report("no sleeps in tests", "wait for a condition with a deadline instead", &found);
}

#[test]
fn unit_tests_are_inline() {
    let found = offenders(|path, _| {
        let mut below_src = path.iter().skip_while(|part| *part != "src").skip(1).map(|part| part.to_string_lossy());
        let is_integration_test = path.iter().nth(2).is_some_and(|part| part == "tests");
        !is_integration_test && below_src.any(|part| part == "tests" || part.ends_with("tests.rs"))
    });
    report("one layout for unit tests", "put them in `mod tests` at the end of the file that they test", &found);
}

#[test]
fn skipped_tests_are_counted() {
    let found = offenders(|path, text| {
        let is_test = !path.starts_with("xtask") && !path.iter().any(|part| part == "examples");
        let prints = [concat!("\"SKIP", "PED:"), concat!("\"SKIP", "PED ")].iter().any(|mark| text.contains(mark));
        is_test && prints && !path.starts_with("tests/skip")
    });
    report("`tests/run` counts skipped tests", "use `skip::because!` or `need::met`", &found);
}

#[test]
fn no_markers_of_unfinished_work() {
    let marks = [concat!("todo", "!("), concat!("unimplemented", "!("), concat!("FIX", "ME"), concat!("XX", "X")];
    let found = offenders(|_, text| marks.iter().any(|mark| text.contains(mark)));
    report("nothing unfinished is committed", "open work belongs in an issue", &found);
}

/// Text that marks an implementation, and the only path that may contain it outside tests and benchmarks.
const SINGLE_IMPLEMENTATIONS: &[(&str, &str)] = &[
    ("ServerCertVerifier for", "src/egress"),
    ("ClientConfig::builder", "src/egress"),
    ("client::conn::http1", "src/egress"),
    ("client::conn::{http1", "src/egress"),
    ("tungstenite::", "src/egress"),
    ("# TYPE ", "src/exposition"),
    ("certificate_authority_data: Option", "src/objects"),
];

#[test]
fn shared_mechanisms_have_one_implementation() {
    let files = sources();
    let production_code = files.iter().filter_map(|(path, text)| {
        let is_test = path.iter().any(|part| part.to_string_lossy().contains("test")) || path.starts_with("xtask");
        let (code, _) = split_off_unit_tests(text);
        (!is_test).then_some((path, code))
    });
    let mut found = Vec::new();
    for (path, code) in production_code {
        for (marker, home) in SINGLE_IMPLEMENTATIONS {
            if code.contains(marker) && !path.starts_with(home) {
                found.push(format!("{} contains {marker:?}; use {home}", path.display()));
            }
        }
        // Only a hand-written WebSocket handshake needs the GUID of RFC 6455.
        if code.contains("258EAFA5") {
            found.push(format!("{} has its own WebSocket handshake; use egress::websocket", path.display()));
        }
    }
    report("one implementation of each mechanism", "a fix in one copy does not reach the others", &found);
}

/// The crates whose own `clippy.toml` bans the calls that are unsafe for the files of tenants.
const TENANT_FILE_CRATES: [&str; 2] = ["runtime", "src/node"];

#[test]
fn clippy_configurations_of_crates_extend_that_of_the_workspace() {
    let read = |dir: &str| fs::read_to_string(root().join(dir).join("clippy.toml")).expect("read clippy.toml");
    let workspace = read("");
    let [first, second] = TENANT_FILE_CRATES.map(read);
    assert!(first.starts_with(workspace.trim_end().trim_end_matches(']')), "clippy does not merge the files");
    assert_eq!(first, second);

    // Most modules of these crates turn the whole lint off.
    let banned = workspace.lines().filter_map(|line| line.split_once("path = \"")?.1.split('"').next());
    let names: Vec<_> = banned.filter_map(|path| path.rsplit("::").next()).collect();
    assert!(!names.is_empty());
    let found = offenders(|path, text| {
        TENANT_FILE_CRATES.iter().any(|dir| path.starts_with(dir)) && names.iter().any(|name| text.contains(name))
    });
    report("no method that clippy.toml disallows", "it gives the reasons", &found);
}

//! Follows the quick start on a new cluster, and compares the output of each command with the `text` block after it.
//!
//! The harness replaces the installation steps: it starts the server, and it starts an agent where the page installs
//! one.

use super::{Block, NEEDS, Shell, TIMEOUT, blocks, repository};
use rk_tests::{Cluster, need, until};
use std::fs;
use std::net::Ipv4Addr;

pub(super) const PAGE: &str = "docs/getting-started/quick-start.md";
/// The image that the page uses. The test imports its own BusyBox under this name.
const IMAGE: &str = "docker.io/library/busybox:1.37";

/// Splits output into lines of words, and masks the values that differ between runs.
fn normalize(output: &str) -> Vec<Vec<&str>> {
    output.lines().map(|line| line.split_whitespace().map(mask).collect()).collect()
}

fn mask(word: &str) -> &str {
    let is_age = word.starts_with(|first: char| first.is_ascii_digit())
        && word.ends_with(['s', 'm'])
        && word.chars().all(|character| character.is_ascii_digit() || matches!(character, 's' | 'm'));
    match word {
        _ if is_age => "<age>",
        _ if word.parse::<Ipv4Addr>().is_ok() => "<address>",
        _ if word.starts_with("pvc-") => "<volume>",
        _ if word.starts_with("K10") && word.contains("::node:") => "<agent token>",
        // The Kubernetes version is compared, and rk's own version is not.
        _ => word.split_once("+rk").map_or(word, |(kubernetes, _)| kubernetes),
    }
}

/// Whether the block only reads, so that it can be repeated until the cluster has converged.
fn is_read_only(block: &Block) -> bool {
    let prefixes = ["export ", "kubectl get ", "kubectl exec ", "curl "];
    block.text.lines().all(|line| prefixes.iter().any(|prefix| line.starts_with(prefix)))
}

#[test]
fn the_quick_start_prints_the_documented_output() {
    if !need::met("the_quick_start_prints_the_documented_output", &[need::CLUSTER, NEEDS].concat()) {
        return;
    }
    let mut cluster = Cluster::prepare(&[]);
    let images = cluster.server.data_dir().join("agent/images");
    fs::create_dir_all(&images).expect("create the images directory");
    rk_tests::image::busybox(&images.join("busybox.tar"), IMAGE);
    cluster.server.start();
    cluster.api_answers();
    let shell = Shell::new(&cluster.server);

    let blocks = blocks(&repository().join(PAGE));
    let mut blocks = blocks.iter();
    let mut previous_output = String::new();
    while let Some(block) = blocks.next() {
        let location = &block.location;
        assert_eq!(block.language, "sh", "{location}: expected a command");
        if !block.runs {
            if block.text.contains("RK_URL=") {
                cluster.agent("agent", &[&format!("--token={}", previous_output.trim())]);
            }
            continue;
        }
        let expected = blocks.next().filter(|next| next.language == "text");
        let expected = &expected.expect("every command is followed by its output").text;
        let run = || {
            let output = shell.run(&cluster.server, &block.text).map_err(|error| format!("{error:#}"))?;
            if normalize(&output) == normalize(expected) {
                Ok(output)
            } else {
                Err(format!("expected\n{expected}\nbut got\n{output}"))
            }
        };
        previous_output = if is_read_only(block) {
            until(location, TIMEOUT, run)
        } else {
            let result = run();
            assert_eq!(result.as_ref().err(), None, "{location}");
            result.unwrap_or_default()
        };
    }
    assert_eq!(cluster.agents.len(), 1, "the page adds a second node");
}

#[test]
fn only_values_that_differ_between_runs_are_masked() {
    assert_eq!(normalize("hello  10.43.0.7  2m5s  v1.37.0+rk0.1.0"), normalize("hello 10.43.9.9 8s v1.37.0+rk0.2.0"));
    for (one, other) in [("2/2", "1/2"), ("Bound", "Pending"), ("10.43.0.7", "<none>"), ("1Gi", "2Gi"), ("2", "3")] {
        assert_ne!(normalize(one), normalize(other));
    }
}

//! Watches the objects of a `kubectl get`, so that a test repeats the command only after they have changed.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

/// A running `kubectl get --watch`. Its first events are the objects that exist.
pub(crate) struct Watch {
    kubectl: Child,
    changes: Receiver<()>,
}

impl Watch {
    /// The arguments that watch at least the objects that `arguments` print. `None` unless they get a single kind.
    pub(crate) fn arguments<'a>(arguments: &[&'a str]) -> Option<Vec<&'a str>> {
        let (mut scope, mut words, mut rest) = (Vec::new(), Vec::new(), arguments.iter().copied());
        while let Some(argument) = rest.next() {
            match argument {
                "-n" | "--namespace" => scope.extend([argument, rest.next()?]),
                "-o" | "-l" | "--field-selector" => drop(rest.next()),
                "--no-headers" | "--ignore-not-found" => {}
                _ if ["-A", "-n", "--namespace="].iter().any(|flag| argument.starts_with(flag)) => scope.push(argument),
                _ if ["-o", "-l", "--field-selector="].iter().any(|flag| argument.starts_with(flag)) => {}
                _ if argument.starts_with('-') => return None,
                _ => words.push(argument),
            }
        }
        let kind = match words[..] {
            ["get", object] => object.split('/').next()?,
            ["get", kind, ..] if !kind.contains('/') => kind,
            _ => return None,
        };
        (!kind.contains(',')).then(|| [vec!["get", kind, "--watch", "-o=name"], scope].concat())
    }

    pub(crate) fn start(mut command: Command) -> Self {
        let command = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut kubectl = command.spawn().expect("start kubectl");
        let events = BufReader::new(kubectl.stdout.take().expect("the output is piped"));
        // Events that arrive while one is pending are merged with it.
        let (sender, changes) = sync_channel(1);
        std::thread::spawn(move || {
            events.lines().map_while(Result::ok).for_each(|_| sender.try_send(()).unwrap_or_default())
        });
        Self { kubectl, changes }
    }

    /// Waits for a change, at most for `limit`. Returns false if the watch has ended.
    pub(crate) fn wait(&self, limit: Duration) -> bool {
        self.changes.recv_timeout(limit) != Err(RecvTimeoutError::Disconnected)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        drop(self.kubectl.kill());
        drop(self.kubectl.wait());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watches_the_kind_in_the_same_namespace() {
        let watch = |line: &str| Watch::arguments(&line.split(' ').collect::<Vec<_>>()).map(|words| words.join(" "));
        assert_eq!(watch("get pod web -o jsonpath={.a} -n shop").unwrap(), "get pod --watch -o=name -n shop");
        assert_eq!(watch("--namespace=a get deploy/web -lapp=b").unwrap(), "get deploy --watch -o=name --namespace=a");
        for other in ["get --raw /readyz", "get pods,rs", "get pod/a service/b", "get cm --user=jane", "logs web"] {
            assert_eq!(watch(other), None, "{other}");
        }
    }
}

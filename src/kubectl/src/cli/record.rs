//! `--record`: stores the command in the change-cause annotation, which `rollout history` shows.

use serde_json::{Value, json};

use crate::cli::flags::Args;

pub(crate) const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";
/// Flags whose values must not be recorded.
const SECRET_FLAGS: [&str; 4] = ["--token", "--password", "--docker-password", "--from-literal"];

/// The command line without secrets.
pub(crate) fn command(verb: &str, rest: &[String]) -> String {
    let (mut line, mut rest) = (format!("kubectl {verb}"), rest.iter());
    while let Some(word) = rest.next() {
        match word.split_once('=') {
            None if SECRET_FLAGS.contains(&word.as_str()) => drop(rest.next()),
            Some((name, _)) if SECRET_FLAGS.contains(&name) => {}
            _ => line.push_str(&format!(" {word}")),
        }
    }
    line
}

/// The patch that records the command, or `None` without `--record`.
pub(crate) fn patch(args: &Args) -> Option<Value> {
    args.on("record").then(|| json!({"metadata": {"annotations": {CHANGE_CAUSE: args.command}}}))
}

/// Records the command in a new object or a merge patch.
pub(crate) fn annotate(args: &Args, object: &mut Value) {
    if let Some(patch) = patch(args) {
        objects::patch::merge_patch(object, patch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_command_omits_secrets() {
        let words = ["deploy/web", "web=nginx:2", "--token", "t", "--password=p", "--record"].map(str::to_owned);
        let command = command("set image", &words);
        assert_eq!(command, "kubectl set image deploy/web web=nginx:2 --record");
        let secret = ["db", "--from-literal=password=p", "--from-literal", "user=u"].map(str::to_owned);
        assert_eq!(super::command("create secret generic", &secret), "kubectl create secret generic db");
        let flags = crate::cli::verbs::flags_of("set image");
        let args = |words: &[String]| {
            let mut args = crate::cli::flags::parse(&flags, words).unwrap();
            args.command.clone_from(&command);
            args
        };
        let mut object = json!({"metadata": {"name": "a"}});
        annotate(&args(&words[..2]), &mut object);
        assert_eq!(object, json!({"metadata": {"name": "a"}}));
        annotate(&args(&words), &mut object);
        assert_eq!(object["metadata"]["annotations"][CHANGE_CAUSE], command);
    }
}

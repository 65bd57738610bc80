//! `--record`: the command that changed an object is noted in it, and `rollout history` shows it.

use serde_json::{Value, json};

use crate::cli::flags::Args;

/// Where the command is noted.
pub(crate) const CAUSE: &str = "kubernetes.io/change-cause";
/// What stands after these is for nobody else.
const SECRET: [&str; 4] = ["--token", "--password", "--docker-password", "--from-literal"];

/// A command line as others may read it.
pub(crate) fn command(verb: &str, rest: &[String]) -> String {
    let (mut line, mut rest) = (format!("kubectl {verb}"), rest.iter());
    while let Some(word) = rest.next() {
        match word.split_once('=') {
            None if SECRET.contains(&word.as_str()) => drop(rest.next()),
            Some((name, _)) if SECRET.contains(&name) => {}
            _ => line.push_str(&format!(" {word}")),
        }
    }
    line
}

/// A patch that notes the command; `None`: nobody wants that.
pub(crate) fn patch(args: &Args) -> Option<Value> {
    args.on("record").then(|| json!({"metadata": {"annotations": {CAUSE: args.command}}}))
}

/// Notes it in a new object, or in a patch that is merged.
pub(crate) fn note(args: &Args, object: &mut Value) {
    if let Some(patch) = patch(args) {
        objects::patch::merge_patch(object, patch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_noted_without_its_secrets() {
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
        note(&args(&words[..2]), &mut object);
        assert_eq!(object, json!({"metadata": {"name": "a"}}));
        note(&args(&words), &mut object);
        assert_eq!(object["metadata"]["annotations"][CAUSE], command);
    }
}

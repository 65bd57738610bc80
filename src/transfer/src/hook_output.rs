//! Removes the output of a failed backup hook from an error message, because it may contain the pod's secrets.

/// A node reports `ANNOTATION of pod NAMESPACE/NAME failed: OUTPUT`. Returns the message up to the first such output.
#[doc(hidden)]
pub fn without_hook_output(message: &str) -> &str {
    const FAILED: &str = " failed";
    let end = message.find("-hook of pod ").and_then(|hook| Some(hook + message[hook..].find(" failed: ")?));
    end.map_or(message, |end| &message[..end + FAILED.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cuts_the_message_before_the_first_output() {
        let (pre, post) = ("backup.rk.io/pre-hook of pod a/db", "backup.rk.io/post-hook of pod a/db");
        let both = format!("{pre} failed: secret; then {post} failed: secret");
        assert_eq!(without_hook_output(&both), format!("{pre} failed"));
        let late = format!("{pre} timed out after 1s; then {post} failed");
        assert_eq!(without_hook_output(&format!("{late}: secret")), late);
        assert_eq!(without_hook_output("the read failed: no disk"), "the read failed: no disk");
    }
}

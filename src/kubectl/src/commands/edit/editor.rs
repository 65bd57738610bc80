//! Runs the user's editor on a temporary file.

use std::io::Write;
use std::path::PathBuf;
use std::process::Command;

use objects::yaml;
use serde_json::Value;
use tempfile::NamedTempFile;

use crate::cli::flags::Args;
use crate::error::{Result, local_error};
use crate::printers::output::json_text;

const HEAD: &str = "# Please edit the object below. Lines beginning with a '#' will be ignored,\n\
    # and an empty file will abort the edit. If an error occurs while saving this file will be\n\
    # reopened with the relevant failures.\n#\n";

/// The shell's exit code for a command that is not found.
const NOT_FOUND: i32 = 127;

pub(super) struct Editor {
    /// A shell command, which may contain flags and quotes.
    command: String,
    /// JSON has no comments, so the header and errors are omitted.
    json: bool,
    windows: bool,
}

/// The edited text. Its file is deleted on drop, unless [`Draft::keep`] is called.
pub(super) struct Draft {
    /// The edited text without comments.
    pub(super) text: String,
    file: NamedTempFile,
}

impl Editor {
    pub(super) fn from_args(args: &Args) -> Self {
        let named = ["KUBE_EDITOR", "EDITOR", "VISUAL"]
            .iter()
            .find_map(|name| std::env::var(name).ok().filter(|name| !name.is_empty()));
        Self {
            command: named.unwrap_or_else(|| "vi".to_owned()),
            json: args.text("output") == Some("json"),
            windows: args.on("windows-line-endings"),
        }
    }

    /// Serializes the object for editing.
    pub(super) fn serialize(&self, object: &Value) -> Result<String> {
        if self.json { Ok(format!("{}\n", json_text(object)?)) } else { Ok(yaml::emit::write(object)) }
    }

    fn file(&self, reasons: &str, content: &str) -> String {
        let text = if self.json { content.to_owned() } else { format!("{HEAD}{reasons}{content}") };
        if self.windows { text.replace('\n', "\r\n") } else { text }
    }

    /// Opens the editor on the header, the errors in `reasons` and `content`.
    pub(super) fn open(&self, reasons: &str, content: &str) -> Result<Draft> {
        let suffix = if self.json { ".json" } else { ".yaml" };
        let mut file = tempfile::Builder::new().prefix("kubectl-edit-").suffix(suffix).tempfile()?;
        file.write_all(self.file(reasons, content).as_bytes())?;
        file.flush()?;
        let command = &self.command;
        let status = Command::new("sh").args(["-c", &format!("{command} \"$1\""), "sh"]).arg(file.path()).status();
        let status = status
            .map_err(|error| local_error(format!("there was a problem with the editor \"{command}\": {error}")))?;
        match status.code() {
            Some(0) => {}
            Some(NOT_FOUND) => return Err(local_error(format!("unable to launch the editor \"{command}\""))),
            _ => return Err(local_error(format!("there was a problem with the editor \"{command}\""))),
        }
        // Reopen by path, because editors replace the file.
        let text = without_comments(&std::fs::read_to_string(file.path())?);
        Ok(Draft { text, file })
    }
}

impl Draft {
    /// Preserves the file and returns its path.
    pub(super) fn keep(self) -> Result<PathBuf> {
        self.file
            .into_temp_path()
            .keep()
            .map_err(|error| local_error(format!("cannot save a copy of your changes: {error}")))
    }
}

fn without_comments(text: &str) -> String {
    text.lines().filter(|line| !line.starts_with('#')).map(|line| format!("{line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn editor(command: &str, json: bool) -> Editor {
        Editor { command: command.to_owned(), json, windows: false }
    }

    #[test]
    fn file_contains_header_and_errors() {
        let text = editor("vi", false).file("# no\n#\n", "a: b\n");
        assert!(text.starts_with("# Please edit the object below.") && text.ends_with("#\n# no\n#\na: b\n"), "{text}");
        assert_eq!(without_comments(&text), "a: b\n");
        let windows = Editor { windows: true, ..editor("vi", false) }.file("", "a: b\n");
        assert!(windows.ends_with("#\r\na: b\r\n") && without_comments(&windows) == "a: b\n", "{windows:?}");
        assert_eq!(editor("vi", true).file("# no\n", "{}\n"), "{}\n", "JSON has no comments");
    }

    #[test]
    fn editor_accepts_flags_and_draft_can_be_preserved() {
        let editor = editor("sed -i -e 's/b c/d/'", true);
        let draft = editor.open("", &editor.serialize(&json!({"a": "b c"})).unwrap()).unwrap();
        assert_eq!(draft.text, "{\n    \"a\": \"d\"\n}\n");
        let path = draft.keep().unwrap();
        assert!(std::fs::read_to_string(&path).unwrap().contains("\"d\""));
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn error_names_the_failing_editor() {
        let failure = |command: &str| editor(command, false).open("", "").err().unwrap().to_string();
        assert_eq!(failure("false"), "error: there was a problem with the editor \"false\"");
        assert_eq!(failure("no-such-editor"), "error: unable to launch the editor \"no-such-editor\"");
    }
}

//! Errors, formatted as upstream kubectl prints them.

use std::fmt::Write as _;
use std::io;

use serde_json::Value;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    /// The server returned an error status.
    #[error("{}", refusal(.reason, .message, .details))]
    Server { code: u16, reason: String, message: String, details: Value },
    #[error("error: {0}")]
    Local(String),
    /// The error was already printed, and only the exit code remains.
    #[error("exit status {0}")]
    Exit(u8),
}

/// Creates an error that did not come from the server.
pub(crate) fn local_error(text: impl Into<String>) -> Error {
    Error::Local(text.into())
}

/// Combines errors into one result. Like kubectl, prints several errors on separate lines.
pub(crate) fn aggregate(mut failures: Vec<Error>) -> Result<()> {
    match failures.pop() {
        None => Ok(()),
        Some(only) if failures.is_empty() => Err(only),
        Some(last) => {
            for failure in failures.into_iter().chain([last]) {
                match failure {
                    Error::Local(text) => eprintln!("{text}"),
                    other => eprintln!("{other}"),
                }
            }
            Err(Error::Exit(1))
        }
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        local_error(error.to_string())
    }
}

impl From<serde_json::Error> for Error {
    fn from(error: serde_json::Error) -> Self {
        local_error(format!("the server's response is malformed: {error}"))
    }
}

impl Error {
    /// Creates an error from a failed response, whose body is usually a `Status`.
    pub(crate) fn from_response(code: u16, body: &[u8]) -> Self {
        let status: Value = serde_json::from_slice(body).unwrap_or_default();
        let text = |field: &str| status[field].as_str().unwrap_or_default().to_owned();
        let (mut reason, mut message) = (text("reason"), text("message"));
        if message.is_empty() {
            message = match code {
                404 => "the server could not find the requested resource".to_owned(),
                _ => format!("the server responded with status {code}: {}", String::from_utf8_lossy(body).trim()),
            };
        }
        if reason.is_empty() && code == 404 {
            "NotFound".clone_into(&mut reason);
        }
        let details = status["details"].as_object().cloned().unwrap_or_default().into();
        Self::Server { code, reason, message, details }
    }

    /// Prefixes the message with the operation that failed.
    pub(crate) fn context(self, what: &str) -> Self {
        match self {
            Self::Server { code, reason, message, .. } => {
                Self::Server { code, reason, message: format!("{what}: {message}"), details: Value::Null }
            }
            Self::Local(text) => Self::Local(format!("{what}: {text}")),
            exit @ Self::Exit(_) => exit,
        }
    }

    pub(crate) fn has_code(&self, wanted: u16) -> bool {
        matches!(self, Self::Server { code, .. } if *code == wanted)
    }

    /// The message without any prefix.
    pub(crate) fn message(&self) -> String {
        match self {
            Self::Server { message, .. } => message.clone(),
            Self::Local(text) => text.clone(),
            Self::Exit(_) => String::new(),
        }
    }
}

fn refusal(reason: &str, message: &str, details: &Value) -> String {
    match reason {
        "Unauthorized" => "error: You must be logged in to the server (Unauthorized)".to_owned(),
        "Invalid" if !details.is_null() => invalid(message, details),
        "" => format!("Error from server: {message}"),
        _ => format!("Error from server ({reason}): {message}"),
    }
}

/// Formats a validation error, with one line per cause.
fn invalid(message: &str, details: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut output = match (text(&details["kind"]), text(&details["name"])) {
        (kind, name) if kind.is_empty() && name.is_empty() => "The request is invalid".to_owned(),
        (kind, name) => format!("The {kind} \"{name}\" is invalid"),
    };
    let causes: Vec<String> = details["causes"].as_array().into_iter().flatten().map(cause).collect();
    match causes.as_slice() {
        [] if output.starts_with("The request") => write!(output, ": {message}").unwrap_or_default(),
        [] => {}
        [one] => write!(output, ": {one}").unwrap_or_default(),
        several => write!(output, ": \n* {}", several.join("\n* ")).unwrap_or_default(),
    }
    output
}

fn cause(cause: &Value) -> String {
    let text = |field: &str| cause[field].as_str().unwrap_or_default();
    match text("field") {
        "" => text("message").to_owned(),
        field => format!("{field}: {}", text("message")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn server_errors_match_upstream_format() {
        let status = json!({"kind": "Status", "reason": "NotFound", "message": "pods \"a\" not found"});
        let error = Error::from_response(404, status.to_string().as_bytes());
        assert_eq!(error.to_string(), "Error from server (NotFound): pods \"a\" not found");
        assert!(error.has_code(404) && !error.has_code(409));
        let status = json!({"reason": "Invalid", "message": "no such path"}).to_string();
        assert_eq!(Error::from_response(422, status.as_bytes()).to_string(), "The request is invalid: no such path");
        assert!(Error::from_response(502, b"gone").to_string().ends_with("the server responded with status 502: gone"));
    }

    #[test]
    fn prints_one_line_per_validation_cause() {
        let status = |causes: Value| {
            let details = json!({"kind": "Pod", "name": "a", "causes": causes});
            json!({"reason": "Invalid", "message": "m", "details": details}).to_string()
        };
        let one = json!([{"field": "spec.x", "message": "Required value"}]);
        assert_eq!(
            Error::from_response(422, status(one).as_bytes()).to_string(),
            "The Pod \"a\" is invalid: spec.x: Required value"
        );
        let two = json!([{"field": "b", "message": "c"}, {"message": "d"}]);
        assert_eq!(
            Error::from_response(422, status(two).as_bytes()).to_string(),
            "The Pod \"a\" is invalid: \n* b: c\n* d"
        );
    }
}

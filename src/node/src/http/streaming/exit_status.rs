//! The final status of a remote command, as it is sent on the error stream. Pure.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Status, StatusCause, StatusDetails};

/// The encoding of the status: a Status object since protocol version 4, and before that plain text (nothing on
/// success).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StatusFormat {
    Status,
    Text,
}

impl StatusFormat {
    pub(crate) fn for_protocol(protocol: &str) -> StatusFormat {
        let number = protocol.strip_prefix('v').and_then(|p| p.split('.').next()).and_then(|n| n.parse().ok());
        if number.unwrap_or(1) >= 4 { StatusFormat::Status } else { StatusFormat::Text }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CommandStatus {
    Success,
    Exit {
        command: Vec<String>,
        code: i32,
    },
    /// The command could not be run, or its exit code is unknown.
    Failed(String),
}

impl CommandStatus {
    /// The bytes for the error stream, which may be empty.
    pub(crate) fn encode(&self, format: StatusFormat) -> Vec<u8> {
        match format {
            StatusFormat::Text if *self == CommandStatus::Success => Vec::new(),
            StatusFormat::Text => self.message().into_bytes(),
            // A Status of plain fields always serializes.
            StatusFormat::Status => serde_json::to_vec(&self.status()).unwrap_or_default(),
        }
    }

    fn message(&self) -> String {
        match self {
            CommandStatus::Success => String::new(),
            CommandStatus::Exit { command, code } => format!(
                "command terminated with non-zero exit code: error executing command [{}], exit code {code}",
                command.join(" ")
            ),
            CommandStatus::Failed(why) => format!("Internal error occurred: {why}"),
        }
    }

    fn status(&self) -> Status {
        let cause = |reason: Option<&str>, message: String| StatusCause {
            reason: reason.map(str::to_owned),
            message: Some(message),
            field: None,
        };
        let failure = |reason: &str, cause: StatusCause, code| Status {
            status: Some("Failure".to_owned()),
            reason: Some(reason.to_owned()),
            message: Some(self.message()),
            details: Some(StatusDetails { causes: Some(vec![cause]), ..StatusDetails::default() }),
            code,
            ..Status::default()
        };
        match self {
            CommandStatus::Success => Status { status: Some("Success".to_owned()), ..Status::default() },
            CommandStatus::Exit { code, .. } => {
                failure("NonZeroExitCode", cause(Some("ExitCode"), code.to_string()), None)
            }
            CommandStatus::Failed(why) => failure("InternalError", cause(None, why.clone()), Some(500)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn json(outcome: &CommandStatus) -> serde_json::Value {
        serde_json::from_slice(&outcome.encode(StatusFormat::Status)).unwrap()
    }

    #[test]
    fn exit_code_is_reported_as_status_cause() {
        let status = json(&CommandStatus::Exit { command: vec!["sh".into(), "-c".into(), "exit 3".into()], code: 3 });
        assert_eq!(status["status"], "Failure");
        assert_eq!(status["reason"], "NonZeroExitCode");
        assert_eq!(status["details"]["causes"][0]["reason"], "ExitCode");
        assert_eq!(status["details"]["causes"][0]["message"], "3");
        let message = status["message"].as_str().unwrap();
        assert!(message.starts_with("command terminated with non-zero exit code: "), "{message}");
    }

    #[test]
    fn success_is_a_status_or_empty() {
        assert_eq!(json(&CommandStatus::Success)["status"], "Success");
        assert!(CommandStatus::Success.encode(StatusFormat::Text).is_empty());
    }

    #[test]
    fn versions_from_four_on_get_a_status() {
        for (protocol, format) in [
            ("v5.channel.k8s.io", StatusFormat::Status),
            ("v4.base64.channel.k8s.io", StatusFormat::Status),
            ("v3.channel.k8s.io", StatusFormat::Text),
            ("channel.k8s.io", StatusFormat::Text),
            ("base64.channel.k8s.io", StatusFormat::Text),
            ("", StatusFormat::Text),
        ] {
            assert_eq!(StatusFormat::for_protocol(protocol), format, "{protocol}");
        }
    }
}

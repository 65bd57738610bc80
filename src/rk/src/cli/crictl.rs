//! Flags of `rk crictl`, with the names that crictl uses.

use super::images::StoreArgs;
use admin::crictl::options::{ContainerStateFilter, Form, PodState};
use clap::{Args, Subcommand};
use regex_lite::Regex;

#[derive(Debug, Args)]
pub(crate) struct CrictlArgs {
    #[command(flatten)]
    pub(crate) store: StoreArgs,
    #[command(flatten)]
    _endpoint: EndpointArgs,
    #[command(subcommand)]
    pub(crate) command: CrictlCommand,
}

/// crictl's connection flags. Scripts pass them, so they are accepted and ignored: rk has only one runtime.
#[derive(Debug, Args)]
pub(crate) struct EndpointArgs {
    #[arg(short = 'r', long = "runtime-endpoint", hide = true)]
    _runtime: Option<String>,
    #[arg(short = 'i', long = "image-endpoint", hide = true)]
    _image: Option<String>,
    #[arg(short = 't', long = "timeout", hide = true)]
    _timeout: Option<String>,
    // An alias, because a command with a real `--config` flag would load rk's own configuration file.
    #[arg(short = 'c', alias = "config", hide = true)]
    _config: Option<String>,
    #[arg(short = 'D', long = "debug", hide = true)]
    _debug: bool,
}

/// `KEY=VALUE`
fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("a label filter must have the form KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Filter and output flags of the list commands.
#[derive(Debug, Default, Args)]
pub(crate) struct ListArgs {
    /// Filter by ID prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) id: String,
    /// Filter by name (regular expression)
    #[arg(long)]
    pub(crate) name: Option<Regex>,
    /// Filter by namespace (regular expression)
    #[arg(long)]
    pub(crate) namespace: Option<Regex>,
    /// Filter by label, KEY=VALUE
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    pub(crate) label: Vec<(String, String)>,
    /// Show only the most recently created one
    #[arg(short, long)]
    pub(crate) latest: bool,
    /// Show only the N most recently created ones; 0 shows all
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 0, hide_default_value = true)]
    pub(crate) last: usize,
    /// Print only IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Do not truncate IDs
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Output format
    #[arg(short, long, value_enum)]
    pub(crate) output: Option<Form>,
}

#[derive(Debug, Default, Args)]
pub(crate) struct PsArgs {
    #[command(flatten)]
    pub(crate) list: ListArgs,
    /// Include containers that are not running
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Filter by container state
    #[arg(short, long, value_enum, ignore_case = true)]
    pub(crate) state: Option<ContainerStateFilter>,
    /// Filter by pod ID prefix
    #[arg(short, long, default_value = "", hide_default_value = true)]
    pub(crate) pod: String,
    /// Filter by image
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) image: String,
    /// Ignored: images are always shown by name
    #[arg(short = 'r', long = "resolve-image-path", hide = true)]
    pub(crate) _resolve_image_path: bool,
}

#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    /// IDs or ID prefixes
    #[arg(required = true)]
    pub(crate) ids: Vec<String>,
    /// Output format [default: json]
    #[arg(short, long, value_enum)]
    pub(crate) output: Option<Form>,
    /// Template for `-o go-template`
    #[arg(long)]
    pub(crate) template: Option<String>,
    /// Omit runtime details, such as process IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(Debug, Default, Args)]
pub(crate) struct ImagesArgs {
    /// Show only the image with this name or ID
    pub(crate) image: Option<String>,
    /// Print only image IDs
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Show digests
    #[arg(long)]
    pub(crate) digests: bool,
    /// Do not truncate IDs
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Output format
    #[arg(short, long, value_enum)]
    pub(crate) output: Option<Form>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CrictlCommand {
    /// List running containers
    Ps(PsArgs),
    /// List pods
    Pods {
        #[command(flatten)]
        list: ListArgs,
        /// Filter by pod state
        #[arg(short, long, value_enum, ignore_case = true)]
        state: Option<PodState>,
    },
    /// Print a container's logs
    Logs {
        /// Follow the log
        #[arg(short, long)]
        follow: bool,
        /// Print only the last N lines
        #[arg(long, value_name = "LINES")]
        tail: Option<u32>,
        /// Show timestamps
        #[arg(short, long)]
        timestamps: bool,
        /// Container ID or ID prefix
        id: String,
    },
    /// Run a command in a container
    Exec {
        /// Pass standard input to the command
        #[arg(short, long)]
        interactive: bool,
        /// Allocate a terminal
        #[arg(short, long)]
        tty: bool,
        /// Container ID or ID prefix
        id: String,
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Show the status of containers: process, exit code and log path
    Inspect(InspectArgs),
    /// Show the status of pods
    Inspectp(InspectArgs),
    /// Show the details of images, by name or ID
    Inspecti(InspectArgs),
    /// Show the resource usage of containers
    Stats {
        /// Filter by container ID prefix [default: all containers]
        #[arg(value_name = "ID", default_value = "", hide_default_value = true)]
        begin: String,
        #[command(flatten)]
        which: PsArgs,
    },
    /// Show whether the runtime is ready to run pods
    Info {
        /// Output format [default: json]
        #[arg(short, long, value_enum)]
        output: Option<Form>,
    },
    /// Show the runtime's version
    Version,
    /// Stop containers; the node restarts those that should be running
    Stop {
        /// How long to wait before killing the containers; a plain number means seconds
        #[arg(short, long, default_value_t = 0)]
        #[arg(value_name = "DURATION", value_parser = super::durations::seconds::<u64>)]
        timeout: u64,
        #[arg(required = true)]
        ids: Vec<String>,
    },
    /// Remove pods; the node recreates those that should be running, with a new IP address
    Rmp {
        /// Also remove running pods
        #[arg(short, long)]
        force: bool,
        /// Remove all pods
        #[arg(short, long)]
        all: bool,
        #[arg(required_unless_present = "all")]
        ids: Vec<String>,
    },
    /// Stop pods; the node recreates those that should be running, with a new IP address
    Stopp {
        #[arg(required = true)]
        ids: Vec<String>,
    },
    /// List images
    #[command(visible_alias = "image", alias = "img")]
    Images(ImagesArgs),
    /// Pull an image from its registry
    Pull {
        image: String,
        /// Registry credentials, USER:PASSWORD
        #[arg(long, env = "RK_REGISTRY_CREDENTIALS", hide_env_values = true)]
        creds: Option<String>,
    },
    /// Remove images by name or ID
    Rmi {
        /// Remove all unused images
        #[arg(short = 'q', long)]
        prune: bool,
        #[arg(required_unless_present = "prune")]
        images: Vec<String>,
    },
}

#[cfg(test)]
mod tests {
    use crate::cli::{Command, parse};
    use std::ffi::OsString;

    #[test]
    fn crictl_config_file_is_ignored() {
        for flag in ["--config=/nowhere/crictl.yaml", "-c=/nowhere/crictl.yaml", "--runtime-endpoint=unix:///run/x"] {
            let args = ["rk", "crictl", flag, "ps", "-a"].map(OsString::from).to_vec();
            assert!(matches!(parse(args), Ok(Command::Crictl(_))), "{flag}");
        }
    }
}

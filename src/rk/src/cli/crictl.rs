//! Flags of `rk crictl`, spelled as the command of that name has them.

use super::images::StoreArgs;
use admin::crictl::options::{Form, PodState, State};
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

/// How that command finds its runtime. Scripts give these; here there is one runtime, and nothing to be found.
#[derive(Debug, Args)]
pub(crate) struct EndpointArgs {
    #[arg(short = 'r', long = "runtime-endpoint", hide = true)]
    _runtime: Option<String>,
    #[arg(short = 'i', long = "image-endpoint", hide = true)]
    _image: Option<String>,
    #[arg(short = 't', long = "timeout", hide = true)]
    _patience: Option<String>,
    // An alias, for commands with the flag itself take entries of rk's own configuration file.
    #[arg(short = 'c', alias = "config", hide = true)]
    _config: Option<String>,
    #[arg(short = 'D', long = "debug", hide = true)]
    _debug: bool,
}

/// `KEY=VALUE`
fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("a label is looked for as KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Which of a list are shown, and how.
#[derive(Debug, Default, Args)]
pub(crate) struct ListArgs {
    /// Those whose id begins so
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) id: String,
    /// Those whose name fits this regular expression
    #[arg(long)]
    pub(crate) name: Option<Regex>,
    /// Those in namespaces that fit this regular expression
    #[arg(long)]
    pub(crate) namespace: Option<Regex>,
    /// Those with this label
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    pub(crate) label: Vec<(String, String)>,
    /// The newest alone
    #[arg(short, long)]
    pub(crate) latest: bool,
    /// So many of the newest; 0 is all
    #[arg(short = 'n', long, value_name = "COUNT", default_value_t = 0, hide_default_value = true)]
    pub(crate) last: usize,
    /// Ids alone
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// Ids in full length
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Form of the answer
    #[arg(short, long, value_enum)]
    pub(crate) output: Option<Form>,
}

#[derive(Debug, Default, Args)]
pub(crate) struct PsArgs {
    #[command(flatten)]
    pub(crate) list: ListArgs,
    /// Also those that have ended
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Containers in this state
    #[arg(short, long, value_enum, ignore_case = true)]
    pub(crate) state: Option<State>,
    /// Containers of the pod whose id begins so
    #[arg(short, long, default_value = "", hide_default_value = true)]
    pub(crate) pod: String,
    /// Containers of this image
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) image: String,
    /// Images are always shown by name
    #[arg(short = 'r', long = "resolve-image-path", hide = true)]
    pub(crate) _resolve_image_path: bool,
}

#[derive(Debug, Args)]
pub(crate) struct InspectArgs {
    /// Ids, or what they begin with
    #[arg(required = true)]
    pub(crate) ids: Vec<String>,
    /// Form of the answer; JSON unless it is given
    #[arg(short, long, value_enum)]
    pub(crate) output: Option<Form>,
    /// What to show of it, for `-o go-template`
    #[arg(long)]
    pub(crate) template: Option<String>,
    /// Without what only the runtime knows, such as processes
    #[arg(short, long)]
    pub(crate) quiet: bool,
}

#[derive(Debug, Default, Args)]
pub(crate) struct ImagesArgs {
    /// The image of this name or id
    pub(crate) image: Option<String>,
    /// Ids alone
    #[arg(short, long)]
    pub(crate) quiet: bool,
    /// With digests
    #[arg(long)]
    pub(crate) digests: bool,
    /// Ids in full length
    #[arg(long)]
    pub(crate) no_trunc: bool,
    /// Form of the answer
    #[arg(short, long, value_enum)]
    pub(crate) output: Option<Form>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CrictlCommand {
    /// List containers that run
    Ps(PsArgs),
    /// List pods
    Pods {
        #[command(flatten)]
        list: ListArgs,
        /// Pods in this state
        #[arg(short, long, value_enum, ignore_case = true)]
        state: Option<PodState>,
    },
    /// Show what a container has printed
    Logs {
        /// Go on with what it prints from now on
        #[arg(short, long)]
        follow: bool,
        /// The last lines alone
        #[arg(long, value_name = "LINES")]
        tail: Option<u32>,
        /// With the time of each line
        #[arg(short, long)]
        timestamps: bool,
        /// Its id, or what that begins with
        id: String,
    },
    /// Run a command in a container
    Exec {
        /// With standard input
        #[arg(short, long)]
        interactive: bool,
        /// With a terminal
        #[arg(short, long)]
        tty: bool,
        /// The container's id, or what that begins with
        id: String,
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Show containers' state: the process, how it ended, where its log is
    Inspect(InspectArgs),
    /// Show pods' state
    Inspectp(InspectArgs),
    /// Show what is known of images, by name or id
    Inspecti(InspectArgs),
    /// Show what containers use
    Stats {
        /// Containers whose id begins so; all unless it is given
        #[arg(value_name = "ID", default_value = "", hide_default_value = true)]
        begin: String,
        #[command(flatten)]
        which: PsArgs,
    },
    /// Whether pods can run on this machine
    Info {
        /// Form of the answer; JSON unless it is given
        #[arg(short, long, value_enum)]
        output: Option<Form>,
    },
    /// Show the runtime's version
    Version,
    /// Stop containers; those that are to run are started anew
    Stop {
        /// Seconds until they are killed
        #[arg(short, long, default_value_t = 0)]
        timeout: u64,
        #[arg(required = true)]
        ids: Vec<String>,
    },
    /// End whole pods; those that are to run begin anew, with another address
    Rmp {
        /// Also those that run
        #[arg(short, long)]
        force: bool,
        /// All of them
        #[arg(short, long)]
        all: bool,
        #[arg(required_unless_present = "all")]
        ids: Vec<String>,
    },
    /// Stop whole pods; those that are to run begin anew, with another address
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
        /// Credentials, user:password
        #[arg(long, env = "RK_REGISTRY_CREDENTIALS", hide_env_values = true)]
        creds: Option<String>,
    },
    /// Remove images by name or id
    Rmi {
        /// All that no container uses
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
    fn the_file_that_scripts_name_is_not_read() {
        for flag in ["--config=/nowhere/crictl.yaml", "-c=/nowhere/crictl.yaml", "--runtime-endpoint=unix:///run/x"] {
            let args = ["rk", "crictl", flag, "ps", "-a"].map(OsString::from).to_vec();
            assert!(matches!(parse(args), Ok(Command::Crictl(_))), "{flag}");
        }
    }
}

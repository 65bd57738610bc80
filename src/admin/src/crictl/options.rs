//! Filters and output formats of the `rk crictl` commands.

use regex_lite::Regex;

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Form {
    Table,
    Json,
    Yaml,
    /// Render the template given by --template
    GoTemplate,
}

/// The state by which pods are filtered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PodState {
    Ready,
    #[value(name = "notready")]
    NotReady,
}

/// The state by which containers are filtered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ContainerStateFilter {
    Created,
    Running,
    Exited,
    Unknown,
}

/// The options that `ps`, `pods` and `stats` share. Each field holds the flag with the same name.
#[derive(Debug, Default)]
pub struct ListOptions {
    pub id: String,
    pub name: Option<Regex>,
    pub namespace: Option<Regex>,
    pub label: Vec<(String, String)>,
    pub latest: bool,
    pub last: usize,
    pub quiet: bool,
    pub no_trunc: bool,
    pub output: Option<Form>,
}

/// The options of `ps` and `stats`. Each field holds the flag with the same name.
#[derive(Debug, Default)]
pub struct PsOptions {
    pub list: ListOptions,
    pub all: bool,
    pub state: Option<ContainerStateFilter>,
    pub pod: String,
    pub image: String,
}

/// The options of `inspect`, `inspectp` and `inspecti`. Each field holds the flag with the same name.
#[derive(Debug)]
pub struct InspectOptions {
    pub ids: Vec<String>,
    pub output: Option<Form>,
    pub template: Option<String>,
    pub quiet: bool,
}

/// The options of `images`. Each field holds the flag with the same name.
#[derive(Debug, Default)]
pub struct ImagesOptions {
    pub image: Option<String>,
    pub quiet: bool,
    pub digests: bool,
    pub no_trunc: bool,
    pub output: Option<Form>,
}

//! The last steps of every container process: AppArmor, SELinux, capabilities, seccomp, environment and execve.
//!
//! libcontainer calls this for the init process and `exec` for the others, so that all are confined alike. Installing a
//! filter without no_new_privs needs CAP_SYS_ADMIN, so the process arrives with all capabilities and drops them
//! afterwards.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use super::diagnostics::OWN_MESSAGE;
use super::root_setup::RootSetup;
use crate::bundle::ProcessPlan;
use crate::sys::{self, process};
use libcontainer::apparmor::{self, AppArmorError};
use libcontainer::oci_spec::runtime::Spec;
use libcontainer::workload::{Executor, ExecutorError, ExecutorSetEnvsError, ExecutorValidationError};
use nix::unistd::{AccessFlags, access};
use seccompiler::BpfProgram;
use std::collections::HashMap;
use std::convert::Infallible;
use std::ffi::CString;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Includes all descriptors that libcontainer opens. The kernel assigns the lowest free number, and fewer than 30 are in use.
const SETUP_DESCRIPTORS: Range<i32> = 3..256;

#[derive(Clone)]
pub(super) struct Launcher {
    plan: Arc<ProcessPlan>,
    filters: Arc<Vec<BpfProgram>>,
    last_capability: u32,
    /// Only for the init process.
    root: Option<Arc<RootSetup>>,
    /// The close-on-exec status pipe. It closes when the program starts, or carries the error text.
    status: RawFd,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum LaunchError {
    #[error("exec: \"{0}\": executable file not found in $PATH")]
    NotInPath(String),
    #[error("exec: \"{path}\": stat {path}: {text}")]
    Stat { path: String, text: String },
    #[error("exec: \"{0}\": is a directory")]
    Directory(String),
    #[error("exec: \"{0}\": permission denied")]
    NotExecutable(String),
    #[error("exec {path}: {text}")]
    Exec { path: String, text: String },
    #[error("an argument or variable contains a NUL byte")]
    Nul,
    #[error("{step}: {source}")]
    Confine { step: &'static str, source: io::Error },
}

impl Launcher {
    /// `filters` is the plan's seccomp profile, compiled while its file was still accessible.
    pub(super) fn new(plan: ProcessPlan, filters: Vec<BpfProgram>, status: RawFd) -> Self {
        let last_capability = sys::caps::last_capability();
        Self { plan: Arc::new(plan), filters: Arc::new(filters), last_capability, root: None, status }
    }

    pub(super) fn with_root_setup(self, root: RootSetup) -> Self {
        Self { root: Some(Arc::new(root)), ..self }
    }

    /// Executes the program. The user, working directory and namespaces must already be set.
    pub(super) fn launch(&self) -> Result<Infallible, LaunchError> {
        let program = self.find_program()?;
        let path = c_string(&program.to_string_lossy())?;
        let args = c_strings(&self.plan.args)?;
        let env = c_strings(&self.plan.env)?;
        process::reset_signals();
        // Transparent huge pages are only disabled for rk's own processes.
        process::allow_huge_pages(true);
        self.confine()?;
        let errno = match nix::unistd::execve(&path, &args, &env) {
            Ok(never) => match never {},
            Err(errno) => errno,
        };
        Err(LaunchError::Exec { path: program.display().to_string(), text: describe(errno) })
    }

    fn confine(&self) -> Result<(), LaunchError> {
        let step = |step: &'static str| move |source: io::Error| LaunchError::Confine { step, source };
        if let Some(profile) = &self.plan.apparmor {
            // The profile takes effect at execve.
            enter_profile(profile).map_err(step("entering the AppArmor profile"))?;
        }
        if let Some(label) = &self.plan.selinux {
            crate::selinux::label_next_program(label).map_err(step("setting the SELinux label"))?;
        }
        let keep = self.plan.capabilities;
        sys::caps::limit_bounding(keep, self.last_capability).map_err(step("limiting capabilities"))?;
        for filter in self.filters.iter() {
            sys::seccomp::install(filter).map_err(step("installing the seccomp filter"))?;
        }
        sys::caps::clear_ambient().map_err(step("clearing ambient capabilities"))?;
        sys::caps::set(keep, keep, 0).map_err(step("dropping capabilities"))
    }

    pub(super) fn find_program(&self) -> Result<PathBuf, LaunchError> {
        let name = self.plan.args.first().map_or("", String::as_str);
        if name.contains('/') {
            return check_program(Path::new(name)).map(|()| PathBuf::from(name));
        }
        let path = self.plan.env.iter().find_map(|v| v.strip_prefix("PATH=")).unwrap_or("");
        path.split(':')
            .map(|dir| Path::new(if dir.is_empty() { "." } else { dir }).join(name))
            .find(|candidate| check_program(candidate).is_ok())
            .ok_or_else(|| LaunchError::NotInPath(name.to_owned()))
    }

    /// Writes the error to the status pipe.
    pub(super) fn report(&self, error: &LaunchError) {
        self.report_text(&error.to_string());
    }

    pub(super) fn report_text(&self, text: &str) {
        let mut rest = text.as_bytes();
        while !rest.is_empty() {
            match nix::unistd::write(sys::fd::borrow(self.status), rest) {
                Ok(written) => rest = &rest[written..],
                Err(nix::errno::Errno::EINTR) => {}
                Err(_) => return,
            }
        }
    }
}

fn enter_profile(name: &str) -> io::Result<()> {
    apparmor::apply_profile(name).map_err(|error| match error {
        AppArmorError::ActivateProfile { source, .. } => source,
        AppArmorError::Pathrs(error) => io::Error::other(error.to_string()),
    })
}

fn check_program(path: &Path) -> Result<(), LaunchError> {
    let shown = || path.display().to_string();
    let metadata = fs::metadata(path).map_err(|error| LaunchError::Stat { path: shown(), text: plain(&error) })?;
    if metadata.is_dir() {
        return Err(LaunchError::Directory(shown()));
    }
    access(path, AccessFlags::X_OK).map_err(|_| LaunchError::NotExecutable(shown()))
}

fn plain(error: &io::Error) -> String {
    error.raw_os_error().map_or_else(|| error.to_string(), |code| describe(nix::errno::Errno::from_raw(code)))
}

/// The errno text as other runtimes show it.
fn describe(errno: nix::errno::Errno) -> String {
    match errno {
        nix::errno::Errno::ENOENT => "no such file or directory".to_owned(),
        nix::errno::Errno::ENOEXEC => "exec format error".to_owned(),
        nix::errno::Errno::EACCES => "permission denied".to_owned(),
        other => other.desc().to_lowercase(),
    }
}

fn c_string(text: &str) -> Result<CString, LaunchError> {
    CString::new(text).map_err(|_| LaunchError::Nul)
}

fn c_strings(texts: &[String]) -> Result<Vec<CString>, LaunchError> {
    texts.iter().map(|text| c_string(text)).collect()
}

impl Executor for Launcher {
    fn exec(&self, _: &Spec) -> Result<(), ExecutorError> {
        match self.launch() {
            Ok(never) => match never {},
            Err(error) => {
                self.report(&error);
                Err(ExecutorError::Other(error.to_string()))
            }
        }
    }

    /// Runs inside the container during creation, so that a missing program fails the create call.
    fn validate(&self, _: &Spec) -> Result<(), ExecutorValidationError> {
        // libcontainer keeps the host's procfs open. Close-on-exec comes too late: the path of the program or of its
        // interpreter could lead through `/proc/self/fd` to the processes of other pods, and to their files.
        let closed = process::close_directories(SETUP_DESCRIPTORS).map_err(|error| format!("open files: {error}"));
        let set_up = closed.and_then(|()| self.root.as_ref().map_or(Ok(()), |root| root.apply(&self.plan)));
        set_up.and_then(|()| self.find_program().map(drop).map_err(|error| error.to_string())).map_err(|message| {
            // The diagnostics pass it on without libcontainer's prefixes.
            tracing::error!("{OWN_MESSAGE}{message}");
            ExecutorValidationError::ArgValidationError(message)
        })
    }

    /// The environment is handed to execve.
    fn setup_envs(&self, _: HashMap<String, String>) -> Result<(), ExecutorSetEnvsError> {
        Ok(())
    }
}

//! Asks the kernel about the loaded SELinux policy, and sets the labels of the current process.

use pathrs::flags::OpenFlags;
use pathrs::procfs::{ProcfsBase, ProcfsHandle};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

const SELINUXFS: &str = "/sys/fs/selinux";

fn read(name: &str) -> Option<String> {
    Some(fs::read_to_string(Path::new(SELINUXFS).join(name)).ok()?.trim().to_owned())
}

/// Writes a question to a file of selinuxfs, and reads the answer from the same descriptor.
fn query(name: &str, question: &str) -> io::Result<String> {
    let mut file = File::options().read(true).write(true).open(Path::new(SELINUXFS).join(name))?;
    file.write_all(question.as_bytes())?;
    let mut response = String::new();
    file.read_to_string(&mut response).map(|_| response)
}

/// `None` if SELinux is off, or has no policy.
pub(super) fn own_context() -> Option<String> {
    read("enforce")?;
    let context = fs::read_to_string("/proc/self/attr/current").ok()?;
    Some(context.trim_end_matches(['\0', '\n']).to_owned()).filter(|context| context.contains(':'))
}

pub(super) fn is_enforcing() -> bool {
    read("enforce").as_deref() == Some("1")
}

pub(super) fn is_valid(context: &str) -> bool {
    query("context", context).is_ok()
}

/// Whether `own` can start a container, and the container can open the pipes of its standard streams. This also excludes
/// domains that are not meant for pods, such as Debian's `container_engine_t`.
pub(super) fn can_run(own: &str, container: &str) -> bool {
    let streams = [("fd", "use"), ("fifo_file", "write"), ("fifo_file", "open")];
    allows(own, container, "process", "transition")
        && streams.into_iter().all(|(class, permission)| allows(container, own, class, permission))
}

fn allows(source: &str, target: &str, class: &str, permission: &str) -> bool {
    let decide = || {
        let response =
            query("access", &format!("{source} {target} {}", read(&format!("class/{class}/index"))?)).ok()?;
        is_granted(&response, &read(&format!("class/{class}/perms/{permission}"))?)
    };
    decide() == Some(true)
}

/// The label of a file that `process` creates in a directory with the label `dir`.
pub(super) fn new_file_label(process: &str, dir: &str) -> Option<String> {
    let response = query("create", &format!("{process} {dir} {}", read("class/file/index")?)).ok()?;
    Some(response.trim_end_matches('\0').to_owned())
}

/// An answer starts with the mask of the allowed permissions, which are numbered from 1.
fn is_granted(response: &str, permission: &str) -> Option<bool> {
    let allowed = u32::from_str_radix(response.split(' ').next()?, 16).ok()?;
    Some(allowed.checked_shr(permission.parse::<u32>().ok()?.checked_sub(1)?)? & 1 == 1)
}

/// Sets the label that this process gets at its next `execve`.
pub(crate) fn label_next_program(label: &str) -> io::Result<()> {
    set_attribute("exec", label)
}

/// Sets the label of the keyrings that this process creates.
pub(crate) fn label_keyrings(label: &str) -> io::Result<()> {
    set_attribute("keycreate", label)
}

/// In a container, `/proc` may be anything, so pathrs verifies that the file is the kernel's.
fn set_attribute(name: &str, label: &str) -> io::Result<()> {
    let flags = OpenFlags::O_WRONLY | OpenFlags::O_CLOEXEC;
    let file = ProcfsHandle::new().and_then(|proc| proc.open(ProcfsBase::ProcSelf, format!("attr/{name}"), flags));
    file.map_err(io::Error::other)?.write_all(label.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_are_numbered_from_one() {
        let granted = |permission| is_granted("80000002 ffffffff 0 ffffffff 1 0", permission);
        assert_eq!(["1", "2", "3", "32"].map(granted), [Some(false), Some(true), Some(false), Some(true)]);
        assert_eq!(["0", "33", ""].map(granted), [None; 3]);
    }
}

//! Reads and writes the files of local volumes over a connection.
//!
//! | Side | Modules |
//! |---|---|
//! | Client | [`Reader`] for backups, [`Writer`] for restores, and [`copy`] for moves |
//! | Node | [`Session`], which serves them, and [`freezer`] |
//!
//! All calls block. Each side has one end of a Unix socket pair, and the caller relays the other end to the network.
//!
//! Invariants:
//! - No symbolic link is followed and no mount point is crossed, also while a pod changes the volume.
//! - Memory use does not depend on the number or size of the files.
//! - Entries are ordered depth first: a directory precedes its contents, and names are sorted by their bytes.

#[doc(hidden)]
pub mod fuzz;

mod builder;
mod consistency;
mod entry;
mod files;
pub mod freezer;
mod fstab;
mod hook_output;
mod privileged_files;
mod protocol;
mod read_ahead;
mod reader;
mod session;
mod sys;
#[cfg(test)]
mod testing;
mod walk;
mod writer;

pub use consistency::Workload;
pub use entry::{Entry, Kind, Time, Totals};
#[doc(hidden)]
pub use files::replace_contents;
pub use files::{WorkDir, replace_directory};
#[doc(hidden)]
pub use fstab::ensure_mounted;
#[doc(hidden)]
pub use hook_output::without_hook_output;
pub use protocol::{Operation, PATH, PROTOCOL, PodReference, Request, Settled, call};
#[doc(hidden)]
pub use read_ahead::ReadAhead;
pub use reader::{Content, Entries, Reader};
pub use session::Session;
pub use writer::{Writer, copy};

//! System call numbers by name, for every supported architecture.
//!
//! Each table is a text file with one `name number` pair per line. All tables end with the same call, because higher
//! numbers return ENOSYS. A test compares the tables with the kernel's headers.

use std::collections::HashMap;

/// The start of ARM's private system calls, which do not count toward the highest number.
const PRIVATE: i64 = 0xf_0000;

/// A system call interface of the kernel.
pub(super) struct Abi {
    /// The architecture's name in seccomp profiles.
    pub(super) name: &'static str,
    /// The `AUDIT_ARCH_*` value that the kernel passes to filters.
    pub(super) audit: u32,
    table: &'static str,
    /// The 32-bit interface that the same kernel provides.
    pub(super) compat: Option<&'static Abi>,
}

pub(super) const AMD64: Abi =
    Abi { name: "amd64", audit: 0xc000_003e, table: include_str!("amd64.txt"), compat: Some(&X86) };
pub(super) const ARM64: Abi =
    Abi { name: "arm64", audit: 0xc000_00b7, table: include_str!("arm64.txt"), compat: Some(&ARM) };
pub(super) const PPC64LE: Abi =
    Abi { name: "ppc64le", audit: 0xc000_0015, table: include_str!("ppc64le.txt"), compat: None };
pub(super) const X86: Abi = Abi { name: "x86", audit: 0x4000_0003, table: include_str!("x86.txt"), compat: None };
pub(super) const ARM: Abi = Abi { name: "arm", audit: 0x4000_0028, table: include_str!("arm.txt"), compat: None };

/// The interface that rk itself uses. [`crate::arch`] rejects other architectures.
pub(super) const NATIVE: Abi = if cfg!(target_arch = "x86_64") {
    AMD64
} else if cfg!(target_arch = "aarch64") {
    ARM64
} else {
    PPC64LE
};

/// The calls of one architecture.
pub(super) struct Calls {
    /// The architecture's name in seccomp profiles.
    pub(super) architecture: &'static str,
    pub(super) numbers: HashMap<&'static str, i64>,
    /// The highest known number.
    pub(super) highest: i64,
}

impl Abi {
    pub(super) fn calls(&self) -> Calls {
        let pairs = self.table.lines().filter_map(|line| line.split_once(' '));
        let numbers: HashMap<_, _> = pairs.filter_map(|(name, number)| Some((name, number.parse().ok()?))).collect();
        let highest = numbers.values().copied().filter(|number| *number < PRIVATE).max().unwrap_or(0);
        Calls { architecture: self.name, numbers, highest }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;
    use std::path::Path;
    use std::process::Command;

    /// An interface with its Debian architecture, its GNU triplet, and the macro that selects it in the headers.
    const HEADERS: [(Abi, &str, &str, &str); 5] = [
        (AMD64, "amd64", "x86_64-linux-gnu", "__x86_64__"),
        (ARM64, "arm64", "aarch64-linux-gnu", "__aarch64__"),
        (PPC64LE, "ppc64el", "powerpc64le-linux-gnu", "__powerpc64__"),
        (X86, "i386", "i686-linux-gnu", "__i386__"),
        (ARM, "armhf", "arm-linux-gnueabihf", "__ARM_EABI__"),
    ];
    /// Since Linux 5.1, a new call has the same number on all architectures.
    const FIRST_COMMON: i64 = 424;

    fn preprocess(include: &str, flags: &[&str], body: &str) -> String {
        let mut source = tempfile::Builder::new().suffix(".c").tempfile().unwrap();
        write!(source, "#include <asm/unistd.h>\n#include <linux/audit.h>\n{body}").unwrap();
        let mut command = Command::new("cc");
        command.args(["-E", "-P", "-undef", "-nostdinc", "-I", include]).args(flags).arg(source.path());
        let output = command.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Evaluates an expression such as `((0 + 0x0f0000) + 5)` or `(21|0x80000000)`. Flags have no bits in common.
    fn evaluate(expression: &str) -> i64 {
        let terms = expression.split(['(', ')', '+', '|', ' ']).filter(|term| !term.is_empty());
        let value = |term: &str| term.strip_prefix("0x").map_or_else(|| term.parse(), |x| i64::from_str_radix(x, 16));
        terms.map(|term| value(term).unwrap()).sum()
    }

    /// The calls in the headers, and the value of the macro `audit` under the name `AUDIT`.
    fn read_headers(include: &str, define: &str, audit: &str) -> HashMap<String, i64> {
        let macros = preprocess(include, &["-dM", "-D", define], "");
        let mut lines = vec![format!("@ \"AUDIT\" {audit}\n")];
        for word in macros.lines().filter_map(|line| line.split(' ').nth(1)) {
            let Some(name) = word.strip_prefix("__NR_").or_else(|| word.strip_prefix("__ARM_NR_")) else { continue };
            if !name.contains(char::is_uppercase) && !["syscalls", "arch_specific_syscall"].contains(&name) {
                lines.push(format!("@ \"{name}\" {word}\n"));
            }
        }
        let expanded = preprocess(include, &["-D", define], &lines.concat());
        let pairs = expanded.lines().filter_map(|line| line.strip_prefix("@ \"")?.split_once('"'));
        pairs.map(|(name, value)| (name.to_owned(), evaluate(value))).collect()
    }

    #[test]
    fn tables_match_the_kernel_headers() {
        let audits = ["X86_64", "AARCH64", "PPC64LE", "I386", "ARM"];
        for ((abi, debian, triplet, define), audit) in HEADERS.into_iter().zip(audits) {
            let include = format!("/usr/{triplet}/include");
            if !Path::new(&include).join("asm/unistd.h").exists() {
                skip::because!("linux-libc-dev-{debian}-cross is not installed");
                continue;
            }
            let mut headers = read_headers(&include, define, &format!("AUDIT_ARCH_{audit}"));
            assert_eq!(headers.remove("AUDIT"), Some(i64::from(abi.audit)), "{}", abi.name);
            let calls = abi.calls();
            for (name, number) in &headers {
                // Calls that are newer than the table return ENOSYS.
                if !(calls.highest + 1..PRIVATE).contains(number) {
                    assert_eq!(calls.numbers.get(name.as_str()), Some(number), "{name} on {}", abi.name);
                }
            }
            let newest = headers.values().copied().filter(|number| *number < PRIVATE).max().unwrap();
            for (name, number) in calls.numbers {
                // Linux 6.11 added uretprobe to amd64 only, below the common numbers.
                let is_newer =
                    (newest + 1..PRIVATE).contains(&number) || (abi.name, name, number) == ("amd64", "uretprobe", 335);
                assert!(headers.contains_key(name) || is_newer, "{name} does not exist on {}", abi.name);
            }
        }
    }

    #[test]
    fn new_calls_have_the_same_number_everywhere() {
        let common = |abi: &Abi| {
            let mut numbers = abi.calls().numbers;
            // Some architectures reserve the number of memfd_secret, but do not have the call.
            numbers.retain(|name, number| (FIRST_COMMON..PRIVATE).contains(number) && *name != "memfd_secret");
            numbers
        };
        for (abi, ..) in HEADERS {
            assert_eq!(abi.calls().numbers.len(), abi.table.lines().count(), "malformed line for {}", abi.name);
            assert_eq!(common(&abi), common(&AMD64), "{}", abi.name);
        }
    }

    #[test]
    fn native_table_is_for_this_architecture() {
        assert_eq!(NATIVE.name, crate::arch::ARCHITECTURE);
        assert_eq!(NATIVE.calls().numbers["openat"], libc::SYS_openat);
    }
}

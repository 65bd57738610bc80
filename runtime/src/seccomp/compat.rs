//! Seccomp filters for 32-bit processes on a 64-bit host. seccompiler cannot generate them, so they are built here and
//! prepended to its native filter.

use super::{Abi, Rules, SeccompError};
use seccompiler::{BpfProgram, SeccompAction, sock_filter};

/// The kernel's limit on program length.
const MAX_INSTRUCTIONS: usize = 4096;
/// The length of seccompiler's architecture check.
const CHECK: usize = 3;
/// Offsets in `struct seccomp_data`.
const NUMBER_AT: u32 = 0;
const ARCHITECTURE_AT: u32 = 4;

const LOAD: u16 = 0x20;
const JUMP: u16 = 0x05;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;

fn step(code: u16, k: u32) -> sock_filter {
    sock_filter { code, jt: 0, jf: 0, k }
}

/// Continues with the next instruction if the accumulator is `k`, and skips it otherwise.
fn unless(k: u32) -> sock_filter {
    sock_filter { code: JUMP_IF_EQUAL, jt: 0, jf: 1, k }
}

/// Combines `compat_rules` for 32-bit calls with the native filter `own`. If the result would be too long, 32-bit
/// processes are killed instead.
pub(super) fn join(
    own: BpfProgram,
    compat: &Abi,
    compat_rules: Rules,
    otherwise: SeccompAction,
    matched: SeccompAction,
) -> Result<BpfProgram, SeccompError> {
    let (whole, conditional): (Rules, Rules) = compat_rules.into_iter().partition(|(_, rules)| rules.is_empty());
    let answer = u32::from(matched.clone());
    let mut program = vec![step(LOAD, NUMBER_AT)];
    for number in whole.into_keys().filter_map(|number| u32::try_from(number).ok()) {
        program.extend([unless(number), step(RETURN, answer)]);
    }
    let rest = super::program(compat, conditional, otherwise, matched)?;
    program.extend(rest.into_iter().skip(CHECK));
    let head = 3;
    if head + program.len() + own.len() > MAX_INSTRUCTIONS {
        tracing::warn!(
            "the seccomp profile is too long to include 32-bit system calls; 32-bit processes will be killed"
        );
        return Ok(own);
    }
    let over = u32::try_from(program.len()).unwrap_or(u32::MAX);
    let mut joined =
        vec![step(LOAD, ARCHITECTURE_AT), sock_filter { jt: 1, jf: 0, ..unless(compat.audit) }, step(JUMP, over)];
    joined.extend(program);
    joined.extend(own);
    Ok(joined)
}

#[cfg(test)]
mod tests {
    use super::super::syscalls::{AMD64, X86};
    use super::super::tests::run;
    use super::*;

    #[test]
    fn each_architecture_has_its_own_numbers() {
        let rules = |numbers: &[i64]| -> Rules { numbers.iter().map(|number| (*number, Vec::new())).collect() };
        let (allow, refuse) = (SeccompAction::Allow, SeccompAction::Errno(1));
        let own = super::super::program(&AMD64, rules(&[1, 2]), refuse.clone(), allow.clone()).unwrap();
        let joined = join(own, &X86, rules(&[2, 300]), refuse.clone(), allow.clone()).unwrap();
        let (allow, refuse) = (u32::from(allow), u32::from(refuse));
        let answers = |architecture| [1, 2, 300, 301].map(|number| run(&joined, architecture, number, 0));
        assert_eq!(answers(AMD64.audit), [allow, allow, refuse, refuse]);
        assert_eq!(answers(X86.audit), [refuse, allow, allow, refuse]);
        assert_eq!(run(&joined, 0x16, 1, 0), 0x8000_0000, "any other is killed");
    }
}

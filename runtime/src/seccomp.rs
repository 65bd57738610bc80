//! Compiles seccomp profiles in the common JSON format to BPF, without libseccomp.
//!
//! A filter has only one action besides "allow", so a profile with several actions becomes a stack of filters, of which
//! the kernel applies the strictest result. The default profile is `default.json`. Every filter kills processes of a
//! foreign architecture, except 32-bit processes in a 32-bit image: their `socketcall` hides the socket family from
//! filters, so other containers must not have it. For the same reason, the default profile denies `socketcall` on
//! ppc64le. Used by the shim's forked children.

mod compat;
mod syscalls;

use crate::bundle::capability;
use crate::spec::SeccompProfile;
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, TargetArch,
};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use syscalls::{Abi, Calls, NATIVE};

const DEFAULT_PROFILE: &str = include_str!("seccomp/default.json");
/// Unknown newer system calls return ENOSYS so that programs fall back; they treat EPERM as final.
const FUTURE_CALLS: i64 = 64;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SeccompError {
    #[error("seccomp profile {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error("seccomp profile is malformed: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("seccomp action {0:?} is not supported")]
    Action(String),
    #[error("seccomp comparison {0:?} is not supported")]
    Comparison(String),
    #[error("seccomp filter: {0}")]
    Filter(#[from] BackendError),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Profile {
    default_action: String,
    default_errno_ret: Option<u32>,
    #[serde(default)]
    syscalls: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    /// Older profiles have one `name` instead.
    #[serde(default)]
    names: Vec<String>,
    name: Option<String>,
    action: String,
    errno_ret: Option<u32>,
    #[serde(default)]
    args: Option<Vec<Argument>>,
    #[serde(default)]
    includes: Condition,
    #[serde(default)]
    excludes: Condition,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Argument {
    index: u8,
    value: u64,
    #[serde(default)]
    value_two: u64,
    op: String,
}

#[derive(Default, Deserialize)]
struct Condition {
    #[serde(default)]
    caps: Vec<String>,
    #[serde(default)]
    arches: Vec<String>,
}

/// The rules of each system call. An empty list matches any arguments.
type Rules = BTreeMap<i64, Vec<SeccompRule>>;

/// Compiles the filters for a process with `capabilities`. `compat` is set for a 32-bit image on a 64-bit host, which
/// has different system call numbers.
pub(crate) fn compile(
    profile: &SeccompProfile,
    capabilities: u64,
    compat: bool,
) -> Result<Vec<BpfProgram>, SeccompError> {
    match profile {
        SeccompProfile::Unconfined => Ok(Vec::new()),
        SeccompProfile::RuntimeDefault => {
            compile_profile(&serde_json::from_str(DEFAULT_PROFILE)?, &NATIVE, capabilities, compat)
        }
        SeccompProfile::Localhost(path) => {
            let text = std::fs::read(path).map_err(|source| SeccompError::Read { path: path.clone(), source })?;
            compile_profile(&serde_json::from_slice(&text)?, &NATIVE, capabilities, compat)
        }
    }
}

/// Compiles a profile for a native process without capabilities.
pub(crate) fn compile_json(profile: serde_json::Value) -> Result<Vec<BpfProgram>, SeccompError> {
    compile_profile(&serde_json::from_value(profile)?, &NATIVE, 0, false)
}

/// A profile's rules for one architecture, grouped by action.
struct GroupedRules {
    allowed: Rules,
    others: Vec<(SeccompAction, Rules)>,
}

fn compile_profile(
    profile: &Profile,
    abi: &Abi,
    capabilities: u64,
    compat: bool,
) -> Result<Vec<BpfProgram>, SeccompError> {
    let default = action(&profile.default_action, profile.default_errno_ret)?;
    let own = group_by_action(profile, &default, capabilities, &abi.calls())?;
    let compat = abi.compat.filter(|_| compat);
    let mut compat_rules =
        compat.map(|compat| group_by_action(profile, &default, capabilities, &compat.calls())).transpose()?;
    let mut filters = Vec::new();
    if default != SeccompAction::Allow {
        let compat_rules = compat_rules.as_mut().map(|sorted| std::mem::take(&mut sorted.allowed));
        filters.push(build(abi, own.allowed, compat_rules, default, SeccompAction::Allow)?);
    }
    let mut others = own.others;
    // An action that only applies to 32-bit calls gets a filter that allows all native calls.
    for (action, _) in compat_rules.iter().flat_map(|sorted| &sorted.others) {
        group(&mut others, action.clone());
    }
    for (action, rules) in others {
        let compat_rules =
            compat_rules.as_mut().map(|sorted| std::mem::take(group(&mut sorted.others, action.clone())));
        filters.push(build(abi, rules, compat_rules, SeccompAction::Allow, action)?);
    }
    Ok(filters)
}

fn group_by_action(
    profile: &Profile,
    default: &SeccompAction,
    capabilities: u64,
    calls: &Calls,
) -> Result<GroupedRules, SeccompError> {
    let mut allowed = Rules::new();
    let mut others: Vec<(SeccompAction, Rules)> = Vec::new();
    for entry in profile.syscalls.iter().filter(|entry| applies(entry, capabilities, calls.architecture)) {
        let action = action(&entry.action, entry.errno_ret.or(profile.default_errno_ret))?;
        if action == *default {
            continue;
        }
        add_entry(&mut allowed, entry, calls)?;
        if action != SeccompAction::Allow {
            add_entry(group(&mut others, action), entry, calls)?;
        }
    }
    if matches!(default, SeccompAction::Errno(_)) {
        let enosys = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
        for number in (1..=FUTURE_CALLS).map(|n| calls.highest + n) {
            allowed.insert(number, Vec::new());
            group(&mut others, enosys.clone()).insert(number, Vec::new());
        }
    }
    Ok(GroupedRules { allowed, others })
}

fn group(groups: &mut Vec<(SeccompAction, Rules)>, action: SeccompAction) -> &mut Rules {
    let place = groups.iter().position(|(a, _)| *a == action).unwrap_or_else(|| {
        groups.push((action, Rules::new()));
        groups.len() - 1
    });
    &mut groups[place].1
}

/// `compat_rules` apply to 32-bit processes. Without them, those are killed.
fn build(
    abi: &Abi,
    rules: Rules,
    compat_rules: Option<Rules>,
    otherwise: SeccompAction,
    matched: SeccompAction,
) -> Result<BpfProgram, SeccompError> {
    let own = program(abi, rules, otherwise.clone(), matched.clone())?;
    match abi.compat.zip(compat_rules) {
        Some((compat, compat_rules)) => compat::join(own, compat, compat_rules, otherwise, matched),
        None => Ok(own),
    }
}

/// Compiles a filter that kills processes of any architecture other than `abi`.
fn program(
    abi: &Abi,
    rules: Rules,
    otherwise: SeccompAction,
    matched: SeccompAction,
) -> Result<BpfProgram, SeccompError> {
    // seccompiler supports few architectures. Its target only sets the value that the second instruction compares.
    let mut program: BpfProgram = SeccompFilter::new(rules, otherwise, matched, TargetArch::x86_64)?.try_into()?;
    program[1].k = abi.audit;
    Ok(program)
}

fn applies(entry: &Entry, capabilities: u64, arch: &str) -> bool {
    let has = |names: &[String]| names.iter().any(|n| capability::bit(n).is_some_and(|bit| capabilities & bit != 0));
    let here = |arches: &[String]| arches.iter().any(|a| a == arch);
    (entry.includes.caps.is_empty() || has(&entry.includes.caps))
        && !has(&entry.excludes.caps)
        && (entry.includes.arches.is_empty() || here(&entry.includes.arches))
        && !here(&entry.excludes.arches)
}

fn add_entry(rules: &mut Rules, entry: &Entry, calls: &Calls) -> Result<(), SeccompError> {
    // Profiles list the calls of all architectures, so skip unknown names.
    for number in entry.names.iter().chain(&entry.name).filter_map(|name| calls.numbers.get(name.as_str()).copied()) {
        match entry.args.as_deref() {
            None | Some([]) => {
                rules.insert(number, Vec::new());
            }
            Some(args) => {
                let unconditional = rules.get(&number).is_some_and(Vec::is_empty);
                if !unconditional {
                    rules.entry(number).or_default().push(SeccompRule::new(conditions(args)?)?);
                }
            }
        }
    }
    Ok(())
}

fn conditions(args: &[Argument]) -> Result<Vec<SeccompCondition>, SeccompError> {
    args.iter()
        .map(|arg| {
            let (op, value) = match arg.op.as_str() {
                "SCMP_CMP_EQ" => (SeccompCmpOp::Eq, arg.value),
                "SCMP_CMP_NE" => (SeccompCmpOp::Ne, arg.value),
                "SCMP_CMP_LT" => (SeccompCmpOp::Lt, arg.value),
                "SCMP_CMP_LE" => (SeccompCmpOp::Le, arg.value),
                "SCMP_CMP_GT" => (SeccompCmpOp::Gt, arg.value),
                "SCMP_CMP_GE" => (SeccompCmpOp::Ge, arg.value),
                "SCMP_CMP_MASKED_EQ" => (SeccompCmpOp::MaskedEq(arg.value), arg.value_two),
                other => return Err(SeccompError::Comparison(other.to_owned())),
            };
            Ok(SeccompCondition::new(arg.index, SeccompCmpArgLen::Qword, op, value)?)
        })
        .collect()
}

fn action(name: &str, errno: Option<u32>) -> Result<SeccompAction, SeccompError> {
    Ok(match name {
        "SCMP_ACT_ALLOW" => SeccompAction::Allow,
        "SCMP_ACT_ERRNO" => SeccompAction::Errno(errno.unwrap_or(libc::EPERM.cast_unsigned())),
        "SCMP_ACT_KILL" | "SCMP_ACT_KILL_THREAD" => SeccompAction::KillThread,
        "SCMP_ACT_KILL_PROCESS" => SeccompAction::KillProcess,
        "SCMP_ACT_LOG" => SeccompAction::Log,
        "SCMP_ACT_TRACE" => SeccompAction::Trace(errno.unwrap_or(libc::EPERM.cast_unsigned())),
        "SCMP_ACT_TRAP" => SeccompAction::Trap,
        other => return Err(SeccompError::Action(other.to_owned())),
    })
}

#[cfg(test)]
mod tests {
    use super::syscalls::{AMD64, ARM, ARM64, PPC64LE, X86};
    use super::*;

    const ALL: [Abi; 5] = [AMD64, ARM64, PPC64LE, X86, ARM];
    const ALLOW: u32 = libc::SECCOMP_RET_ALLOW;
    const EPERM: u32 = libc::SECCOMP_RET_ERRNO | libc::EPERM.cast_unsigned();
    const ENOSYS: u32 = libc::SECCOMP_RET_ERRNO | libc::ENOSYS.cast_unsigned();

    /// Evaluates a filter for a system call and its first argument, as the kernel would.
    pub(super) fn run(program: &BpfProgram, audit: u32, number: i64, argument: u64) -> u32 {
        let [low, high] = [argument & 0xffff_ffff, argument >> 32].map(|half| u32::try_from(half).unwrap());
        let data = [u32::try_from(number).unwrap(), audit, 0, 0, low, high];
        let (mut at, mut loaded) = (0, 0);
        loop {
            let seccompiler::sock_filter { code, jt, jf, k } = program[at].clone();
            at += 1;
            match code {
                0x20 => loaded = data[k as usize / 4],
                0x54 => loaded &= k,
                0x05 => at += k as usize,
                0x15 => at += usize::from(if loaded == k { jt } else { jf }),
                0x06 => return k,
                other => unreachable!("{other:#x}"),
            }
        }
    }

    /// The default profile's result for a call's number and first argument. A 32-bit `abi` runs on its 64-bit host.
    fn default_filter(abi: &Abi) -> impl Fn(i64, u64) -> u32 {
        let host = ALL.iter().find(|host| host.compat.is_some_and(|compat| compat.name == abi.name));
        let profile = serde_json::from_str(DEFAULT_PROFILE).unwrap();
        let filters = compile_profile(&profile, host.unwrap_or(abi), 0, host.is_some()).unwrap();
        move |number, argument| filters.iter().map(|filter| run(filter, abi.audit, number, argument)).min().unwrap()
    }

    #[test]
    fn default_profile_compiles_to_allowlist_and_enosys_filter() {
        let profile = serde_json::from_str(DEFAULT_PROFILE).unwrap();
        for abi in [AMD64, ARM64, PPC64LE] {
            let [native, joined] = [false, true].map(|compat| compile_profile(&profile, &abi, 0, compat).unwrap());
            assert_eq!((native.len(), joined.len()), (2, 2));
            for (own, both) in native.iter().zip(&joined) {
                assert!(both.len() <= 4096 && both.ends_with(own), "{} {}", own.len(), both.len());
                for other in ALL.iter().filter(|other| other.name != abi.name) {
                    assert_eq!(run(own, other.audit, 1, 0), libc::SECCOMP_RET_KILL_PROCESS);
                }
            }
        }
    }

    /// The kernel reads only the low half of the family, so the filter must not be misled by the high half.
    #[test]
    fn high_bits_do_not_hide_a_denied_socket_family() {
        for abi in [AMD64, ARM64, PPC64LE] {
            let (filter, socket) = (default_filter(&abi), abi.calls().numbers["socket"]);
            assert_eq!(
                [2, 38, 40, 1 << 32 | 38, 1 << 63 | 40].map(|family| filter(socket, family)),
                [ALLOW, EPERM, EPERM, EPERM, EPERM]
            );
        }
    }

    #[test]
    fn every_name_in_the_default_profile_exists() {
        let profile: Profile = serde_json::from_str(DEFAULT_PROFILE).unwrap();
        let tables = ALL.map(|abi| abi.calls());
        for entry in &profile.syscalls {
            let arches = &entry.includes.arches;
            assert!(arches.iter().all(|name| ALL.iter().any(|abi| abi.name == name)), "{arches:?}");
            for name in &entry.names {
                let mut tables =
                    tables.iter().filter(|t| arches.is_empty() || arches.iter().any(|a| a == t.architecture));
                assert!(tables.any(|calls| calls.numbers.contains_key(name.as_str())), "{name}");
            }
        }
    }

    #[test]
    fn default_profile_allows_each_architectures_variant_of_a_call() {
        let (amd64, on_amd64) = (AMD64.calls(), default_filter(&AMD64));
        let is_allowed = |name: &str| amd64.numbers.get(name).is_some_and(|number| on_amd64(*number, 0) == ALLOW);
        let renamed = "_llseek _newselect arm_fadvise64_64 arm_sync_file_range breakpoint cacheflush fstatat64 ipc \
                       mmap2 recv send set_tls sigprocmask sigreturn swapcontext sync_file_range2 ugetrlimit waitpid";
        for abi in &ALL {
            let filter = default_filter(abi);
            for (name, number) in abi.calls().numbers {
                let mut bases = ["", "32", "64", "_64", "_time64"].iter().filter_map(|end| name.strip_suffix(end));
                if bases.any(is_allowed) || renamed.split(' ').any(|known| known == name) {
                    assert_eq!(filter(number, 0), ALLOW, "{name} on {}", abi.name);
                }
            }
        }
    }

    #[test]
    fn default_profile_has_the_same_restrictions_everywhere() {
        for abi in &ALL {
            let (calls, filter) = (abi.calls(), default_filter(abi));
            let call = |name: &str, argument: i32| filter(calls.numbers[name], argument.cast_unsigned().into());
            assert_eq!([call("renameat", 0), call("mount", 0), call("clone3", 0)], [ALLOW, EPERM, ENOSYS]);
            assert_eq!([call("clone", libc::SIGCHLD), call("clone", libc::CLONE_NEWUSER)], [ALLOW, EPERM]);
            assert_eq!([call("socket", libc::AF_INET), call("socket", libc::AF_VSOCK)], [ALLOW, EPERM]);
            assert_eq!(filter(calls.highest + 1, 0), ENOSYS);
        }
        assert_eq!(default_filter(&PPC64LE)(PPC64LE.calls().numbers["socketcall"], 1), EPERM);
    }

    #[test]
    fn capabilities_allow_their_syscalls() {
        let profile: Profile = serde_json::from_str(DEFAULT_PROFILE).unwrap();
        let mount = profile.syscalls.iter().find(|e| e.names.iter().any(|n| n == "mount")).unwrap();
        assert!(!applies(mount, 0, "amd64"));
        assert!(applies(mount, capability::bit("SYS_ADMIN").unwrap(), "amd64"));
    }

    #[test]
    fn unconfined_means_no_filter() {
        assert!(compile(&SeccompProfile::Unconfined, 0, true).unwrap().is_empty());
    }

    #[test]
    fn unknown_actions_are_errors() {
        let profile: Profile = serde_json::from_str(r#"{"defaultAction":"SCMP_ACT_NOTIFY"}"#).unwrap();
        assert!(matches!(compile_profile(&profile, &NATIVE, 0, false), Err(SeccompError::Action(_))));
    }

    #[test]
    fn default_profile_excludes_dangerous_syscalls() {
        let profile: Profile = serde_json::from_str(DEFAULT_PROFILE).unwrap();
        let mut open = profile.syscalls.iter().filter(|e| applies(e, 0, "amd64")).flat_map(|e| &e.names);
        assert!(!open.any(|n| ["mount", "bpf", "keyctl", "kexec_load", "userfaultfd"].contains(&n.as_str())));
    }
}

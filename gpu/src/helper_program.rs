//! The embedded helper program.

pub static PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/ask"));

#[cfg(test)]
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod tests {
    use super::PROGRAM;
    use std::collections::BTreeSet;

    /// RHEL 8 has glibc 2.28. The helper requires only the architecture's oldest symbol version.
    #[test]
    fn the_program_runs_with_the_oldest_c_library() {
        let words = PROGRAM.split(|byte| *byte == 0).filter(|word| word.starts_with(b"GLIBC_"));
        let asked: BTreeSet<&[u8]> = words.collect();
        let oldest: &[u8] = if cfg!(target_arch = "aarch64") { b"GLIBC_2.17" } else { b"GLIBC_2.2.5" };
        assert_eq!(asked, BTreeSet::from([oldest]));
        assert!(PROGRAM.len() < 128 << 10);
    }
}

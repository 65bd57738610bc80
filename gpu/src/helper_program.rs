//! The embedded helper program (`gpu/helper`), which calls the driver's libraries.

/// A dynamically linked executable. It needs glibc 2.17 or later, and libgcc_s.
pub static PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/gpu-helper"));

#[cfg(test)]
mod tests {
    use super::PROGRAM;

    fn strings() -> impl Iterator<Item = &'static str> {
        PROGRAM.split(|byte| *byte == 0).filter_map(|bytes| str::from_utf8(bytes).ok())
    }

    /// RHEL 8 has glibc 2.28, and JetPack 4 has 2.27.
    #[test]
    fn requires_no_symbol_version_after_glibc_2_17() {
        let parse = |version: &str| version.split('.').map(|part| part.parse().unwrap()).collect::<Vec<u32>>();
        let newest = strings().filter_map(|name| name.strip_prefix("GLIBC_")).map(parse).max().unwrap();
        assert!(newest[..] <= [2, 17][..], "{newest:?}");
    }

    #[test]
    fn loads_the_libraries_that_old_glibc_keeps_separate() {
        for library in ["libpthread.so.0", "libdl.so.2"] {
            assert!(strings().any(|name| name == library), "{library}");
        }
    }

    #[test]
    fn is_smaller_than_1_mib() {
        assert!(PROGRAM.len() < 1 << 20, "{} bytes", PROGRAM.len());
    }
}

//! Detects a vGPU from the capability that the hypervisor adds to its PCI configuration space. No I/O.

/// More capabilities than fit in a PCI configuration space.
const MAX_CAPABILITIES: usize = 64;
/// The ID of a vendor-specific PCI capability.
const VENDOR_SPECIFIC_ID: u8 = 9;

/// Version and branch of the hypervisor's driver. `None` for a physical GPU, or if the caller cannot read the whole
/// configuration space.
pub(crate) fn hypervisor(configuration: &[u8]) -> Option<(String, String)> {
    let at = |offset: usize| configuration.get(offset).copied();
    let has_capabilities = at(6)? & 0x10 != 0;
    let mut offset = usize::from(at(0x34).filter(|_| has_capabilities)?);
    for _ in 0..MAX_CAPABILITIES {
        // Each capability has an ID, the offset of the next one and, if vendor-specific, a length.
        match (offset, at(offset)?) {
            (0, _) | (_, 0xff) => return None,
            (_, VENDOR_SPECIFIC_ID) => {
                return driver(configuration.get(offset..offset + usize::from(at(offset + 2)?))?);
            }
            _ => offset = usize::from(at(offset + 1)?),
        }
    }
    None
}

/// Parses `VF`, followed by records of ID, length and content. Record 0 has two strings of ten bytes.
fn driver(capability: &[u8]) -> Option<(String, String)> {
    let mut records = capability.get(3..)?.strip_prefix(b"VF")?;
    while *records.first()? != 0 {
        records = records.get(usize::from(*records.get(1)?).max(1)..)?;
    }
    let text = |from: usize| {
        let bytes = records.get(from..from + 10)?;
        Some(String::from_utf8_lossy(bytes).trim_matches('\0').to_owned())
    };
    Some((text(2)?, text(12)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A PCI configuration space with an unrelated capability before the vendor-specific one.
    fn configuration(own: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0; 256];
        (bytes[6], bytes[0x34], bytes[0x68], bytes[0x69]) = (0x10, 0x68, 5, 0xd0);
        bytes[0xd0..0xd0 + own.len()].copy_from_slice(own);
        bytes
    }

    #[test]
    fn reads_host_driver_version_of_vgpu() {
        let own = b"\x09\x00\x1f\x56\x46\x07\x04??\x00\x16460.16\0\0\0\0r460_00\0\0\0";
        assert_eq!(hypervisor(&configuration(own)), Some(("460.16".to_owned(), "r460_00".to_owned())));
        assert_eq!(hypervisor(&configuration(b"\x09\x00\x14\x01")), None);
        assert_eq!(hypervisor(&configuration(b"\x09\x68")), None);
        assert_eq!(hypervisor(&[0; 64]), None);
        assert_eq!(hypervisor(&[0xff; 256]), None);
    }
}

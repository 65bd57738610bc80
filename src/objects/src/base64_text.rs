//! Base64 as Go decodes it.

use base64::engine::{GeneralPurpose, GeneralPurposeConfig};

/// Standard base64, in which the spare bits before the padding need not be zero.
pub(crate) const LENIENT: GeneralPurpose =
    GeneralPurpose::new(&base64::alphabet::STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

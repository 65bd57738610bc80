//! Fuzz harnesses for a request's path and host. Libraries are the reference.

use http::Uri;
use percent_encoding::percent_decode_str;

use super::{DecodedPath, canonical, host, is_valid_authority, merge_slashes, normalize, other_readings};

/// An accepted path has no dot segments, and its canonical form is what a backend decodes.
pub fn request_path(text: &str) -> bool {
    let Some(path) = normalize(text) else { return false };
    assert_eq!(normalize(&path).as_deref(), Some(&*path));
    let bytes: Vec<u8> = percent_decode_str(&path).collect();
    assert!(!bytes.split(|byte| matches!(byte, b'/' | b'\\')).any(|segment| matches!(segment, b"." | b"..")));
    let routed = canonical(&path);
    if let Ok(decoded) = str::from_utf8(&bytes)
        && !decoded.contains(char::is_control)
    {
        assert_eq!(routed, merge_slashes(decoded));
    }
    assert!(other_readings(&path).iter().all(|reading| reading.starts_with('/') && *reading != routed));

    // Each decoded segment must map back to the same segment of the client's spelling.
    let decoded = DecodedPath::new(&path);
    let mut start = 0;
    let segments = decoded.as_str().split_inclusive('/').map(|segment| {
        start += segment.len();
        decoded.original(start - segment.len()..start)
    });
    assert!(segments.eq(path.split_inclusive('/')));
    true
}

/// In a URL, an accepted host must be the whole authority, and name the host that selects the route.
pub fn request_host(text: &str) -> bool {
    if !is_valid_authority(text) {
        return false;
    }
    let url: Uri = format!("http://{text}/path").parse().expect("parse the URL");
    assert_eq!((url.authority().map(|authority| authority.as_str()), url.path()), (Some(text), "/path"));
    assert_eq!(url.host().map(|name| name.trim_end_matches('.').to_ascii_lowercase()), Some(host(text)));
    true
}

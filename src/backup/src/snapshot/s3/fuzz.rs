//! The fuzz harness for the XML responses of S3 services.

use super::xml;

/// An error's text must fit on one log line, and no document may be both a listing and the start of an upload.
pub fn s3_response(document: &str) -> bool {
    let code = xml::error_field(document, "Code");
    if let Some(code) = &code {
        assert!(xml::is_error(document) && code.len() <= 2048 && !code.contains(char::is_control));
    }
    let (listing, upload) = (xml::listing(document), xml::upload_id(document));
    assert!(listing.is_err() || upload.is_err());
    if let Ok(listing) = &listing {
        assert!(listing.contents.iter().map(|object| object.key.len()).sum::<usize>() <= document.len());
    }
    code.is_some() || listing.is_ok() || upload.is_ok()
}

//! Reads the XML responses of S3 services, which differ from Amazon's in their namespace.

use anyhow::Context;
use rusty_s3::actions::{CreateMultipartUpload, ListObjectsV2, ListObjectsV2Response};

/// The only namespace that `rusty-s3` accepts. Google Cloud Storage has its own, and some services send none.
const AMAZON_NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";
const MAX_ERROR_CHARS: usize = 300;

pub(super) fn listing(document: &str) -> anyhow::Result<ListObjectsV2Response> {
    let page = ListObjectsV2::parse_response(&with_amazon_namespace(document, "ListBucketResult"));
    page.map_err(anyhow::Error::msg).context("cannot parse the S3 object listing")
}

pub(super) fn upload_id(document: &str) -> anyhow::Result<String> {
    let begun =
        CreateMultipartUpload::parse_response(&with_amazon_namespace(document, "InitiateMultipartUploadResult"));
    let begun = begun.map_err(anyhow::Error::msg).context("cannot parse the S3 response to CreateMultipartUpload")?;
    Ok(begun.upload_id().to_owned())
}

/// Replaces the default namespace of the root element. The parser rejects a document with another root.
fn with_amazon_namespace(document: &str, root: &str) -> String {
    let replace = || {
        let (before, rest) = document.split_once(&format!("<{root}"))?;
        let (attributes, after) = rest.split_once('>')?;
        let (attributes, end) = attributes.strip_suffix('/').map_or((attributes, ">"), |attributes| (attributes, "/>"));
        let others: Vec<_> =
            attributes.split_whitespace().filter(|attribute| attribute.starts_with("xmlns:")).collect();
        let is_root = attributes.chars().next().is_none_or(char::is_whitespace);
        is_root.then(|| format!("{before}<{root} xmlns=\"{AMAZON_NAMESPACE}\" {}{end}{after}", others.join(" ")))
    };
    replace().unwrap_or_else(|| document.to_owned())
}

pub(super) fn is_error(document: &str) -> bool {
    document.contains("<Error")
}

/// One element of an error document, on one line.
pub(super) fn error_field(document: &str, name: &str) -> Option<String> {
    let (_, rest) = document.split_once("<Error")?.1.split_once(&format!("<{name}>"))?;
    let (value, _) = rest.split_once(&format!("</{name}>"))?;
    Some(value.trim().chars().filter(|letter| !letter.is_control()).take(MAX_ERROR_CHARS).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_responses_in_any_namespace() {
        let namespaces = [
            r#" xmlns="http://s3.amazonaws.com/doc/2006-03-01/""#,
            " xmlns='http://doc.s3.amazonaws.com/2006-03-01'",
            "\n xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xmlns=\"\"",
            "",
        ];
        for namespace in namespaces {
            let document =
                |root, body| format!("<?xml version='1.0' encoding='UTF-8'?><{root}{namespace}>{body}</{root}>");
            let body = "<IsTruncated>true</IsTruncated><NextContinuationToken>next</NextContinuationToken>\
                        <Contents><Key>a/b</Key><Generation>1</Generation><Size>7</Size></Contents>";
            let page = listing(&document("ListBucketResult", body)).unwrap();
            assert_eq!((page.contents[0].key.as_str(), page.contents[0].size), ("a/b", Some(7)));
            assert_eq!(page.next_continuation_token.as_deref(), Some("next"));
            let begun = document("InitiateMultipartUploadResult", "<Key>a</Key><UploadId>id</UploadId>");
            assert_eq!(upload_id(&begun).unwrap(), "id");
            assert!(listing(&begun).is_err(), "another document is not an empty listing");
        }
        assert!(listing("<ListBucketResult/>").unwrap().contents.is_empty());
        assert!(listing("<html>proxy</html>").is_err());
    }
}

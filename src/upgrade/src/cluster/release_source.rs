//! Reads the files of a release from a directory or a web server. Neither is trusted: sizes are limited, and callers
//! verify the signature.

use super::connection::{CHUNK_BYTES, Reader, TIMEOUT, Unavailable, reader, with_timeout};
use crate::machine::{
    MAX_CHECKSUM_BYTES, MAX_EXECUTABLE_BYTES, SignedChecksums, checksums_name, executable_name, signature_name,
};
use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use client::{Dialer, tls};
use egress::{Proxies, http1};
use http::{Request, Response, header};
use http_body_util::Empty;
use hyper::body::Incoming;
use ring::digest;
use std::path::PathBuf;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use url::{Host, Position, Url};

/// The location of the project's releases, as in install.sh.
const RELEASES_URL: &str = "https://github.com/rk-kubernetes/rk/releases";
const MAX_REDIRECTS: usize = 5;

pub(super) enum ReleaseSource {
    Directory(PathBuf),
    /// Ends with a slash.
    Web(Url),
}

impl ReleaseSource {
    /// The directory at `url`, or else the project's release of this version.
    pub(super) fn at_url(url: Option<&str>, version: &str) -> anyhow::Result<Self> {
        let text = url.map_or_else(|| format!("{RELEASES_URL}/download/v{version}"), str::to_owned);
        // The errors do not repeat the URL, because it may contain a password.
        let url = Url::parse(&format!("{}/", text.trim_end_matches('/'))).context("the release URL is not valid")?;
        ensure!(matches!(url.scheme(), "http" | "https"), "the release URL must begin with http:// or https://");
        ensure!(
            !text.contains(['@', '?', '#']),
            "the release URL must not contain a user, a password or a query: download the release and use --from"
        );
        Ok(Self::Web(url))
    }

    /// The path or URL of a file, for messages.
    pub(super) fn location(&self, name: &str) -> String {
        match self {
            Self::Directory(directory) => directory.join(name).display().to_string(),
            Self::Web(url) => format!("{url}{name}"),
        }
    }

    /// The checksum file and its signature, not verified yet.
    pub(super) async fn checksums(&self, architecture: &str) -> anyhow::Result<SignedChecksums> {
        let checksums = self.read_small(&checksums_name(architecture)).await?;
        let signature = self.read_small(&signature_name(architecture)).await;
        Ok(SignedChecksums {
            checksums: String::from_utf8(checksums).context("the checksum file is not text")?,
            signature: signature.context("cannot get the release's signature; rk upgrades only to signed releases")?,
        })
    }

    /// The executable, and its size if that is known.
    pub(super) async fn executable(&self, architecture: &str) -> anyhow::Result<(Option<u64>, Reader)> {
        self.open(&executable_name(architecture)).await
    }

    async fn read_small(&self, name: &str) -> anyhow::Result<Vec<u8>> {
        let (mut content, (_, file)) = (Vec::new(), self.open(name).await?);
        let read = file.take(MAX_CHECKSUM_BYTES + 1).read_to_end(&mut content).await;
        let length = read.with_context(|| Unavailable(format!("cannot read {}", self.location(name))))?;
        ensure!(length as u64 <= MAX_CHECKSUM_BYTES, "{} is too large for an rk release", self.location(name));
        Ok(content)
    }

    async fn open(&self, name: &str) -> anyhow::Result<(Option<u64>, Reader)> {
        match self {
            Self::Directory(directory) => {
                let failed = || format!("cannot read {}", self.location(name));
                let file = tokio::fs::File::open(directory.join(name)).await.with_context(failed)?;
                let size = file.metadata().await.with_context(failed)?.len();
                Ok((Some(size), Box::pin(BufReader::with_capacity(CHUNK_BYTES, file))))
            }
            Self::Web(url) => {
                let response = Box::pin(get(url.join(name)?)).await;
                let response = response.with_context(|| format!("cannot download {}", self.location(name)))?;
                let length = response.headers().get(header::CONTENT_LENGTH);
                let size = length.and_then(|length| length.to_str().ok()?.parse().ok());
                Ok((size, reader(response.into_body(), TIMEOUT)))
            }
        }
    }
}

/// Follows redirects.
async fn get(mut url: Url) -> anyhow::Result<Response<Incoming>> {
    for _ in 0..=MAX_REDIRECTS {
        let response = with_timeout(get_once(&url)).await.context(Unavailable("the request failed".to_owned()))?;
        let status = response.status();
        let location = response.headers().get(header::LOCATION).and_then(|location| location.to_str().ok());
        match location {
            _ if status.is_success() => return Ok(response),
            Some(location) if status.is_redirection() => url = redirect(&url, location)?,
            _ if status.is_server_error() => bail!(Unavailable(format!("the server responded with {status}"))),
            _ => bail!("the server responded with {status}: check the version and the URL"),
        }
    }
    bail!("more than {MAX_REDIRECTS} redirects")
}

/// A mirror must not remove TLS, or direct the server to the host's own services.
fn redirect(from: &Url, location: &str) -> anyhow::Result<Url> {
    let to = from.join(location).context("the server sent an invalid redirect")?;
    let is_local = match to.host() {
        Some(Host::Domain(name)) => name.trim_end_matches('.').rsplit('.').next() == Some("localhost"),
        Some(Host::Ipv4(address)) => address.is_loopback() || address.is_link_local() || address.is_unspecified(),
        Some(Host::Ipv6(address)) => !address.is_unique_local() && address.segments()[0] & 0xe000 != 0x2000,
        None => true,
    };
    let keeps_tls = to.scheme() == "https" || (to.scheme() == "http" && from.scheme() == "http");
    ensure!(
        keeps_tls && (!is_local || to.origin() == from.origin()),
        "refused a redirect to {}: it removes TLS or names a local address",
        to.origin().ascii_serialization()
    );
    Ok(to)
}

async fn get_once(url: &Url) -> anyhow::Result<Response<Incoming>> {
    let host = &url[Position::BeforeHost..Position::AfterPort];
    let request = Request::get(&url[Position::BeforePath..Position::AfterQuery]).header(header::HOST, host);
    let mut request = request.header(header::USER_AGENT, "rk").body(Empty::<Bytes>::new())?;
    let server = format!("{}://{host}", url.scheme());
    if url.scheme() == "https" {
        let dialer = Dialer::new(tls::public(None)?).by_proxy();
        let stream = dialer.dial(&server).await?;
        return Ok(http1::send(stream, request).await?);
    }
    let route = Proxies::default().route(false, url.host_str().unwrap_or_default(), url.port().unwrap_or(80))?;
    route.adapt(&mut request);
    // The TLS configuration is not used for plain HTTP.
    let dialer = Dialer::new(tls::unverified()?).by_proxy();
    let stream = dialer.dial_plain(&server).await?;
    Ok(http1::send(stream, request).await?)
}

/// Copies an executable and checks its SHA-256. Returns its size. `name` describes it in errors. It writes at most
/// `announced` bytes, because a chunked response can be longer than its Content-Length.
pub(super) async fn copy_verified(
    from: &mut Reader,
    to: &mut (dyn AsyncWrite + Unpin + Send),
    announced: Option<u64>,
    sha256: &str,
    name: &str,
) -> anyhow::Result<u64> {
    let (mut hash, mut size) = (digest::Context::new(&digest::SHA256), 0);
    let write_failed = || format!("cannot store {name}");
    loop {
        let chunk = from.fill_buf().await.with_context(|| Unavailable(format!("cannot read {name}")))?;
        let length = chunk.len();
        if length == 0 {
            break;
        }
        size += length as u64;
        ensure!(size <= MAX_EXECUTABLE_BYTES, "{name} is larger than the limit of {} MiB", MAX_EXECUTABLE_BYTES >> 20);
        ensure!(announced.is_none_or(|announced| size <= announced), "{name} is larger than its announced size");
        hash.update(chunk);
        to.write_all(chunk).await.with_context(write_failed)?;
        from.consume(length);
    }
    to.flush().await.with_context(write_failed)?;
    let actual: String = hash.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    ensure!(actual == sha256, "the SHA-256 of {name} is {actual}, not {sha256}: the file is truncated or damaged");
    Ok(size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_plain_web_directories() {
        let location = |url| ReleaseSource::at_url(url, "0.3.0").map(|source| source.location("rk-arm64"));
        assert_eq!(location(None).unwrap(), format!("{RELEASES_URL}/download/v0.3.0/rk-arm64"));
        assert_eq!(location(Some("http://mirror:8080/rk//")).unwrap(), "http://mirror:8080/rk/rk-arm64");
        for url in ["/srv/rk", "file:///srv/rk", "https://user:secret@mirror/rk", "https://mirror/rk?key=secret"] {
            assert!(!format!("{:#}", location(Some(url)).unwrap_err()).contains("secret"), "{url}");
        }
    }

    #[test]
    fn follows_only_safe_redirects() {
        let follows = |from: &str, location: &str| redirect(&Url::parse(from).unwrap(), location).is_ok();
        assert!(follows("https://mirror/rk", "https://cdn/rk") && follows("http://127.0.0.1:81/rk", "/other"));
        assert!(!follows("https://mirror/rk", "http://mirror/rk"));
        assert!(!follows("http://mirror/rk", "ftp://mirror/") && !follows("http://127.0.0.1:81/", "//127.0.0.1:1/"));
        for host in ["127.0.0.1", "0.0.0.0", "a.localhost.", "169.254.0.1", "[::1]", "[fe80::1]", "[::ffff:7f00:1]"] {
            assert!(!follows("http://mirror/rk", &format!("http://{host}:1/")), "{host}");
        }
    }

    #[tokio::test]
    async fn rejects_a_damaged_executable() {
        const ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        let copy = |content: &'static [u8]| async move {
            let mut from: Reader = Box::pin(content);
            copy_verified(&mut from, &mut tokio::io::sink(), None, ABC, "rk-amd64").await
        };
        assert_eq!(copy(b"abc").await.unwrap(), 3);
        assert!(copy(b"ab").await.unwrap_err().to_string().ends_with("the file is truncated or damaged"));
    }

    #[tokio::test]
    async fn writes_no_more_than_the_announced_size() {
        let (mut from, mut written): (Reader, _) = (Box::pin(&b"abc"[..]), Vec::<u8>::new());
        let error = copy_verified(&mut from, &mut written, Some(2), "", "rk-amd64").await.unwrap_err();
        assert_eq!(error.to_string(), "rk-amd64 is larger than its announced size");
        assert!(written.len() <= 2);
    }
}

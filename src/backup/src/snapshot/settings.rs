//! Resolves the snapshot flags: directory, schedule, retention and S3.

use super::options::{BucketLookup, S3Options, ScheduleOptions};
use super::s3_config::S3Source;
use anyhow::{Context, ensure};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use objects::cron::Schedule;
use objects::quantity::Quantity;
use rusty_s3::{Bucket, Credentials, UrlStyle};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A server's snapshot settings.
#[derive(Debug, Clone)]
pub struct SnapshotSettings {
    pub(super) dir: PathBuf,
    /// `None` disables scheduled snapshots.
    pub(super) schedule: Option<Schedule>,
    pub(super) retention: usize,
    pub(super) s3: Option<S3Source>,
}

const AMAZON_ENDPOINT: &str = "s3.amazonaws.com";
/// The part sizes that S3 accepts. The last part may be smaller.
const PART_SIZES: std::ops::RangeInclusive<u64> = (5 << 20)..=(5 << 30);

/// The location and credentials of a bucket.
#[derive(Clone)]
pub(crate) struct S3Settings {
    pub(super) bucket: Bucket,
    pub(super) credentials: Credentials,
    /// The key prefix in the bucket. It ends with a slash unless it is empty.
    pub(super) folder: String,
    pub(super) ca_pem: Option<Vec<u8>>,
    pub(super) timeout: Duration,
    pub(super) part_size: u64,
}

/// Omits the credentials.
impl std::fmt::Debug for S3Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("S3Settings").field("bucket", &self.bucket).field("folder", &self.folder).finish_non_exhaustive()
    }
}

/// The default snapshot directory.
pub(super) fn default_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("server/snapshots")
}

impl SnapshotSettings {
    pub fn resolve(args: ScheduleOptions, data_dir: &Path) -> anyhow::Result<Self> {
        let ScheduleOptions { snapshot_interval, snapshot_retention, snapshot_dir, s3 } = args;
        ensure!(
            snapshot_retention > 0,
            "--snapshot-retention must be 1 or more; to disable scheduled snapshots, use --snapshot-interval=0"
        );
        Ok(Self {
            dir: resolve_dir(snapshot_dir, data_dir)?,
            schedule: parse_schedule(&snapshot_interval)?,
            retention: snapshot_retention,
            s3: S3Source::resolve(s3)?,
        })
    }
}

pub(super) fn resolve_dir(given: Option<PathBuf>, data_dir: &Path) -> anyhow::Result<PathBuf> {
    match given {
        Some(dir) => std::path::absolute(dir).context("--snapshot-dir"),
        None => Ok(default_dir(data_dir)),
    }
}

fn parse_schedule(text: &str) -> anyhow::Result<Option<Schedule>> {
    parse_schedule_flag("--snapshot-interval", text)
}

/// Parses an interval or a cron expression. `None` for the interval 0.
pub(crate) fn parse_schedule_flag(flag: &str, text: &str) -> anyhow::Result<Option<Schedule>> {
    let malformed = || {
        format!(
            "{flag} {text:?} must be a duration of at least 1s such as 12h or 7d, 0 to disable, or a \
             cron expression such as \"0 */5 * * *\""
        )
    };

    // A cron expression has several fields, or is a name such as @daily.
    if !text.contains(char::is_whitespace) && !text.starts_with('@') {
        let interval = host::duration::parse_signed(text).with_context(malformed)?;
        ensure!(interval.is_zero() || interval >= SignedDuration::from_secs(1), malformed());
        return Ok(Some(Schedule::Every(interval)).filter(|_| !interval.is_zero()));
    }

    if let Some(Ok(interval)) = text.strip_prefix("@every ").map(host::duration::parse_signed) {
        return Ok(Some(Schedule::Every(SignedDuration::from_secs(interval.as_secs().max(1)))));
    }

    let schedule = Schedule::parse(text).with_context(malformed)?;
    let comes = schedule.next(Timestamp::now(), &TimeZone::UTC).is_some();
    ensure!(comes, "{flag} {text:?} never fires: no month has such a day");
    Ok(Some(schedule))
}

fn parse_size(text: &str) -> anyhow::Result<u64> {
    let size: Option<Quantity> = text.parse().ok();
    let size = size.and_then(|size| u64::try_from(size.value()).ok()).filter(|size| PART_SIZES.contains(size));
    size.with_context(|| format!("--s3-part-size {text:?} must look like 64Mi, and be between 5Mi and 5Gi"))
}

impl S3Settings {
    /// `None` without `--s3`.
    pub(crate) fn resolve(args: S3Options) -> anyhow::Result<Option<Self>> {
        if args.s3 { Self::resolve_for(args, None).map(Some) } else { Ok(None) }
    }

    /// Resolves the settings for `bucket`, or for `--s3-bucket` if it is `None`.
    pub(super) fn resolve_for(args: S3Options, bucket: Option<String>) -> anyhow::Result<Self> {
        let S3Options {
            s3: _,
            s3_config_secret: _,
            s3_endpoint,
            s3_endpoint_ca,
            s3_insecure,
            s3_bucket,
            s3_bucket_lookup,
            s3_folder,
            s3_region,
            s3_access_key,
            s3_secret_key,
            s3_session_token,
            s3_part_size,
            s3_timeout,
        } = args;
        let bucket = bucket.or(s3_bucket).context("--s3 needs --s3-bucket")?;
        let keys = [s3_access_key, s3_secret_key, s3_session_token];
        let credentials = credentials(keys, |name| std::env::var(name).ok())?;
        let host = s3_endpoint.as_deref().unwrap_or(AMAZON_ENDPOINT);
        let host = host.trim_start_matches("https://").trim_end_matches('/');
        let scheme = if s3_insecure { "http" } else { "https" };
        let endpoint = format!("{scheme}://{}", regional(host.trim_start_matches("http://"), &s3_region));
        ensure!(
            s3_insecure || !host.starts_with("http://"),
            "--s3-endpoint {host:?} is plain HTTP, which would send the snapshot unencrypted: use HTTPS, or \
             allow it with --s3-insecure"
        );
        let malformed = || format!("--s3-endpoint {host:?} must look like HOST or HOST:PORT");
        let endpoint: url::Url = endpoint.parse().ok().with_context(malformed)?;
        let is_amazon =
            endpoint.host_str().is_some_and(|host| host.trim_end_matches(".cn").ends_with(".amazonaws.com"));
        let style = match s3_bucket_lookup {
            // Self-hosted services rarely have wildcard DNS, and wildcard certificates do not cover bucket names with
            // dots.
            BucketLookup::Auto if is_amazon && !bucket.contains('.') => UrlStyle::VirtualHost,
            BucketLookup::Dns => UrlStyle::VirtualHost,
            BucketLookup::Auto | BucketLookup::Path => UrlStyle::Path,
        };
        let bucket =
            Bucket::new(endpoint, style, bucket, s3_region).map_err(anyhow::Error::msg).with_context(malformed)?;
        let folder = s3_folder.map(|folder| folder.trim_matches('/').to_owned()).filter(|folder| !folder.is_empty());
        let plain = |part: &str| !matches!(part, "" | "." | "..");
        ensure!(
            folder.iter().flat_map(|folder| folder.split('/')).all(plain),
            "--s3-folder must not contain empty, \".\" or \"..\" path segments"
        );
        let authority =
            s3_endpoint_ca.map(|path| std::fs::read(&path).with_context(|| format!("cannot read {}", path.display())));
        let timeout =
            host::duration::parse(&s3_timeout).with_context(|| format!("invalid --s3-timeout {s3_timeout:?}"))?;
        ensure!(!timeout.is_zero(), "--s3-timeout must be more than 0");
        Ok(Self {
            bucket,
            credentials,
            folder: folder.map(|folder| folder + "/").unwrap_or_default(),
            ca_pem: authority.transpose().context("--s3-endpoint-ca")?,
            part_size: parse_size(&s3_part_size)?,
            timeout,
        })
    }
}

/// Replaces Amazon's global endpoint, which redirects or refuses requests for most regions, with the region's.
fn regional(endpoint: &str, region: &str) -> String {
    if !endpoint.trim_end_matches(":443").eq_ignore_ascii_case(AMAZON_ENDPOINT) {
        return endpoint.to_owned();
    }
    format!("s3.{region}.amazonaws.com{}", if region.starts_with("cn-") { ".cn" } else { "" })
}

/// The access key, secret key and session token. Without an access key, all three fall back to the `AWS_*` variables,
/// as in k3s. Sources are not mixed.
fn credentials(
    [key, secret, token]: [Option<String>; 3],
    variable: impl Fn(&str) -> Option<String>,
) -> anyhow::Result<Credentials> {
    let is_given = key.is_some();
    let usual = |given: Option<String>, name: &str| {
        given.or_else(|| variable(name).filter(|value| !is_given && !value.is_empty()))
    };
    let key = usual(key, "AWS_ACCESS_KEY_ID");
    let key = key.context("--s3 needs an access key: set RK_S3_ACCESS_KEY, or s3-access-key in config.yaml")?;
    let secret = usual(secret, "AWS_SECRET_ACCESS_KEY");
    let secret = secret.context("--s3 needs a secret key: set RK_S3_SECRET_KEY, or s3-secret-key in config.yaml")?;
    Ok(match usual(token, "AWS_SESSION_TOKEN") {
        Some(token) => Credentials::new_with_token(key, secret, token),
        None => Credentials::new(key, secret),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(change: impl FnOnce(&mut S3Options)) -> S3Options {
        let mut args = S3Options {
            s3: true,
            s3_config_secret: None,
            s3_endpoint: None,
            s3_endpoint_ca: None,
            s3_insecure: false,
            s3_bucket: Some("backups".into()),
            s3_bucket_lookup: BucketLookup::Auto,
            s3_folder: None,
            s3_region: "eu-west-1".into(),
            s3_access_key: Some("KEY".into()),
            s3_secret_key: Some("SECRET".into()),
            s3_session_token: None,
            s3_part_size: "64Mi".into(),
            s3_timeout: "5m".into(),
        };
        change(&mut args);
        args
    }

    fn resolve(change: impl FnOnce(&mut S3Options)) -> anyhow::Result<S3Settings> {
        S3Settings::resolve(args(change)).map(|settings| settings.expect("--s3 was given"))
    }

    #[test]
    fn uses_virtual_host_style_only_for_aws() {
        let url = |change: &dyn Fn(&mut S3Options)| resolve(change).unwrap().bucket.base_url().to_string();
        assert_eq!(url(&|_| {}), "https://backups.s3.eu-west-1.amazonaws.com/");
        assert_eq!(url(&|args| args.s3_endpoint = Some("10.0.0.1:9000".into())), "https://10.0.0.1:9000/backups/");
        let plain = |args: &mut S3Options| {
            args.s3_endpoint = Some("http://nas:9000/".into());
            args.s3_insecure = true;
        };
        assert_eq!(url(&plain), "http://nas:9000/backups/");
        let asked = |lookup, endpoint: Option<&str>| {
            url(&|args| {
                args.s3_bucket_lookup = lookup;
                args.s3_endpoint = endpoint.map(str::to_owned);
            })
        };
        assert_eq!(asked(BucketLookup::Dns, Some("nas:9000")), "https://backups.nas:9000/");
        assert_eq!(asked(BucketLookup::Path, None), "https://s3.eu-west-1.amazonaws.com/backups/");
    }

    #[test]
    fn falls_back_to_aws_variables_as_a_set() {
        let variable = |name: &str| Some(name.to_owned());
        let found = credentials([None, None, None], variable).unwrap();
        assert_eq!((found.key(), found.secret()), ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"));
        assert_eq!(found.token(), Some("AWS_SESSION_TOKEN"));
        let given = credentials([Some("K".to_owned()), Some("S".to_owned()), None], variable).unwrap();
        assert_eq!((given.key(), given.token()), ("K", None), "that token is for another key");
    }

    #[test]
    fn errors_name_the_flag_and_hide_credentials() {
        let error = |change: &dyn Fn(&mut S3Options)| format!("{:#}", resolve(change).unwrap_err());
        assert!(error(&|args| args.s3_bucket = None).contains("--s3-bucket"));
        assert!(error(&|args| args.s3_access_key = None).contains("RK_S3_ACCESS_KEY"));
        assert!(error(&|args| args.s3_secret_key = None).contains("RK_S3_SECRET_KEY"));
        assert!(error(&|args| args.s3_endpoint = Some("http://nas".into())).contains("--s3-insecure"));
        assert!(error(&|args| args.s3_endpoint = Some("a b".into())).contains("--s3-endpoint"));
        assert!(error(&|args| args.s3_folder = Some("a/../b".into())).contains("--s3-folder"));
        assert!(error(&|args| args.s3_timeout = "soon".into()).contains("--s3-timeout"));
        for bad in ["", "much", "-5Mi", "1Mi", "6Gi"] {
            assert!(error(&|args| args.s3_part_size = bad.into()).contains("--s3-part-size"), "{bad}");
        }
        assert_eq!(resolve(|args| args.s3_part_size = "5Mi".into()).unwrap().part_size, 5 << 20);
        let shown = format!("{:?}", resolve(|_| {}).unwrap());
        assert!(!shown.contains("SECRET") && !shown.contains("KEY"), "{shown}");
        assert_eq!(resolve(|args| args.s3_folder = Some("/a/b/".into())).unwrap().folder, "a/b/");
    }

    #[test]
    fn schedule_is_a_duration_cron_or_disabled() {
        assert_eq!(parse_schedule("12h").unwrap(), Some(Schedule::Every(SignedDuration::from_hours(12))));
        assert_eq!(parse_schedule("0").unwrap(), None);
        assert!(matches!(parse_schedule("0 */5 * * *").unwrap(), Some(Schedule::At(_))));
        for bad in ["", "-1h", "often", "1ms", "61 * * * *", "0 0 30 2 *"] {
            assert!(parse_schedule(bad).unwrap_err().to_string().contains("--snapshot-interval"), "{bad}");
        }
    }

    #[test]
    fn uses_the_regional_endpoint_of_amazon() {
        for (endpoint, region, host) in [
            (Some("s3.amazonaws.com"), "eu-south-1", "backups.s3.eu-south-1.amazonaws.com"),
            (Some("https://s3.amazonaws.com:443/"), "eu-south-1", "backups.s3.eu-south-1.amazonaws.com"),
            (None, "cn-north-1", "backups.s3.cn-north-1.amazonaws.com.cn"),
            (Some("s3-fips.us-east-2.amazonaws.com"), "us-east-2", "backups.s3-fips.us-east-2.amazonaws.com"),
            (Some("storage.googleapis.com"), "auto", "storage.googleapis.com"),
        ] {
            let settings =
                resolve(|args| (args.s3_endpoint, args.s3_region) = (endpoint.map(Into::into), region.into()));
            assert_eq!(settings.unwrap().bucket.base_url().host_str(), Some(host));
        }
    }

    #[test]
    fn schedules_and_the_timeout_accept_days() {
        for text in ["1d12h", "@every 1d12h"] {
            assert_eq!(parse_schedule(text).unwrap(), Some(Schedule::Every(SignedDuration::from_hours(36))));
        }

        assert_eq!(resolve(|args| args.s3_timeout = "1d".into()).unwrap().timeout.as_secs(), 86_400);
    }
}

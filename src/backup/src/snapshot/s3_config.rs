//! The source of the S3 settings: flags, or a Secret that is read on every use. As in k3s, the Secret's keys are the
//! flag names with the prefix `etcd-`.

use super::options::{BucketLookup, PART_SIZE, REGION, S3Options, TIMEOUT};
use super::settings::S3Settings;
use anyhow::{Context, ensure};
use clap::ValueEnum;
use client::Api;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::Client;
use std::path::Path;

const NAMESPACE: &str = "kube-system";

#[derive(Debug, Clone)]
pub(crate) enum S3Source {
    Flags(Box<S3Settings>),
    /// The name of a Secret in kube-system.
    Secret(String),
}

impl S3Source {
    /// `None` without `--s3`.
    pub(super) fn resolve(args: S3Options) -> anyhow::Result<Option<Self>> {
        match &args.s3_config_secret {
            Some(name) if args.s3 && args.s3_bucket.is_none() => Ok(Some(Self::Secret(name.clone()))),
            _ => Ok(S3Settings::resolve(args)?.map(|settings| Self::Flags(Box::new(settings)))),
        }
    }

    pub(super) async fn settings(&self, client: &Client) -> anyhow::Result<S3Settings> {
        match self {
            Self::Flags(settings) => Ok((**settings).clone()),
            Self::Secret(name) => Box::pin(read(client, name, None))
                .await
                .with_context(|| format!("cannot read the S3 settings from Secret {NAMESPACE}/{name}")),
        }
    }
}

/// The settings for a command, which reads the Secret from the running server. `None` without `--s3`.
pub(super) async fn for_command(args: S3Options, kubeconfig: &Path) -> anyhow::Result<Option<S3Settings>> {
    match S3Source::resolve(args)? {
        None => Ok(None),
        Some(S3Source::Flags(settings)) => Ok(Some(*settings)),
        Some(secret) => {
            let client = client::https(membership::kubeconfig::load(kubeconfig)?.into_https())?;
            secret.settings(&client).await.map(Some)
        }
    }
}

/// The settings for a bucket and folder that do not come from the flags, as in `s3://BUCKET/FOLDER`.
pub(crate) async fn for_bucket(
    args: S3Options,
    kubeconfig: &Path,
    bucket: &str,
    folder: &str,
) -> anyhow::Result<S3Settings> {
    let mut settings = match args.s3_config_secret.clone().filter(|_| args.s3_access_key.is_none()) {
        None => S3Settings::resolve_for(args, Some(bucket.to_owned()))?,
        Some(name) => {
            let from_secret = async {
                let client = client::https(membership::kubeconfig::load(kubeconfig)?.into_https())?;
                read(&client, &name, Some(bucket.to_owned())).await
            };
            Box::pin(from_secret).await.with_context(|| {
                format!("cannot read the S3 settings from Secret {NAMESPACE}/{name} (without a cluster, set RK_S3_ACCESS_KEY)")
            })?
        }
    };
    settings.folder = if folder.is_empty() { String::new() } else { format!("{folder}/") };
    Ok(settings)
}

async fn read(client: &Client, name: &str, bucket: Option<String>) -> anyhow::Result<S3Settings> {
    let secret = Api::<Secret>::namespaced(client.clone(), NAMESPACE).get(name).await?;
    let mut settings = S3Settings::resolve_for(args(&secret)?, bucket)?;
    let mut cas: Vec<_> = text(&secret, "s3-endpoint-ca").map(String::into_bytes).into_iter().collect();
    if let Some(name) = text(&secret, "s3-endpoint-ca-name") {
        let map = Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE).get(&name).await;
        let map = map.with_context(|| format!("cannot read ConfigMap {name}, named in etcd-s3-endpoint-ca-name"))?;
        cas.extend(map.data.into_iter().flatten().map(|(_, pem)| pem.into_bytes()));
    }
    settings.ca_pem = (!cas.is_empty()).then(|| cas.join(&b'\n'));
    Ok(settings)
}

fn text(secret: &Secret, field: &str) -> Option<String> {
    let data = secret.data.as_ref()?;
    let value = data.get(&format!("etcd-{field}")).or_else(|| data.get(field))?;
    Some(String::from_utf8_lossy(&value.0).trim().to_owned()).filter(|text| !text.is_empty())
}

fn args(secret: &Secret) -> anyhow::Result<S3Options> {
    let text = |field: &str| text(secret, field);
    let is_on =
        |field: &str| text(field).is_some_and(|text| ["true", "1", "t"].contains(&text.to_lowercase().as_str()));
    ensure!(
        !is_on("s3-skip-ssl-verify"),
        "etcd-s3-skip-ssl-verify is not supported: put the CA of the S3 endpoint in etcd-s3-endpoint-ca"
    );
    ensure!(text("s3-proxy").is_none(), "etcd-s3-proxy is not supported: set HTTPS_PROXY in the service's environment");
    let lookup = text("s3-bucket-lookup-type").or_else(|| text("s3-bucket-lookup"));
    let lookup = lookup.map_or(Ok(BucketLookup::Auto), |lookup| BucketLookup::from_str(&lookup, true));
    Ok(S3Options {
        s3: true,
        s3_config_secret: None,
        s3_endpoint: text("s3-endpoint"),
        s3_endpoint_ca: None,
        s3_insecure: is_on("s3-insecure"),
        s3_bucket: text("s3-bucket"),
        s3_bucket_lookup: lookup.map_err(anyhow::Error::msg).context("etcd-s3-bucket-lookup-type")?,
        s3_folder: text("s3-folder"),
        s3_region: text("s3-region").unwrap_or_else(|| REGION.to_owned()),
        s3_access_key: text("s3-access-key"),
        s3_secret_key: text("s3-secret-key"),
        s3_session_token: text("s3-session-token"),
        s3_part_size: text("s3-part-size").unwrap_or_else(|| PART_SIZE.to_owned()),
        s3_timeout: text("s3-timeout").unwrap_or_else(|| TIMEOUT.to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;

    fn secret(fields: &[(&str, &str)]) -> Secret {
        let data = fields.iter().map(|(name, value)| ((*name).to_owned(), ByteString(value.as_bytes().to_vec())));
        Secret { data: Some(data.collect()), ..Secret::default() }
    }

    #[test]
    fn reads_a_k3s_s3_secret() {
        let mut fields = vec![
            ("etcd-s3-endpoint", "minio.lab:9000"),
            ("etcd-s3-bucket", "backups"),
            ("etcd-s3-access-key", "KEY\n"),
            ("etcd-s3-secret-key", "SECRET"),
            ("etcd-s3-insecure", "false"),
            ("etcd-s3-skip-ssl-verify", "false"),
            ("etcd-s3-proxy", ""),
        ];
        let args = args(&secret(&fields)).unwrap();
        assert_eq!((args.s3_access_key.as_deref(), args.s3_insecure), (Some("KEY"), false));
        let settings = S3Settings::resolve_for(args, None).unwrap();
        assert_eq!(settings.bucket.base_url().as_str(), "https://minio.lab:9000/backups/");
        fields[5].1 = "true";
        assert!(super::args(&secret(&fields)).unwrap_err().to_string().contains("etcd-s3-endpoint-ca"));
    }

    #[test]
    fn flags_override_the_secret() {
        let with = |bucket: Option<&str>| {
            let mut args = args(&secret(&[("s3-access-key", "KEY"), ("s3-secret-key", "SECRET")])).unwrap();
            args.s3_config_secret = Some("s3".to_owned());
            args.s3_bucket = bucket.map(str::to_owned);
            S3Source::resolve(args).unwrap()
        };
        assert!(matches!(with(None), Some(S3Source::Secret(name)) if name == "s3"));
        assert!(matches!(with(Some("b")), Some(S3Source::Flags(_))));
    }
}

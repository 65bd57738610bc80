//! The data formats that not all versions of rk can read, and the rule for enabling one.
//!
//! A server has one file in `server/formats` for each optional format that its data uses. The file contains the steps
//! that stop using the format, so that `install.sh` and older versions can print them. A version refuses to start if
//! it finds a format that it does not support.

use super::credentials::PeerCredentials;
use super::{local_state, peer_requests};
use crate::witness::enrollment;
use anyhow::{Context, bail, ensure};
use runtime::block_in_place;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use storage::Store;
use tokio_util::sync::CancellationToken;

/// Returns [`offered`] to other servers.
pub const PATH: &str = "/rk/v1/formats";
/// Set in the process of an upgrade trial. The value is the data directory.
pub const TRIAL_VARIABLE: &str = "RK_UPGRADE_TRIAL";

pub const DATASTORE: &str = "datastore-3";
pub const SECRETS_ENCRYPTION: &str = "secrets-encryption";
pub const WITNESS: &str = "witness";

/// The formats that this version can read.
pub fn supported() -> BTreeSet<String> {
    [DATASTORE, SECRETS_ENCRYPTION, WITNESS].map(str::to_owned).into()
}

/// Whether this process is the trial of a new version, after which the machine may roll back.
pub fn is_trial() -> bool {
    std::env::var_os(TRIAL_VARIABLE).is_some()
}

/// The formats that this server allows the cluster to enable now.
pub fn offered() -> BTreeSet<String> {
    if is_trial() { BTreeSet::new() } else { supported() }
}

/// What an administrator must do before a version without this format can run.
pub fn steps(format: &str) -> String {
    match format {
        SECRETS_ENCRYPTION => "Secrets are encrypted at rest. First run `rk secrets-encrypt disable`, and wait until \
                               `rk secrets-encrypt status` shows reencrypt_finished. If the servers have \
                               --encryption-provider-config, also decrypt those objects and remove the flag."
            .to_owned(),
        WITNESS => "The cluster has a witness. First remove it with `rk member remove NAME`, and uninstall rk on its \
                    machine."
            .to_owned(),
        _ => format!("The data has the format {format}. Restore a snapshot that the older version took instead."),
    }
}

fn directory(data_dir: &Path) -> PathBuf {
    data_dir.join("server/formats")
}

/// Records whether the data uses an optional format. Writes only if that has changed. Calls for the same format must
/// not overlap.
pub fn record(data_dir: &Path, format: &str, used: bool) -> io::Result<()> {
    let directory = directory(data_dir);
    let path = directory.join(format);
    if directory.exists() && path.exists() == used {
        return Ok(());
    }
    block_in_place::run(|| {
        durable::create_dir_all_with_mode(&directory, 0o700)?;
        if used {
            let temporary = directory.join(format!(".{format}.new"));
            durable::replace_via(&temporary, &path, format!("{}\n", steps(format)).as_bytes())
        } else {
            durable::remove_file(&path)
        }
    })
}

fn recorded(data_dir: &Path) -> anyhow::Result<BTreeSet<String>> {
    let directory = directory(data_dir);
    let list = || -> io::Result<Vec<String>> {
        std::fs::read_dir(&directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    };
    match list() {
        Ok(names) => Ok(names.into_iter().filter(|name| !name.starts_with('.')).collect()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeSet::new()),
        Err(error) => Err(error).with_context(|| format!("cannot list {}", directory.display())),
    }
}

/// The formats that this machine's data directory uses now. An agent uses none.
pub fn in_use(data_dir: &Path) -> anyhow::Result<BTreeSet<String>> {
    #[derive(Deserialize)]
    struct Identity {
        format: u32,
    }
    let mut formats = recorded(data_dir)?;
    let witness = enrollment::dir(data_dir).join("db");
    if witness.exists() {
        formats.insert(WITNESS.to_owned());
    }
    for path in [local_state::store_dir(data_dir), witness].map(|store| store.join("FORMAT")) {
        if let Some(text) = pki::files::read_if_present(&path)? {
            let Identity { format } =
                serde_json::from_str(&text).with_context(|| format!("cannot read {}", path.display()))?;
            formats.insert(format!("datastore-{format}"));
        }
    }
    Ok(formats)
}

/// Fails if a newer version has enabled a format that this version cannot read. The datastore checks its own format.
pub fn check_supported(data_dir: &Path) -> anyhow::Result<()> {
    if let Some(format) = recorded(data_dir)?.difference(&supported()).next() {
        let path = directory(data_dir).join(format);
        bail!(
            "a newer version of rk has enabled the data format {format}, which this version cannot read. Install the \
             newer version again, and prepare the downgrade: {} If you have restored a snapshot from before the \
             upgrade, delete {} instead",
            std::fs::read_to_string(&path).unwrap_or_default().trim(),
            path.display()
        );
    }
    Ok(())
}

/// Fails unless every server supports `format` and none is in a trial. Call it before the first write in that format.
pub(crate) async fn check_can_enable(store: &Store, credentials: &PeerCredentials, format: &str) -> anyhow::Result<()> {
    ensure!(!is_trial(), "cannot enable {format} while this server is being upgraded: try again after the upgrade");
    for (server, response) in peer_requests::get_from_servers(store, credentials, PATH).await {
        check_response(&server, response, format)?;
    }
    Ok(())
}

fn check_response(server: &str, response: anyhow::Result<BTreeSet<String>>, format: &str) -> anyhow::Result<()> {
    let is_offered = match response {
        Ok(formats) => formats.contains(format),
        // Encryption is older than this endpoint, and has its own check for such servers.
        Err(error) if peer_requests::is_unsupported(&error) => format == SECRETS_ENCRYPTION,
        Err(error) => return Err(error.context(format!("cannot check whether server {server} supports {format}"))),
    };
    ensure!(is_offered, "cannot enable {format}: server {server} does not support it, or is being upgraded");
    Ok(())
}

/// Records whether the cluster has a witness, until `stop`.
pub async fn watch_witness(store: Store, data_dir: PathBuf, stop: CancellationToken) {
    let mut changes = store.member_changes();
    while stop.run_until_cancelled(changes.next()).await.flatten().is_some() {
        let has_witness = store.members().iter().any(|known| known.member.is_witness());
        if let Err(error) = record(&data_dir, WITNESS, has_witness) {
            tracing::warn!(%error, "cannot record whether the cluster has a witness");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lists_the_formats_in_use_and_refuses_an_unknown_one() {
        let data_dir = std::env::temp_dir().join(format!("rk-formats-{}", std::process::id()));
        let names = || in_use(&data_dir).unwrap().into_iter().collect::<Vec<_>>();
        assert!(names().is_empty());
        let store = Store::open(storage::Config::new(local_state::store_dir(&data_dir), 0)).await.unwrap();
        store.shutdown().await;
        record(&data_dir, SECRETS_ENCRYPTION, true).unwrap();
        assert_eq!(names(), [DATASTORE, SECRETS_ENCRYPTION]);
        check_supported(&data_dir).unwrap();
        record(&data_dir, SECRETS_ENCRYPTION, false).unwrap();
        assert_eq!(names(), [DATASTORE]);
        std::fs::write(directory(&data_dir).join("future"), "Run `rk future disable`.\n").unwrap();
        assert!(check_supported(&data_dir).unwrap_err().to_string().contains("Run `rk future disable`."));
        std::fs::remove_dir_all(&data_dir).unwrap();
    }

    #[test]
    fn a_format_is_enabled_only_if_a_server_offers_it() {
        check_response("b", Ok(supported()), WITNESS).unwrap();
        assert!(check_response("b", Ok(supported()), "future").is_err());
        assert!(check_response("b", Ok(BTreeSet::new()), WITNESS).is_err(), "a server in a trial offers nothing");
        assert!(check_response("b", Err(anyhow::anyhow!("timed out")), WITNESS).is_err());
    }
}

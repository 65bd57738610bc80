//! Backups in an S3 bucket: the real restic can read them, and a failing bucket loses nothing.
#![expect(clippy::panic, reason = "a test that cannot go on fails")]

use hyper::{Method, StatusCode};
use rk_s3_tests::{ACCESS_KEY, BUCKET, Bucket, Fault, How, SECRET_KEY};
use rk_tests::Cluster;
use rk_tests::need::{self, Need};
use rk_tests::process::{check, output};
use std::process::Command;

const NEEDS: &[Need] =
    &[Need::Root, Need::Kubectl, Need::Program("ip"), Need::Program("nsenter"), Need::Program("restic")];
const PASSWORD: &str = "correct horse";

fn ok(mut command: Command) -> String {
    check(&mut command, None).unwrap_or_else(|error| panic!("{error:#}"))
}

fn fails(mut command: Command, expected: &str) {
    let ended = output(&mut command, None).expect("run the command");
    let error = String::from_utf8_lossy(&ended.stderr);
    assert!(!ended.status.success() && error.contains(expected) && !error.contains(ACCESS_KEY), "{error}");
}

#[test]
fn backups_in_a_bucket_survive_failed_uploads() {
    if !need::met("backups_in_a_bucket_survive_failed_uploads", NEEDS) {
        return;
    }
    let cluster = Cluster::start(&["--disable-agent"]);
    let (server, bucket) = (&cluster.server, Bucket::serve(cluster.server.host.listen()));
    let config = server.folder.join("config.yaml");
    let text = format!(
        "backup-repository: s3://{BUCKET}/site/one\nbackup-retention: 1\ns3-endpoint: {}\ns3-insecure: true\n\
         s3-access-key: {ACCESS_KEY}\ns3-secret-key: {SECRET_KEY}\n",
        bucket.address
    );
    std::fs::write(&config, text).expect("write the configuration");
    let backup = |arguments: &[&str]| {
        let mut command = server.rk(&["backup"]);
        command.args(arguments).env("RK_CONFIG", &config).env("RK_BACKUP_PASSWORD", PASSWORD);
        command.env("RK_DATA_DIR", server.data_dir()).env("KUBECONFIG", server.kubeconfig());
        command
    };
    let fail = |uri_holds, how| bucket.fail(Fault { method: Method::PUT, uri_holds, times: 1, how });
    fails(backup(&["create", "--repository=s3://missing/site"]), "NoSuchBucket");

    // The first attempt leaves a key without a config.
    fail("/config", How::Refuse(StatusCode::FORBIDDEN));
    fails(backup(&["create"]), "cannot create the repository");
    fail("/data/", How::HangUp);
    fail("/data/", How::Refuse(StatusCode::BAD_REQUEST));
    assert!(ok(backup(&["create"])).contains("is complete"));
    fail("/index/", How::Refuse(StatusCode::FORBIDDEN));
    fails(backup(&["create"]), "403 Forbidden");
    ok(backup(&["create"]));
    assert!(ok(backup(&["prune"])).contains("Backups deleted: 1."));

    // A read-only bucket cannot be locked, but can be read.
    fail("/locks/", How::Refuse(StatusCode::FORBIDDEN));
    assert!(ok(backup(&["verify"])).contains("No errors found. Backups checked: 1."));
    let mut restic = server.host.command("restic");
    restic.args(["--no-cache", "check", "--read-data", "--repo"]).arg(bucket.object("site/one"));
    restic.env("RESTIC_PASSWORD", PASSWORD);
    assert!(!ok(restic).contains("not referenced"));
}

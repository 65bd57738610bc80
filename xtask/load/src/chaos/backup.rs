//! `cargo xtask chaos --model backup`: backs up PostgreSQL under write load and restores it on a wiped machine, while
//! the backup, the restore and the server are killed at random times. It uses the machine's PostgreSQL package.
//!
//! After each restore, the database must pass `pg_amcheck` and `pg_checksums`, the balances of pgbench's four tables must
//! agree, and every transaction that was committed before the backup started must exist.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use nix::sys::signal::Signal;
use rk_tests::image::Image;
use rk_tests::need::{self, met};
use rk_tests::process::{Background, check};
use rk_tests::{Cluster, until};

use crate::bench::executable;

const IMAGE: &str = "rk.local/postgres:test";
const PROGRAMS: [&str; 7] = ["initdb", "pg_amcheck", "pg_checksums", "pg_ctl", "pgbench", "postgres", "psql"];
const TIMEOUT: Duration = Duration::from_secs(300);
/// Each round kills a backup, the server during a backup, a restore, and the server while it applies a restore.
const KILLS_PER_ROUND: u64 = 4;
const TRANSACTIONS: &str = "select count(*) from pgbench_history";
/// Each transaction adds the same amount to one row of each table.
const DISTINCT_BALANCES: &str = "select count(distinct total) from (select sum(abalance) total from pgbench_accounts \
     union all select sum(tbalance) from pgbench_tellers union all select sum(bbalance) from pgbench_branches \
     union all select sum(delta) from pgbench_history) totals";

/// The container's first process is a shell, so that the test can stop PostgreSQL for `pg_checksums`. The pod does not
/// initialize the database, so an empty volume cannot pass for a restored one.
const MANIFEST: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {runAsUser: 65534, runAsGroup: 65534}
      containers:
      - name: postgres
        image: rk.local/postgres:test
        command: [sh, -c, "rm -f /data/pg/postmaster.pid; pg_ctl -t 300 -o '-k /tmp' start; tail -f /dev/null"]
        env:
        - {name: PATH, value: "BIN:/bin"}
        - {name: PGDATA, value: /data/pg}
        - {name: PGHOST, value: /tmp}
        - {name: PGDATABASE, value: postgres}
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 2Gi}}}
"#;
/// Frequent checkpoints write data files and recycle WAL segments while a backup reads them.
const INITIALIZE: &str = "initdb --data-checksums --no-locale --no-sync --wal-segsize=1 && \
     printf 'checkpoint_timeout = 30s\\nmax_wal_size = 4MB\\nmin_wal_size = 2MB\\nshared_buffers = 4MB\\n' \
     >>/data/pg/postgresql.conf && pg_ctl -t 300 -l /tmp/log -o '-k /tmp' start && pgbench -i -q -s 2";

struct Run {
    cluster: Cluster,
    image: Vec<u8>,
    random: u64,
}

pub(super) fn run(rk: Option<&Path>, seed: u64, kills: u64) -> anyhow::Result<()> {
    rk_tests::set_rk(executable::find(rk)?);
    ensure!(met("chaos", need::CLUSTER), "this machine cannot run the backup model");
    let (bin, image) = postgres_image()?;
    let rounds = kills.div_ceil(KILLS_PER_ROUND);
    // The harness reports failures as panics, and cleans up while they unwind.
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut run = Run { cluster: Cluster::prepare(&[]), image, random: seed };
        run.set_up(&bin)?;
        (1..=rounds).try_for_each(|round| run.round(round).with_context(|| format!("round {round}")))
    }));
    outcome.unwrap_or_else(|_| Err(anyhow!("see the message above"))).with_context(|| format!("seed {seed} fails"))?;
    println!("{rounds} restores after {} kills: all checks passed", rounds * KILLS_PER_ROUND);
    Ok(())
}

/// Returns the directory of PostgreSQL's programs, and an image with them and their libraries.
fn postgres_image() -> anyhow::Result<(PathBuf, Vec<u8>)> {
    let missing = "PostgreSQL is not in /usr/lib/postgresql: install Debian's package postgresql";
    let versions = fs::read_dir("/usr/lib/postgresql").context(missing)?.flatten();
    let version = versions.filter(|dir| dir.path().join("bin/postgres").exists()).max_by_key(fs::DirEntry::file_name);
    let version = version.context(missing)?;
    let (bin, lib) = (version.path().join("bin"), version.path().join("lib"));
    let share = Path::new("/usr/share/postgresql").join(version.file_name());
    let mut paths = BTreeSet::from([share, PathBuf::from("/usr/share/zoneinfo/UTC")]);
    paths.extend(["amcheck.so", "dict_snowball.so", "plpgsql.so"].map(|module| lib.join(module)));
    for program in PROGRAMS.map(|name| bin.join(name)) {
        let libraries = check(Command::new("ldd").arg(&program), None)?;
        paths.extend(libraries.split_whitespace().filter(|word| word.starts_with('/')).map(PathBuf::from));
        paths.insert(program);
    }
    let paths: Vec<&Path> = paths.iter().map(PathBuf::as_path).collect();
    Ok((bin, Image::busybox_with(&paths).docker_archive(IMAGE)))
}

impl Run {
    /// A random part of `whole`.
    fn random_part(&mut self, whole: Duration) -> Duration {
        let mut hasher = DefaultHasher::new();
        self.random.hash(&mut hasher);
        self.random = hasher.finish();
        whole * u32::from(self.random.to_le_bytes()[0]) / 256
    }

    /// Images are not part of a backup. This takes the place of a registry.
    fn provide_image(&self) -> anyhow::Result<()> {
        let dir = self.cluster.server.data_dir().join("agent/images");
        fs::create_dir_all(&dir)?;
        Ok(fs::write(dir.join("postgres.tar"), &self.image)?)
    }

    fn start_server(&mut self) {
        self.cluster.server.start();
        self.cluster.api_answers();
    }

    fn backup_command(&self, arguments: &[&str]) -> Command {
        let server = &self.cluster.server;
        let mut command = server.rk(&["backup"]);
        command.args(arguments).arg("--repository").arg(server.folder.join("repository"));
        command.arg("--data-dir").arg(server.data_dir()).arg("--config").arg(server.folder.join("etc/config.yaml"));
        command.env("KUBECONFIG", server.kubeconfig()).env("RK_BACKUP_PASSWORD", "chaos");
        command
    }

    fn in_background(&self, arguments: &[&str]) -> Background {
        Background::start(self.backup_command(arguments), &self.cluster.server.folder.join("killed.log"))
    }

    fn shell(&self, script: &str) -> anyhow::Result<String> {
        self.cluster.kubectl(|kubectl| kubectl.run(&["exec", "db-0", "--", "sh", "-c", script]))
    }

    /// Waits until the database responds. A pod that stays frozen fails here.
    fn query(&self, sql: &str) -> u64 {
        until(sql, TIMEOUT, || -> anyhow::Result<u64> {
            let script = format!("busybox timeout 60 psql -Atc '{sql}'");
            Ok(self.shell(&script)?.trim().parse()?)
        })
    }

    fn set_up(&mut self, bin: &Path) -> anyhow::Result<()> {
        let etc = self.cluster.server.folder.join("etc");
        fs::create_dir(&etc)?;
        fs::write(etc.join("config.yaml"), "")?;
        self.cluster.server.set_flag(&format!("--config={}", etc.join("config.yaml").display()));
        self.provide_image()?;
        self.start_server();
        let manifest = MANIFEST.replace("BIN", &bin.to_string_lossy());
        self.cluster.kubectl(|kubectl| kubectl.ok_with(&["apply", "-f", "-"], &manifest));
        until("the pod runs", TIMEOUT, || self.shell("true"));
        self.shell(INITIALIZE).map(drop)
    }

    /// Waits until the load has committed more transactions, and returns their total.
    fn wait_for_writes(&self) -> u64 {
        let before = self.query(TRANSACTIONS);
        until("the database commits transactions", TIMEOUT, || {
            Some(self.query(TRANSACTIONS)).filter(|now| *now > before + 20).ok_or("too few are new")
        })
    }

    fn round(&mut self, round: u64) -> anyhow::Result<()> {
        self.shell("pgbench -n -c 4 -R 200 -T 3600 >/tmp/load 2>&1 </dev/null &")?;
        self.wait_for_writes();
        let backup_time = self.timed(&["create"])?;

        let mut backup = self.in_background(&["create"]);
        sleep(self.random_part(backup_time));
        backup.end(Signal::SIGKILL);
        self.wait_for_writes();
        let backup = self.in_background(&["create"]);
        sleep(self.random_part(backup_time));
        self.cluster.server.stop(Signal::SIGKILL);
        self.start_server();
        drop(backup);

        let committed = self.wait_for_writes();
        self.timed(&["create"])?;
        let at_end = self.wait_for_writes();
        self.timed(&["verify"])?;
        self.cluster.server.wipe();
        self.provide_image()?;
        let after_install = round.is_multiple_of(2);
        self.restore(after_install, backup_time)?;

        let restored = self.query(TRANSACTIONS);
        ensure!(restored >= committed, "{committed} transactions were committed, but only {restored} are restored");
        ensure!(restored <= at_end, "{restored} transactions are restored, but only {at_end} existed after the backup");
        ensure!(self.query(DISTINCT_BALANCES) == 1, "the balances of the tables differ");
        self.shell("pg_amcheck --install-missing --heapallindexed && pg_ctl -t 300 stop && pg_checksums --check")?;
        self.shell("pg_ctl -t 300 -l /tmp/log -o '-k /tmp' start")?;
        let when = if after_install { "after" } else { "before" };
        println!("round {round}, restored {when} the install: {committed} <= {restored} <= {at_end} transactions");
        Ok(())
    }

    fn timed(&self, arguments: &[&str]) -> anyhow::Result<Duration> {
        let began = Instant::now();
        check(&mut self.backup_command(arguments), None)?;
        Ok(began.elapsed())
    }

    /// Restores on the wiped machine. `usual_time` is about as long as a restore takes.
    fn restore(&mut self, after_install: bool, usual_time: Duration) -> anyhow::Result<()> {
        if after_install {
            self.start_server();
        }
        let mut restore = self.in_background(&["restore", "latest"]);
        sleep(self.random_part(usual_time));
        restore.end(Signal::SIGKILL);
        let markers =
            ["restore-pending.json", "restore-applying.json"].map(|name| self.cluster.server.data_dir().join(name));
        let is_committed = || markers.iter().any(|marker| marker.exists());
        if after_install {
            // If the killed command has committed, the server applies the restore without it.
            until("no restore is pending", TIMEOUT, || if is_committed() { Err("the marker exists") } else { Ok(()) });
            self.cluster.api_answers();
        }

        let mut restore = self.in_background(&["restore", "latest"]);
        until("the restore is committed", TIMEOUT, || {
            let is_done = restore.ended().is_some() || (after_install && is_committed());
            is_done.then_some(()).ok_or("it is staging")
        });
        if !after_install {
            self.cluster.server.start();
        }
        sleep(self.random_part(Duration::from_secs(2)));
        self.cluster.server.stop(Signal::SIGKILL);
        self.start_server();
        let status = until("the restore ends", TIMEOUT, || restore.ended().ok_or("it is running"));
        ensure!(status.success(), "the restore failed: {}", restore.log());
        Ok(())
    }
}

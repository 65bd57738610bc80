//! One transfer between a kubectl and the benchmark's pod. A transfer fails unless all its bytes arrive.

use std::ffi::OsString;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(300);
const READ_BYTES: usize = 256 << 10;

#[derive(Clone, Copy)]
pub(super) enum Transfer {
    ExecOutput,
    ExecInput,
    Copy,
    PortForward,
}

impl Transfer {
    pub(super) const ALL: [Self; 4] = [Self::ExecOutput, Self::ExecInput, Self::Copy, Self::PortForward];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::ExecOutput => "exec output",
            Self::ExecInput => "exec stdin",
            Self::Copy => "cp from a pod",
            Self::PortForward => "port-forward download",
        }
    }
}

/// The pod's command. The file is sparse, so that no disk is read. No layer compresses the data.
pub(super) fn pod_script(bytes: u64) -> String {
    format!("dd of=/tmp/data bs=1 seek={bytes} count=0 && exec httpd -f -p 80 -h /tmp")
}

pub(super) struct Client {
    /// The program and its first arguments.
    pub(super) command: Vec<OsString>,
    pub(super) kubeconfig: PathBuf,
    pub(super) pod: &'static str,
    /// The home and working directory.
    pub(super) directory: PathBuf,
}

impl Client {
    /// Returns the duration of the transfer. For exec and cp, it includes the start of kubectl and of the command.
    pub(super) async fn run(&self, transfer: Transfer, bytes: u64) -> anyhow::Result<Duration> {
        let work = async {
            match transfer {
                Transfer::ExecOutput => self.exec_output(bytes).await,
                Transfer::ExecInput => self.exec_input(bytes).await,
                Transfer::Copy => self.copy(bytes).await,
                Transfer::PortForward => self.port_forward(bytes).await,
            }
        };

        tokio::time::timeout(TIMEOUT, work).await.context("the transfer timed out")?
    }

    fn kubectl(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]).args(arguments);
        command.env("KUBECONFIG", &self.kubeconfig).env("HOME", &self.directory).current_dir(&self.directory);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
        command
    }

    async fn exec_output(&self, bytes: u64) -> anyhow::Result<Duration> {
        let began = Instant::now();
        let mut child =
            self.kubectl(&["exec", self.pod, "--", "dd", "if=/tmp/data", "bs=1M", "status=none"]).spawn()?;
        let output = child.stdout.take().context("kubectl has no output")?;

        receive(BufReader::with_capacity(READ_BYTES, output), bytes).await?;
        ensure!(child.wait().await?.success(), "kubectl failed");

        Ok(began.elapsed())
    }

    async fn exec_input(&self, bytes: u64) -> anyhow::Result<Duration> {
        let input = self.directory.join("input");
        File::create(&input)?.set_len(bytes)?;
        // Behind containerd, dd stops after its first partial block unless it reads from another process.
        let arguments = ["exec", "-i", self.pod, "--", "sh", "-c", "cat | dd of=/dev/null bs=1000000 iflag=fullblock"];
        let mut command = self.kubectl(&arguments);
        command.stdin(File::open(&input)?);

        let began = Instant::now();
        let output = command.output().await?;
        let duration = began.elapsed();

        let summary = String::from_utf8_lossy(&output.stderr);
        let expected = format!("{}+0 records in", bytes / 1_000_000);
        ensure!(summary.lines().any(|line| line == expected), "the pod did not receive {bytes} bytes: {summary}");

        Ok(duration)
    }

    async fn copy(&self, bytes: u64) -> anyhow::Result<Duration> {
        let began = Instant::now();
        let output = self.kubectl(&["cp", &format!("{}:tmp/data", self.pod), "copy"]).output().await?;
        let duration = began.elapsed();
        ensure!(output.status.success(), "kubectl failed: {}", String::from_utf8_lossy(&output.stderr));

        let copy = self.directory.join("copy");
        let size = fs::metadata(&copy)?.len();
        fs::remove_file(&copy)?;
        ensure!(size == bytes, "the copy has {size} bytes instead of {bytes}");

        Ok(duration)
    }

    async fn port_forward(&self, bytes: u64) -> anyhow::Result<Duration> {
        let mut child = self.kubectl(&["port-forward", "--address=127.0.0.1", self.pod, ":80"]).spawn()?;
        let mut messages = BufReader::new(child.stdout.take().context("kubectl has no output")?).lines();
        let line = messages.next_line().await?.context("kubectl has exited")?;
        // The line is "Forwarding from 127.0.0.1:PORT -> 80".
        let address = line.split(' ').nth(2).with_context(|| format!("kubectl printed {line:?}"))?;

        let began = Instant::now();
        let mut response = BufReader::with_capacity(READ_BYTES, TcpStream::connect(address).await?);
        response.write_all(b"GET /data HTTP/1.0\r\n\r\n").await?;
        // The empty line after the headers has two bytes.
        while response.read_line(&mut String::new()).await? > 2 {}
        receive(response, bytes).await?;
        let duration = began.elapsed();

        child.kill().await?;
        Ok(duration)
    }
}

async fn receive(mut input: impl AsyncBufRead + Unpin, expected: u64) -> anyhow::Result<()> {
    let received = tokio::io::copy_buf(&mut input, &mut tokio::io::sink()).await?;
    ensure!(received == expected, "received {received} bytes instead of {expected}");

    Ok(())
}

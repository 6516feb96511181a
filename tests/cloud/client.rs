//! [`Client`]: a process with an environment of its own, which can reach nothing but the test's servers.

use dlock_fixtures::free_port;
use std::io::{BufRead, BufReader, Read};
use std::process::{Child, ChildStdout, Command, Stdio};
use tempfile::TempDir;

const URL: &str = "DLOCK_TEST_CLIENT_URL";
/// If this variable is set, the client wins an election before it takes its lock.
const AS_CANDIDATE: &str = "DLOCK_TEST_CLIENT_AS_CANDIDATE";

pub(crate) struct Client {
    command: Command,
    home: TempDir,
}

/// A client that holds its lock.
pub(crate) struct Holder {
    process: Child,
    output: BufReader<ChildStdout>,
}

/// Holds a lock until the standard input ends, and prints what happens. With only one thread, any blocking call delays
/// the renewals.
#[tokio::test]
#[ignore = "the other tests start this process"]
async fn process() {
    let Ok(url) = std::env::var(URL) else { return };
    let hold = async {
        let locks = dlocks::connect(&url).await?;
        if std::env::var_os(AS_CANDIDATE).is_some() {
            locks.election("leader").spawn("here", |_| std::future::pending()).changed().await?;
        }
        let guard = locks.lock("job").try_acquire().await?.expect("the lock is free");
        println!("\nclient: held");
        tokio::task::spawn_blocking(|| std::io::stdin().read_to_end(&mut Vec::new())).await.unwrap().unwrap();
        guard.release().await
    };
    match hold.await {
        Ok(_) => println!("\nclient: released"),
        Err(error) => println!("\nclient: {:?}: {}", error.kind(), error.chain().replace('\n', " ")),
    }
}

impl Client {
    pub(crate) fn new(url: &str) -> Self {
        let home = TempDir::new().unwrap();
        let closed = format!("127.0.0.1:{}", free_port());
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "client::process", "--ignored", "--nocapture"]).env_clear().env(URL, url);
        command.env("HOME", home.path()).env("PATH", home.path()).env("SSL_CERT_FILE", crate::store::authority());
        command.env("AWS_EC2_METADATA_DISABLED", "true").env("GCE_METADATA_HOST", &closed);
        command.env("AZURE_POD_IDENTITY_AUTHORITY_HOST", format!("http://{closed}"));
        command.env("ALL_PROXY", format!("http://{closed}")).env("NO_PROXY", "127.0.0.1");
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        Self { command, home }
    }

    pub(crate) fn env(&mut self, name: &str, value: impl AsRef<str>) -> &mut Self {
        self.command.env(name, value.as_ref());
        self
    }

    /// Writes a file into the home folder, and returns its path.
    pub(crate) fn file(&self, name: &str, content: impl ToString) -> String {
        let path = self.home.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, content.to_string()).unwrap();
        path.display().to_string()
    }

    /// Puts a shell script on the `PATH`. Another process writes it, because a file can't be run while a forked child
    /// has it open.
    pub(crate) fn script(&self, name: &str, lines: &str) {
        let source = self.file("source", format!("#!/bin/sh\n{lines}\n"));
        let installed = Command::new("install").arg(source).arg(self.home.path().join(name)).status();
        assert!(installed.unwrap().success());
    }

    /// Returns the client's error if it can't get the lock.
    pub(crate) fn hold(&mut self) -> Result<Holder, String> {
        let mut process = self.command.spawn().unwrap();
        let mut holder = Holder { output: BufReader::new(process.stdout.take().unwrap()), process };
        let event = holder.next_event();
        if event == "held" { Ok(holder) } else { Err(event) }
    }

    /// Returns when the client leads, or with the error that has ended its candidate.
    pub(crate) fn lead(&mut self) -> Result<(), String> {
        self.env(AS_CANDIDATE, "1").hold().map(drop)
    }

    pub(crate) fn lock_and_release(&mut self) -> Result<(), String> {
        self.hold()?.release()
    }
}

impl Holder {
    fn next_event(&mut self) -> String {
        let mut lines = (&mut self.output).lines().map_while(Result::ok);
        lines.find_map(|line| Some(line.strip_prefix("client: ")?.to_owned())).expect("the client has crashed")
    }

    /// Fails if the lock was lost.
    pub(crate) fn release(mut self) -> Result<(), String> {
        drop(self.process.stdin.take());
        let event = self.next_event();
        if event == "released" { Ok(()) } else { Err(event) }
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

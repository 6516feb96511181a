//! [`Sample`]: a store that has a copy of frozen data.

use dlock_fixtures::{PATIENT, Store, TestServer, needed, with_parameters};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use tempfile::TempDir;

/// The exit code of `dlock` for a lock that others hold, or a job that is paused.
pub(crate) const HELD: i32 = 75;

pub(crate) const MISCONFIGURED: i32 = 78;

pub(crate) fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/frozen/samples").join(file)
}

pub(crate) fn read(file: &str) -> String {
    std::fs::read_to_string(path(file)).unwrap_or_else(|error| panic!("{file}: {error}")).trim_end().to_owned()
}

pub(crate) struct Sample {
    name: String,
    pub(crate) url: String,
    folder: TempDir,
    _session: Option<Child>,
    pub(crate) server: Option<Box<dyn TestServer>>,
}

impl Sample {
    /// Copies `NAME.sqlite`.
    pub(crate) fn local(name: &str) -> Self {
        let folder = TempDir::new().unwrap();
        let file = folder.path().join("locks.db");
        std::fs::copy(path(&format!("{name}.sqlite")), &file).unwrap();
        Self {
            name: name.to_owned(),
            url: format!("local:{}?{PATIENT}", file.display()),
            folder,
            _session: None,
            server: None,
        }
    }

    /// Like [`local`](Self::local), for the samples of jobs, which all have one prefix.
    pub(crate) fn local_jobs(name: &str) -> Self {
        let mut sample = Self::local(name);
        sample.url = with_parameters(&sample.url, "prefix=app");
        sample
    }

    /// Starts the server with which the name begins, and writes the data without dlock.
    pub(crate) fn on_server(name: &str) -> Self {
        let (store, _) = name.split_once('-').unwrap();
        let (server, url) = Store::named(store).unwrap().start();
        let session = crate::restore::restore(store, &*server, name);
        let url = with_parameters(&url, PATIENT);
        Self { name: name.to_owned(), url, folder: TempDir::new().unwrap(), _session: session, server: Some(server) }
    }

    /// The names and the texts of the notes in a `local:` file.
    pub(crate) fn notes(&self) -> Vec<(String, Value)> {
        let file = rusqlite::Connection::open(self.folder.path().join("locks.db")).unwrap();
        let mut select = file.prepare("SELECT name, text FROM notes ORDER BY name").unwrap();
        let rows = select.query_map([], |row| Ok((row.get(0)?, row.get::<_, String>(1)?.parse().unwrap())));
        rows.unwrap().map(Result::unwrap).collect()
    }

    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_dlock"));
        command.args(arguments).env("DLOCK_URL", &self.url).env_remove("DLOCK_URL_FILE").env("TZ", "UTC");
        command.stdin(Stdio::null());
        command
    }

    /// Returns a command whose clock begins at this time.
    pub(crate) fn command_at(&self, time: &str, arguments: &[&str]) -> Command {
        let mut command = self.command(arguments);
        command.env("LD_PRELOAD", needed("libfaketimeMT.so.1")).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        command.env("FAKETIME", format!("@{time}"));
        command
    }

    /// Writes a crontab, and returns its path.
    pub(crate) fn crontab(&self, text: &str) -> String {
        let file = self.folder.path().join("crontab");
        std::fs::write(&file, text).unwrap();
        file.display().to_string()
    }

    pub(crate) fn output(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().unwrap()
    }

    /// Returns the standard output of a command that must exit with `code`.
    #[track_caller]
    pub(crate) fn expect(&self, code: i32, arguments: &[&str]) -> String {
        let output = self.output(arguments);
        assert_eq!(output.status.code(), Some(code), "{}: {arguments:?}: {output:?}", self.name);
        String::from_utf8(output.stdout).unwrap()
    }

    #[track_caller]
    pub(crate) fn json(&self, subcommand: &str, key: &str) -> Value {
        self.expect(0, &[subcommand, "--json", key]).parse().unwrap()
    }

    pub(crate) fn next_token(&self, key: &str) -> u64 {
        self.expect(0, &["run", "--wait=30s", key, "-c", "echo $DLOCK_TOKEN"]).trim().parse().unwrap()
    }

    /// Calls a job, and returns whether its command has run.
    pub(crate) fn runs(&self, key: &str, occasion: &str) -> bool {
        self.expect(0, &["run", occasion, key, "--", "echo", "ran"]) == "ran\n"
    }

    /// Checks that `dlock show` and `dlock jobs` print what the writer of the sample printed. Each held lock must keep
    /// a new client out, and each free one must grant a larger token.
    pub(crate) fn assert_is_whole(&self) {
        let shown: Value = read(&format!("{}.shown.json", self.name)).parse().unwrap();
        let of = |kind: &str| shown[kind].as_object().into_iter().flatten();
        assert!(of("locks").chain(of("jobs")).next().is_some());
        for (key, then) in of("jobs") {
            assert_has(&self.json("jobs", key), then);
        }
        for (key, then) in of("locks") {
            assert_has(&self.json("show", key), then);
        }
        for (key, then) in of("locks") {
            match &then["holders"][0]["mode"] {
                Value::Null => assert!(self.next_token(key) > shown["tokens"][key].as_u64().unwrap(), "{key}"),
                // Permits don't mix with other modes.
                mode if mode != "exclusive" && mode != "shared" => {
                    self.expect(HELD, &["run", "--try", "--permits=1", key, "--", "true"]);
                }
                _ => drop(self.expect(HELD, &["run", "--try", key, "--", "true"])),
            }
        }
    }
}

/// Whether `now` has all that `then` has. An object may have gained fields.
pub(crate) fn has(now: &Value, then: &Value) -> bool {
    match (now, then) {
        (Value::Object(_), Value::Object(fields)) => fields.iter().all(|(name, then)| has(&now[name], then)),
        (Value::Array(now), Value::Array(then)) => {
            now.len() == then.len() && now.iter().zip(then).all(|(now, then)| has(now, then))
        }
        _ => now == then,
    }
}

#[track_caller]
pub(crate) fn assert_has(now: &Value, then: &Value) {
    assert!(has(now, then), "the sample has\n{then}\nbut the checkout reads\n{now}");
}

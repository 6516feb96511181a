//! [`File`]: reads the crontab, and notices when it changes.

use crate::crontab::{Crontab, MOST_BYTES, Machine, Remark};
use crate::exit::{Failure, USAGE};
use crate::messages;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Reading the path again also finds a file that was replaced, or a link that leads elsewhere, as in a ConfigMap of
/// Kubernetes.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A file is empty while `generate > crontab` runs. So it must be seen empty this often, which takes a minute.
const LOOKS_AT_EMPTY: u32 = 60;
const MOST_REFUSALS: usize = 20;

/// The file's bytes, or why it can't be read.
type Content = Result<Vec<u8>, String>;

pub(super) struct File {
    path: PathBuf,
    /// A pipe can be read only once.
    can_change: bool,
    /// What was last loaded or refused.
    known: Content,
}

impl File {
    /// The path `-` is standard input.
    pub(super) async fn open(path: &Path) -> Result<(Self, Crontab), Failure> {
        let can_change = path != Path::new("-") && path.is_file();
        let file = Self { path: path.to_owned(), can_change, known: read(path).await };
        let crontab = file.parse()?;
        Ok((file, crontab))
    }

    pub(super) fn name(&self) -> String {
        self.path.display().to_string()
    }

    /// Treats an empty file as not yet loaded, because it may be being written. Returns whether that is the case.
    pub(super) fn postpone_if_empty(&mut self) -> bool {
        let must_wait = self.can_change && is_empty(&self.known);
        if must_wait {
            self.known = Err("it is not written yet".to_owned());
        }
        must_wait
    }

    /// Waits for a new content, unless `is_asked` is set. Cancel-safe.
    pub(super) async fn changed(&mut self, is_asked: bool) -> Result<Crontab, Failure> {
        match (self.can_change, is_asked) {
            (true, true) => self.known = read(&self.path).await,
            (true, false) => self.known = self.next_content().await,
            (false, true) => {
                return Err(Failure::new(
                    USAGE,
                    format!("{} is not a regular file, so it can't be read again", self.name()),
                ));
            }
            (false, false) => std::future::pending().await,
        }
        self.parse()
    }

    /// A new content must be seen twice, because half a line of a file that is being written may be a harmful command.
    async fn next_content(&self) -> Content {
        let mut last = self.known.clone();
        let mut looks = 0;
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let content = read(&self.path).await;
            looks = if content == last && content != self.known { looks + 1 } else { 1 };
            match (is_empty(&content), looks) {
                (false, 2) | (true, LOOKS_AT_EMPTY) => return content,
                (true, 2) => messages::queue(&format!(
                    "{} is empty, which takes effect after a minute, or at SIGUSR2",
                    self.name()
                )),
                _ => {}
            }
            last = content;
        }
    }

    /// Prints the warnings.
    fn parse(&self) -> Result<Crontab, Failure> {
        let name = self.name();
        let bytes =
            self.known.as_ref().map_err(|why| Failure::new(USAGE, format!("can't read the crontab {name}: {why}")))?;
        let placed = |Remark { line, text }: &Remark| format!("{name}, line {line}: {text}");
        let crontab = Crontab::parse(bytes, &Machine::this()).map_err(|refusals| {
            let mut lines: Vec<_> = refusals.iter().take(MOST_REFUSALS).map(placed).collect();
            lines.extend(
                (refusals.len() > MOST_REFUSALS).then(|| format!("{} lines are invalid in total", refusals.len())),
            );
            Failure::new(USAGE, lines.join("\ndlock: "))
        })?;
        let mut warnings: Vec<_> = crontab.warnings.iter().map(placed).collect();
        warnings.extend(crontab.jobs.is_empty().then(|| format!("{name} has no job")));
        if !warnings.is_empty() {
            messages::queue(&format!("warning: {}", warnings.join("\ndlock: warning: ")));
        }
        Ok(crontab)
    }
}

fn is_empty(content: &Content) -> bool {
    content.as_ref().is_ok_and(|bytes| bytes.trim_ascii().is_empty())
}

/// Reads on a thread of its own, because a pipe or a network drive may block.
async fn read(path: &Path) -> Content {
    let path = path.to_owned();
    let read = tokio::task::spawn_blocking(move || {
        let source: Box<dyn Read> =
            if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(std::fs::File::open(path)?) };
        let mut bytes = Vec::new();
        source.take(MOST_BYTES as u64 + 1).read_to_end(&mut bytes).map(|_| bytes)
    });
    match read.await.map_err(io::Error::other).flatten() {
        Ok(bytes) if bytes.len() > MOST_BYTES => Err("it is larger than 1 MiB; check its name, or split it".to_owned()),
        Ok(bytes) => Ok(bytes),
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => Err("it is a folder; name one file".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

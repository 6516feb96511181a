//! Reads the files that settings name, as editors and secret stores save them.

use super::pipe::Pipe;
use crate::{Clock, Error, ErrorKind, Moment, Result};
use std::fmt;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long [`read_file`] waits for a pipe.
const PIPE_LIMIT: Duration = Duration::from_secs(5);
const PIPE_POLL: Duration = Duration::from_millis(5);

/// The maximum size of a file in bytes. The bundle of all public certificate authorities has about 200 KiB.
pub const MAX_FILE_SIZE: u64 = 4 * 1024 * 1024;

/// White space, a byte order mark, or a zero-width space.
pub(crate) fn is_blank(c: char) -> bool {
    c.is_whitespace() || c == '\u{feff}' || c == '\u{200b}'
}

/// Whether a text is the name of a file, and not a key, a token or a password that was given in its place.
pub(crate) fn is_file_name(text: &str) -> bool {
    let is_random = |word: &str| word.len() > 24;
    let extension = text.rsplit_once('.').map_or("", |(_, extension)| extension);
    let has_extension = (2..=6).contains(&extension.len()) && extension.chars().all(|c| c.is_ascii_alphanumeric());
    (text.starts_with(['/', '.', '~', '$']) || has_extension)
        && text.len() <= 255
        && text.chars().all(|c| c.is_alphanumeric() || "/\\._-~:$ ".contains(c))
        && !text.contains("--")
        && !text.split(|c: char| !c.is_alphanumeric()).any(is_random)
}

/// Names a file in a message, as in "the ca file /etc/ca.pem". The name is omitted if it may be a secret that the user
/// gave in its place.
pub fn describe(what: &str, path: impl AsRef<Path>) -> String {
    let path = path.as_ref();
    let name = path.to_string_lossy();
    if is_file_name(&name) || path.exists() { format!("{what} {name}") } else { what.to_owned() }
}

/// Reads a text file in UTF-8, or in UTF-16 if it begins with a byte order mark. Bytes that are not valid, for example
/// in a Latin-1 comment, become U+FFFD. `what` begins each error message, for example "the ca file".
///
/// # Errors
/// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the file can't be read, or is larger than [`MAX_FILE_SIZE`].
/// The message shows nothing of the file's content. [`Unavailable`](ErrorKind::Unavailable) if the file is a pipe that
/// stays silent for 5 s. The call blocks for that time, unless the file is a
/// [`Parameter::file`](crate::backend::Parameter::file), which a registry reads ahead.
pub fn read_file(what: &str, path: impl AsRef<Path>) -> Result<String> {
    let path = path.as_ref();
    let Some(pipe) = Pipe::open(path, read_bytes) else { return text_of(what, path, read_bytes(path)) };
    let started = Instant::now();
    while pipe.content().is_none() && started.elapsed() < PIPE_LIMIT {
        std::thread::sleep(PIPE_POLL);
    }
    let read = pipe.content().ok_or_else(|| silent(what, path))?;
    if pipe.is_new {
        pipe.finish();
    }
    text_of(what, path, read)
}

/// If the file is a pipe, waits for its content. [`read_file`] then returns that content at once, until the pipe is
/// finished.
pub(crate) async fn read_ahead(what: &str, path: &Path, answer_by: Moment) -> Result<Option<Pipe>> {
    let Some(pipe) = Pipe::open(path, read_bytes) else { return Ok(None) };
    while pipe.content().is_none() && Clock::system().now() < answer_by {
        Clock::system().sleep(PIPE_POLL).await;
    }
    if pipe.content().is_some() { Ok(Some(pipe)) } else { Err(silent(what, path)) }
}

fn silent(what: &str, path: &Path) -> Error {
    let message = format!("{} is a pipe that nobody has filled in time; start its writer", describe(what, path));
    Error::new(ErrorKind::Unavailable, message)
}

pub(crate) fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(MAX_FILE_SIZE + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

pub(crate) fn text_of(what: &str, path: &Path, read: io::Result<Vec<u8>>) -> Result<String> {
    match read {
        Ok(bytes) if bytes.len() as u64 <= MAX_FILE_SIZE => Ok(decode(&bytes)),
        Ok(_) => {
            Err(Error::invalid_config(format!("{} is larger than 4 MiB; name another file", describe(what, path))))
        }
        Err(error) => {
            let file = describe(what, path);
            let name = path.to_string_lossy();
            let advice = if file == what {
                "; give the path of a file, and not its content"
            } else if name.starts_with(['~', '$']) {
                "; ~ and variables are not expanded, so write the whole path"
            } else {
                ""
            };
            Err(Error::invalid_config(format!("{file} can't be read{advice}")).with_source(error))
        }
    }
}

/// Reads a file that holds one password or token. White space and line ends around it are removed.
///
/// # Errors
/// The same errors as [`read_file`]. Also fails if the file is empty, or has more than one line.
pub fn read_secret(what: &str, path: impl AsRef<Path>) -> Result<String> {
    let text = read_file(what, &path)?;
    let secret = text.trim_matches(is_blank);
    let problem = if secret.is_empty() {
        "is empty; write the secret into it"
    } else if secret.contains(['\n', '\r']) {
        "has several lines; write only the secret into it, on one line"
    } else if secret.contains([char::REPLACEMENT_CHARACTER, '\0']) {
        "is not text; save it as UTF-8"
    } else {
        return Ok(secret.to_owned());
    };
    Err(Error::invalid_config(format!("{} {problem}", describe(what, path))))
}

/// Converts the content of a file to text, as [`read_file`] does.
pub fn decode(bytes: &[u8]) -> String {
    encoding_rs::UTF_8.decode(bytes).0.into_owned()
}

/// A password or a token, which is either fixed or kept in a file. `Debug` does not show it.
#[derive(Clone)]
pub struct Secret(Source);

#[derive(Clone)]
enum Source {
    Text(String),
    File { what: String, path: PathBuf },
}

impl Secret {
    /// A secret that never changes.
    pub fn new(text: impl Into<String>) -> Self {
        Self(Source::Text(text.into()))
    }

    /// A secret in a file that another program may replace, for example when a password expires.
    ///
    /// # Errors
    /// The same errors as [`read_secret`].
    pub fn in_file(what: &str, path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        let text = read_secret(what, path)?;
        // A pipe can be read only once.
        if !path.is_file() {
            return Ok(Self::new(text));
        }
        // The program may change its working folder later.
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        Ok(Self(Source::File { what: what.to_owned(), path }))
    }

    /// Whether [`read`](Self::read) may return another secret later.
    pub fn can_change(&self) -> bool {
        matches!(self.0, Source::File { .. })
    }

    /// The current secret.
    ///
    /// # Errors
    /// The same errors as [`read_secret`].
    pub fn read(&self) -> Result<String> {
        match &self.0 {
            Source::Text(text) => Ok(text.clone()),
            Source::File { what, path } => read_secret(what, path),
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

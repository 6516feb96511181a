//! `--tag-output`: puts a job's key before each line that its command prints.
//!
//! Each stream has a thread. So a reader that stalls blocks the commands, as it does without tags, but neither renewals
//! nor signals.

use crate::supervisor::Output;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// A longer line is split, so that output without newlines takes a fixed amount of memory.
const LONGEST_LINE: u64 = 64 * 1024;
/// Lines that have arrived together are written together, up to about this many bytes.
const BATCH: usize = 8 * 1024;
/// How long a run waits for the end of its output. A daemon that it has started may keep the pipes open for ever.
const LAST_LINES: Duration = Duration::from_millis(250);
/// How long `dlock` waits at its exit for a slow reader.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// What progress bars print to write over their line: a carriage return, and the sequences that move to the first
/// column or erase up to it.
const REWINDS: [&[u8]; 6] = [b"\r", b"\x1b[G", b"\x1b[0G", b"\x1b[1G", b"\x1b[1K", b"\x1b[2K"];

/// The number of threads that are not waiting for their command's output.
static BUSY: AtomicUsize = AtomicUsize::new(0);

/// The threads of one run. Each holds a receiver until its pipe is closed.
pub(super) struct Copying(watch::Sender<()>);

pub(super) fn tagged(key: &str) -> io::Result<(Output, Copying)> {
    let copying = Copying(watch::Sender::default());
    let output = Output { stdout: copying.start(key, io::stdout())?, stderr: copying.start(key, io::stderr())? };
    Ok((output, copying))
}

/// Waits until the output of the finished runs is written.
pub(super) async fn flush() {
    let end = tokio::time::Instant::now() + FLUSH_TIMEOUT;
    while BUSY.load(Ordering::SeqCst) > 0 && tokio::time::Instant::now() < end {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

impl Copying {
    fn start(&self, key: &str, mut to: impl Write + Send + 'static) -> io::Result<Stdio> {
        let (reader, writer) = io::pipe()?;
        let pipe = Pipe::new(reader);
        let tag = format!("{key}: ");
        let copying = self.0.subscribe();
        std::thread::Builder::new().spawn(move || {
            let _ = copy(pipe, &tag, |lines| {
                // Both streams and the messages of `dlock` often share one pipe, in which long writes would mix.
                let _alone = io::stderr().lock();
                // The command goes on if the log has lost its reader.
                let _ = to.write_all(lines);
            });
            drop(copying);
        })?;
        Ok(writer.into())
    }

    /// Lets the command's last lines come before the message about its end.
    pub(super) async fn finish(self) {
        let _ = tokio::time::timeout(LAST_LINES, self.0.closed()).await;
    }
}

/// Counts in [`BUSY`], except while it waits for a writer.
struct Pipe(io::PipeReader);

impl Pipe {
    fn new(reader: io::PipeReader) -> Self {
        BUSY.fetch_add(1, Ordering::SeqCst);
        Self(reader)
    }
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        use rustix::event::{PollFd, PollFlags, Timespec, poll};
        if poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&Timespec::default())) == Ok(1) {
            return self.0.read(buffer);
        }
        BUSY.fetch_sub(1, Ordering::SeqCst);
        let read = self.0.read(buffer);
        BUSY.fetch_add(1, Ordering::SeqCst);
        read
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        BUSY.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Calls `write` with whole lines, each of which begins with `tag`.
fn copy(from: impl Read, tag: &str, mut write: impl FnMut(&[u8])) -> io::Result<()> {
    let mut from = BufReader::new(from);
    let mut lines = Vec::new();
    loop {
        lines.extend(tag.as_bytes());
        let start = lines.len();
        if from.by_ref().take(LONGEST_LINE).read_until(b'\n', &mut lines)? == 0 {
            return Ok(());
        }
        if !lines.ends_with(b"\n") {
            end_line(&mut from, &mut lines);
        }
        if lines[start..].contains(&b'\r') || lines[start..].contains(&0x1b) {
            let line = lines.split_off(start);
            repeat_tag(&line, tag, &mut lines);
        }
        if lines.len() >= BATCH || !from.buffer().contains(&b'\n') {
            write(&lines);
            lines.clear();
        }
    }
}

/// Copies a line, and writes the tag again wherever the command would overwrite it.
fn repeat_tag(mut line: &[u8], tag: &str, to: &mut Vec<u8>) {
    while !line.is_empty() {
        let rewind = REWINDS.into_iter().find(|rewind| line.starts_with(rewind));
        let (copied, rest) = line.split_at(rewind.map_or(1, <[u8]>::len));
        to.extend(copied);
        match (rewind, rest.first()) {
            (None, _) | (Some(b"\r"), Some(b'\r' | b'\n')) => {}
            (Some(b"\r"), _) => to.extend(tag.as_bytes()),
            (Some(_), _) => to.extend(b"\r".iter().chain(tag.as_bytes())),
        }
        line = rest;
    }
}

/// Ends a line that has no newline yet, but not within a character of UTF-8.
fn end_line(from: &mut impl BufRead, line: &mut Vec<u8>) {
    for _ in 0..3 {
        if let Ok(&[continuation @ 0x80..=0xbf, ..]) = from.fill_buf() {
            line.push(continuation);
            from.consume(1);
        }
    }
    if let Ok([b'\n', ..]) = from.fill_buf() {
        from.consume(1);
    }
    line.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copied(text: &str) -> String {
        let mut all = Vec::new();
        copy(text.as_bytes(), "k: ", |lines| all.extend(lines)).unwrap();
        String::from_utf8(all).unwrap()
    }

    #[test]
    fn each_line_gets_the_tag_and_an_end() {
        assert_eq!(copied(""), "");
        assert_eq!(copied("a\n\nb\r\nc"), "k: a\nk: \nk: b\r\nk: c\n");
        assert_eq!(copied(&"ab\n".repeat(10_000)), "k: ab\n".repeat(10_000));
    }

    #[test]
    fn tag_follows_whatever_would_overwrite_it() {
        assert_eq!(copied("\r1%\r\r2%\r"), "k: \rk: 1%\r\rk: 2%\r\n");
        assert_eq!(copied("1%\r\x1b[2K2%\x1b[1G3%\n"), "k: 1%\rk: \x1b[2K\rk: 2%\x1b[1G\rk: 3%\n");
        assert_eq!(copied("\x1b[31mred\x1b[K\n"), "k: \x1b[31mred\x1b[K\n");
    }

    #[test]
    fn long_line_is_split_between_characters() {
        let almost = "x".repeat(64 * 1024 - 1);
        assert_eq!(copied(&format!("{almost}x\ny")), format!("k: {almost}x\nk: y\n"));
        assert_eq!(copied(&format!("{almost}€y")), format!("k: {almost}€\nk: y\n"));
    }
}

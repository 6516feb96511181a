//! Hides the secret parts of URLs in the command line that `ps` shows to every user. That works only on Linux.

use dlocks::Registry;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

/// What a URL shows in place of a secret.
const HIDDEN: &str = "***";

/// Call this once the arguments are parsed, because `std::env::args` reads the same memory. `urls` are the arguments
/// that are known to be URLs, whatever they look like.
pub(crate) fn hide_secrets(registry: &Registry, urls: &[&str]) {
    let Ok(line) = fs::read("/proc/self/cmdline") else { return };
    let shown = shown_line(&line, registry, urls);
    if shown != line {
        // A sandbox may forbid this. The command must still run.
        let _ = overwrite(&shown);
    }
}

/// Each argument keeps its position, so a shorter one is padded with NULs, and a longer one is cut.
fn shown_line(line: &[u8], registry: &Registry, urls: &[&str]) -> Vec<u8> {
    let mut shown = line.to_vec();
    let mut follows_option = false;
    for argument in shown.split_mut(|byte| *byte == 0) {
        let text = String::from_utf8_lossy(argument).into_owned();
        let harmless = match text.strip_prefix("--url=") {
            Some(url) => format!("--url={}", shown_url(url, registry)),
            None if follows_option || urls.contains(&text.as_str()) => shown_url(&text, registry),
            // The command may have URLs too, as a nested `dlock` does.
            None => text.split_inclusive(char::is_whitespace).map(|word| shown_word(word, registry)).collect(),
        };
        if harmless != text {
            let mut bytes = harmless.into_bytes();
            bytes.resize(argument.len(), 0);
            argument.copy_from_slice(&bytes);
        }
        follows_option = text == "--url";
    }
    shown
}

/// Finds the URL in a word of a shell's line, such as `DLOCK_URL='redis://host';`.
fn shown_word(word: &str, registry: &Registry) -> String {
    let Some((scheme, _)) = word.split_once("://") else { return word.to_owned() };
    let before = scheme.trim_end_matches(|c: char| c.is_ascii_alphanumeric() || "+-.:".contains(c));
    let rest = &word[before.len()..];
    let url = rest.trim_end_matches(|c: char| c.is_whitespace() || "'\";)".contains(c));
    format!("{before}{}{}", shown_url(url, registry), &rest[url.len()..])
}

/// A URL without secrets stays as it was written, so that `pgrep -f` finds it.
fn shown_url(text: &str, registry: &Registry) -> String {
    match registry.parse(text).or_else(|_| text.parse()).map(|url| url.to_string()) {
        Ok(shown) if shown.contains(HIDDEN) => shown,
        Ok(_) => text.to_owned(),
        Err(_) => HIDDEN.to_owned(),
    }
}

fn overwrite(line: &[u8]) -> Option<()> {
    /// The number of the field `arg_start` in proc_pid_stat(5). The fields after the program's name begin with 3.
    const ARG_START: usize = 48;
    let stat = String::from_utf8_lossy(&fs::read("/proc/self/stat").ok()?).into_owned();
    let start = stat.rsplit_once(") ")?.1.split(' ').nth(ARG_START - 3)?.parse().ok()?;
    let memory = File::options().read(true).write(true).open("/proc/self/mem").ok()?;
    // An emulator may show another command line than the one at this address.
    let mut present = vec![0; line.len()];
    memory.read_exact_at(&mut present, start).ok()?;
    if present != fs::read("/proc/self/cmdline").ok()? {
        return None;
    }
    memory.write_all_at(line, start).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(arguments: &[&str]) -> String {
        let line = arguments.join("\0") + "\0";
        let shown = shown_line(line.as_bytes(), &dlocks::registry(), &[]);
        assert_eq!((shown.len(), shown.last()), (line.len(), Some(&0)));
        String::from_utf8(shown).unwrap().split('\0').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_the_secrets_change() {
        assert_eq!(shown(&["--url", "redis://app:hunter2@host/2", "k"]), "--url redis://app:***@host/2 k");
        assert_eq!(shown(&["-c", "U='redis://:hunter2@host'; ls"]), "-c U='redis://:***@host'; ls");
        let harmless = ["--url", " REDIS://host", "--", "echo", "a=b", "https://example.com/page"];
        assert_eq!(shown(&harmless), harmless.join(" "));
    }

    #[test]
    fn secret_is_hidden_in_every_form() {
        for url in [
            "redis://:hunter2@host",
            "redis://hunter2@host",
            "redis://app:a b'hunter2@host",
            "redis://app:1/hunter2@host",
            "redis://host?password=hunter2",
            "redis://:a@host?password=hunter2",
            "move:redis://:hunter2@old|redis://:hunter2@new",
            "unknown://app:hunter2@host",
            "host=db password=hunter2",
        ] {
            for line in [shown(&["--url", url]), shown(&[&format!("--url={url}")])] {
                assert!(!line.contains("hunter2"), "{line}");
            }
        }
    }
}

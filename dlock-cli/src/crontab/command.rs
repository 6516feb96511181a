//! The command of a job's line, and the name that it gives to the job.

use super::encoding::Encoding;
use super::{BLANKS, Variables, first_word, options};
use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Words with which a command may begin, although no program has their name.
const SHELL_WORDS: [&str; 35] = [
    "cd", ".", ":", "[", "{", "!", "test", "exec", "export", "source", "command", "if", "for", "while", "set", "umask",
    "time", "eval", "case", "until", "trap", "ulimit", "unset", "readonly", "exit", "kill", "echo", "printf", "true",
    "false", "pushd", "declare", "typeset", "shopt", "builtin",
];

/// Returns the text for the shell.
pub(super) fn read(text: &str, encoding: Encoding, warnings: &mut Vec<String>) -> Result<String, String> {
    // With this option, cronie sends less mail.
    let text = if let ("-n", rest) = first_word(text) { rest } else { text };
    if text.is_empty() || text.starts_with('#') {
        return Err("the line has no command; write it after the time fields".to_owned());
    }
    if text.starts_with('-') {
        return Err("the command begins with an option of another cron; remove it".to_owned());
    }
    if text.rmatch_indices('#').take(4).any(|(at, _)| text[..at].ends_with(BLANKS) && has_options(&text[at..])) {
        return Err("`# dlock:` has no effect after a command; put it on a line of its own, above the job".to_owned());
    }
    let mut command = String::new();
    let mut is_escaped = false;
    let mut has_bare_percent = false;
    for c in text.chars() {
        if c == '%' && is_escaped {
            command.pop();
        }
        has_bare_percent |= c == '%' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        command.push(c);
    }
    // In Shift JIS, GBK and Big5, the second byte of a character may be that of a backslash.
    let may_end_in_character = encoding == Encoding::Other && text.chars().nth_back(1).is_some_and(|c| !c.is_ascii());
    if is_escaped && !may_end_in_character {
        return Err("the line ends with \\, but a crontab has no continued lines; join them".to_owned());
    }
    if has_bare_percent {
        warnings.push(
            "% stays in the command, whereas cron sends the rest to its input; write \\% if you mean %".to_owned(),
        );
    }
    Ok(command)
}

fn has_options(comment: &str) -> bool {
    options::in_comment(comment).is_some_and(|words| options::Heading::default().add(words).is_ok())
}

/// The program's base name, and a hash of the command's bytes. Running fleets depend on this function, so it must never
/// change.
pub(super) fn default_name(command: &str, bytes: &[u8]) -> String {
    // FNV-1a
    let hash = bytes.iter().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
    format!("{}-{hash:08x}", program(command).unwrap_or("job"))
}

/// Skips `cd FOLDER &&`, and assignments, whose values may be secret.
pub(super) fn program(command: &str) -> Option<&str> {
    let mut words = shell_words(command.trim_start_matches(['(', '{'])).into_iter();
    let mut word = words.next()?;
    while word.contains('=') || ["cd", "exec", "export"].contains(&word) {
        word = words.nth(usize::from(word == "cd"))?;
    }
    let name = word.trim_matches(['"', '\'']).rsplit('/').next()?;
    let is_name = name.contains(|c: char| c.is_ascii_alphanumeric()) && name.len() <= 40;
    (is_name && name.chars().all(|c| c.is_ascii() && options::is_in_name(c))).then_some(name)
}

/// Splits at blanks and operators.
pub(super) fn shell_words(command: &str) -> Vec<&str> {
    split_unquoted(command, " \t;&|<>)")
}

/// Splits at the `separators` that stand outside quotes and brackets.
pub(super) fn split_unquoted<'a>(command: &'a str, separators: &str) -> Vec<&'a str> {
    let mut closers = Vec::new();
    let mut is_escaped = false;
    let is_separator = |c: char| {
        match (c, closers.last().copied()) {
            _ if std::mem::take(&mut is_escaped) => {}
            (_, Some(closer)) if c == closer => drop(closers.pop()),
            (_, Some('\'')) => {}
            ('\\', _) => is_escaped = true,
            ('(', _) => closers.push(')'),
            ('{', _) => closers.push('}'),
            ('\'', Some('"')) => {}
            ('"' | '\'' | '`', _) => closers.push(c),
            (_, closer) => return closer.is_none() && separators.contains(c),
        }
        false
    };
    command.split(is_separator).filter(|word| !word.is_empty()).collect()
}

/// The accounts and programs of the machine that reads the crontab.
#[derive(Debug, Default)]
pub(crate) struct Machine {
    accounts: Vec<String>,
    path: OsString,
}

impl Machine {
    pub(crate) fn this() -> Self {
        let accounts = std::fs::read("/etc/passwd").unwrap_or_default();
        let accounts = String::from_utf8_lossy(&accounts);
        let accounts = accounts.lines().filter_map(|line| Some(line.split_once(':')?.0.to_owned())).collect();
        Self { accounts, path: std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into()) }
    }

    /// Whether a job with these variables finds the program in its `PATH`.
    pub(super) fn has_program(&self, name: &Path, variables: &Variables) -> bool {
        let mut folders = std::env::split_paths(variables.get("PATH").unwrap_or(&self.path));
        folders.any(|folder| is_executable(&folder.join(name)))
    }

    /// The lines of `/etc/crontab` and `/etc/cron.d` name a user before the command.
    pub(super) fn check_user_column(
        &self,
        command: &str,
        variables: &Variables,
        warnings: &mut Vec<String>,
    ) -> Result<(), String> {
        let (first, rest) = first_word(command);
        if first.len() > 32 || !first.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) {
            return Ok(());
        }
        let is_program = |word: &str| SHELL_WORDS.contains(&word) || self.has_program(Path::new(word), variables);
        let is_account = first == "root" || self.accounts.iter().any(|account| account == first);
        let second = first_word(rest).0;
        let advice = match first {
            "root" => "dlock does not switch users, so remove the name, and run dlock as root".to_owned(),
            user => format!(
                "dlock does not switch users, so run dlock as root and write `/usr/sbin/runuser -u {user} -- sh -c \
                 'COMMAND'` (without runuser, write `su -s /bin/sh {user} -c 'COMMAND'`), and start any daemon with \
                 `setsid -f`; or remove the name and run dlock as that user"
            ),
        };
        match (is_account, is_program(first)) {
            (true, false) => {
                return Err(format!("{first:?} is a user account and not a program, as in /etc/crontab; {advice}"));
            }
            (true, true) if is_program(second) => {
                warnings.push(format!("{first:?} runs as a program; if it is meant as a user: {advice}"));
            }
            (false, false) if is_program(second) || looks_like_command(first, second) => {
                warnings.push(format!("{first:?} is not a program on this machine; if it is a user: {advice}"));
            }
            _ => {}
        }
        Ok(())
    }
}

/// Whether a command may begin with `word`, which follows `first`, although no search of `PATH` finds it.
fn looks_like_command(first: &str, word: &str) -> bool {
    // A machine that only checks the crontab often lacks these programs, whose arguments look like commands.
    let is_script = [".sh", ".py", ".php", ".pl", ".rb", ".js"].iter().any(|ending| first.ends_with(ending));
    let name = first.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    if is_script || ["php", "python", "node", "ruby", "perl", "rails", "rake", "chronic"].contains(&name) {
        return word.starts_with(['/', '(']);
    }
    let word = word.trim_start_matches(['"', '\'']);
    let is_folder = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    let is_variable = |name: &str| name.chars().all(|c| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_');
    let is_path = !word.starts_with('-') && word.split_once('/').is_some_and(|(folder, _)| is_folder(folder));
    let is_assignment = word.split_once('=').is_some_and(|(name, _)| is_variable(name));
    word.starts_with(['$', '~', '.', '(', '`']) || is_path || is_assignment
}

pub(super) fn is_executable(file: &Path) -> bool {
    file.metadata().is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
}

//! Explains why a command could not be executed.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// Returns a message that names the cause and the remedy. The system reports "not found" for several different
/// mistakes.
pub(super) fn explain(program: &OsStr, error: &io::Error) -> String {
    let name = program.to_string_lossy();
    let file = find(program);
    let is_shell_syntax = name.contains(|c: char| c.is_whitespace() || "|&;<>$*=`".contains(c));
    let cause = match (error.kind(), &file) {
        (io::ErrorKind::NotFound, Some(file)) => missing_interpreter(file),
        (io::ErrorKind::NotFound, None) if name.ends_with('\r') => {
            "its name ends with a carriage return; convert the calling script's Windows line ends (CRLF) with dos2unix"
                .to_owned()
        }
        // `dlock cron` and `dlock run -c` start this program.
        (io::ErrorKind::NotFound, None) if std::env::var_os("SHELL").is_some_and(|shell| shell == program) => {
            let remedy = match is_shell_syntax {
                true => "set SHELL to the shell's full path, without options or a comment",
                false => "install it, or set SHELL to another shell",
            };
            return format!("can't start the shell {:?}: no program has this name; {remedy}", first_word(&name));
        }
        (io::ErrorKind::NotFound, None) if is_shell_syntax || SHELL_BUILTINS.contains(&&*name) => {
            return format!(
                "can't start the command {:?}: no program has this name; shell syntax needs a shell, so write \
                 `dlock run KEY -c '…'` or `-- sh -c '…'`",
                first_word(&name)
            );
        }
        (io::ErrorKind::NotFound, None) if !name.contains('/') && Path::new(program).is_file() => {
            format!("it is not in PATH; write ./{name} for the file in this folder")
        }
        (io::ErrorKind::PermissionDenied, _) if Path::new(program).is_dir() => "it is a folder".to_owned(),
        (io::ErrorKind::PermissionDenied, Some(_)) => format!("{error}; make the file executable with chmod +x"),
        _ => error.to_string(),
    };
    format!("can't start the command {name:?}: {cause}")
}

/// Leaves out the rest of a command line, which may contain a password.
fn first_word(name: &str) -> String {
    let first = name.split_inclusive(|c: char| c.is_whitespace() || c == '=').next().unwrap_or_default();
    if first.len() < name.len() { format!("{first}…") } else { first.to_owned() }
}

const SHELL_BUILTINS: [&str; 8] = ["cd", "source", ".", "export", "exec", "eval", "for", "if"];

/// Finds a program's file in the same way as `execvp`.
pub(super) fn find(program: &OsStr) -> Option<PathBuf> {
    if program.as_encoded_bytes().contains(&b'/') {
        return Some(PathBuf::from(program)).filter(|file| file.is_file());
    }
    std::env::split_paths(&std::env::var_os("PATH")?).map(|folder| folder.join(program)).find(|file| file.is_file())
}

fn missing_interpreter(file: &Path) -> String {
    let mut start = Vec::new();
    let _ = File::open(file).and_then(|file| file.take(256).read_to_end(&mut start));
    let start = String::from_utf8_lossy(&start);
    match start.split('\n').next().and_then(|line| line.strip_prefix("#!")) {
        Some(line) if line.ends_with('\r') => {
            "the script has Windows line ends (CRLF); convert it with dos2unix".to_owned()
        }
        Some(line) => {
            format!(
                "the interpreter {:?} in its first line does not exist",
                line.split_whitespace().next().unwrap_or_default()
            )
        }
        None => "the file exists, but its dynamic loader does not; the program was built for another system".to_owned(),
    }
}

//! Warns about commands that work under cron, but not as a job with a key and a history.

use super::command::{program, shell_words, split_unquoted};

/// Capistrano, Deployer and similar tools make a new folder in one of these at each deployment.
const RELEASE_FOLDERS: [&str; 5] = ["releases", "release", "revisions", "deployments", "deploys"];

/// Programs that lock a file.
const FILE_LOCKERS: [&str; 6] = ["flock", "lockf", "setlock", "lckdo", "with-lock-ex", "dotlockfile"];

/// Also splits within quotes, which may hold the command of `su -c` or `bash -c`.
fn all_words(command: &str) -> impl Iterator<Item = &str> {
    command.split(|c: char| c.is_whitespace() || "'\";&|<>()`".contains(c))
}

/// The first of these programs that the command names.
fn find_program<'a>(command: &'a str, programs: &[&str]) -> Option<&'a str> {
    let mut names = all_words(command).map(|word| word.rsplit_once("bin/").map_or(word, |(_, name)| name));
    names.find(|name| programs.contains(name))
}

/// In `su -c 'work &'`, the wrapper may exit before the supervisor has seen its session.
pub(super) fn warn_of_background_in_session(command: &str, warnings: &mut Vec<String>) {
    let ends_in_background = shell_words(command)
        .into_iter()
        .any(|word| word.strip_suffix(['\'', '"']).is_some_and(|quoted| quoted.trim_end().ends_with('&')));
    // `runuser -u` opens no session, so its background work stays under the lock.
    let words: Vec<_> = all_words(command).filter(|word| !word.is_empty()).collect();
    let is_plain_runuser = words
        .windows(4)
        .any(|words| matches!(words, [program, "-u" | "--user", _, "--"] if program.ends_with("runuser")));
    let wrappers: &[_] = if is_plain_runuser { &["su", "script"] } else { &["su", "runuser", "script"] };
    if ends_in_background
        && find_program(command, &["setsid"]).is_none()
        && let Some(program) = find_program(command, wrappers)
    {
        warnings.push(format!(
            "the command of {program} ends in &, so its work may run without the lock; remove the &, or start a \
             daemon with `setsid -f`"
        ));
    }
}

/// The other user of the file may be another line, or any script.
pub(super) fn warn_of_file_lock(command: &str, warnings: &mut Vec<String>) {
    if let Some(program) = find_program(command, &FILE_LOCKERS) {
        warnings.push(format!(
            "{program} excludes only this machine's processes, but each run may start on another replica; to exclude \
             other entries, write `dlock run KEY -c 'COMMAND'` instead, and otherwise remove {program}"
        ));
    }
}

/// For a line without a name, whose key is a hash of its command.
pub(super) fn warn_of_changing_key(command: &str, warnings: &mut Vec<String>) {
    // The URL of a health check has an id that stays.
    if all_words(command).filter(|word| !word.contains("://")).any(has_release_stamp) {
        warnings.push(
            "the command seems to have the path of one release, so the next deployment changes the job's key, which \
             loses its pause and its history; use a stable path such as /app/current, or put `# dlock: name=NAME` \
             above the line"
                .to_owned(),
        );
    }
}

fn has_release_stamp(path: &str) -> bool {
    let mut parents_and_names = path.split('/').zip(path.split('/').skip(1));
    parents_and_names.any(|(parent, name)| {
        let is_release = RELEASE_FOLDERS.contains(&parent) && name.contains(|c: char| c.is_ascii_digit());
        is_release || has_time(name) || has_commit(name)
    })
}

/// Such as `20270101090000`, `app-2027-01-01T09-00`, or seconds since 1970.
fn has_time(name: &str) -> bool {
    let joined = name.replace(['-', '_', ':', 'T'], "");
    joined.split(|c: char| !c.is_ascii_digit()).any(|digits| match digits.len() {
        12 | 14 => digits.starts_with("20"),
        10 => digits.starts_with(['1', '2']),
        _ => false,
    })
}

fn has_commit(name: &str) -> bool {
    name.split(|c: char| !c.is_ascii_hexdigit()).any(|digits| digits.len() == 40)
}

/// A pipeline has the status of its last program. Magento's line ends in a filter that prints nothing if all is well.
pub(super) fn warn_of_final_filter(command: &str, warnings: &mut Vec<String>) {
    let [_, .., last] = split_unquoted(command, "|;")[..] else { return };
    let inverts = |word: &str| match word.strip_prefix("--") {
        Some(option) => option == "invert-match",
        None => word.starts_with('-') && word.contains('v'),
    };
    let is_grep = matches!(program(last), Some("grep" | "egrep" | "fgrep"));
    if is_grep && !last.contains("&&") && shell_words(last).into_iter().any(inverts) {
        warnings.push(
            "the command ends in `grep -v`, so a run counts as failed if grep prints nothing, and as succeeded if it \
             prints an error; remove the filter"
                .to_owned(),
        );
    }
}

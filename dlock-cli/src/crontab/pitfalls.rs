//! Warns about commands that work under cron, but not as a job with a key and a history.

use super::command::{program, shell_words, split_unquoted};

/// Capistrano, Deployer and similar tools make a new folder in one of these at each deployment.
const RELEASE_FOLDERS: [&str; 5] = ["releases", "release", "revisions", "deployments", "deploys"];

/// For a line without a name, whose key is a hash of its command.
pub(super) fn warn_of_changing_key(command: &str, warnings: &mut Vec<String>) {
    let words = command.split(|c: char| c.is_whitespace() || "'\";&|<>()".contains(c));
    // The URL of a health check has an id that stays.
    if words.filter(|word| !word.contains("://")).any(has_release_stamp) {
        warnings.push(
            "the command seems to have the path of one release, so the next deployment changes the job's key, which loses its pause \
             and its history; use a stable path such as /app/current, or put `# dlock: name=NAME` above the line"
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
            "the command ends in `grep -v`, so a run counts as failed if grep prints nothing, and as succeeded if it prints an error; \
             remove the filter"
                .to_owned(),
        );
    }
}

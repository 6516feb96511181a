//! [`Wrapper`]: recognizes `su`, `runuser`, `sudo` and `script`, which open a session for their command.
//!
//! Such a *wrapper* calls `setsid` to keep its command away from the caller's terminal, and not to start a daemon. The
//! kernel does not record who has started a session, so only a session whose wrapper is still its parent can be
//! recognized. The supervisor therefore looks while the command runs, and remembers what it has seen.

use super::process::Process;
use super::sessions::Role;

/// A program that opens a session for its command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wrapper {
    /// `su`, `runuser` and `script`: the child starts the session, and becomes the command.
    Direct,
    /// With a terminal, `sudo` starts a copy of itself, which leads the session. Otherwise, it opens none.
    Sudo,
}

impl Wrapper {
    pub(super) fn of(process: &Process) -> Option<Self> {
        let name = process.name.as_str();
        if process.is_zombie || !["su", "runuser", "sudo", "script"].contains(&name) {
            return None;
        }
        let arguments = process.arguments();
        // A user's script with such a name has its interpreter here.
        let is_program = arguments.first().is_none_or(|program| program.rsplit('/').next() == Some(name));
        match name {
            _ if !is_program => None,
            "sudo" => Some(Self::Sudo),
            "script" => Some(Self::Direct),
            _ => su_opens_session(&arguments).then_some(Self::Direct),
        }
    }

    /// Whether this child leads the wrapper's session, or is about to.
    pub(super) fn opens_session_for(self, child: &Process) -> bool {
        match self {
            Self::Direct => true,
            Self::Sudo => child.session == child.pid.as_raw_pid() && Self::of(child) == Some(Self::Sudo),
        }
    }

    pub(super) fn role_of_leader(self) -> Role {
        match self {
            Self::Direct => Role::Command,
            Self::Sudo => Role::Wrapper,
        }
    }
}

/// `su` and `runuser` open a session with `--command` or `--pty`. In `runuser -u USER setsid DAEMON`, they don't.
fn su_opens_session(arguments: &[String]) -> bool {
    let mut options = arguments.iter().skip(1).take_while(|argument| *argument != "--");
    options.any(|option| match (option.strip_prefix("--"), option.strip_prefix('-')) {
        (Some(long), _) => {
            let name = long.split_once('=').map_or(long, |(name, _)| name);
            "command".starts_with(name) || "pty".starts_with(name)
        }
        // After these letters, the rest of the word is a value.
        (None, Some(letters)) => letters.chars().take_while(|c| !"gGsuw".contains(*c)).any(|c| "cP".contains(c)),
        (None, None) => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_or_a_terminal_makes_su_open_a_session() {
        for (line, opens) in [
            ("su -s /bin/sh nobody -c work", true),
            ("su - app -lc work", true),
            ("su app --command=work", true),
            ("su app --comm work", true),
            ("runuser -P -u app work", true),
            ("runuser --pty -u app -- work", true),
            ("runuser -u app -- setsid sh -c work", false),
            ("runuser -ucron work", false),
            ("su -s/bin/csh app --session-command work", false),
            ("su --preserve-environment app ./work", false),
        ] {
            let arguments: Vec<_> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(su_opens_session(&arguments), opens, "{line}");
        }
    }
}

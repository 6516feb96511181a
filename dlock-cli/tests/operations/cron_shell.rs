//! A `SHELL` that can't run the commands.

use crate::common::{Replica, TestStore, stderr};
use crate::crontab::accepted;

#[test]
fn check_warns_once_about_each_unusable_shell() {
    for (shell, cause, remedy) in [
        ("/no/such/bash", "is not on this machine", "install it"),
        ("no-such-bash", "is not on this machine", "install it"),
        ("/bin/sh # hunter2", "all text after the name", "without options or a comment"),
        ("/bin/sh -e", "all text after the name", "without options or a comment"),
        ("/usr/bin/env sh", "all text after the name", "only the shell's path"),
        ("$HOME/bin/sh", "is not expanded", "full path"),
        ("~/bin/sh", "is not expanded", "full path"),
        ("/bin", "is a folder", "the shell's file"),
        ("/etc/passwd", "is not executable", "chmod +x"),
        ("/bin/false", "runs no commands", "SHELL=/bin/sh"),
    ] {
        let (jobs, warnings) = accepted(format!("A=1\nSHELL={shell}\n@daily echo 1\n@daily echo 2\n"));
        assert_eq!((jobs.len(), warnings.lines().count()), (2, 1), "{shell}: {warnings}");
        assert!(warnings.contains("line 2: the shell ") && !warnings.contains("hunter2"), "{shell}: {warnings}");
        assert!(warnings.contains(cause) && warnings.contains(remedy), "{shell}: {warnings}");
    }
    let (_, warnings) = accepted("SHELL=sh\nPATH=/no/such/folder\n@daily echo\n");
    assert!(warnings.contains("line 1: the shell \"sh\" is not on this machine"), "{warnings}");
    let (_, warnings) = accepted("@daily echo 1\nSHELL=/no/such/bash\n@daily echo 2\n");
    assert!(warnings.contains("line 2: the shell \"/no/such/bash\""), "{warnings}");
}

#[test]
fn shell_that_works_or_that_no_job_uses_gets_no_warning() {
    let store = TestStore::local();
    std::os::unix::fs::symlink("/bin/sh", store.path("my shell")).unwrap();
    let with_space = format!("SHELL={}", store.path("my shell").display());
    let in_path = format!("SHELL=my shell\nPATH={}", store.folder.path().display());
    for lines in ["SHELL=", "SHELL='/bin/sh'", "SHELL=sh", "SHELL=/no/such/bash\nSHELL=/bin/sh", &with_space, &in_path]
    {
        assert_eq!(accepted(format!("{lines}\n@daily echo\n")).1, "", "{lines}");
    }
}

#[test]
fn failed_run_names_the_variable() {
    for (shell, remedy) in [("/no/such/bash", "install it"), ("/bin/sh # hunter2", "without options or a comment")] {
        let store = TestStore::local();
        let replica = Replica::start(&store, "r", &format!("SHELL={shell}\n@reboot true\n"));
        replica.wait_for("failed with exit status 127");
        let log = replica.stop();
        let run = store.dlock(&["run", "k", "-c", "true"]).env("SHELL", shell).output().unwrap();
        assert_eq!(run.status.code(), Some(127));
        for text in [log, stderr(&run)] {
            let failure = text.lines().find(|line| line.contains("can't start")).unwrap();
            assert!(failure.contains("SHELL") && failure.contains(remedy), "{text}");
            assert!(!text.contains("dlock run KEY") && !text.contains("hunter2"), "{text}");
        }
    }
}

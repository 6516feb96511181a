//! Tests the package in a scratch folder, without changing this machine.

use super::{DOCUMENTS, find, write};
use crate::notices;
use crate::shell::{TaskResult, at, output, run};
use std::fs;
use std::path::Path;
use std::process::Command;

/// Runs a job in the root folder `$0`, which gets only `/proc` and `/dev` from this machine.
const IN_EMPTY_ROOT: &str = r#"
PATH=$PATH:/usr/sbin:/sbin
mkdir "$0/proc" "$0/dev"
mount --rbind /proc "$0/proc"
mount --rbind /dev "$0/dev"
chroot "$0" /usr/bin/dlock --url local:/locks.db run job -- /bin/sh -c 'echo "ran under $DLOCK_KEY"'
chroot "$0" /usr/bin/dlock --url local:/locks.db run job -- /script-without-first-line
"#;

/// Each build has tokio and musl, whatever its stores are.
const IN_NOTICES: [&str; 3] = ["\n  tokio 1.", "\n  musl\n", "Permission is hereby granted"];

/// Checks the archive whose top folder is `name`.
pub(super) fn check_archive(archive: &Path, name: &str) -> TaskResult {
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--to-stdout", "--file"]).arg(archive).arg(format!("{name}/{DOCUMENTS}/{}", notices::FILE));
    expect(&output(&mut tar)?, &IN_NOTICES)
}

pub(super) fn check(package: &Path, root: &Path) -> TaskResult {
    write(&root.join("var/lib/dpkg/status"), "")?;
    let mut dpkg = Command::new("dpkg");
    dpkg.arg(format!("--root={}", root.display())).args(["--log=/dev/null", "--force-not-root", "--force-bad-path"]);
    // Slim container images tell dpkg to leave out manual pages.
    run(dpkg.args(["--path-include=*", "--install"]).arg(package))?;

    let licences = root.join("usr").join(DOCUMENTS).join(notices::FILE);
    expect(&fs::read_to_string(&licences).map_err(at(&licences))?, &IN_NOTICES)?;

    let page = output(Command::new("man").arg("--manpath").arg(root.join("usr/share/man")).arg("dlock-run"))?;
    expect(&page, &["DLOCK-RUN", "linger", "EXIT STATUS"])?;

    let script = root.join("script-without-first-line");
    write(&script, "echo the shell ran the script\n")?;
    run(Command::new("chmod").arg("+x").arg(&script))?;
    let shell = root.join("bin/sh");
    super::create_parent(&shell)?;
    fs::copy(find("busybox").ok_or("busybox is missing")?, &shell).map_err(at(&shell))?;
    let mut unshare = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        unshare.arg("--map-root-user");
    }
    let printed = output(unshare.args(["--mount", "sh", "-ec", IN_EMPTY_ROOT]).arg(root))?;
    expect(&printed, &["ran under job", "the shell ran the script"])?;
    println!("the package installs, `man dlock-run` works, and the binary runs a job in an empty root folder");
    Ok(())
}

fn expect(text: &str, parts: &[&str]) -> TaskResult {
    match parts.iter().find(|part| !text.contains(**part)) {
        Some(part) => Err(format!("expected {part:?} in this output:\n{text}")),
        None => Ok(()),
    }
}

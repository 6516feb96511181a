//! Rejects file systems on which a lock file does not work. This module exists only on Linux and Android.

use dlock_core::{Error, ErrorKind, Result};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use std::path::Path;

/// File systems on which SQLite's file locks may not work. The numbers are from `statfs(2)` and the kernel's `magic.h`.
const REFUSED: &[(u32, &str)] = &[
    (0x6969, "NFS"),
    (0xff53_4d42, "CIFS"),
    (0xfe53_4d42, "SMB2"),
    (0x517b, "SMB"),
    (0x0102_1997, "9P"),
    (0x6573_5546, "FUSE"),
    (0x00c3_6400, "Ceph"),
    (0x5346_414f, "AFS"),
    (0x6b41_4653, "AFS"),
    (0x7375_7245, "Coda"),
    (0x0bd0_0bd0, "Lustre"),
    (0x4750_4653, "GPFS"),
    (0x0116_1970, "GFS2"),
    (0x7461_636f, "OCFS2"),
    (0x2003_0528, "OrangeFS"),
    (0x1983_0326, "BeeGFS"),
    (0xaad7_aaea, "PanFS"),
    (0xa501_fcf5, "VxFS"),
    (0xbeef_dead, "StorNext"),
    (0x6163_6673, "ACFS"),
    (0x7c7c_6673, "a Parallels shared folder"),
    (0x786f_4256, "a VirtualBox shared folder"),
    (0xbacb_acbc, "a VMware shared folder"),
];

fn refused(kind: u32) -> Option<&'static str> {
    REFUSED.iter().find(|(known, _)| *known == kind).map(|(_, name)| *name)
}

/// Rejects a folder on a network file system.
pub(crate) fn check(folder: &Path) -> Result<()> {
    if let Ok(found) = rustix::fs::statfs(folder) {
        // `f_type` has 32 bits on all systems, and some values have the sign bit set.
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::unnecessary_cast)]
        let kind = found.f_type as u32;
        if let Some(name) = refused(kind) {
            return Err(Error::new(
                ErrorKind::InvalidConfig,
                format!(
                    "{} is on {name}, which can't keep a lock file; use a folder on a local disk, or a server such as \
                     Redis",
                    folder.display()
                ),
            ));
        }
    }
    Ok(())
}

/// Rejects a file that is mounted without its folder, because SQLite also needs the files next to the lock file.
pub(crate) fn check_file(path: &Path) -> Result<()> {
    let found = statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    if found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)) {
        let message = format!("{} is mounted without its folder; mount the whole folder", path.display());
        return Err(Error::new(ErrorKind::InvalidConfig, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_network_file_systems_are_refused() {
        assert_eq!(refused(0x6969), Some("NFS"));
        // The magic numbers of ext4, tmpfs, xfs, btrfs, overlayfs and zfs.
        for local in [0xef53, 0x0102_1994, 0x5846_5342, 0x9123_683e, 0x794c_7630, 0x2fc1_2fc1] {
            assert_eq!(refused(local), None);
        }
        check(&std::env::temp_dir()).unwrap();
    }
}

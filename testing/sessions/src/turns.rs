//! A counter in a file, which dlock and another program increment under the lock `a/b`.

use dlock_core::Locks;
use std::path::Path;
use std::time::Duration;

/// Increments the counter in a file. Panics if another process is changing the counter at the same time.
fn add_one(file: &Path) {
    let inside = file.with_extension("inside");
    std::fs::OpenOptions::new().write(true).create_new(true).open(&inside).expect("no other process has the lock");
    let sum: u64 = std::fs::read_to_string(file).unwrap().trim().parse().unwrap();
    std::thread::sleep(Duration::from_millis(1));
    std::fs::write(file, format!("{}\n", sum + 1)).unwrap();
    std::fs::remove_file(inside).unwrap();
}

/// Takes the lock `turns` times, and increments the counter in the file each time. Another process does the same.
pub async fn take_turns(locks: &Locks, file: &Path, turns: usize, other: tokio::task::JoinHandle<()>) {
    for _ in 0..turns {
        let guard = locks.lock("a/b").acquire().await.unwrap();
        let file = file.to_owned();
        tokio::task::spawn_blocking(move || add_one(&file)).await.unwrap();
        guard.release().await.unwrap();
    }
    other.await.unwrap();
    assert_eq!(std::fs::read_to_string(file).unwrap().trim(), (2 * turns).to_string());
}

/// A shell command that increments the counter, and fails if another process is changing it.
pub fn shell_turn(file: &Path) -> String {
    let inside = file.with_extension("inside");
    let (path, inside) = (file.display(), inside.display());
    format!(
        "set -C; : > '{inside}' && n=$(cat '{path}') && sleep 0.001 && echo $((n + 1)) >| '{path}' && rm '{inside}'"
    )
}

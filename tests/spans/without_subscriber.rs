//! A service that has only `log`.

use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

/// Set in a process of its own, because any subscriber ends the forwarding to `log`.
const IS_ALONE: &str = "DLOCK_TEST_WITHOUT_SUBSCRIBER";

struct Lines(Mutex<Vec<String>>);

static LINES: Lines = Lines(Mutex::new(Vec::new()));

impl log::Log for Lines {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        self.0.lock().unwrap().push(format!("{} {}", record.level(), record.args()));
    }

    fn flush(&self) {}
}

#[test]
fn log_gets_warnings_and_nothing_from_an_ordinary_lock() {
    if std::env::var_os(IS_ALONE).is_none() {
        let mut alone = Command::new(std::env::current_exe().unwrap());
        let output = alone.env(IS_ALONE, "1").arg("without_subscriber::").output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
        return;
    }
    log::set_logger(&LINES).unwrap();
    log::set_max_level(log::LevelFilter::Info);
    let locks = dlocks::blocking::connect("memory:").unwrap();

    locks.lock("orders/42").run(|_| ()).unwrap();
    locks.lock("orders/42").try_run(|_| ()).unwrap().unwrap();
    assert_eq!(*LINES.0.lock().unwrap(), [""; 0]);

    let _guard = locks.lock("orders/42").max_hold(Duration::from_millis(10)).acquire().unwrap();
    let is_warning = |line: &String| line.starts_with("WARN the lock was lost") && line.contains("orders/42");
    dlock_fixtures::wait_until("the warning", super::PATIENCE, || LINES.0.lock().unwrap().iter().any(is_warning));
}

//! Runs two copies of the service on Redis and PostgreSQL.
#![cfg(unix)]
#![allow(clippy::unwrap_used)]

use dlock_fixtures::{PostgresServer, RedisServer, free_port, http, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const SOON: Duration = Duration::from_secs(60);

struct Service {
    child: Child,
    port: u16,
}

impl Service {
    fn start(redis: &RedisServer, postgres: &PostgresServer) -> Self {
        let port = free_port();
        let mut command = Command::new(env!("CARGO_BIN_EXE_dlock-web-service"));
        command
            .env("DLOCK_URL", redis.url())
            .env("DATABASE_URL", postgres.url())
            .env("LISTEN", format!("127.0.0.1:{port}"));
        let service = Self { child: command.stderr(Stdio::piped()).spawn().unwrap(), port };
        wait_until("the service answers", SOON, || http(port, "GET /metrics").is_some());
        service
    }

    fn has_metric(&self, line: &str) -> bool {
        http(self.port, "GET /metrics").unwrap().1.lines().any(|found| found == line)
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Repeats the request for as long as the account is busy.
fn deposit(port: u16, account: u32) -> (u16, String) {
    let mut replies = std::iter::repeat_with(|| http(port, &format!("POST /accounts/{account}/deposits/5")).unwrap());
    replies.find(|(status, _)| *status != 409).unwrap()
}

#[test]
fn deposits_add_up_a_stuck_request_is_reported_and_a_shutdown_waits_for_it() {
    let redis = RedisServer::start();
    let postgres = PostgresServer::start();
    postgres.sql(
        "CREATE TABLE dlock_fences (resource text PRIMARY KEY, token bigint NOT NULL, changed timestamptz NOT NULL)",
    );
    postgres.sql("INSERT INTO dlock_fences VALUES ('unused', 1, '2020-01-01')");
    let mut services = [(); 2].map(|()| Service::start(&redis, &postgres));
    let ports = [services[0].port, services[1].port];
    let leads = |port| http(port, "GET /leader").unwrap().1 == "true\n";
    wait_until("the job has cleaned up", SOON, || postgres.sql("SELECT count(*) FROM dlock_fences") == "0");
    for metric in [
        r#"dlock_job_outcomes_total{backend="redis",outcome="succeeded"} 1"#,
        r#"dlock_job_outcomes_total{backend="redis",outcome="already_done"} 1"#,
        r#"dlock_terms_total{backend="redis"} 1"#,
        r#"dlock_leading{backend="redis"} 1"#,
    ] {
        wait_until(metric, SOON, || services.iter().any(|service| service.has_metric(metric)));
    }
    assert_ne!(leads(ports[0]), leads(ports[1]));
    std::thread::scope(|scope| {
        for port in [0, 1, 0, 1].map(|index| services[index].port) {
            scope.spawn(move || (0..10).for_each(|_| assert_eq!(deposit(port, 7).0, 200)));
        }
    });
    assert_eq!(postgres.sql("SELECT balance FROM accounts").trim(), "200");
    let service = &mut services[0];
    assert_eq!(http(service.port, "POST /accounts/7/deposits/-5").unwrap().0, 400);

    postgres.sql("INSERT INTO dlock_fences VALUES ('accounts/9', 9000000000000000000, now())");
    assert_eq!(http(service.port, "POST /accounts/9/deposits/5").unwrap().0, 409, "a stale token was accepted");

    // Each write now waits until the table `go` has a row.
    postgres.sql(
        "CREATE TABLE go (); CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN WHILE NOT EXISTS \
         (SELECT FROM go) LOOP PERFORM pg_sleep(0.05); END LOOP; RETURN NEW; END $$; CREATE TRIGGER stall BEFORE \
         INSERT ON accounts FOR EACH ROW EXECUTE FUNCTION stall()",
    );
    let port = service.port;
    let stuck = std::thread::spawn(move || deposit(port, 8));
    let counter = r#"dlock_stuck_total{backend="redis",group="accounts"}"#;
    let has_counted = |line: &str| line.starts_with(counter) && !line.ends_with(" 0");
    let is_reported = || http(port, "GET /metrics").unwrap().1.lines().any(has_counted);
    wait_until("the request holds its lock", SOON, || redis.command(&["EXISTS", "accounts/8"]).contains('1'));
    wait_until("the stuck request is counted", SOON, is_reported);
    assert!(service.has_metric(r#"dlock_held{backend="redis",group="accounts"} 1"#));

    kill_process(Pid::from_child(&service.child), Signal::TERM).unwrap();
    wait_until("the service accepts no requests", SOON, || http(port, "GET /metrics").is_none());
    postgres.sql("INSERT INTO go DEFAULT VALUES");
    assert_eq!(stuck.join().unwrap(), (200, "5\n".to_owned()));
    let log = std::io::read_to_string(service.child.stderr.take().unwrap()).unwrap();
    assert!(service.child.wait().unwrap().success(), "{log}");
    assert!(log.contains("deposit{") && log.contains("much longer than usual") && log.contains("stopped"), "{log}");
    assert!(redis.command(&["EXISTS", "accounts/8"]).contains('0'), "the lock was left behind");
    wait_until("the other copy leads", SOON, || leads(ports[1]));
}

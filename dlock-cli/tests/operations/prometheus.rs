//! A real Prometheus scrapes the exporter, and evaluates the alert rules and the queries of the dashboard.

use crate::common::TestStore;
use crate::exporter::Exporter;
use dlock_fixtures::{Server, free_port, http, needed, wait_until};
use serde_json::Value;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/monitoring");
const PATIENCE: Duration = Duration::from_secs(120);

fn promtool(arguments: &[&str], input: &str) {
    let mut promtool = Command::new(needed("promtool"));
    let mut promtool = promtool.args(arguments).current_dir(FOLDER).stdin(Stdio::piped()).spawn().unwrap();
    promtool.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    assert!(promtool.wait().unwrap().success(), "promtool {arguments:?}");
}

/// Returns the series that a query finds.
fn query(port: u16, expression: &str) -> Vec<Value> {
    let escaped: String = expression.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let (status, body) = http(port, &format!("GET /api/v1/query?query={escaped}")).unwrap();
    assert_eq!(status, 200, "{expression}: {body}");
    serde_json::from_str::<Value>(&body).unwrap()["data"]["result"].as_array().unwrap().clone()
}

#[test]
#[ignore = "full: needs Prometheus"]
fn alerts_fire_and_every_query_of_the_dashboard_has_data() {
    promtool(&["check", "rules", "alerts.yml"], "");
    promtool(&["test", "rules", "alerts-test.yml"], "");
    let mut store = TestStore::redis();
    let exporter = Exporter::start(&store.url, &["--interval", "0", "--name-after", "1s"]);
    let key = r#"invoices/7/"ü"\"#;
    let locks = dlocks::blocking::connect(&store.url).unwrap();
    let _stuck = locks.lock(key).label("worker\n7").acquire().unwrap();
    let mut waiter = store.dlock(&["run", key, "--", "true"]).stderr(Stdio::null()).spawn().unwrap();
    crate::succeeds(&["--url", &store.url, "run", "--once-per", "2s", "report", "--", "true"]);
    crate::fails(1, &["--url", &store.url, "run", "--history", "failing", "--", "false"]);
    crate::succeeds(&["--url", &store.url, "pause", "failing"]);
    let long_ago = crate::schedules::at("2020-01-01 00:00:00");
    crate::shell::expect(&store, &format!("{long_ago} dlock run --once-per '0 0 1 1 *' yearly -- true"), 0, "");

    // The rules are those of the repository, with seconds in place of minutes.
    let rules = std::fs::read_to_string(format!("{FOLDER}/alerts.yml"))
        .unwrap()
        .replace(" * 60", " * 0.1")
        .replace("m\n", "s\n");
    std::fs::write(store.path("alerts.yml"), rules).unwrap();
    let settings = format!(
        "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}
rule_files: [alerts.yml]
scrape_configs: [{{ job_name: dlock, static_configs: [{{ targets: ['127.0.0.1:{}'] }}] }}]
",
        exporter.port
    );
    std::fs::write(store.path("prometheus.yml"), settings).unwrap();
    let port = free_port();
    let command = vec![
        needed("prometheus"),
        format!("--config.file={}", store.path("prometheus.yml").display()),
        format!("--storage.tsdb.path={}", store.path("data").display()),
        format!("--web.listen-address=127.0.0.1:{port}"),
    ];
    let is_ready = || http(port, "GET /-/ready").is_some_and(|(status, _)| status == 200);
    let _prometheus = Server::start(command, "cargo xtask test --full", is_ready);
    let fires = |alert: &str| {
        wait_until(alert, PATIENCE, || {
            !query(port, &format!(r#"ALERTS{{alertname="{alert}",alertstate="firing"}}"#)).is_empty()
        });
    };
    fires("DlockHeldTooLong");
    fires("DlockAwaitedTooLong");
    fires("DlockJobOverdue");
    fires("DlockJobMissed");
    promtool(&["check", "metrics"], &exporter.page());
    let named = &query(port, "dlock_store_hold_seconds")[0]["metric"];
    assert_eq!((&named["key"], &named["holder"]), (&Value::from(key), &Value::from("worker\n7")));

    let dashboard: Value =
        serde_json::from_str(&std::fs::read_to_string(format!("{FOLDER}/dashboard.json")).unwrap()).unwrap();
    let targets = dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let expressions: Vec<_> =
        targets.map(|target| target["expr"].as_str().unwrap().replace("$instance", ".*")).collect();
    assert!(expressions.len() >= 10);
    for expression in expressions {
        wait_until(&expression, PATIENCE, || !query(port, &expression).is_empty());
    }

    let status = &dashboard["panels"][0]["targets"][0];
    assert_eq!(status["instant"], true);
    let status = || query(port, &status["expr"].as_str().unwrap().replace("$instance", ".*"))[0]["value"][1].clone();
    store.kill_server();
    fires("DlockStoreDown");
    let of_locks = concat!(
        r#"ALERTS{alertname=~"DlockHeldTooLong|DlockAwaitedTooLong|DlockJobOverdue","#,
        r#"alertstate="firing",key!="yearly"}"#,
    );
    assert_eq!(query(port, of_locks).len(), 3, "the outage has resolved an alert");
    store.server.as_mut().unwrap().restart_process();
    wait_until("the dashboard is green", PATIENCE, || status() == "1");
    drop(exporter);
    fires("DlockExporterDown");
    assert_eq!(status(), "0");
    let _ = waiter.kill();
    waiter.wait().unwrap();
}

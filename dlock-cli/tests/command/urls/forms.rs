//! Runs the rows of `forms.tsv`.
//!
//! If `DLOCK_TEST_RELEASED` names the `dlock` of a release, each row also checks that the two versions never both get a
//! lock under the same setting.

use super::{DLOCK, SECRET, TRY, User, ran};
use dlock_fixtures::{Certificate, RedisOptions, RedisServer};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

/// Checks the rows of one section while a client with the URL `clean` holds the lock. `values` fills the placeholders.
fn check(user: &User, section: &str, clean: &str, port: u16, values: &[(&str, String)]) {
    let fill = |text: &str| {
        let mut text = text.replace("{host}", "127.0.0.1:{port}").replace("{port}", &port.to_string());
        text = text.replace("{secret}", SECRET).replace("{home}", user.home.path().to_str().unwrap());
        text = text.replace("{lf}", "\n").replace("{cr}", "\r").replace("{space}", " ").replace("{nothing}", "");
        values.iter().fold(text, |text, (name, value)| text.replace(&format!("{{{name}}}"), value))
    };
    let clean = fill(clean);
    super::expect(user.dlock(&clean, &["init"]), 0, &[]);
    let mut holder = user.program(DLOCK);
    holder.args(["run", "--url", &clean, "k", "--", "sh", "-c", "echo holds; read line"]);
    let mut holder = holder.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    assert_eq!(BufReader::new(holder.stdout.take().unwrap()).lines().next().unwrap().unwrap(), "holds");

    let (_, rows) = include_str!("forms.tsv").split_once(&format!("\n[{section}]\n")).unwrap();
    let rows: Vec<_> = rows.lines().take_while(|row| !row.is_empty()).filter(|row| !row.starts_with('#')).collect();
    let mut wrong = Vec::new();
    for row in &rows {
        let columns: Vec<_> = row.split('\t').map(fill).collect();
        let command = |program: &str| {
            let mut command = user.program(program);
            match columns.get(2).map(|setting| setting.split_once('=')) {
                None => command.env("DLOCK_URL", &columns[0]),
                Some(None) => command.arg("--url-file").arg(user.save("url", &columns[0])),
                Some(Some((name, value))) => command.env("DLOCK_URL", &columns[0]).env(name, value),
            };
            command
        };
        let (code, text) = ran(command(DLOCK).args(TRY));
        let (expected, words) = match columns[1].split_once(": ") {
            None => (75, ""),
            Some(("warns", words)) => (0, words),
            Some((_, words)) => (78, words),
        };
        if code != expected || !text.contains(words) {
            wrong.push(format!("{row}\n    {code} {text}"));
        }
        if let Ok(released) = std::env::var("DLOCK_TEST_RELEASED") {
            let inner = command(DLOCK);
            let mut both = command(&released);
            both.args(["run", "--try", "both", "--", DLOCK]).args(inner.get_args());
            if both.args(["run", "--try", "both", "--", "true"]).output().unwrap().status.success()
                && columns[0] != "memory:"
            {
                wrong.push(format!("{row}\n    the release and this version both got the lock\n"));
            }
        }
    }
    drop(holder.stdin.take());
    holder.wait().unwrap();
    assert!(
        !rows.is_empty() && wrong.is_empty(),
        "{} of {} rows are wrong:\n{}",
        wrong.len(),
        rows.len(),
        wrong.concat()
    );
}

fn files(certificate: &Certificate) -> Vec<(&'static str, String)> {
    vec![("ca", certificate.certificate.display().to_string()), ("key", certificate.key.display().to_string())]
}

#[test]
fn local() {
    let user = User::new();
    std::os::unix::fs::symlink("locks.db", user.path("link.db")).unwrap();
    check(&user, "local", "local:{home}/locks.db", 0, &[]);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn redis() {
    let user = User::new();
    let passwords = ["@Pw", ":Pw", "+Pw=", "%Pw", ",Pw", "[Pw]", "/Pw"].map(|end| format!(" >{SECRET}{end}"));
    let users = vec![format!("app on ~* &* +@all{}", passwords.concat())];
    let options = RedisOptions { password: Some(SECRET.to_owned()), users, ..RedisOptions::default() };
    let server = RedisServer::start_with(&options);
    let certificate = Certificate::make(user.home.path());
    user.save("password", format!("\u{feff}{SECRET}\r\n"));
    check(&user, "redis", &server.url(), server.port(), &files(&certificate));
    let values = files(&certificate);
    let server = RedisServer::start_with(&RedisOptions { certificate: Some(certificate), ..options });
    check(&user, "rediss", &format!("{}?ca={{ca}}", server.url()), server.port(), &values);
    let server = RedisServer::start();
    check(&user, "redis without a password", &server.url(), server.port(), &[]);
}

#[cfg(feature = "sql")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn postgres() {
    let user = User::new();
    let server = dlock_fixtures::PostgresServer::start();
    let mut values = files(&server.turn_tls_on());
    values.push(("sockets", server.folder().display().to_string()));
    values.push(("escaped sockets", server.folder().display().to_string().replace('/', "%2F")));
    for (name, end) in [("app", ""), ("app.ref", ""), ("app@srv", ""), ("at", "@Pw"), ("percent", "%41")] {
        server.sql(&format!("CREATE ROLE \"{name}\" SUPERUSER LOGIN PASSWORD '{SECRET}{end}'"));
    }
    let rules = "host all postgres all trust\nlocal all all trust\nhost all all all scram-sha-256\n";
    std::fs::write(server.folder().join("data/pg_hba.conf"), rules).unwrap();
    server.sql("SELECT pg_reload_conf()");
    let is_guarded = || user.dlock(&server.url().replace("postgres@", "app@"), &["ls"]).1.contains("credentials");
    dlock_fixtures::wait_until("passwords are needed", std::time::Duration::from_secs(30), is_guarded);
    user.save(".pgpass", format!("# comment\r\nlocalhost:*:test:app:{SECRET}\r\n"));
    user.save("password", format!("{SECRET}\n"));
    check(&user, "postgres", "postgres://app:{secret}@{host}/test", server.port(), &values);
}

#[cfg(feature = "sql")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn mysql() {
    let user = User::new();
    let certificate = Certificate::make(user.home.path());
    let server = dlock_fixtures::MariaDbServer::start_with_tls(&certificate);
    server.sql(&format!("CREATE USER app IDENTIFIED BY '{SECRET}'; GRANT ALL ON test.* TO app"));
    let mut values = files(&certificate);
    values.push(("socket", server.folder().join("socket").display().to_string()));
    check(&user, "mysql", "mysql://app:{secret}@{host}/test", server.port(), &values);
}

#[cfg(feature = "etcd")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn etcd() {
    use dlock_fixtures::{EtcdOptions, EtcdServer};
    let user = User::new();
    let secure = EtcdServer::start_with(&EtcdOptions { tls: true, ..EtcdOptions::default() });
    let values = [("ca", secure.authority().display().to_string())];
    check(&user, "etcds", "etcds://{host}?ca={ca}", secure.port(), &values);
    let server = EtcdServer::start();
    check(&user, "etcd", &server.url(), server.port(), &values);
}

#[cfg(feature = "zk")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn zookeeper() {
    let server = dlock_fixtures::ZooKeeperServer::start();
    check(&User::new(), "zk", "zk://{host}", server.port(), &[]);
}

#[cfg(feature = "consul")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn consul() {
    use dlock_fixtures::{ConsulOptions, ConsulServer};
    let user = User::new();
    let server = ConsulServer::start_with(ConsulOptions {
        tls: true,
        token: Some(SECRET.to_owned()),
        ..ConsulOptions::default()
    });
    let secure = server.url().parse::<dlocks::StoreUrl>().unwrap().hosts()[0].to_string();
    user.save("token", format!("\u{feff}{SECRET}\r\n"));
    let values = [("ca", server.authority().display().to_string()), ("tls host", secure)];
    check(&user, "consul", "consul://:{secret}@{host}", server.port(), &values);
}

#[cfg(feature = "nats")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn nats() {
    use dlock_fixtures::{NatsOptions, NatsServer};
    let user = User::new();
    let configuration = format!("authorization {{ token: {SECRET} }}");
    let server = NatsServer::start_with(&NatsOptions { configuration, ..NatsOptions::default() });
    user.save("token", format!("\u{feff}{SECRET}\r\n"));
    let values = files(&Certificate::make(user.home.path()));
    check(&user, "nats", "nats://{host}?token={secret}", server.port(), &values);
}

//! An SQL URL that names its own authority admits no stranger's certificate.

use crate::dlock;
use dlock_fixtures::{Certificate, MariaDbServer, PostgresServer};
use std::path::Path;

/// The server's certificate is for 127.0.0.1, so as `localhost`, the server is a stranger. Each of `queries` ends where
/// the file of the authority follows.
fn only_verify_ca_accepts_another_name(url: &str, server: &Certificate, queries: &[&str]) {
    let folder = tempfile::tempdir().unwrap();
    let own = Certificate::make(folder.path()).certificate;
    let stranger = url.replace("127.0.0.1", "localhost");
    let run = |url: &str, query: &str, authority: &Path, system: &Path| {
        let url = format!("{url}?create=true&{query}{}", authority.display());
        let mut command = dlock(&["--url", &url, "run", "k", "--", "true"]);
        command.env("SSL_CERT_FILE", system).env_remove("SSL_CERT_DIR").env("HOME", folder.path());
        command.env("PGSSLMODE", "verify-ca").output().unwrap()
    };
    for query in queries {
        let refused = run(&stranger, query, &own, &server.certificate);
        let message = crate::common::stderr(&refused);
        assert!(refused.status.code() == Some(78) && message.contains("tls=verify-ca"), "{query}: {refused:?}");
        let by_name = run(url, query, &server.certificate, &own);
        assert!(by_name.status.success(), "{query}: {by_name:?}");
        let tunnel = run(&stranger, &format!("tls=verify-ca&{query}"), &server.certificate, &own);
        assert!(tunnel.status.success(), "{query}: {tunnel:?}");
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn postgres_with_an_own_authority_checks_the_name() {
    let server = PostgresServer::start();
    let queries = ["sslmode=require&sslrootcert=", "ssl=true&ca=", "sslrootcert="];
    only_verify_ca_accepts_another_name(&server.url(), &server.turn_tls_on(), &queries);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn mysql_with_an_own_authority_checks_the_name() {
    let folder = tempfile::tempdir().unwrap();
    let certificate = Certificate::make(folder.path());
    let server = MariaDbServer::start_with_tls(&certificate);
    let queries = ["ssl-mode=REQUIRED&ssl-ca=", "ssl-ca=", "ssl_verify_cert=true&ssl_ca="];
    only_verify_ca_accepts_another_name(&server.url(), &certificate, &queries);
}

//! A slow or rotated credential does not cost a holder its lock.

use crate::client::Client;
use crate::issuer::{Behaviour, Issuer, Login};
use crate::logins::AZ_ANSWER;
use crate::side_by_side;
use crate::store::{ALL, Cloud, Store};
use dlock_fixtures::wait_until;
use std::time::Duration;

const LONG: Duration = Duration::from_secs(120);

/// The short run tries one identity service for each store. Google's library waits 10 s between two refreshes.
#[test]
fn holder_with_a_ttl_of_6_s_survives_three_refreshes_of_5_s() {
    let is_tried = |login: &Login| match login {
        Login::Container | Login::Metadata | Login::AppService => true,
        Login::Federation | Login::Workload | Login::ClientSecret | Login::VirtualMachine => dlock_fixtures::is_full(),
        _ => false,
    };
    let cases = ALL
        .into_iter()
        .flat_map(|cloud| Login::all_of(cloud).iter().copied().filter(is_tried).map(move |login| (cloud, login)));
    side_by_side(cases, |(cloud, login)| {
        let store = Store::start(cloud);
        let lifetime = Duration::from_secs(if login == Login::Federation { 24 } else { 16 });
        let delay = Duration::from_secs(5);
        let issuer = Issuer::start(&store, Behaviour { lifetime, delay, ..Behaviour::default() });
        let mut client = login.client(&format!("{}&ttl=6s", store.url()), &issuer.url());
        let holder = client.hold().unwrap();
        wait_until("three refreshes", LONG, || issuer.issued() > 3);
        assert_eq!(holder.release(), Ok(()), "{cloud:?} {login:?}");
    });
}

#[test]
fn slow_az_blocks_neither_renewals_nor_the_time_limit() {
    side_by_side([Cloud::Blob, Cloud::Cosmos], |cloud| {
        let store = Store::start(cloud);
        store.require(|header| header.contains("FromTheCli"));
        let mut client = Client::new(&format!("{}&ttl=6s", store.url()));
        client.env("AZURE_USE_AZURE_CLI", "true").script("sh", r#"exec /bin/sh "$@""#);
        // The first token is about to expire. Each later call waits until the test has removed its folder.
        let calls = client.file("calls", "");
        let expiry = std::time::SystemTime::now() + Duration::from_secs(30);
        let seconds = expiry.duration_since(std::time::UNIX_EPOCH).unwrap().as_secs().to_string();
        let text = humantime::format_rfc3339_seconds(expiry).to_string().replace('T', " ").replace('Z', ".000000");
        let answer = AZ_ANSWER.replace("4070908800", &seconds).replace("2099-01-01 00:00:00.000000", &text);
        let wait = format!("echo >> {calls}; while [ -e {calls} ]; do /bin/sleep 1; done");
        client
            .env("TZ", "UTC")
            .script("az", &format!("if [ -s {calls} ]; then {wait}; fi; echo > {calls} 2>&-; {answer}"));
        let holder = client.hold().unwrap();
        wait_until("the second call of az", LONG, || std::fs::read(&calls).unwrap().len() > 1);
        store.front.take_requests();
        let mut renewals = 0;
        wait_until("three renewals", LONG, || {
            renewals += store.front.take_requests().len();
            renewals >= 3
        });
        assert_eq!(holder.release(), Ok(()), "{cloud:?}");
        let error = client.lock_and_release().unwrap_err();
        assert!(error.starts_with("Unavailable") && error.contains("no answer in time"), "{error}");
    });
}

#[test]
fn rotated_credentials_file_is_read_again() {
    side_by_side([Cloud::Dynamo, Cloud::S3], |cloud| {
        let store = Store::start(cloud);
        let mut client = Client::new(&store.url());
        let rotate = |client: &Client, key: &'static str| {
            client
                .file(".aws/credentials", format!("[default]\naws_access_key_id = {key}\naws_secret_access_key = s\n"));
            store.require(move |header| header.contains(key));
        };
        rotate(&client, "FirstKey");
        let holder = client.hold().unwrap();
        rotate(&client, "SecondKey");
        assert_eq!(holder.release(), Ok(()), "{cloud:?}");
    });
}

#[test]
fn revoked_token_is_replaced_with_a_rotated_assertion() {
    let cases =
        [(Cloud::Gcs, Login::Federation), (Cloud::Cosmos, Login::Workload), (Cloud::Dynamo, Login::WebIdentity)];
    side_by_side(cases, |(cloud, login)| {
        let store = Store::start(cloud);
        let issuer = Issuer::start(&store, Behaviour::default());
        let mut client = login.client(&store.url(), &issuer.url());
        let holder = client.hold().unwrap();
        client.file("assertion", "rotated-assertion");
        store.require(|header| header.contains("TOKEN1X"));
        assert_eq!(holder.release(), Ok(()), "{cloud:?}");
        assert!(issuer.server.take_requests().pop().unwrap().text().contains("rotated-assertion"), "{cloud:?}");
    });
}

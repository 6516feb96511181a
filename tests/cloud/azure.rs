//! Replies of Azure's services that the emulators never send.

use crate::issuer::Login;
use crate::side_by_side;
use crate::store::{Cloud, RUNTIME, Store, with_headers, xml_error};
use dlock_fixtures::{HttpAction, HttpRequest, free_port};
use dlocks::{ErrorKind, Locks, Result};
use futures_util::TryStreamExt;
use std::net::TcpListener;
use std::time::{Duration, Instant};

fn connect(url: &str) -> Result<Locks> {
    RUNTIME.block_on(dlocks::connect(url))
}

fn not_found(substatus: u16) -> HttpAction {
    let reply = HttpAction::dated_reply(404, "application/json", r#"{"code":"NotFound"}"#.to_owned());
    with_headers(reply, &format!("x-ms-activity-id: 1\r\nx-ms-substatus: {substatus}\r\n"))
}

/// As long as the `op_timeout` of [`url_of_new_container`], so that no single request can wait for it. On a busy
/// machine, an emulator that has just started can take several seconds for one request.
const CREATION: Duration = Duration::from_secs(8);

fn url_of_new_container(store: &Store) -> String {
    format!("{}&op_timeout={}s", store.url_with_key().replace("/locks?", "/new?"), CREATION.as_secs())
}

/// Rejects the requests for `path` during the container's creation. Unless `has_begun`, a client must ask for it first.
fn delay_creation(store: &Store, path: &'static str, substatus: u16, has_begun: bool) {
    let mut ready = has_begun.then(|| Instant::now() + CREATION);
    store.front.act(move |request: &HttpRequest| {
        if request.first_line().starts_with("POST /dbs/test/colls ") {
            ready.get_or_insert(Instant::now() + CREATION);
        }
        let is_early = ready.is_some_and(|ready| Instant::now() < ready);
        if is_early && request.first_line().contains(path) { not_found(substatus) } else { HttpAction::Pass }
    });
}

#[test]
fn init_and_create_wait_for_a_new_container() {
    let check = |path, substatus, is_init| {
        let store = Store::start(Cloud::Cosmos);
        let url = url_of_new_container(&store);
        delay_creation(&store, path, substatus, false);
        let locks = if is_init {
            let message = RUNTIME.block_on(dlocks::registry().init(&url.parse().unwrap())).unwrap().unwrap();
            assert!(message.starts_with("created"), "{message}");
            connect(&url)
        } else {
            connect(&format!("{url}&create=true"))
        };
        RUNTIME.block_on(async { locks.unwrap().lock("job").acquire().await.unwrap().release().await.unwrap() });
    };
    // Six emulators that create their containers at the same time would starve each other.
    for (path, substatus) in [("/colls/new", 1013), ("/colls/new/docs", 1013), ("/colls/new/docs", 1003)] {
        side_by_side([true, false], |is_init| check(path, substatus, is_init));
    }
}

#[test]
fn container_in_creation_is_neither_missing_nor_empty() {
    let store = Store::start(Cloud::Cosmos);
    let url = url_of_new_container(&store);
    assert_eq!(connect(&url).unwrap_err().kind(), ErrorKind::InvalidConfig);
    let locks = connect(&format!("{url}&create=true")).unwrap();
    store.front.act(|request| if request.first_line().contains("/new") { not_found(1013) } else { HttpAction::Pass });
    for error in [connect(&url).unwrap_err(), RUNTIME.block_on(locks.inspect("job")).unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
        assert!(!error.chain().contains("dlock init"), "{}", error.chain());
    }
    // Another replica has asked for the container.
    delay_creation(&store, "/colls/new", 1013, true);
    connect(&format!("{url}&create=true")).unwrap();
}

#[test]
fn account_with_partition_merge_accepts_all_requests() {
    let store = Store::start(Cloud::Cosmos);
    store.front.act(|request| match request.header("x-ms-cosmos-sdk-supportedcapabilities") {
        Some("1") => HttpAction::Pass,
        _ => Cloud::Cosmos.error(403),
    });
    let locks = connect(&format!("{}&create=true", store.url_with_key().replace("/locks?", "/new?"))).unwrap();
    RUNTIME.block_on(async {
        let guard = locks.lock("job").acquire().await.unwrap();
        assert_eq!(locks.list("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
        guard.release().await.unwrap();
    });
}

#[test]
fn refusal_of_blob_storage_names_its_cause() {
    let store = Store::start(Cloud::Blob);
    let locks = connect(&store.url_with_key()).unwrap();
    let signature = "The MAC signature found in the HTTP request 'hunter2' is not the same as any computed signature.";
    let date = "Request date header too old: 'Thu, 01 Jan 2026 00:00:00 GMT'";
    for (code, detail, cause, other_cause) in [
        ("AuthorizationFailure", "", "firewall", "role"),
        ("AuthorizationSourceIPMismatch", "", "this machine's address", "role"),
        ("KeyBasedAuthenticationNotPermitted", "", "no account keys", "role"),
        ("AuthorizationPermissionMismatch", "", "Storage Blob Data Contributor", "firewall"),
        ("AuthenticationFailed", date, "clock", "credentials"),
        ("AuthenticationFailed", signature, "rejected the credentials", "hunter2"),
    ] {
        store.front.act(move |_| match detail {
            "" => xml_error(403, code),
            _ => {
                let detail = format!("<AuthenticationErrorDetail>{detail}</AuthenticationErrorDetail>");
                HttpAction::dated_reply(403, "application/xml", format!("<Error><Code>{code}</Code>{detail}</Error>"))
            }
        });
        let of_lock = RUNTIME.block_on(async { locks.lock("job").try_acquire().await }).unwrap_err();
        for error in [connect(&format!("{}&create=true", store.url_with_key())).unwrap_err(), of_lock] {
            assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
            assert!(error.to_string().contains(cause) && !error.chain().contains(other_cause), "{}", error.chain());
        }
    }
}

#[test]
fn outage_of_entra_id_is_not_blamed_on_the_store() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let addresses = [silent.local_addr().unwrap().to_string(), format!("127.0.0.1:{}", free_port())];
    side_by_side([Cloud::Cosmos, Cloud::Blob], |cloud| {
        let store = Store::start(cloud);
        let url = format!("{}&op_timeout=1s", store.url());
        let cases = addresses.iter().flat_map(|address| [(Login::ClientSecret, address), (Login::Workload, address)]);
        side_by_side(cases, |(login, address)| {
            let error = login.client(&url, &format!("http://{address}")).lock_and_release().unwrap_err();
            let names_cause = error.contains(&format!("Microsoft Entra ID ({address})"));
            assert!(error.starts_with("Unavailable") && names_cause, "{cloud:?} {login:?}: {error}");
            assert!(!error.contains("(store: ") && !error.contains("az login"), "{cloud:?} {login:?}: {error}");
        });
    });
}

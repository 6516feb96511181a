//! Tests URLs and files as people write and save them, and that no message shows a secret.
#![allow(clippy::unwrap_used)]

use dlock_core::backend::input::{MAX_FILE_SIZE, read_file, read_secret};
use dlock_core::backend::{Driver, Parameter, PathKind, Property, StoreTable};
use dlock_core::{Config, Error, Registry, StoreUrl};
use dlock_test_kit::{events, seeds};
use futures_util::FutureExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use std::sync::LazyLock;

/// A driver that reads every kind of setting, and then fails with an error that repeats the hosts and the path, as
/// servers do.
fn driver() -> Driver {
    let schemes = &["redis", "rediss", "postgres", "postgresql", "mysql", "nats", "etcd", "zk"];
    let connect = |url: StoreUrl| {
        async move {
            url.secret()?;
            url.flag("create")?;
            for name in ["ca", "key", "nkey"] {
                url.file(name)?;
            }
            Err(Error::invalid_config(format!("{:?} has no {}", url.hosts(), url.path())))
        }
        .boxed()
    };
    Driver::new("test", schemes, &["ca", "cert", "key", "nkey", "token", "create", "db"], connect)
        .with_login()
        .with_tls("redis", "rediss", 6379)
        .with_aliases(&[("database", "db")])
        .with_ignored(&["client_name"])
        .with_refused(&[("service", "write the host into the URL")])
        .with_registry_only(&["db"])
}

static CACHE: StoreTable = StoreTable::new("cache", &["redis", "rediss", "redis+sentinel"], PathKind::Number)
    .scheme_aliases(&[("valkey", "redis"), ("valkeys", "rediss")])
    .ports(&[("redis", 6379), ("rediss", 6380)])
    .parameters(&[
        Parameter::CA,
        Parameter::setting("db", "").selects_locks(),
        Parameter::setting("primary", "").selects_locks(),
        Parameter::secret("pin", ""),
    ]);
static DATABASE: StoreTable = StoreTable::new("database", &["postgres", "postgresql", "mysql"], PathKind::Existing)
    .ports(&[("postgres", 5432)])
    .properties(&[Property::DriverInScheme, Property::UserIsNoSecret])
    .parameters(&[Parameter::text("options", ""), Parameter::setting("host", ""), Parameter::setting("port", "")])
    .advice(|text| {
        text.contains("@tcp(").then_some("write mysql://").or(text.contains('=').then_some("write postgres://"))
    });
static TREE: StoreTable = StoreTable::new("tree", &["etcd", "zk"], PathKind::Folder)
    .ports(&[("zk", 2181)])
    .properties(&[Property::HostList, Property::KeepsDoubledSlash])
    .advice(|text| text.starts_with("http://").then_some("write etcd://h1:2379,h2:2379"));
static FILE: StoreTable =
    StoreTable::new("file", &["local"], PathKind::File).advice(|text| text.starts_with('/').then_some("write local:"));

/// A driver that reads its files, and then fails with an error that says what it was given.
fn driver_of(table: &'static StoreTable) -> Driver {
    let connect = |url: StoreUrl| {
        async move {
            let length = url.secret()?.map(|secret| secret.read().unwrap().len());
            url.file("ca")?;
            Err(Error::invalid_config(format!("got {url}, read-only: {}, secret: {length:?}", url.is_read_only())))
        }
        .boxed()
    };
    Driver::from_table(table, connect)
        .with_login()
        .with_tls("redis", "rediss", 6379)
        .with_aliases(&[("database", "db"), ("code", "pin")])
        .with_ignored(&["client_name"])
        .with_refused(&[("service", "write the host into the URL")])
}

fn stores() -> Registry {
    [&CACHE, &DATABASE, &TREE, &FILE].into_iter().map(driver_of).fold(Registry::new(), Registry::with)
}

fn url(text: &str) -> StoreUrl {
    text.parse().unwrap_or_else(|error| panic!("{text:?}: {error}"))
}

/// Everything that a program could print about this URL.
async fn messages(registry: &Registry, text: &str) -> String {
    static STORES: LazyLock<Registry> = LazyLock::new(stores);
    let described = STORES.parse(text);
    match text.parse::<StoreUrl>() {
        Err(error) => format!("{error:?} {described:?}"),
        Ok(url) => {
            let config = Config::new(url.clone());
            format!(
                "{:?} | {url} {described:?} {config:?} {:?}",
                registry.connect_with(&config).await.err(),
                url.warnings()
            )
        }
    }
}

async fn refusal(registry: &Registry, text: &str) -> String {
    registry.connect(text).await.unwrap_err().to_string()
}

#[test]
fn what_surrounds_a_url_is_ignored() {
    let clean = "etcd://app:pw@h1:1,h2:2/locks?ttl=5s";
    for form in [
        " {}",
        "{} ",
        "{}\n",
        "{} \r\n",
        "\t{}\t",
        "\u{feff}{}",
        "{}\u{a0}",
        "\"{}\"",
        "'{}'\n",
        "“{}”",
        "DLOCK_URL={}",
        "export DATABASE_URL=\"{}\"",
        "jdbc:{}",
        "{}&ttl=5s",
    ] {
        assert_eq!(url(&form.replace("{}", clean)), url(clean), "{form:?}");
    }
    assert_eq!(url("etcd://app:pw@h1:1,etcd://app:pw@h2:2/locks?ttl=5s"), url(clean));
    assert_eq!(url("etcd://app:pw@h1:1, h2:2/locks?ttl=5s"), url(clean));
    for clean in ["redis://h:1", "redis://h/0", "postgres://h/shop", "nats://h?token=x", "local:/a.db?label=x"] {
        assert_eq!(url(&format!("{clean} ")), url(clean));
    }
}

#[tokio::test]
async fn spellings_that_select_other_locks_are_refused_and_can_be_escaped() {
    let registry = stores();
    for (text, advice, escaped, path) in [
        ("etcd://h/dlock ", "write etcd://h/dlock without", "etcd://h/dlock%20", "/dlock "),
        ("etcd://h/ ", "write etcd://h/ without", "etcd://h/%20", "/ "),
        ("local:/a.db ", "write local:/a.db without", "local:/a.db%20", "/a.db "),
        ("other://h/a\u{a0}", "white space", "other://h/a%C2%A0", "/a\u{a0}"),
        ("redis://h?prefix=a ", "write redis://h?prefix=a without", "redis://h?prefix=a%20", ""),
        ("etcd://h//dlock", "write etcd://h/%2Fdlock if other", "etcd://h/%2Fdlock", "//dlock"),
        ("etcd://h//dlock", "and otherwise etcd://h/dlock", "etcd://h/%2Fdlock", "//dlock"),
        ("etcd://h///a//b/", "write etcd://h/%2F/a/%2Fb if other", "etcd://h/%2F/a/%2Fb", "///a//b"),
        ("zk://a/dlock,b/dlock", "only once", "zk://a/dlock%2Cb/dlock", "/dlock,b/dlock"),
        ("etcd://a:1/x,etcd://b:1/x", "only once", "etcd://a/x%2Cb:1", "/x,b:1"),
    ] {
        let refused = messages(&registry, text).await;
        assert!(refused.contains(advice), "{text:?}: {refused}");
        assert_eq!(url(escaped).path(), path);
        assert!(!messages(&registry, escaped).await.contains("would select"), "{escaped}");
    }
}

#[test]
fn urls_that_exclude_fewer_clients_than_expected_get_a_warning() {
    for (text, word) in [
        ("memory:", "no other process"),
        ("local:locks.db", "absolute"),
        ("etcd://h/${ENV}", "not expanded"),
        ("redis://h?prefix=$(APP)", "not expanded"),
        ("zk://h/dlock\"", "quote"),
        ("s3://b/locks\\n", "line end"),
        ("etcd://h/dlock&ttl=5s", "an &"),
        ("etcd://h/a/../b", "a dot"),
        ("consul://h/a /b", "white space"),
    ] {
        assert!(url(text).warnings().concat().contains(word), "{text}");
    }
    for text in ["local:/a b/./c,d.db", "etcd://h/a/b/", "s3://b/env=prod", "redis://h/0?prefix=a:b", "etcd://h/%24a"] {
        assert_eq!(url(text).warnings(), Vec::<String>::new(), "{text}");
    }
}

#[tokio::test]
async fn errors_name_the_change_that_helps() {
    let registry = stores().with_missing(&["kube", "k8s"], "kube");
    for (text, advice) in [
        ("", "is empty"),
        ("${REDIS_URL}", "not expanded"),
        ("redis://${HOST}:6379", "not expanded"),
        ("localhost:6379", "redis://host:6379"),
        ("10.0.0.1:2181,10.0.0.2:2181/a", "zk://host:2181"),
        ("cache:5432", "postgres://host:5432"),
        ("cache.example.org:6380,password=x,ssl=True", "rediss://host:6380"),
        ("/var/locks.db", "write local:"),
        ("psql 'postgres://h/d'", "remove what is before"),
        ("\"redis://h", "quotes"),
        ("host=h port=1", "postgres://"),
        ("app:pw@tcp(h:1)/d", "write mysql://"),
        ("mysql://app@tcp(h:1)/d", "write host:port"),
        ("redis://::1:6379", "brackets"),
        ("etcd://a:1;b:1", "commas"),
        ("etcd://http://h", "remove http://"),
        ("http://a:1,http://b:1", "etcd://h1:2379,h2"),
        ("nats://a:1@h,nats://b:2@h", "only once"),
        ("reids://h", "write redis:"),
        ("k8s://jobs", "the cargo feature"),
        ("postgresql+ssl://h/d", "no backend"),
        ("redis://h?TTL=1s", "write ttl="),
        ("rediss://h?cacert=/a.pem", "write ca="),
        ("redis://h?ttl=1s&amp;db=1", "&amp;"),
        ("redis://h?ttl=1s?db=1", "& before each other one"),
        ("redis://h?ttl=5M", "write 5m"),
        ("redis://h?db=1&database=2", "twice"),
        ("redis://:a@h?password=b", "twice"),
        ("redis://:a@h?password_file=/a", "remove one"),
        ("redis://h?service=x", "write the host"),
        ("redis://h?ssl=true", "write rediss://"),
        ("redis://h?sslRootCert=/a.pem", "write rediss://"),
        ("rediss://h?tls=false", "turns TLS off"),
        ("rediss://h?ssl_cert_reqs=CERT_NONE", "add ca="),
        ("rediss://h/#insecure", "add ca="),
        ("rediss://h?ca=~/ca.pem", "not expanded"),
        ("postgres://app:12/rest@h/d", "%2F"),
    ] {
        let shown = refusal(&registry, text).await;
        assert!(shown.contains(advice), "{text:?}: {shown}");
    }
}

#[test]
fn names_of_other_clients_are_translated() {
    for (text, translated) in [
        ("valkeys://h?ssl=True&ssl_cert_reqs=required&ssl_ca_certs=/a", "rediss://h?ca=/a"),
        ("valkey://h?username=app&password=pw&clientName=x&ssl=0", "redis://app:pw@h"),
        ("postgresql+psycopg://app:pw@h/d?password=pw&user=", "postgresql://app:pw@h/d"),
        ("jdbc:mysql://h/d?unknown=kept", "mysql://h/d?unknown=kept"),
    ] {
        let driver = || driver_of(if text.starts_with("valkey") { &CACHE } else { &DATABASE });
        let once = driver().translate(&url(text)).unwrap();
        assert_eq!(once, url(translated));
        assert_eq!(driver().translate(&once).unwrap(), once);
    }
    assert!(driver().translate(&url("redis://h?database=1")).unwrap_err().to_string().contains("older clients"));
}

#[test]
fn files_are_read_as_editors_save_them() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("secret");
    let encodings = |text: &str| {
        let utf16 = |unit: fn(u16) -> [u8; 2]| format!("\u{feff}{text}").encode_utf16().flat_map(unit).collect();
        [text.into(), format!("\u{feff}{text}").into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
    };
    let clean = "etcd://h/dlöck";
    for form in ["{}", "{} ", "{}\r\n\r\n", "# locks\n\n{}\n", "A=1\r\nDLOCK_URL=\"{}\"\r\nB=2\r\n"] {
        for bytes in encodings(&form.replace("{}", clean)) {
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(StoreUrl::from_file(&path).unwrap(), url(clean), "{form:?}");
        }
    }
    for line in
        ["DLOCK_URL=redis://h # prod", "export DLOCK_URL=\"redis://h\"\t# \"prod\" # 2", "A=1\nDLOCK_URL='redis://h' #"]
    {
        std::fs::write(&path, line).unwrap();
        assert_eq!(StoreUrl::from_file(&path).unwrap(), url("redis://h"), "{line}");
    }
    std::fs::write(&path, "etcd://h/dlock\u{200b}\n").unwrap();
    assert!(stores().parse_file(&path).unwrap_err().to_string().contains("other locks"));
    let refused = driver_of(&TREE).translate(&StoreUrl::from_file(&path).unwrap());
    assert!(refused.unwrap_err().to_string().contains("other locks"));
    let with_file = url(&format!("redis://h?password_file={}", path.display()));
    std::fs::write(&path, "first").unwrap();
    let secret = with_file.secret().unwrap().unwrap();
    for bytes in encodings("pä ss \r\n") {
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(secret.read().unwrap(), "pä ss");
    }
    for (text, word) in [("\n", "is empty"), ("redis://a\nredis://b\n", "several lines")] {
        std::fs::write(&path, text).unwrap();
        assert!(StoreUrl::from_file(&path).unwrap_err().to_string().contains(word));
        assert!(secret.read().unwrap_err().to_string().contains(word));
    }
}

#[test]
fn input_above_the_limits_is_refused() {
    let long = format!("redis://:{}@h", "x".repeat(StoreUrl::MAX_LENGTH));
    assert!(long.parse::<StoreUrl>().unwrap_err().to_string().contains("64 KiB"));
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(MAX_FILE_SIZE).unwrap();
    assert!(read_file("the file", file.path()).is_ok());
    file.as_file().set_len(MAX_FILE_SIZE + 1).unwrap();
    assert!(read_file("the file", file.path()).unwrap_err().to_string().contains("4 MiB"));
    #[cfg(unix)]
    assert!(read_file("the file", "/dev/zero").unwrap_err().to_string().contains("4 MiB"));
}

#[test]
fn url_from_a_registry_hides_only_its_secrets() {
    for text in [
        "redis+sentinel://app:hunter2@a:1,[::1]:2?primary=main&pin=hunter2&database=12&clientName=a@b",
        "redis+sentinel://a/main/3?code=hunter2&unknown_token=hunter2",
        "valkeys://app@h/0?password_file=/run/password&ssl_cert_reqs=required&ssl_ca_certs=/ca.pem",
        "valkey://h/hunter2",
        "redis://hunter2@h",
        "redis://h?user=hunter2",
        "jdbc:postgresql://app@%2Frun%2Fdb/a%20b?ssl=true&options=-c%20search_path=a,b&prefix=a%26b%2B",
        "local:/home/a@b/100%25.db",
        "move:redis://:hunter2@a?db=12|etcd://b/%2Fx?token_offset=7",
    ] {
        assert_eq!(format!("{:#}", stores().parse(text).unwrap()), text.replace("hunter2", "***"));
    }
    assert_eq!(url("redis://h/hunter2").to_string(), "redis://h/***");
    assert_eq!(url("local:/a/b.db").to_string(), "local:/a/b.db");
}

#[test]
fn port_without_a_host_belongs_to_the_parameter_host() {
    assert_eq!(url("postgresql://u@:5433/db?host=/run/db"), url("postgresql://u@/db?port=5433&host=/run/db"));
    assert!(stores().parse("postgresql://:1/db?host=/run/db&port=2").unwrap_err().to_string().contains("twice"));
}

#[tokio::test]
async fn unknown_parameter_is_answered_with_those_that_have_an_effect() {
    let refused = refusal(&stores(), "redis://h?colour=red").await;
    assert!(refused.contains("primary, token_offset"), "{refused}");
}

#[tokio::test]
async fn driver_learns_the_prefix_and_that_the_client_only_looks() {
    for text in
        ["redis://h?create=true", "move:memory:|redis://h?token_offset=7", "move:redis://h|memory:?token_offset=7"]
    {
        let mut config = Config::new(url(text).read_only());
        config.prefix = Some("shop".to_owned());
        let given = stores().connect_with(&config).await.unwrap_err().to_string();
        assert!(given.contains("got redis://h?prefix=shop, read-only: true"), "{given}");
    }
    assert!(refusal(&stores(), "redis://h").await.contains("read-only: false"));
}

#[test]
fn client_that_only_looks_checks_purge_after_and_purges_nothing() {
    let after =
        |text| dlock_core::backend::record::Purger::after_of(&url(&format!("zk://h?purge_after={text}")).read_only());
    assert_eq!(after("30d").unwrap(), None);
    assert!(after("30s").is_err() && after("soon").is_err());
}

#[cfg(unix)]
#[tokio::test]
async fn silent_pipe_does_not_block_the_runtime_and_a_retry_gets_its_content() {
    let folder = tempfile::tempdir().unwrap();
    let pipe = folder.path().join("pipe");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let text = |name, limit| format!("rediss://h?{name}={}&op_timeout={limit}", pipe.display());
    for name in ["password_file", "ssl_ca_certs"] {
        assert!(stores().connect(&text(name, "1m")).now_or_never().is_none());
        let error = stores().connect(&text(name, "100ms")).await.unwrap_err();
        assert!(error.is_retryable() && error.to_string().contains("is a pipe"), "{error}");
    }
    for secret in ["first", "the second"] {
        let pipe = pipe.clone();
        std::thread::spawn(move || std::fs::write(pipe, secret).unwrap());
        let given = refusal(&stores(), &text("password_file", "1m")).await;
        assert!(given.contains(&format!("secret: Some({})", secret.len())), "{given}");
    }
}

#[tokio::test]
async fn backend_refuses_a_selection_of_locks_that_it_would_ignore() {
    for (text, word) in [("prefix=shop", "parameter prefix"), ("prefx=shop", "prefx"), ("primry=main", "primry")] {
        let error = driver_of(&CACHE).translate(&url(&format!("redis://h?{text}"))).unwrap_err();
        assert!(error.kind() == dlock_core::ErrorKind::InvalidConfig && error.to_string().contains(word), "{error}");
    }
    for text in ["memory:?prefix=shop", "move:memory:a?prefix=shop|memory:b?prefix=shop&token_offset=9000000000000000"]
    {
        let error = stores().connect_backend(&url(text)).await.unwrap_err();
        assert!(error.to_string().contains("LocksBuilder::prefix"), "{error}");
        stores().connect_backend(&url(text).with_prefix_handled()).await.unwrap();
    }
}

#[tokio::test]
async fn ignored_login_causes_a_warning() {
    events::take();
    let translated = driver_of(&CACHE).translate(&url("redis://h?prefix=shop").with_prefix_handled()).unwrap();

    let memory = |_| async { Ok(std::sync::Arc::new(dlock_core::memory::Memory::new()) as _) }.boxed();
    Registry::new().with(Driver::from_table(&TREE, memory)).connect("zk://me:hunter2@h").await.unwrap();
    let warning = events::warnings().concat();
    assert!(warning.contains("ignores the URL's user and password") && !warning.contains("hunter2"), "{warning}");

    static KEYED: StoreTable =
        StoreTable::new("keyed", &["zk"], PathKind::Folder).properties(&[Property::PasswordIsKey]);
    for driver in [Driver::from_table(&TREE, memory).with_login(), Driver::from_table(&KEYED, memory)] {
        Registry::new().with(driver).connect("zk://me:hunter2@h").await.unwrap();
    }
    driver_of(&CACHE).translate(&translated).unwrap();
    driver_of(&CACHE).translate(&url("redis://h?primary=main&ttl=5s&prefix=")).unwrap();
    stores().connect("memory:?prefix=shop").await.unwrap();
    assert_eq!(events::warnings().concat(), "");
}

const MARKER: &str = "zq7marker";

/// A secret with the marker between characters that mean something in a URL.
fn secret(random: &mut StdRng, characters: &str) -> String {
    let characters: Vec<char> = characters.chars().collect();
    let mut noise = || (0..random.random_range(0..5)).map(|_| *characters.choose(random).unwrap()).collect::<String>();
    format!("{}{MARKER}{}", noise(), noise())
}

#[tokio::test]
async fn no_message_shows_a_secret_from_a_url() {
    const ANY: &str = "a1123/?@:#%&=,;+ []$'\"\\ä\n";
    const TOKEN: &str = "aB1-_=+";
    let places = [
        ("{scheme}://app:{}@h:1/0", ANY),
        ("{scheme}://app:{}@h:1/0?ttl=1s&label=x", ANY),
        ("{scheme}://:{}@h1,h2", ANY),
        ("{scheme}://{}@h", "a1/?@#%&=,;+ "),
        ("{scheme}://{}:@h", TOKEN),
        ("{scheme}:/app:{}@h", ANY),
        ("{scheme}:app:{}@h", ANY),
        ("{scheme}//app:{}@h", ANY),
        ("{scheme}://app:{}@h,{scheme}://app:{}@h2", ANY),
        ("{scheme}://h?password={}", ANY),
        ("{scheme}://h/0?user=app&pwd={}&ttl=1s", ANY),
        ("{scheme}://h?token={}", ANY),
        ("{scheme}://h?sslpassword={}", ANY),
        ("{scheme}://h?credential={}", TOKEN),
        ("{scheme}://h?{}", TOKEN),
        ("{scheme}://h?nkey={}", TOKEN),
        ("{scheme}://h?password_file={}", TOKEN),
        ("{scheme}://h?key=-----BEGIN PRIVATE KEY-----{}", TOKEN),
        ("{scheme}://h?ttl=1s?password={}", ANY),
        ("{scheme}://h?db=1;password={}", ANY),
        ("{scheme}://h?endpoint=https://app:{}@h", ANY),
        ("{scheme}://h/0&password={}", ANY),
        ("{scheme}://h/0;password={}", ANY),
        ("{scheme}://h/0 password={}", ANY),
        ("{scheme}://h:1,password={},ssl=True", ANY),
        ("{scheme}://h:{}", TOKEN),
        ("app:{}@tcp(h:1)/d", ANY),
        ("{}:x@h", TOKEN),
        ("host=h password={}", ANY),
        ("AccountEndpoint=https://h:443/;AccountKey={};", TOKEN),
        ("{}", TOKEN),
    ];
    let surroundings = ["{}", "{}", "{}", "{} ", "{}\n", "\"{}\"", "'{}", "URL={}", "psql {}", "jdbc:{}"];
    let schemes = ["redis", "rediss", "valkey", "postgres", "mysql", "nats", "etcd", "zk", "ftp", "http"];
    let registry = Registry::new().with(driver());
    let mut random = StdRng::seed_from_u64(seeds::seed_or(42));
    let mut leaks = Vec::new();
    let is_full = std::env::var_os("DLOCK_TEST_FULL").is_some_and(|full| full == "1");
    let urls = if is_full { 100_000 } else { 15_000 };
    for _ in 0..urls {
        let (place, characters) = places.choose(&mut random).unwrap();
        let text = place.replace("{scheme}", schemes.choose(&mut random).unwrap());
        let text = text.replace("{}", &secret(&mut random, characters));
        let text = surroundings.choose(&mut random).unwrap().replace("{}", &text);
        let shown = messages(&registry, &text).await;
        if shown.contains(MARKER) {
            leaks.push(format!("{text:?} -> {shown}"));
        }
    }
    assert!(leaks.is_empty(), "{} leaks, such as:\n{}", leaks.len(), leaks[..leaks.len().min(30)].join("\n"));
}

#[test]
fn no_message_shows_a_secret_from_a_file() {
    let pieces = ["-----BEGIN ", "-----END ", "-----", "PRIVATE KEY", "CERTIFICATE", "\n", "\\n", " ", "=", "\u{feff}"];
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut random = StdRng::seed_from_u64(seeds::seed_or(42));
    for _ in 0..5_000 {
        let mut parts = ["-----BEGIN ", "PRIVATE KEY", "-----", "\n", MARKER, "\n", "-----END ", "PRIVATE KEY-----"];
        for _ in 0..random.random_range(0..4) {
            let at = random.random_range(0..parts.len());
            parts[at] = if random.random() { pieces.choose(&mut random).unwrap() } else { MARKER };
        }
        let text = parts.concat();
        std::fs::write(file.path(), &text).unwrap();
        #[cfg_attr(not(feature = "tls"), expect(unused_mut))]
        let mut shown = format!("{:?} {:?}", StoreUrl::from_file(file.path()), read_secret("it", file.path()).err());
        #[cfg(feature = "tls")]
        for options in [
            dlock_core::backend::input::TlsOptions::default().with_ca("it", &text),
            dlock_core::backend::input::TlsOptions::default().with_identity(("it", &text), ("it", &text)),
        ] {
            shown.push_str(&format!("{options:?}"));
        }
        let as_bytes = format!("{:?}", MARKER.as_bytes());
        assert!(!shown.contains(MARKER) && !shown.contains(&as_bytes[1..20]), "{text:?} -> {shown}");
    }
}

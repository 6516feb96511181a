//! A candidate on a lazy client starts with a wrong password.

use dlock_fixtures::{RedisOptions, RedisServer};
use dlocks::redis::{Credentials, RedisBuilder};
use dlocks::{Candidate, ErrorKind};
use std::convert::Infallible;
use std::future::{pending, ready};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::timeout;

const PATIENCE: Duration = Duration::from_secs(30);

fn server_with_password() -> RedisServer {
    RedisServer::start_with(&RedisOptions { password: Some("right".to_owned()), ..RedisOptions::default() })
}

async fn spawn(url: &str) -> Candidate {
    dlocks::connect(url).await.unwrap().election("a").spawn("here", |_| pending())
}

#[tokio::test]
async fn candidate_retries_only_a_password_that_can_change() {
    let server = server_with_password();
    let address = format!("127.0.0.1:{}?lazy=true", server.port());
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("password");
    let with_file = format!("redis://{address}&password_file={}", file.display());
    for (url, kind) in [
        (format!("redis://:stale@{address}"), ErrorKind::Unauthorized),
        (format!("redis://{address}&password=stale"), ErrorKind::Unauthorized),
        (format!("redis://{address}"), ErrorKind::Unauthorized),
        (with_file.clone(), ErrorKind::InvalidConfig),
    ] {
        let ended = timeout(PATIENCE, spawn(&url).await.changed()).await.unwrap();
        assert_eq!(ended.unwrap_err().kind(), kind, "{url}");
    }

    std::fs::write(&file, "stale").unwrap();
    let mut candidate = spawn(&with_file).await;
    let campaign = dlocks::connect(&with_file).await.unwrap().election("a").campaign("there");
    assert_eq!(timeout(PATIENCE, campaign).await.unwrap().unwrap_err().kind(), ErrorKind::Unauthorized);
    timeout(Duration::from_millis(500), candidate.changed()).await.unwrap_err();
    std::fs::write(&file, "right").unwrap();
    assert!(timeout(PATIENCE, candidate.changed()).await.unwrap().unwrap().is_some());
}

#[tokio::test]
async fn candidate_retries_the_token_of_a_provider() {
    let server = server_with_password();
    let url = format!("redis://127.0.0.1:{}", server.port());
    let token = Arc::new(Mutex::new("stale"));
    let current = token.clone();
    let provider = move || ready(Ok::<_, Infallible>(Credentials::new(*current.lock().unwrap())));
    let driver = RedisBuilder::from_url(&url.parse().unwrap()).unwrap().credentials(provider).into_driver();
    let locks = dlocks::registry().with(driver).connect(&format!("{url}?lazy=true")).await.unwrap();
    let mut candidate = locks.election("a").spawn("here", |_| pending());
    assert_eq!(locks.inspect("a").await.unwrap_err().kind(), ErrorKind::Unauthorized);
    timeout(Duration::from_millis(500), candidate.changed()).await.unwrap_err();
    *token.lock().unwrap() = "right";
    assert!(timeout(PATIENCE, candidate.changed()).await.unwrap().unwrap().is_some());
}

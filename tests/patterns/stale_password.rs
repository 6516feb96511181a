//! A candidate on a lazy client starts with a wrong password.

use dlock_fixtures::{RedisOptions, RedisServer};
use dlocks::{Candidate, ErrorKind};
use std::future::pending;
use std::time::Duration;
use tokio::time::timeout;

const PATIENCE: Duration = Duration::from_secs(30);

async fn spawn(url: &str) -> Candidate {
    dlocks::connect(url).await.unwrap().election("a").spawn("here", |_| pending())
}

#[tokio::test]
async fn candidate_retries_only_a_password_that_can_change() {
    let server =
        RedisServer::start_with(&RedisOptions { password: Some("right".to_owned()), ..RedisOptions::default() });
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

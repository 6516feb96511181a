//! Clients use a global table in two regions. The mock has one server per region, and replicates only on demand.
#![allow(clippy::unwrap_used)]

use crate::support::{items, raw};
use dlock_core::{Config, ErrorKind, Locks, Registry, Result, StoreUrl};
use dlock_dynamo::DynamoStore;
use dlock_fixtures::{DynamoServer, HttpProxy};
use futures_util::TryStreamExt;
use std::time::Duration;

const DENIED: (u16, &str) = (400, r#"{"__type":"com.amazon.coral.service#AccessDeniedException"}"#);
const EVENTUAL: (u16, &str) =
    (200, r#"{"Table":{"Replicas":[{"RegionName":"eu-west-1"},{"RegionName":"us-east-1"}]}}"#);
const STRONG: (u16, &str) =
    (200, r#"{"Table":{"Replicas":[{"RegionName":"eu-west-1"}],"MultiRegionConsistency":"STRONG"}}"#);
const REGIONAL: (u16, &str) = (200, r#"{"Table":{}}"#);

struct Region {
    name: &'static str,
    server: DynamoServer,
    proxy: HttpProxy,
}

impl Region {
    /// Starts Europe and America with empty tables. Their users may not describe them.
    async fn both() -> [Self; 2] {
        let regions = ["eu-west-1", "us-east-1"].map(|name| {
            let server = DynamoServer::start();
            Self { name, proxy: HttpProxy::start(server.port()), server }
        });
        for region in &regions {
            region.connect("&create=true&allow_two_holders=regions").await.unwrap();
            region.describe_as(DENIED);
        }
        regions
    }

    fn describe_as(&self, (status, body): (u16, &'static str)) {
        self.proxy.refuse(move |request| request.contains("DescribeTable").then(|| (status, body.to_owned())));
    }

    fn url(&self, parameters: &str) -> StoreUrl {
        let address = self.proxy.address();
        format!("dynamodb://test:secret@locks?region={}&endpoint=http://{address}{parameters}", self.name)
            .parse()
            .unwrap()
    }

    async fn connect(&self, parameters: &str) -> Result<Locks> {
        connect(self.url(parameters)).await
    }

    /// Replicates all items except the locks, whose writes are still on their way.
    async fn replicate_to(&self, other: &Self) {
        let found = raw(&self.server.endpoint()).scan().table_name("locks").send().await.unwrap();
        for item in found.items().iter().filter(|item| !item.contains_key("token")) {
            let put = raw(&other.server.endpoint()).put_item().table_name("locks");
            put.set_item(Some(item.clone())).send().await.unwrap();
        }
    }
}

async fn connect(url: StoreUrl) -> Result<Locks> {
    Registry::new().with(dlock_dynamo::driver()).connect_with(&Config::new(url)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn client_of_a_second_region_gets_no_lock_that_is_held_in_the_first() {
    let [europe, america] = Region::both().await;
    for parameters in ["", "&prefix=shop"] {
        let first = europe.connect(parameters).await.unwrap().lock("k").acquire().await.unwrap();
        europe.replicate_to(&america).await;
        for (description, names_permission) in [(DENIED, true), (EVENTUAL, false)] {
            america.describe_as(description);
            let second = async { america.connect(parameters).await?.lock("k").try_acquire().await }.await;
            let has_two_holders = matches!(&second, Ok(Some(second)) if second.is_valid() && first.is_valid());
            assert!(!has_two_holders, "two clients hold the lock");
            let error = second.unwrap_err();
            let message = error.to_string();
            assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{message}");
            assert!(message.contains("region=eu-west-1") && message.contains("allow_two_holders=regions"), "{message}");
            assert_eq!(message.contains("dynamodb:DescribeTable"), names_permission, "{message}");
        }
        first.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn second_region_is_accepted_where_it_does_no_harm_or_the_user_allows_it() {
    let [europe, america] = Region::both().await;
    europe.connect("").await.unwrap();
    europe.replicate_to(&america).await;
    let observer = connect(america.url("").read_only()).await.unwrap();
    assert!(observer.list("").try_collect::<Vec<_>>().await.unwrap().is_empty());
    for (description, parameters) in
        [(STRONG, ""), (EVENTUAL, "&allow_two_holders=regions"), (EVENTUAL, "&prefix=america")]
    {
        america.describe_as(description);
        america.connect(parameters).await.unwrap().lock("k").run(async |_| ()).await.unwrap();
    }
    assert_eq!(america.connect("").await.unwrap_err().kind(), ErrorKind::InvalidConfig, "the region has not changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn table_that_is_restored_into_another_region_belongs_to_that_region() {
    let [europe, america] = Region::both().await;
    europe.connect("&prefix=shop").await.unwrap();
    europe.replicate_to(&america).await;
    let message = america.connect("&prefix=shop").await.unwrap_err().to_string();
    assert!(
        message.contains("restored") && message.contains("`dlock init`") && message.contains("prefix"),
        "{message}"
    );
    for description in [REGIONAL, EVENTUAL, DENIED] {
        america.describe_as(description);
        america.connect("&prefix=shop").await.unwrap().lock("k").run(async |_| ()).await.unwrap();
    }
    america.replicate_to(&europe).await;
    europe.describe_as(EVENTUAL);
    assert!(europe.connect("&prefix=shop").await.unwrap_err().to_string().contains("region=us-east-1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn init_changes_the_region_only_on_request_and_without_the_old_region() {
    let [mut europe, america] = Region::both().await;
    europe.connect("").await.unwrap();
    europe.replicate_to(&america).await;
    europe.server.kill();
    assert_eq!(DynamoStore::init(&america.url("")).await.unwrap_err().kind(), ErrorKind::InvalidConfig);
    let done = DynamoStore::init(&america.url("&allow_two_holders=regions")).await.unwrap();
    assert!(done.contains("us-east-1"), "{done}");
    america.connect("").await.unwrap().lock("k").run(async |_| ()).await.unwrap();
    europe.server.restart();
    america.replicate_to(&europe).await;
    assert!(europe.connect("").await.unwrap_err().to_string().contains("region=us-east-1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_first_clients_stops_when_the_replication_has_chosen_the_other() {
    let [europe, america] = Region::both().await;
    let winner = europe.connect("").await.unwrap();
    let loser = america.connect("").await.unwrap();
    europe.replicate_to(&america).await;
    let refusal = async {
        loop {
            match loser.lock("k").try_run(async |_| ()).await {
                Ok(_) => tokio::time::sleep(Duration::from_millis(200)).await,
                Err(error) => return error,
            }
        }
    };
    let error = tokio::time::timeout(Duration::from_secs(30), refusal).await.unwrap();
    assert!(error.to_string().contains("region=eu-west-1"), "{error}");
    assert!(loser.lock("other").try_acquire().await.is_err());
    winner.lock("k").run(async |_| ()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn later_clients_only_read_to_connect_and_a_reader_needs_no_write() {
    let [europe, america] = Region::both().await;
    europe.connect("").await.unwrap();
    europe.proxy.take_requests();
    europe.connect("").await.unwrap();
    // One read is for the region, and one for the refusals of a move.
    assert_eq!(europe.proxy.take_requests().len(), 2);
    assert!(items(&raw(&europe.server.endpoint()), "").await.is_empty());
    america.proxy.refuse(|request| (!request.contains("GetItem")).then(|| (DENIED.0, DENIED.1.to_owned())));
    assert!(!america.connect("").await.unwrap().inspect("k").await.unwrap().is_held());
}

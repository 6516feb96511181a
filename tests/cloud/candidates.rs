//! A candidate on a lazy client retries after a rejection only if its credentials can change.

use crate::client::Client;
use crate::side_by_side;
use crate::store::{Cloud, Store};
use dlock_fixtures::HttpAction;

/// More than the requests of one attempt to connect.
const REJECTIONS: usize = 5;

/// Returns a lazy client of a store that rejects its first requests.
fn rejected_at_first(store: &Store) -> Client {
    let cloud = store.cloud;
    let mut rejections = 0..REJECTIONS;
    store.front.act(move |_| if rejections.next().is_some() { cloud.error(403) } else { HttpAction::Pass });
    Client::new(&format!("{}&lazy=true", store.url()))
}

#[test]
fn secret_in_the_environment_ends_the_candidate() {
    let cases = [
        (Cloud::Dynamo, "AWS_SECRET_ACCESS_KEY"),
        (Cloud::S3, "AWS_SECRET_ACCESS_KEY"),
        (Cloud::Gcs, "GOOGLE_BEARER_TOKEN"),
        (Cloud::Blob, "AZURE_STORAGE_KEY"),
        (Cloud::Cosmos, "AZURE_COSMOS_KEY"),
    ];
    side_by_side(cases, |(cloud, variable)| {
        let store = Store::start(cloud);
        let ended = rejected_at_first(&store).env("AWS_ACCESS_KEY_ID", "shop").env(variable, "c2VjcmV0").lead();
        assert!(ended.as_ref().is_err_and(|error| error.starts_with("Unauthorized")), "{cloud:?}: {ended:?}");
    });
}

#[test]
fn candidate_with_a_profile_retries_until_it_leads() {
    side_by_side([Cloud::Dynamo, Cloud::S3], |cloud| {
        let store = Store::start(cloud);
        let mut client = rejected_at_first(&store);
        client.file(".aws/credentials", "[default]\naws_access_key_id = shop\naws_secret_access_key = c2VjcmV0\n");
        assert_eq!(client.lead(), Ok(()), "{cloud:?}");
    });
}

//! Requests go to the endpoint and through the proxy that the environment names.

use crate::client::Client;
use crate::issuer::{Behaviour, Issuer, Login};
use crate::side_by_side;
use crate::store::{ALL, Cloud, RUNTIME, Store, xml_error};
use dlock_fixtures::{HttpAction, HttpProxy, free_port};

#[test]
fn store_is_reached_through_the_proxy_unless_it_is_an_exception() {
    side_by_side(ALL, |cloud| {
        let store = Store::start(cloud);
        // Nothing listens at the endpoint, and the front forwards each request to the store.
        let mut client = Client::new(&cloud.url_with_key(&format!("127.0.0.1:{}", free_port())));
        client.env("http_proxy", format!("http://me:secret@{}", store.front.address()));
        assert!(client.lock_and_release().unwrap_err().starts_with("Unavailable"), "{cloud:?}");
        assert_eq!(client.env("NO_PROXY", "").lock_and_release(), Ok(()), "{cloud:?}");
        let request = store.front.take_requests().pop().unwrap();
        assert_eq!(request.header("proxy-authorization"), Some("Basic bWU6c2VjcmV0"), "{cloud:?}");
    });
}

#[test]
fn remote_identity_services_are_reached_through_the_proxy_but_local_ones_are_not() {
    side_by_side(ALL, |cloud| {
        let store = Store::start(cloud);
        let url = store.url();
        let issuer = Issuer::start(&store, Behaviour::default());
        let remote = [Login::WebIdentity, Login::Federation, Login::Workload];
        let login = remote.into_iter().find(|login| Login::all_of(cloud).contains(login)).unwrap();
        let mut client = login.client(&url, "http://identity.invalid");
        assert_eq!(client.env("HTTP_PROXY", issuer.url()).lock_and_release(), Ok(()), "{cloud:?}");

        let mut client = Login::all_of(cloud)[0].client(&url, &issuer.url());
        client.env("ALL_PROXY", "").env("NO_PROXY", "").env("HTTP_PROXY", format!("http://127.0.0.1:{}", free_port()));
        assert_eq!(client.lock_and_release(), Ok(()), "{cloud:?}");
    });
}

#[test]
fn https_proxy_is_asked_for_the_host_that_the_settings_select() {
    let arn = "dynamodb://arn:aws:dynamodb:eu-west-1:123456789012:table/locks";
    let cases = [
        ("dynamodb://locks?region=us-east-1", "AWS_USE_FIPS_ENDPOINT=true", "dynamodb-fips.us-east-1.amazonaws.com"),
        ("dynamodb://locks?region=us-east-1", "AWS_USE_DUALSTACK_ENDPOINT=true", "dynamodb.us-east-1.api.aws"),
        (arn, "AWS_ACCOUNT_ID_ENDPOINT_MODE=disabled", "dynamodb.eu-west-1.amazonaws.com"),
        ("s3://locks?region=us-east-1", "AWS_USE_FIPS_ENDPOINT=true", "locks.s3-fips.us-east-1.amazonaws.com"),
        ("s3://locks", "AWS_REGION=cn-north-1", "s3.cn-north-1.amazonaws.com.cn"),
        ("gs://locks", "GOOGLE_BEARER_TOKEN=a", "storage.googleapis.com"),
        (
            "az://locks",
            "AZURE_STORAGE_CONNECTION_STRING=AccountName=shop;AccountKey=c2VjcmV0",
            "shop.blob.core.windows.net",
        ),
        ("cosmos://shop/jobs/locks", "AZURE_COSMOS_KEY=c2VjcmV0", "shop.documents.azure.com"),
    ];
    side_by_side(cases, |(url, variable, host)| {
        let proxy = HttpProxy::start(0);
        proxy.refuse(|_| Some((403, String::new())));
        let (name, value) = variable.split_once('=').unwrap();
        let mut client = Client::new(url);
        client.env("AWS_ACCESS_KEY_ID", "a").env("AWS_SECRET_ACCESS_KEY", "b").env(name, value);
        let error = client.env("HTTPS_PROXY", format!("http://{}", proxy.address())).lock_and_release().unwrap_err();
        assert_eq!(proxy.take_log().first(), Some(&format!("CONNECT {host}:443 HTTP/1.1")), "{error}");
    });
}

#[test]
fn aws_endpoint_comes_from_the_environment_or_the_profile() {
    side_by_side([(Cloud::Dynamo, "dynamodb"), (Cloud::S3, "s3")], |(cloud, service)| {
        let store = Store::start(cloud);
        let endpoint = format!("http://{}", store.front.address());
        let client = || Client::new(&format!("{service}://key:secret@locks"));
        for name in ["AWS_ENDPOINT_URL".to_owned(), format!("AWS_ENDPOINT_URL_{}", service.to_uppercase())] {
            assert_eq!(client().env(&name, &endpoint).lock_and_release(), Ok(()), "{cloud:?} {name}");
        }
        for profile in [
            format!("endpoint_url = {endpoint}"),
            format!("services = own\n[services own]\n{service} =\n  endpoint_url = {endpoint}"),
        ] {
            let mut client = client();
            client.file(".aws/config", format!("[default]\nregion = eu-west-1\n{profile}\n"));
            assert_eq!(client.lock_and_release(), Ok(()), "{cloud:?} {profile}");
        }
    });
}

#[test]
fn google_emulator_comes_from_the_environment() {
    let store = Store::start(Cloud::Gcs);
    assert_eq!(
        Client::new("gs://locks").env("STORAGE_EMULATOR_HOST", store.front.address()).lock_and_release(),
        Ok(())
    );
}

#[test]
fn table_of_another_account_is_named_by_its_arn() {
    let service = HttpProxy::start(0);
    service.act(|_| HttpAction::dated_reply(200, "application/x-amz-json-1.0", "{}".to_owned()));
    let arn = "arn:aws:dynamodb:eu-west-1:123456789012:table/locks";
    let mut client = Client::new(&format!("dynamodb://{arn}?endpoint=http://{}", service.address()));
    assert_eq!(client.env("AWS_ACCESS_KEY_ID", "a").env("AWS_SECRET_ACCESS_KEY", "b").lock_and_release(), Ok(()));
    let request = service.take_requests().pop().unwrap().text();
    assert!(
        request.contains(&format!(r#""TableName":"{arn}""#)) && request.contains("/eu-west-1/dynamodb/"),
        "{request}"
    );
}

#[test]
fn init_sends_the_region_or_the_location() {
    for (cloud, parameter, sent) in [
        (Cloud::S3, "", "<LocationConstraint>eu-west-1<"),
        (Cloud::Gcs, "&location=europe-west3", r#""location":"europe-west3""#),
    ] {
        let store = Store::start(cloud);
        // Some compatible servers know no regions.
        let is_refused = |text: String| text.contains("LocationConstraint");
        store.front.act(
            move |request| if is_refused(request.text()) { xml_error(400, "InvalidRegion") } else { HttpAction::Pass },
        );
        let url = store.url_with_key().replace("locks?", "other?") + parameter;
        let done = RUNTIME.block_on(dlocks::registry().init(&url.parse().unwrap())).unwrap().unwrap();
        assert!(done.starts_with("created"), "{done}");
        assert!(store.front.take_requests().iter().any(|request| request.text().contains(sent)), "{cloud:?}");
    }
}

#[test]
fn dynamodb_reports_a_proxy_that_refuses_the_request() {
    for (scheme, status) in [("http", 407), ("http", 403), ("https", 407)] {
        let proxy = HttpProxy::start(0);
        proxy.refuse(move |_| Some((status, "<html>".to_owned())));
        let mut client = Client::new(&Cloud::Dynamo.url(&format!("{scheme}://store.invalid")));
        client.env("AWS_ACCESS_KEY_ID", "a").env("AWS_SECRET_ACCESS_KEY", "b");
        let error = client.env("ALL_PROXY", format!("http://{}", proxy.address())).lock_and_release().unwrap_err();
        assert!(error.starts_with("Unauthorized") && error.contains("proxy"), "{scheme} {status}: {error}");
    }
}

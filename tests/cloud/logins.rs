//! Each store finds its credentials where the cloud's own tools do.

use crate::client::Client;
use crate::issuer::{Behaviour, Issuer, Login};
use crate::side_by_side;
use crate::store::{ALL, Cloud, RUNTIME, Store};

use dlocks::object::object_store::{StaticCredentialProvider, aws, azure, gcp};
use dlocks::object::{ObjectBackend, ObjectCredentials, ObjectRecordStore};
use dlocks::{Locks, Result, cosmos, dynamo, firestore};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

/// What `az account get-access-token` prints.
pub(crate) const AZ_ANSWER: &str = concat!(
    r#"echo '{"accessToken":"FromTheCli","expiresOn":"2099-01-01 00:00:00.000000","#,
    r#""expires_on":4070908800,"tokenType":"Bearer"}'"#,
);

#[test]
fn each_identity_service_is_used_and_is_waited_for_while_it_starts() {
    side_by_side(ALL, |cloud| {
        let store = Store::start(cloud);
        let url = format!("{}&op_timeout=30s", store.url());
        for login in Login::all_of(cloud) {
            let is_managed = matches!(login, Login::AppService | Login::VirtualMachine);
            let failures = if is_managed { [404, 410] } else { [503, 500] }.into();
            let issuer = Issuer::start(&store, Behaviour { failures, ..Behaviour::default() });
            assert_eq!(login.client(&url, &issuer.url()).lock_and_release(), Ok(()), "{cloud:?} {login:?}");
            let requests: String = issuer.server.take_requests().iter().map(|request| request.text()).collect();
            let has_assertion = matches!(login, Login::WebIdentity | Login::Federation | Login::Workload);
            assert_eq!(requests.contains("signed-by-the-cluster"), has_assertion, "{cloud:?} {login:?}");
        }
        let last = store.front.take_requests().pop().unwrap();
        assert_eq!(last.header("x-goog-user-project"), (cloud == Cloud::Firestore).then_some("billing"));
    });
}

#[test]
fn refused_or_missing_login_says_what_to_do() {
    side_by_side(
        [(Cloud::Gcs, Login::Federation, "gcloud auth"), (Cloud::Cosmos, Login::Workload, "az login")],
        |(cloud, login, word)| {
            let store = Store::start(cloud);
            let issuer = Issuer::start(&store, Behaviour { failures: [400].into(), ..Behaviour::default() });
            let error = login.client(&store.url(), &issuer.url()).lock_and_release().unwrap_err();
            assert!(
                error.starts_with("Unauthorized") && error.contains(word) && !error.contains("signed-by"),
                "{error}"
            );
        },
    );
    let nowhere = format!("https://127.0.0.1:{}", dlock_fixtures::free_port());
    for (cloud, word) in [
        (Cloud::S3, "aws login"),
        (Cloud::Dynamo, "aws login"),
        (Cloud::Blob, "az login"),
        (Cloud::Cosmos, "AZURE_COSMOS_KEY"),
    ] {
        let error = Client::new(&cloud.url(&nowhere)).lock_and_release().unwrap_err();
        assert!(error.starts_with("Unauthorized") && error.contains(word), "{error}");
    }
    let mut client = Client::new(&Cloud::Gcs.url(&nowhere));
    let file = client.file("damaged.json", json!({ "type": "external_account", "credential_source": "hunter2" }));
    let error = client.env("GOOGLE_APPLICATION_CREDENTIALS", &file).lock_and_release().unwrap_err();
    assert!(error.starts_with("InvalidConfig") && error.contains(&file) && !error.contains("hunter2"), "{error}");
}

#[test]
fn azure_stores_use_the_command_line_logins() {
    side_by_side([Cloud::Blob, Cloud::Cosmos], |cloud| {
        let store = Store::start(cloud);
        store.require(|header| header.contains("FromTheCli"));
        let azd = r#"echo '{"token":"FromTheCli","expiresOn":"2099-01-01T00:00:00Z"}'"#;
        for (program, script, is_chosen) in
            [("az", AZ_ANSWER, "false"), ("az", AZ_ANSWER, "true"), ("azd", azd, "false")]
        {
            let mut client = Client::new(&store.url());
            client.script(program, script);
            // `object_store` starts `az` through `sh`.
            client.script("sh", r#"exec /bin/sh "$@""#);
            assert_eq!(client.env("AZURE_USE_AZURE_CLI", is_chosen).lock_and_release(), Ok(()), "{cloud:?} {program}");
        }
    });
}

#[test]
fn busy_identity_service_does_not_lead_to_the_command_line_login() {
    side_by_side([Cloud::Blob, Cloud::Cosmos], |cloud| {
        // The store refuses the token of `az`.
        let store = Store::start(cloud);
        let issuer = Issuer::start(&store, Behaviour { failures: [429, 503].into(), ..Behaviour::default() });
        let mut client = Login::VirtualMachine.client(&store.url(), &issuer.url());
        client.script("az", AZ_ANSWER);
        assert_eq!(client.lock_and_release(), Ok(()), "{cloud:?}");
        assert!(!store.front.take_requests().iter().any(|request| request.text().contains("FromTheCli")), "{cloud:?}");

        // The metadata service of another cloud does not know the path.
        let issuer = Issuer::start(&store, Behaviour { failures: [404; 100].into(), ..Behaviour::default() });
        store.require(|header| header.contains("FromTheCli"));
        let mut client = Login::VirtualMachine.client(&store.url(), &issuer.url());
        client.script("az", AZ_ANSWER);
        assert_eq!(client.lock_and_release(), Ok(()), "{cloud:?}");
    });
}

#[test]
fn connection_string_counts_only_if_the_application_has_no_identity() {
    for (failures, sent) in [(vec![], "TOKEN0X"), (vec![429, 500], "TOKEN0X"), (vec![400; 100], "SharedKey shop:")] {
        let store = Store::start(Cloud::Blob);
        let issuer = Issuer::start(&store, Behaviour { failures: failures.into(), ..Behaviour::default() });
        store.require(|_| true);
        store.front.take_requests();
        let mut client = Login::AppService.client("az://locks", &issuer.url());
        let text = format!("BlobEndpoint=http://{};AccountName=shop;AccountKey=c2VjcmV0", store.front.address());
        assert_eq!(client.env("AZURE_STORAGE_CONNECTION_STRING", text).lock_and_release(), Ok(()), "{sent}");
        assert!(store.front.take_requests().iter().all(|request| request.text().contains(sent)), "{sent}");
    }
}

#[test]
fn aws_stores_use_the_command_line_logins() {
    side_by_side([Cloud::Dynamo, Cloud::S3], |cloud| {
        let store = Store::start(cloud);
        store.require(|header| header.contains("FromTheCli"));
        let mut client = Client::new(&store.url());
        client.script("sh", r#"exec /bin/sh "$@""#);
        client.script("vault", r#"echo '{"Version":1,"AccessKeyId":"FromTheCli","SecretAccessKey":"s"}'"#);
        client.file(".aws/config", "[default]\ncredential_process = vault\n");
        assert_eq!(client.lock_and_release(), Ok(()), "{cloud:?}");

        // `aws login` names its file after the SHA-256 hash of the session.
        client.file(".aws/config", "[default]\nlogin_session = arn:aws:iam::123456789012:user/me\n");
        let token = json!({
            "accessKeyId": "FromTheCli", "secretAccessKey": "s", "sessionToken": "t", "accountId": "123456789012",
            "expiresAt": "2099-01-01T00:00:00Z",
        });
        let session = json!({
            "accessToken": token, "tokenType": "aws_sigv4", "refreshToken": "r", "clientId": "c", "dpopKey": "k",
            "idToken": "i",
        });
        client.file(".aws/login/cache/286187707741fc2ccb93cf9e56dbd0ee0a16208feed5fbc8ae1baa86d44c283f.json", session);
        assert_eq!(client.lock_and_release(), Ok(()), "{cloud:?}");

        // `aws sso login` names its file after the SHA-1 hash of the start URL.
        let portal = dlock_fixtures::HttpProxy::start(0);
        let role = json!({
            "accessKeyId": "FromTheCli", "secretAccessKey": "s", "sessionToken": "t",
            "expiration": 4_070_908_800_000_u64,
        });
        portal.refuse(move |request| {
            request.contains("sso-token").then(|| (200, json!({ "roleCredentials": role }).to_string()))
        });
        let profile =
            "sso_start_url = https://start.invalid\nsso_region = eu-west-1\nsso_account_id = 1\nsso_role_name = jobs";
        client.file(".aws/config", format!("[default]\n{profile}\n"));
        client.file(
            ".aws/sso/cache/e6a5ebbe78b16f7ffbfe81a1f79bf890ef8a44de.json",
            json!({ "accessToken": "sso-token", "expiresAt": "2099-01-01T00:00:00Z" }),
        );
        client.env("AWS_ENDPOINT_URL_SSO", format!("http://{}", portal.address()));
        assert_eq!(client.lock_and_release(), Ok(()), "{cloud:?}");
    });
}

#[test]
fn connection_strings_give_the_endpoint_and_the_credentials() {
    let store = Store::start(Cloud::Blob);
    let endpoint = format!("BlobEndpoint=http://{};AccountName=shop", store.front.address());
    for (secret, sent) in
        [("AccountKey=c2VjcmV0", "SharedKey shop:"), ("SharedAccessSignature=sv=1&sig=a%2Bb", "sig=a%2Bb")]
    {
        let mut client = Client::new("az://locks");
        assert_eq!(
            client.env("AZURE_STORAGE_CONNECTION_STRING", format!("{endpoint};{secret}")).lock_and_release(),
            Ok(())
        );
        assert!(store.front.take_requests().pop().unwrap().text().contains(sent));
    }
    let store = Store::start(Cloud::Cosmos);
    let endpoint = format!("http://{}", store.front.address());
    let mut client = Client::new(&Cloud::Cosmos.url(&endpoint));
    client.env("AZURE_COSMOS_CONNECTIONSTRING", format!("AccountEndpoint={endpoint}/;AccountKey=c2VjcmV0;"));
    assert_eq!(client.lock_and_release(), Ok(()));
}

async fn connect_with_own_credentials(cloud: Cloud, url: &dlocks::StoreUrl) -> Result<Locks> {
    let own = || "OwnCredentials".to_owned();
    let token = move || std::future::ready(Ok(cosmos::AccessToken::new(own(), Duration::from_secs(600))));
    let credentials = match cloud {
        Cloud::Dynamo => {
            let credentials = aws_sdk_dynamodb::config::Credentials::new(own(), "s", None, None, "test");
            let store = dynamo::DynamoStore::connect_with_credentials(url, credentials).await?;
            return Locks::new(dynamo::DynamoBackend::with_store(store));
        }
        Cloud::Firestore => {
            return Locks::new(firestore::FirestoreBackend::with_store(
                firestore::FirestoreStore::connect_with_tokens(url, token).await?,
            ));
        }
        Cloud::Cosmos => {
            return Locks::new(cosmos::CosmosBackend::with_store(
                cosmos::CosmosStore::connect_with_tokens(url, token).await?,
            ));
        }
        Cloud::S3 => {
            let credential = aws::AwsCredential { key_id: own(), secret_key: own(), token: None };
            ObjectCredentials::S3(Arc::new(StaticCredentialProvider::new(credential)))
        }
        Cloud::Gcs => {
            ObjectCredentials::Gcs(Arc::new(StaticCredentialProvider::new(gcp::GcpCredential { bearer: own() })))
        }
        Cloud::Blob => ObjectCredentials::Azure(Arc::new(StaticCredentialProvider::new(
            azure::AzureCredential::BearerToken(own()),
        ))),
    };
    Locks::new(ObjectBackend::with_store(ObjectRecordStore::connect_with_credentials(url, credentials).await?))
}

#[test]
fn program_can_pass_its_own_credentials() {
    side_by_side(ALL, |cloud| {
        let store = Store::start(cloud);
        store.require(|header| header.contains("OwnCredentials"));
        let url = store.url_with_key().parse().unwrap();
        RUNTIME.block_on(async {
            let locks = Box::pin(connect_with_own_credentials(cloud, &url)).await.unwrap();
            locks.lock("job").try_acquire().await.unwrap().expect("free").release().await.unwrap();
        });
    });
}

#[test]
fn program_can_pass_its_own_dynamodb_client() {
    let store = Store::start(Cloud::Dynamo);
    store.require(|header| header.contains("OwnClient") && header.contains("ap-south-1"));
    RUNTIME.block_on(async {
        let client = store.dynamo_client();
        let store =
            dynamo::DynamoStore::connect_with_client(&"dynamodb://locks".parse().unwrap(), &client).await.unwrap();
        let locks = Locks::new(dynamo::DynamoBackend::with_store(store)).unwrap();
        locks.lock("job").try_acquire().await.unwrap().expect("free").release().await.unwrap();
    });
}

fn driver_with_own_credentials(cloud: Cloud) -> dlock_core::backend::Driver {
    let own = || "OwnCredentials".to_owned();
    let token = move || std::future::ready(Ok(cosmos::AccessToken::new(own(), Duration::from_secs(600))));
    match cloud {
        Cloud::Dynamo => {
            dynamo::driver_with_credentials(aws_sdk_dynamodb::config::Credentials::new(own(), "s", None, None, "test"))
        }
        Cloud::Firestore => firestore::driver_with(token),
        Cloud::Cosmos => cosmos::driver_with(token),
        _ => {
            let credential = gcp::GcpCredential { bearer: own() };
            dlocks::object::driver_with(ObjectCredentials::Gcs(Arc::new(StaticCredentialProvider::new(credential))))
        }
    }
}

#[test]
fn prefix_and_lazy_apply_with_the_programs_own_credentials() {
    side_by_side([Cloud::Dynamo, Cloud::Firestore, Cloud::Cosmos, Cloud::Gcs], |cloud| {
        let store = Store::start(cloud);
        store.require(|header| header.contains("OwnCredentials"));
        let url = cloud.url(&format!("http://{}", store.front.address()));
        let registry = dlocks::registry().with(driver_with_own_credentials(cloud));
        RUNTIME.block_on(async {
            let locks = registry.connect(&format!("{url}&prefix=shop&lazy=true")).await.unwrap();
            let _guard = locks.lock("job").acquire().await.unwrap();
            assert!(registry.connect(&url).await.unwrap().inspect("shop/job").await.unwrap().is_held());
        });
    });
}

#[test]
fn url_with_a_key_and_an_endpoint_leads_away_from_the_programs_own_client() {
    let [own, other] = [Cloud::Dynamo; 2].map(Store::start);
    own.require(|header| header.contains("OwnClient"));
    other.require(|header| header.contains("Credential=shop/"));
    let registry = dlocks::registry().with(dynamo::driver_with(own.dynamo_client()));
    RUNTIME.block_on(async {
        let first = registry.connect("dynamodb://locks").await.unwrap();
        let _guard = first.lock("job").acquire().await.unwrap();
        assert!(!registry.connect(&other.url_with_key()).await.unwrap().inspect("job").await.unwrap().is_held());
    });
}

#[test]
fn google_stores_sign_with_a_key_file_as_people_save_it() {
    let arguments = ["genpkey", "-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048"];
    let key = std::process::Command::new("openssl").args(arguments).output().unwrap().stdout;
    let key = json!({
        "type": "service_account", "client_email": "a@shop", "private_key_id": "7",
        "private_key": String::from_utf8(key).unwrap(),
    });
    side_by_side([Cloud::Gcs, Cloud::Firestore], |cloud| {
        let store = Store::start(cloud);
        store.require(|header| header.starts_with("Bearer eyJ"));
        let mut client = Client::new(&store.url());
        let file = client.file("key.json", format!("\u{feff}{key:#}\n").replace('\n', "\r\n"));
        assert_eq!(client.env("GOOGLE_APPLICATION_CREDENTIALS", file + "\r").lock_and_release(), Ok(()), "{cloud:?}");
    });
}

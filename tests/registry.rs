//! Checks that the enabled cargo features determine which store URLs are accepted.

use dlocks::ErrorKind;

#[tokio::test]
async fn url_of_a_disabled_store_names_the_missing_feature() {
    for (url, feature, is_on) in [
        ("local:/no/such/folder/locks.db", "local", cfg!(feature = "local")),
        ("postgres://127.0.0.1:1/test?op_timeout=1s", "sql", cfg!(feature = "sql-no-provider")),
        ("redis://127.0.0.1:1?op_timeout=1s", "redis", cfg!(feature = "redis")),
        ("rediss://127.0.0.1:1?op_timeout=1s", "redis-tls", cfg!(feature = "redis-tls-no-provider")),
        ("etcd://127.0.0.1:1?op_timeout=1s", "etcd", cfg!(feature = "etcd-no-provider")),
        ("zk://127.0.0.1:1?op_timeout=1s", "zk", cfg!(feature = "zk")),
        ("zks://127.0.0.1:1?op_timeout=1s", "zk-tls", cfg!(feature = "zk-tls-no-provider")),
        ("consul://127.0.0.1:1?op_timeout=1s", "consul", cfg!(feature = "consul")),
        (
            "dynamodb://locks?region=x&endpoint=http://127.0.0.1:1&op_timeout=1s",
            "dynamo",
            cfg!(feature = "dynamo-no-provider"),
        ),
        ("firestore://test/locks?endpoint=http://127.0.0.1:1&op_timeout=1s", "firestore", cfg!(feature = "firestore")),
        ("cosmos://:a2V5@a/b/c?endpoint=http://127.0.0.1:1&op_timeout=1s", "cosmos", cfg!(feature = "cosmos")),
        ("s3://k:s@locks?endpoint=http://127.0.0.1:1&op_timeout=1s", "s3", cfg!(feature = "s3")),
        ("gs://locks?endpoint=http://127.0.0.1:1&op_timeout=1s", "gcs", cfg!(feature = "gcs")),
        ("az://a:c2VjcmV0@locks?endpoint=http://127.0.0.1:1&op_timeout=1s", "azure", cfg!(feature = "azure")),
        ("mongodb://127.0.0.1:1?op_timeout=1s", "mongo", cfg!(feature = "mongo")),
        ("nats://127.0.0.1:1?op_timeout=1s", "nats", cfg!(feature = "nats")),
        ("kube://jobs?endpoint=http://127.0.0.1:1&op_timeout=1s", "kube", cfg!(feature = "kube")),
    ] {
        let error = dlocks::connect(url).await.expect_err("no store has this address");
        if is_on {
            assert_ne!(error.kind(), ErrorKind::Unsupported, "{error}");
        } else {
            assert_eq!(error.kind(), ErrorKind::Unsupported);
            assert!(error.to_string().contains(&format!("the cargo feature {feature:?}")), "{error}");
        }
    }
    dlocks::connect("memory:").await.expect("memory needs no feature");
}

#[cfg(feature = "full")]
#[test]
fn url_of_each_store_shows_everything_but_its_secrets() {
    let registry = dlocks::registry();
    for text in [
        "redis+sentinel://:hunter2@a:26379,b?service=mymaster&sentinel_username=watch&sentinel_password=hunter2&\
         wait_replicas=10",
        "sentinel://a/0?master_name=mymaster&sentinelPassword=hunter2&sentinel_password_file=/run/password",
        "jdbc:postgresql://db/shop?user=app&password=hunter2&ssl=true&currentSchema=app&connectTimeout=10",
        "postgresql+psycopg://app@db/shop?sslmode=require&options=-c%20search_path=app&sslpassword=hunter2",
        "nats://hunter2@a?js_domain=hub&max_bytes=64MiB&nkey=hunter2&token=hunter2&creds=/run/app.creds",
        "consul://a/locks?ns=shop&partition=eu&token=hunter2&token_file=/run/token",
        "k8s://jobs?context=admin@prod",
        "gs://bucket/locks?location=europe-west3",
        "firestore://shop/locks?credentials=hunter2",
        "dynamodb:arn:aws:dynamodb:eu-west-1:1:table/locks?poll=1s",
    ] {
        assert_eq!(format!("{:#}", registry.parse(text).expect(text)), text.replace("hunter2", "***"));
    }
    for table in registry.drivers().iter().filter_map(|driver| driver.table()) {
        for parameter in table.parameters.iter().filter(|parameter| parameter.selects_locks) {
            let text = format!("{}://host?{}=other", table.schemes[0], parameter.name);
            assert_eq!(registry.parse(&text).expect(&text).to_string(), text);
        }
    }
}

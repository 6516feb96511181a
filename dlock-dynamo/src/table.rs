//! Validates the table, and creates it if requested.

use crate::config::Settings;
use crate::requester::{Reply, Requester};
use crate::schema::{KEY, table_command};
use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::error::BuildError;
use aws_sdk_dynamodb::operation::get_item::{GetItemError, GetItemOutput};
use aws_sdk_dynamodb::types::{
    AttributeDefinition, AttributeValue, BillingMode, KeySchemaElement, KeyType, MultiRegionConsistency,
    ScalarAttributeType,
};
use dlock_core::backend::backoff;
use dlock_core::{Error, ErrorKind, Moment, Result};
use std::time::Duration;

/// A key that can't belong to a lock, because lock names can't contain control characters.
const NO_LOCK: &str = "\u{1}";
const CREATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks the table. With `create=true`, creates the table if it is missing. Returns `true` if the table has just been
/// created.
pub(crate) async fn prepare(client: &Client, requester: &Requester, settings: &Settings) -> Result<bool> {
    let now = requester.clock.now();
    let mut found = probe(client, requester, settings, now + settings.op_timeout).await?;
    let is_new = settings.create && is_missing(&found);
    if is_new {
        create(client, requester, settings).await?;
        let end = requester.clock.now() + CREATION_TIMEOUT;
        let mut pauses = backoff();
        while is_missing(&found) && requester.clock.now() < end {
            requester.clock.sleep(pauses.next().unwrap_or_default()).await;
            found = probe(client, requester, settings, requester.clock.now() + settings.op_timeout).await?;
        }
    }
    let (_, reading) = found.into_output(&settings.table)?;
    if reading.is_none() {
        let message =
            "the service's replies have no Date header, which leases need; remove the proxy that drops the header";
        return Err(Error::new(ErrorKind::InvalidConfig, message));
    }
    check_replicas(client, requester, settings).await?;
    Ok(is_new)
}

/// Refuses a global table whose regions accept writes independently, unless the URL names the region. Clients with the
/// same URL in two regions would both get the lock.
async fn check_replicas(client: &Client, requester: &Requester, settings: &Settings) -> Result<()> {
    if settings.region.is_some() {
        return Ok(());
    }
    let describe = client.describe_table().table_name(&settings.table);
    let answer_by = requester.clock.now() + settings.op_timeout;
    let reply = requester
        .repeat(answer_by, &settings.table, |timing| describe.clone().customize().interceptor(timing).send())
        .await?;
    let table = match reply.into_output(&settings.table) {
        Ok((output, _)) => output.table,
        Err(error) if error.is_retryable() => return Err(error),
        // Locks don't need the permission `dynamodb:DescribeTable`.
        Err(_) => None,
    };
    let Some(table) = table else { return Ok(()) };
    let is_global = !table.replicas().is_empty() || table.global_table_version().is_some();
    if !is_global || table.multi_region_consistency() == Some(&MultiRegionConsistency::Strong) {
        return Ok(());
    }
    Err(Error::invalid_config(format!(
        "the table {:?} is an eventually consistent global table, so clients in two regions could hold one lock; add \
         the same region= to the URL of every client",
        settings.table
    )))
}

/// Tests whether the table can be read, using a key that can't belong to a lock. This request needs no additional
/// permission.
async fn probe(
    client: &Client,
    requester: &Requester,
    settings: &Settings,
    answer_by: Moment,
) -> Result<Reply<GetItemOutput, GetItemError>> {
    let key = settings.prefix.as_ref().map_or_else(|| NO_LOCK.to_owned(), |prefix| format!("{prefix}/{NO_LOCK}"));
    let get = client.get_item().table_name(&settings.table).key(KEY, AttributeValue::S(key));
    requester
        .repeat(answer_by, &settings.table, |timing| {
            get.clone().consistent_read(true).customize().interceptor(timing).send()
        })
        .await
}

fn is_missing(found: &Reply<GetItemOutput, GetItemError>) -> bool {
    found.code() == "ResourceNotFoundException"
}

async fn create(client: &Client, requester: &Requester, settings: &Settings) -> Result<()> {
    let wrong = |error: BuildError| {
        Error::new(ErrorKind::Unexpected, "the definition of the table is not valid").with_source(error)
    };
    let attribute = AttributeDefinition::builder().attribute_name(KEY).attribute_type(ScalarAttributeType::S);
    let key = KeySchemaElement::builder().attribute_name(KEY).key_type(KeyType::Hash);
    let create = client
        .create_table()
        .table_name(&settings.table)
        .attribute_definitions(attribute.build().map_err(wrong)?)
        .key_schema(key.build().map_err(wrong)?)
        .billing_mode(BillingMode::PayPerRequest)
        .deletion_protection_enabled(settings.deletion_protection);
    let answer_by = requester.clock.now() + settings.op_timeout;
    let reply = requester
        .repeat(answer_by, &settings.table, |timing| create.clone().customize().interceptor(timing).send())
        .await?;
    match reply.code() {
        // Another client has just created the table.
        "ResourceInUseException" => Ok(()),
        "AccessDeniedException" => Err(Error::new(
            ErrorKind::Unauthorized,
            format!(
                "these credentials may not create the table (dynamodb:CreateTable); with other credentials, run: {}",
                table_command(&settings.table)
            ),
        )),
        _ => reply.into_output(&settings.table).map(drop),
    }
}

#[cfg(test)]
mod tests {
    use crate::DynamoStore;
    use dlock_core::ErrorKind;
    use dlock_fixtures::{DynamoServer, HttpProxy};

    #[tokio::test(flavor = "multi_thread")]
    async fn eventually_consistent_global_table_needs_its_region_in_the_url() {
        let server = DynamoServer::start();
        DynamoStore::init(&server.url().parse().unwrap()).await.unwrap();
        let proxy = HttpProxy::start(server.port());
        let replicas = r#""Replicas":[{"RegionName":"eu-west-1"},{"RegionName":"us-east-1"}]"#;
        let eventual = (200, format!(r#"{{"Table":{{{replicas},"MultiRegionConsistency":"EVENTUAL"}}}}"#));
        for (reply, region, is_accepted) in [
            (eventual.clone(), None, false),
            ((200, format!(r#"{{"Table":{{{replicas}}}}}"#)), None, false),
            (eventual, Some("eu-west-1"), true),
            ((200, format!(r#"{{"Table":{{{replicas},"MultiRegionConsistency":"STRONG"}}}}"#)), None, true),
            ((200, r#"{"Table":{}}"#.to_owned()), None, true),
            ((400, r#"{"__type":"com.amazon.coral.service#AccessDeniedException"}"#.to_owned()), None, true),
        ] {
            let answer = reply.clone();
            proxy.refuse(move |request| request.contains("DescribeTable").then(|| answer.clone()));
            // The client signs with the region of this URL, so that it does not search the environment for one.
            let url = format!("dynamodb://key:secret@locks?region=eu-west-1&endpoint=http://{}", proxy.address());
            let url = url.parse().unwrap();
            let settings = super::Settings::new(&url).unwrap();
            let (client, requester) = crate::client::client(&url, &settings, None).await.unwrap();
            let settings = super::Settings { region: region.map(str::to_owned), ..settings };
            match super::prepare(&client, &requester, &settings).await {
                Ok(_) => assert!(is_accepted, "{reply:?}"),
                Err(error) => {
                    assert!(!is_accepted && error.kind() == ErrorKind::InvalidConfig, "{reply:?}: {}", error.chain());
                    assert!(error.to_string().contains("global table"), "{error}");
                }
            }
        }
    }
}

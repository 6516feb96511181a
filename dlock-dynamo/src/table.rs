//! Validates the table, and creates it if requested.

use crate::config::Settings;
use crate::item::Item;
use crate::region::region_key;
use crate::requester::{Reply, Requester};
use crate::schema::{KEY, table_command};
use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::error::BuildError;
use aws_sdk_dynamodb::operation::get_item::{GetItemError, GetItemOutput};
use aws_sdk_dynamodb::types::{
    AttributeDefinition, AttributeValue, BillingMode, KeySchemaElement, KeyType, ScalarAttributeType,
};
use dlock_core::backend::backoff;
use dlock_core::{Error, ErrorKind, Moment, Result};
use std::time::Duration;

const CREATION_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Prepared {
    /// Whether the table has just been created.
    pub(crate) is_new: bool,
    /// The item that names the table's region.
    pub(crate) region: Option<Item>,
}

/// Checks the table. With `create=true`, creates the table if it is missing.
pub(crate) async fn prepare(client: &Client, requester: &Requester, settings: &Settings) -> Result<Prepared> {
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
    let (output, reading) = found.into_output(&settings.table)?;
    if reading.is_none() {
        let message =
            "the service's replies have no Date header, which leases need; remove the proxy that drops the header";
        return Err(Error::new(ErrorKind::InvalidConfig, message));
    }
    Ok(Prepared { is_new, region: output.item })
}

/// Reads the table's region, which also tests whether the table can be read.
async fn probe(
    client: &Client,
    requester: &Requester,
    settings: &Settings,
    answer_by: Moment,
) -> Result<Reply<GetItemOutput, GetItemError>> {
    let get = client.get_item().table_name(&settings.table).key(KEY, AttributeValue::S(region_key(settings)));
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

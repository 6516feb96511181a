//! Adds posts to the list `inbox` of an item (rule I1). Only this needs the permission `dynamodb:UpdateItem`.

use crate::item::{INBOX, Version, from_item, lock_id};
use crate::schema::KEY;
use crate::store::DynamoStore;
use async_trait::async_trait;
use aws_sdk_dynamodb::types::{AttributeValue, ReturnValue};
use dlock_core::backend::random_id;
use dlock_core::backend::record::{Change, Inboxes, MAX_POSTS, Snapshot, SwapOutcome};
use dlock_core::{Diagnosis, Effect, Error, ErrorKind, LockKey, Moment, Result};

const LACKS_RIGHT: &str = "without the permission dynamodb:UpdateItem, a distant client of a busy key can starve, and \
                           can lose a permit that it holds; allow that action on the table";
const TOPIC: &str = "busy keys";

#[async_trait]
impl Inboxes<Version> for DynamoStore {
    fn inbox<'a>(&self, version: &'a Version) -> &'a [String] {
        &version.inbox
    }

    async fn post(&self, key: &LockKey, text: &str, answer_by: Moment) -> Result<Option<Snapshot<Version>>> {
        let this = &*self.inner;
        // The attribute `version` stays, because a duplicate of this request would bring an old one back (rule E2).
        let update = (this.client.update_item().table_name(&this.settings.table))
            .key(KEY, AttributeValue::S(lock_id(key)?.to_owned()))
            .condition_expression("attribute_exists(#k) AND (attribute_not_exists(#i) OR size(#i) < :most)")
            .update_expression("SET #i = list_append(if_not_exists(#i, :none), :post)")
            .expression_attribute_names("#k", KEY)
            .expression_attribute_names("#i", INBOX)
            .expression_attribute_values(":most", AttributeValue::N(MAX_POSTS.to_string()))
            .expression_attribute_values(":none", AttributeValue::L(Vec::new()))
            .expression_attribute_values(":post", AttributeValue::L(vec![AttributeValue::S(text.to_owned())]))
            .return_values(ReturnValue::AllNew);
        let send = |timing| update.clone().customize().interceptor(timing).send();
        let reply = this.requester.send(answer_by, send).await?;
        match reply.code() {
            "ConditionalCheckFailedException" => Ok(None),
            "AccessDeniedException" => {
                Err(Error::new(ErrorKind::Unauthorized, LACKS_RIGHT).with_effect(Effect::NotApplied))
            }
            _ => {
                let (output, reading) = reply.into_output(&this.settings.table)?;
                from_item(output.attributes.as_ref(), reading).map(Some)
            }
        }
    }

    async fn swap_and_keep(&self, change: &Change<Version>, text: &str) -> Result<SwapOutcome<Version>> {
        self.write(change, Some(text)).await
    }
}

impl DynamoStore {
    /// Posts to a key that has no item, which changes nothing.
    pub(crate) async fn diagnose_posts(&self, diagnosis: &mut Diagnosis) -> Result<()> {
        let key = LockKey::new(self.inner.settings.below_prefix(&format!("dlock-doctor/{:016x}", random_id())))?;
        match self.post(&key, "{}", self.default_answer_by()).await {
            Ok(_) => diagnosis.ok(TOPIC, "with dynamodb:UpdateItem, distant clients get their turns"),
            Err(error) if error.kind() == ErrorKind::Unauthorized => diagnosis.warn(TOPIC, LACKS_RIGHT),
            Err(error) => diagnosis.unknown(TOPIC, format!("could not try dynamodb:UpdateItem: {error}")),
        }
        Ok(())
    }
}

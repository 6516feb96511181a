//! [`RegionCheck`]: keeps all clients of an eventually consistent global table in one region.
//!
//! Each region of such a table accepts writes by itself, so two regions could grant the same lock. An item names the
//! region of the first client, and the table replicates it like any other.

use crate::config::Settings;
use crate::item::{Item, NOTE_MARK, text};
use crate::schema::KEY;
use crate::store::DynamoStore;
use aws_sdk_dynamodb::types::{AttributeValue, MultiRegionConsistency};
use dlock_core::__private::Risk;
use dlock_core::backend::locked;
use dlock_core::backend::record::Record;
use dlock_core::{Diagnosis, Effect, Error, ErrorKind, Moment, Result};
use std::collections::HashMap;
use std::time::Duration;

const REGION: &str = "region";
/// How often a client that writes reads the item again, because an operator may have changed the region.
const INTERVAL: Duration = Duration::from_secs(60);
/// The same after the client has written the item. The replication may prefer that of another region's first client.
const REPLICATION: Duration = Duration::from_secs(5);
/// How long such a read may delay a write.
const PATIENCE: Duration = Duration::from_secs(1);

/// What the client has last learned about the table's region.
#[derive(Debug)]
pub(crate) struct RegionCheck {
    due: Moment,
    /// Why this client may not write.
    refusal: Option<String>,
}

impl RegionCheck {
    pub(crate) const DUE: Self = Self { due: Moment::MIN, refusal: None };
}

/// Whether several regions of a table could grant the same lock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Replication {
    /// The table is not global.
    None,
    Strong,
    Eventual,
    /// The user lacks `dynamodb:DescribeTable`.
    Unknown,
}

/// No lock or note has a control character in its name, and listings of locks skip the items of notes.
pub(crate) fn region_key(settings: &Settings) -> String {
    settings.below_prefix(&format!("\u{1}{NOTE_MARK}"))
}

impl DynamoStore {
    pub(crate) fn region(&self) -> &str {
        self.inner.client.config().region().map_or("", AsRef::as_ref)
    }

    /// Refuses a client in the wrong region. `item` is the one with the [`region_key`], which the first client writes.
    pub(crate) async fn check_region(&self, item: Option<&Item>, answer_by: Moment) -> Result<()> {
        let settings = &self.inner.settings;
        if !settings.checks_region {
            return Ok(());
        }
        let mut pause = INTERVAL;
        let refusal = match item {
            Some(item) => self.judge(text(item, REGION)?, answer_by).await?,
            // With this URL, the first clients may be starting in several regions at once.
            None if settings.region.is_none() && self.replication(answer_by).await? == Replication::Eventual => {
                Some(format!(
                    "the table {:?} is an eventually consistent global table, so clients in two regions could hold \
                     one lock; add the same region= to the URL of every client, or accept that with {}",
                    settings.table,
                    Risk::Regions.setting()
                ))
            }
            None => {
                // A user who may only read takes no lock. After any other failure, the next check tries again.
                let _ = self.put(|| self.region_item(), None, answer_by).await;
                pause = REPLICATION;
                None
            }
        };
        *locked(&self.inner.region_check) = RegionCheck { due: self.inner.requester.clock.now() + pause, refusal };
        self.last_result()
    }

    /// Checks the region again if that is due. The last result stays if the service does not answer.
    pub(crate) async fn recheck_region(&self, answer_by: Moment) {
        let now = self.inner.requester.clock.now();
        {
            let mut check = locked(&self.inner.region_check);
            if !self.inner.settings.checks_region || now < check.due {
                return;
            }
            check.due = now + REPLICATION;
        }
        let answer_by = answer_by.min(now + PATIENCE);
        if let Ok((item, _)) = self.get(&region_key(&self.inner.settings), answer_by).await {
            let _ = self.check_region(item.as_ref(), answer_by).await;
        }
    }

    /// A client in the wrong region may still free a lock.
    pub(crate) fn refuse_wrong_region(&self, next: &Record) -> Result<()> {
        if next.holders.is_empty() { Ok(()) } else { self.last_result() }
    }

    fn last_result(&self) -> Result<()> {
        let refusal = locked(&self.inner.region_check).refusal.clone();
        refusal.map_or(Ok(()), |message| Err(Error::invalid_config(message).with_effect(Effect::NotApplied)))
    }

    /// Makes this client's region the table's, whichever it had before.
    pub(crate) async fn store_region(&self, answer_by: Moment) -> Result<()> {
        let table = &self.inner.settings.table;
        let put = self.inner.client.put_item().table_name(table).set_item(Some(self.region_item()));
        let send = |timing| put.clone().customize().interceptor(timing).send();
        self.inner.requester.repeat(answer_by, table, send).await?.into_output(table).map(drop)
    }

    pub(crate) async fn diagnose_region(&self) -> Result<Diagnosis> {
        let mut diagnosis = Diagnosis::default();
        let risk = Risk::Regions.setting();
        if self.inner.settings.checks_region {
            let region = self.region();
            diagnosis.ok(REGION, format!("this client uses {region}, and no other region can grant its locks"));
            return Ok(diagnosis);
        }
        match self.replication(self.default_answer_by()).await? {
            Replication::None | Replication::Strong => {
                diagnosis.ok(REGION, "the table has one region, or is strongly consistent")
            }
            Replication::Eventual => diagnosis.warn(
                REGION,
                format!("with {risk}, two regions of this global table can grant the same lock; remove that setting"),
            ),
            Replication::Unknown => diagnosis.unknown(
                REGION,
                format!("{risk} is unsafe on a global table, and only dynamodb:DescribeTable shows if this is one"),
            ),
        }
        Ok(diagnosis)
    }

    fn region_item(&self) -> Item {
        HashMap::from([
            (KEY.to_owned(), AttributeValue::S(region_key(&self.inner.settings))),
            (REGION.to_owned(), AttributeValue::S(self.region().to_owned())),
        ])
    }

    /// Returns why this client may not use a table whose first client was in the region `stored`.
    async fn judge(&self, stored: &str, answer_by: Moment) -> Result<Option<String>> {
        let own = self.region();
        if stored == own {
            return Ok(None);
        }
        let permission = match self.replication(answer_by).await? {
            Replication::None => {
                // The item has come with a backup, and would refuse every client once the table gets a replica. After a
                // failure, the next check tries again.
                let _ = self.store_region(answer_by).await;
                return Ok(None);
            }
            Replication::Strong => return Ok(None),
            Replication::Eventual => "",
            Replication::Unknown => {
                ", or allow dynamodb:DescribeTable if the table is strongly consistent or is not global"
            }
        };
        Ok(Some(format!(
            "the locks of the table {:?} are in the region {stored}, so a client in {own} could take a lock that is \
             held there; use region={stored}{permission}; if the table was restored in {own}, or to change the region, \
             stop all clients, and run `dlock init` once with this client's prefix and region={own}&{}",
            self.inner.settings.table,
            Risk::Regions.setting()
        )))
    }

    async fn replication(&self, answer_by: Moment) -> Result<Replication> {
        let name = &self.inner.settings.table;
        let describe = self.inner.client.describe_table().table_name(name);
        let send = |timing| describe.clone().customize().interceptor(timing).send();
        let table = match self.inner.requester.repeat(answer_by, name, send).await?.into_output(name) {
            Ok((output, _)) => output.table,
            Err(error) if error.kind() == ErrorKind::Unavailable => return Err(error),
            Err(_) => None,
        };
        let Some(table) = table else { return Ok(Replication::Unknown) };
        let is_global = !table.replicas().is_empty() || table.global_table_version().is_some();
        let is_strong = table.multi_region_consistency() == Some(&MultiRegionConsistency::Strong);
        Ok(match (is_global, is_strong) {
            (_, true) => Replication::Strong,
            (true, false) => Replication::Eventual,
            (false, false) => Replication::None,
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::DynamoStore;
    use crate::config::Settings;
    use dlock_core::ErrorKind;
    use dlock_fixtures::{DynamoServer, HttpProxy};

    #[tokio::test(flavor = "multi_thread")]
    async fn first_client_of_an_eventually_consistent_global_table_needs_its_region_in_the_url() {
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
            let settings = Settings::new(&url).unwrap();
            let (client, requester) = crate::client::client(&url, &settings, None).await.unwrap();
            let store = DynamoStore::new(client, requester, Settings { region: region.map(str::to_owned), ..settings });
            match store.check_region(None, store.default_answer_by()).await {
                Ok(()) => assert!(is_accepted, "{reply:?}"),
                Err(error) => {
                    assert!(!is_accepted && error.kind() == ErrorKind::InvalidConfig, "{reply:?}: {}", error.chain());
                    assert!(error.to_string().contains("global table"), "{error}");
                }
            }
        }
    }
}

//! [`SlotMap`]: which server of a cluster has which slots.

use super::address::Address;
use crate::connection::link::Link;
use redis::{FromRedisValue, RedisResult, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SlotMap {
    /// The primary of each range of slots, sorted by slot.
    ranges: Vec<(RangeInclusive<u16>, Address)>,
    pub(crate) primaries: BTreeSet<Address>,
    pub(crate) replicas: BTreeSet<Address>,
    /// How many replicas each primary has.
    pub(crate) replica_counts: BTreeMap<Address, u16>,
}

impl SlotMap {
    /// Asks a server. `is_seed` says that the server's address comes from the URL.
    pub(crate) async fn ask(link: &Link, is_seed: bool) -> RedisResult<Self> {
        let reply: Vec<Vec<Value>> = redis::cmd("CLUSTER").arg("SLOTS").query_async(&mut link.connection()).await?;
        let mut map = Self::read(&reply, &link.address);
        // A cluster with one shard needs no redirects. It may be behind a tunnel or a load balancer, where only the
        // URL's address works.
        if is_seed && !link.server.is_replica && map.primaries.len() == 1 {
            map.ranges.iter_mut().for_each(|(_, primary)| *primary = link.address.clone());
            map.primaries = [link.address.clone()].into();
        }
        Ok(map)
    }

    /// Each entry of the reply has the first slot, the last slot, the primary and the replicas.
    fn read(reply: &[Vec<Value>], source: &Address) -> Self {
        let number = |value: &Value| u16::from_redis_value_ref(value).ok();
        let address = |server: &Value| {
            let [host, port, ..] = server.as_sequence()? else { return None };
            let host = Option::<String>::from_redis_value_ref(host).ok()?.unwrap_or_default();
            Some(source.neighbour(&host, number(port)?))
        };
        let mut map = Self::default();
        for entry in reply {
            if let [first, last, primary, replicas @ ..] = entry.as_slice()
                && let (Some(first), Some(last), Some(primary)) = (number(first), number(last), address(primary))
            {
                map.primaries.insert(primary.clone());
                map.replicas.extend(replicas.iter().filter_map(address));
                map.replica_counts.insert(primary.clone(), replicas.len().try_into().unwrap_or(u16::MAX));
                map.ranges.push((first..=last, primary));
            }
        }
        map.ranges.sort_by_key(|(slots, _)| *slots.start());
        map
    }

    pub(crate) fn primary_of(&self, slot: u16) -> Option<&Address> {
        let (slots, primary) = self.ranges.get(self.ranges.partition_point(|(slots, _)| *slots.end() < slot))?;
        slots.contains(&slot).then_some(primary)
    }

    pub(crate) fn has_same_primaries(&self, other: &Self) -> bool {
        self.ranges == other.ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_without_a_host_is_on_the_host_that_was_asked() {
        let tcp = |host: &str, port| Address::Tcp { host: host.to_owned(), port };
        let server = |host: Value, port| Value::Array(vec![host, Value::Int(port)]);
        let text = |text: &str| Value::BulkString(text.into());
        let reply = [
            vec![Value::Int(200), Value::Int(16_383), server(text("::1"), 2), server(text(""), 3)],
            vec![Value::Int(0), Value::Int(99), server(Value::Nil, 1)],
        ];
        let map = SlotMap::read(&reply, &tcp("seed", 9));
        let primaries = [0, 99, 100, 199, 200, 16_383].map(|slot| map.primary_of(slot).map(Address::to_string));
        let expected = [Some("seed:1"), Some("seed:1"), None, None, Some("[::1]:2"), Some("[::1]:2")];
        assert_eq!(primaries.each_ref().map(Option::as_deref), expected);
        assert_eq!(map.replicas, [tcp("seed", 3)].into());
    }
}

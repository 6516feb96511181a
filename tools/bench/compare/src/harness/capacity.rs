//! [`CapacityMeter`]: an HTTP proxy that counts the capacity units that DynamoDB would charge.
//!
//! The rules are in docs/reference/costs.md. The server's own `ConsumedCapacity` would lack the refused writes.

use super::message::Message;
use super::meter::Counts;
use dlock_bench::Result;
use serde_json::Value;
use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::BufReader;
use tokio::net::{TcpListener, TcpStream};

const KEY: &str = "lock_key";
const WRITE_UNIT: usize = 1_024;
const READ_UNIT: usize = 4_096;

#[derive(Clone, Default)]
pub(super) struct CapacityMeter(Arc<Mutex<Bill>>);

#[derive(Default)]
struct Bill {
    write_units: f64,
    read_units: f64,
    /// The last known size of each item.
    sizes: HashMap<String, usize>,
    unknown_operation: Option<String>,
}

impl CapacityMeter {
    /// Returns the meter, and its port for clients.
    pub(super) async fn start(server: u16) -> Result<(Self, u16)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let meter = Self::default();
        let started = (meter.clone(), listener.local_addr()?.port());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                // An error closes the connection, which the client notices.
                tokio::spawn(meter.clone().serve(client, server));
            }
        });
        Ok(started)
    }

    pub(super) fn read(&self) -> Result<Counts> {
        let bill = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match &bill.unknown_operation {
            Some(operation) => Err(format!("the meter has no price for {operation}; add it to capacity.rs").into()),
            None => Ok(Counts::from([("write_units", bill.write_units), ("read_units", bill.read_units)])),
        }
    }

    async fn serve(self, client: TcpStream, server: u16) -> Result<()> {
        let server = TcpStream::connect((Ipv4Addr::LOCALHOST, server)).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let [mut client, mut server] = [client, server].map(BufReader::new);
        loop {
            let request = Message::forward(&mut client, &mut server).await?;
            let reply = Message::forward(&mut server, &mut client).await?;
            self.0.lock().unwrap_or_else(PoisonError::into_inner).add(&request, &reply);
        }
    }
}

impl Bill {
    fn add(&mut self, request: &Message, reply: &Message) {
        let key = &request.body.get("Item").unwrap_or(&request.body["Key"])[KEY];
        let stored = self.sizes.entry(key.to_string()).or_default();
        let units = |size: usize, unit: usize| size.div_ceil(unit).max(1) as f64;
        match request.operation() {
            "GetItem" => {
                // A read of some attributes costs as much as the whole item.
                if request.body["ProjectionExpression"].is_null() {
                    *stored = size(&reply.body["Item"]);
                }
                let share = if request.body["ConsistentRead"] == true { 1.0 } else { 0.5 };
                self.read_units += share * units(*stored, READ_UNIT);
            }
            "PutItem" | "DeleteItem" => {
                let new = size(&request.body["Item"]);
                self.write_units += units(new.max(*stored), WRITE_UNIT);
                if reply.head.starts_with("HTTP/1.1 200") {
                    *stored = new;
                }
            }
            "UpdateItem" => self.write_units += units(size(&reply.body["Attributes"]).max(*stored), WRITE_UNIT),
            "CreateTable" | "DescribeTable" | "DescribeTimeToLive" | "UpdateTimeToLive" => {}
            other => self.unknown_operation = Some(other.to_owned()),
        }
    }
}

/// The size of an item in bytes. A number takes about one byte for every two digits. The JSON of other types is an
/// upper limit.
fn size(item: &Value) -> usize {
    let of_value = |value: &Value| match (value["S"].as_str(), value["N"].as_str()) {
        (Some(text), _) => text.len(),
        (_, Some(number)) => number.len() / 2 + 2,
        _ => value.to_string().len(),
    };
    item.as_object().into_iter().flatten().map(|(name, value)| name.len() + of_value(value)).sum()
}

//! How a client sends a [`Take`], and how the store carries it out (rules G1 and G2).

use crate::world::key;
use crate::{Answer, Fault, Message, Operation, Setup, World};
use dlock_core::__private::gate::Take;
use dlock_core::__private::{AcquireKind, AcquireOutcome};
use dlock_core::backend::record::{Record, Snapshot, StoreTime};

const ACQUIRE: Operation = Operation::Acquire(AcquireKind::Enqueue);

impl World {
    pub(crate) fn send_take(&mut self, setup: &Setup, index: usize) {
        let sent = self.now();
        self.read_clock(setup, index);
        let client = &mut self.clients[index];
        let now = client.expiry.view(&key(), &Snapshot::<u8>::new(None, None), sent).expect("the time is known").now;
        let take = Take::new(client.entry(setup), now.latest + setup.ttl, now.earliest);
        client.pending = Some(ACQUIRE);
        self.network.push(Message::Take { client: index, is_awaited: true, take, is_stopped: false, sent });
    }

    /// A real store compares times. The model's clock stands still between two ticks, so the model marks the requests
    /// instead.
    pub(crate) fn stop_takes(&mut self) {
        for message in &mut self.network {
            if let Message::Take { is_stopped, .. } = message {
                *is_stopped = true;
            }
        }
    }

    pub(crate) fn deliver_take(&mut self, setup: &Setup, position: usize, message: Message) {
        let Message::Take { client, is_awaited, take, is_stopped, sent } = message else { return };
        let store_time = self.store_time();
        let changed = if is_stopped { take.sent } else { StoreTime(0) };
        let mut record = self.record.clone();
        if setup.has(Fault::TakeIgnoresLastToken) {
            record = Record { last_token: 0, last_exclusive: 0, ..record };
        }
        let operation = ACQUIRE;
        let reply = match take.apply(&record, changed, store_time) {
            Some(record) => {
                self.write(setup, &record, &[]);
                let answer = Answer::Acquire(AcquireOutcome::Granted(record.holders[0].clone()));
                let store_time = Some(store_time);
                Message::Written { client, version: self.version, record, operation, answer, sent, store_time }
            }
            None => Message::Conflict {
                client,
                operation,
                version: self.version,
                record: self.record.clone(),
                sent,
                store_time,
            },
        };
        if is_awaited {
            self.network.insert(position, reply);
        }
    }
}

//! The steps of a sequence that park, prolong and adopt a lock.

use super::{Entry, Holder, Model};
use crate::context::{release, renew};
use dlock_core::backend::Request;
use rand::Rng;

impl Model<'_> {
    fn new_request(&self) -> Request {
        self.context.request(&self.part).with_label(format!("#{}", self.steps.len()))
    }

    pub(super) async fn park(&mut self) {
        let holder = self.holders.remove(0);
        self.note("park of", &holder.entry);
        let request = self.new_request();
        let parked = self.succeeded(holder.lease.park(&request).await);
        let Some(parked) = parked else { self.fail("park did not park a valid lease") };
        self.check(parked.token >= holder.lease.last_token(), "the parked lock has a smaller token than its lease");
        self.check(!self.used_tickets.contains(&parked), "two parked locks have the same holder id and token");
        self.last_token = self.last_token.max(parked.token);
        self.parked = Some(parked);
        self.were_parked.push(holder);
    }

    pub(super) async fn use_the_parked_lock(&mut self) {
        let Some(parked) = self.parked.clone() else { return };
        let client = self.random.random_range(0..self.clients.len());
        let backend = &self.clients[client];
        let entry = Entry { client, request: self.new_request(), may_wait: false, has_adopted: true };
        match self.random.random_range(0..5) {
            0 => self.break_parked().await,
            1 | 2 => {
                self.note("prolong by", &entry);
                let is_parked = self.succeeded(backend.prolong(&entry.request, &parked).await);
                self.check(is_parked, "prolong did not find the parked lock");
            }
            _ => {
                self.note("adopt by", &entry);
                let adopted = self.succeeded(backend.adopt(&entry.request, &parked).await);
                let Some(lease) = adopted else { self.fail("adopt did not find the parked lock") };
                self.used_tickets.extend(self.parked.take());
                self.add_holders(vec![Holder { entry, lease }]);
            }
        }
    }

    pub(super) async fn break_parked(&mut self) {
        let Some(parked) = self.parked.take() else { return };
        self.steps.push("break_lock of the parked lock".to_owned());
        let broken = self.any_client().break_lock(&self.key(), &parked.holder).await;
        self.check(self.succeeded(broken), "break_lock did not find the parked lock");
        self.used_tickets.push(parked);
    }

    pub(super) async fn use_an_old_ticket(&mut self) {
        let parked = self.used_tickets[self.random.random_range(0..self.used_tickets.len())].clone();
        let client = self.any_client();
        let request = self.new_request();
        let call = if self.random.random() { "prolong" } else { "adopt" };
        self.steps.push(format!("{call} of a parked lock that has ended"));
        let has_succeeded = match call {
            "prolong" => self.succeeded(client.prolong(&request, &parked).await),
            _ => self.succeeded(client.adopt(&request, &parked).await).is_some(),
        };
        self.check(!has_succeeded, "the call succeeded");
    }

    /// The call must change nothing, which the next steps check.
    pub(super) async fn use_a_parked_lease(&mut self) {
        let holder = self.were_parked.swap_remove(self.random.random_range(0..self.were_parked.len()));
        if self.random.random() {
            self.note("renew of the parked lease", &holder.entry);
            let _ = renew(&holder.lease).await;
        } else {
            self.note("release of the parked lease", &holder.entry);
            release(&holder.lease).await;
        }
    }
}

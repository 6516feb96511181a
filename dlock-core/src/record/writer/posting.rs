//! When a writer posts its edits to the record's [inbox](crate::record::inbox), and what follows (rules I1 to I7).

use super::pending::Posted;
use super::{EditStage, Environment, Known, Retries, SendOptions, StoreCall, Writer};
use crate::Moment;
use crate::record::inbox::{Inbox, MAX_POSTS, Post, RECEIPT_LIFE, Receipts};
use crate::record::{Edit, ExpiryView, Record, Snapshot, StoreTime};
use std::time::Duration;

/// A post costs a further write, and defeats the writes of others. So a near client first uses this time to compete.
const COMPETE_FOR: Duration = Duration::from_millis(40);

/// A writer that drops inboxes would lose against every post. So a client that has noticed one competes for this time.
const REPOST_AFTER: Duration = Duration::from_secs(5);

/// Keeps a full inbox within the size of a DynamoDB item, unless most clients have that many edits.
const MAX_EDITS_IN_POST: usize = 32;

/// What a writer knows of its posts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Posts {
    /// When the client saw that another had written its last post. Its next edit would probably lose its races too.
    pub(super) helped_at: Option<Moment>,
    not_before: Moment,
    /// The last list of receipts that the client has seen in use: its number, and until when it must last.
    list: Option<(u64, StoreTime)>,
    /// The newest post. Its callers may have left.
    last: Option<Post>,
    /// The length of the inbox in the last two replies, the newer one first.
    lengths: (usize, usize),
}

impl Posts {
    pub(super) fn new() -> Self {
        Self { helped_at: None, not_before: Moment::MIN, list: None, last: None, lengths: (0, 0) }
    }

    pub(super) fn observe(&mut self, inbox: &[String]) {
        self.lengths = (inbox.len(), self.lengths.0);
    }

    /// Notices a writer that drops inboxes.
    pub(super) fn observe_receipts(&mut self, inbox: &Inbox, view: &ExpiryView, now: Moment) {
        let receipts = inbox.receipts.as_ref();
        if let Some((earlier, end)) = self.list
            && receipts.map(Receipts::number) != Some(earlier)
            && view.now.latest + view.margin < end
        {
            self.not_before = now + REPOST_AFTER;
        }
        self.list = receipts.filter(|receipts| receipts.is_used()).map(|receipts| (receipts.number(), receipts.end()));
    }

    /// The position of this client's post.
    fn position_in(&self, inbox: &Inbox) -> Option<usize> {
        inbox.posts.iter().position(|post| Some(post) == self.last.as_ref())
    }

    /// While an inbox grows, only its first sender tries to write it. The others read, which costs less (rule I3).
    pub(super) fn leaves_it_to_others(&self, inbox: &Inbox) -> bool {
        self.position_in(inbox).is_some_and(|position| position > 0) && self.lengths.0 > self.lengths.1
    }
}

impl<V: Clone + PartialEq, E: Clone> Writer<V, E> {
    /// Makes the writer post its next edit, as after a lost race. The model checker needs fewer states that way.
    pub fn assume_lost_race(&mut self, now: Moment) {
        self.posts.helped_at = Some(now);
    }

    /// Whether the writes of other clients explain the delay of the edits (rule T6).
    pub(super) fn is_losing(&self) -> bool {
        self.retries.others_write || self.edits.values().any(|edit| edit.posted != Posted::Never)
    }

    /// Whether these members need no backoff after a conflict, because a post serves them.
    pub(super) fn relies_on_posts(&self, members: &[u64], record: &Record, client: &impl Environment<V, E>) -> bool {
        let mut edits = members.iter().filter_map(|member| self.edits.get(member));
        (self.is_losing() || self.posts.helped_at.is_some())
            && client.may_post()
            && client.now() >= self.posts.not_before
            && edits.all(|edit| Post::can_carry(&edit.submission.edit, record))
    }

    pub(super) fn should_post(
        &self,
        members: &[u64],
        basis: &Known<V>,
        inbox: &Inbox,
        client: &impl Environment<V, E>,
    ) -> bool {
        let record = &basis.snapshot.record;
        let edits = || members.iter().map(|member| &self.edits[member].submission.edit);
        // Waiters leave a record alone, and would not write the release that they wait for.
        let is_awaited = !record.queue.is_empty() && edits().any(|edit| matches!(edit, Edit::Release(_)));
        // A cached record may be so old that the key is quiet now, or that its receipts are gone.
        let is_recent = |helped_at| basis.read_in.is_some() || client.now().since(helped_at) < RECEIPT_LIFE;
        let would_lose = self.retries.others_write || !is_awaited && self.posts.helped_at.is_some_and(is_recent);
        let has_post =
            self.posts.position_in(inbox).is_some() || edits().any(|edit| inbox.position_of(edit.id()).is_some());
        let has_room = basis.snapshot.version.is_some() && inbox.posts.len() + 1 < MAX_POSTS;
        let is_slow =
            |member| client.now().since(self.edits[member].submitted) + client.round_trip() * 2 >= COMPETE_FOR;
        let is_crowd = self.posts.helped_at.is_some() || inbox.posts.len() > 1;
        would_lose
            && (is_crowd || members.iter().any(is_slow))
            && !has_post
            && has_room
            && self.relies_on_posts(members, record, client)
    }

    pub(super) fn start_post(
        &mut self,
        mut members: Vec<u64>,
        options: SendOptions,
        inbox: &Inbox,
        view: &ExpiryView,
        client: &impl Environment<V, E>,
    ) -> Box<StoreCall<V>> {
        members.truncate(MAX_EDITS_IN_POST);
        let edits = members.iter().map(|member| &self.edits[member].submission.edit);
        let post = Post::new(edits, inbox.receipts.as_ref(), view, client.round_trip());
        let mut call = self.start_call(members, options, None, client.now());
        let stage = EditStage::Sent { number: call.number, latest_limit: options.answer_by, is_write: true };
        self.update(&call.members, |edit| edit.stage = stage.clone());
        call.post = Some(post.encode());
        self.posts = Posts { last: Some(post), list: self.posts.list, ..Posts::new() };
        call
    }

    pub(super) fn receive_post(
        &mut self,
        members: &[u64],
        number: u64,
        sent: Moment,
        present: Option<Snapshot<V>>,
        client: &impl Environment<V, E>,
    ) {
        // Only a further lost race leads to another post.
        self.retries = Retries::new();
        self.distrust_earlier_reads(members);
        let Some(present) = present else {
            return self.update(members, |edit| {
                edit.posted = Posted::Unconfirmed;
                edit.is_repeated |= matches!(edit.submission.edit, Edit::Release(_));
            });
        };
        let inbox = Inbox::decode(client.inbox(&present).unwrap_or_default());
        self.update(members, |edit| {
            let id = edit.submission.edit.id();
            let end = present.record.end_of(id);
            // Another client may have written the post before the store read its reply (rule R4).
            edit.is_repeated |= edit.submission.edit.is_removal() && (end.is_some() || inbox.position_of(id).is_none());
            edit.posted = Posted::Confirmed { sent, end };
        });
        self.learn(present, number, client);
    }

    /// Looks at the members whose posts have left the inbox, and answers those whose posts have had their effect.
    /// Returns whether there were any.
    pub(super) fn settle_posts(
        &mut self,
        members: &[u64],
        basis: &Known<V>,
        inbox: &Inbox,
        view: &ExpiryView,
        client: &impl Environment<V, E>,
    ) -> bool {
        let mut has_answered = false;
        for member in members {
            let edit = &self.edits[member];
            let Posted::Confirmed { sent, end } = edit.posted else { continue };
            if !edit.has_seen(basis) || inbox.position_of(edit.submission.edit.id()).is_some() {
                continue;
            }
            let effect = edit.effect_of_post(end, &basis.snapshot.record, view);
            // A writer that applies a post keeps a list of receipts.
            if inbox.receipts.is_none() {
                self.posts.not_before = client.now() + REPOST_AFTER;
            } else {
                self.posts.helped_at = Some(client.now());
            }
            match effect {
                Some(answer) => {
                    self.answer([(*member, answer)], &basis.snapshot, view, sent, true);
                    has_answered = true;
                }
                None => self.update(&[*member], |edit| edit.posted = Posted::WithoutEffect),
            }
        }
        has_answered
    }

    /// Returns the text that the write of these members keeps in the inbox. `receipts` are those after its posts.
    pub(super) fn text_to_keep(
        &self,
        members: &[u64],
        inbox: &Inbox,
        mut receipts: Option<Receipts>,
        view: &ExpiryView,
        client: &impl Environment<V, E>,
    ) -> Option<String> {
        if let Some(receipts) = &mut receipts {
            let edits = members.iter().map(|member| &self.edits[member]);
            edits.filter(|edit| edit.needs_receipt()).for_each(|edit| receipts.add(edit.submission.edit.id()));
        }
        let is_busy = !inbox.posts.is_empty() || self.retries.others_write;
        Receipts::after_write(receipts, is_busy, view.now.latest, || client.random_number()).map(Receipts::encode)
    }
}

//! [`Marks`]: how the clients of a server share its pause (rule D12).
//!
//! A mark is a script that does nothing. Unlike a key, it needs no further permission, counts for all databases and
//! slots, and ends with the server's process. But a client can only ask whether a script exists. So the first client
//! loads one mark whose text has the server's time, and then one without a time. A later client that finds the second
//! mark asks for all recent times. If it finds none, the pause is over.

use super::pause::{CLUSTER_DELAY, NOTICE};
use dlock_core::{Clock, Moment};
use redis::aio::MultiplexedConnection;
use redis::{RedisResult, Script};
use std::time::Duration;

/// A mark has the server's time in this unit, rounded up.
const TICK: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    NotBegun,
    Begun,
    Over,
}

/// The marks of one term of a server. Their texts are part of the stored format.
pub(super) struct Marks {
    term: String,
}

impl Marks {
    pub(super) fn new(run_id: &str, promotion: &str) -> Self {
        Self { term: format!("{run_id} {promotion}") }
    }

    fn over(&self) -> String {
        format!("return 'dlock grants {}'", self.term)
    }

    fn begun(&self) -> String {
        format!("return 'dlock pauses {}'", self.term)
    }

    fn begun_at(&self, tick: u128) -> String {
        format!("return 'dlock pauses {} {tick}'", self.term)
    }

    pub(super) async fn read(&self, connection: MultiplexedConnection) -> RedisResult<Progress> {
        Ok(match exist(connection, [self.over(), self.begun()]).await?[..] {
            [true, _] => Progress::Over,
            [false, true] => Progress::Begun,
            _ => Progress::NotBegun,
        })
    }

    /// Records that the server serves its holders from `serves_in` on, which is at most [`CLUSTER_DELAY`].
    pub(super) async fn begin(&self, mut connection: MultiplexedConnection, serves_in: Duration) -> RedisResult<()> {
        let tick = ticks(time(connection.clone()).await? + serves_in);
        load(&self.begun_at(tick)).exec_async(&mut connection).await?;
        // Without the first mark, this one would say that the pause is over.
        load(&self.begun()).exec_async(&mut connection).await
    }

    /// Returns the end of the pause, or [`Moment::MAX`] if the marks were flushed. Call this only after
    /// [`Progress::Begun`], because a mark that is loaded later may have a time for which the client does not ask.
    pub(super) async fn find_end(&self, connection: MultiplexedConnection, clock: &Clock) -> RedisResult<Moment> {
        let time = time(connection.clone()).await?;
        let now = clock.now();
        let recent = ticks(time.saturating_sub(NOTICE))..=ticks(time + CLUSTER_DELAY);
        let marks = std::iter::once(self.begun()).chain(recent.clone().map(|tick| self.begun_at(tick)));
        let [true, found @ ..] = &exist(connection, marks).await?[..] else { return Ok(Moment::MAX) };
        let Some((tick, _)) = recent.zip(found).find(|(_, is_found)| **is_found) else { return Ok(now) };
        let begun = Duration::from_millis(u64::try_from(tick * TICK.as_millis()).unwrap_or(u64::MAX));
        Ok(now + (begun + NOTICE).saturating_sub(time))
    }

    pub(super) async fn end(&self, mut connection: MultiplexedConnection) -> RedisResult<()> {
        load(&self.over()).exec_async(&mut connection).await
    }
}

fn ticks(time: Duration) -> u128 {
    time.as_nanos().div_ceil(TICK.as_nanos())
}

fn load(mark: &str) -> redis::Cmd {
    redis::cmd("SCRIPT").arg("LOAD").arg(mark).take()
}

async fn exist(
    mut connection: MultiplexedConnection,
    marks: impl IntoIterator<Item = String>,
) -> RedisResult<Vec<bool>> {
    let hashes: Vec<_> = marks.into_iter().map(|mark| Script::new(&mark).get_hash().to_owned()).collect();
    redis::cmd("SCRIPT").arg("EXISTS").arg(hashes).query_async(&mut connection).await
}

async fn time(mut connection: MultiplexedConnection) -> RedisResult<Duration> {
    let (seconds, micros): (u32, u32) = redis::cmd("TIME").query_async(&mut connection).await?;
    Ok(Duration::from_secs(seconds.into()) + Duration::from_micros(micros.into()))
}

//! [`Uptime`]: names the clock of a parked lock's expiry time, and converts that time for another reader.
//!
//! Expiry times count from the boot. A parked lock can outlive the boot, and a time namespace shifts the count.

use dlock_core::HolderInfo;
use dlock_core::backend::record::{ClockReading, Holder, StoreTime};
use std::time::Duration;

/// The clock of one process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Uptime {
    /// The id of the boot, or `-` if the system has none.
    boot: String,
    /// How far the process's time namespace is ahead of the machine, in microseconds.
    offset: i64,
}

const UNKNOWN: &str = "-";

impl Uptime {
    pub(crate) fn of_this_process() -> Self {
        let read = |path| std::fs::read_to_string(path).unwrap_or_default();
        let boot = read("/proc/sys/kernel/random/boot_id").split_whitespace().next().unwrap_or(UNKNOWN).to_owned();
        let offset = read("/proc/self/timens_offsets").lines().find_map(|line| {
            let ["boottime" | "7", seconds, nanos] = line.split_whitespace().collect::<Vec<_>>()[..] else {
                return None;
            };
            Some(seconds.parse::<i64>().ok()?.saturating_mul(1_000_000) + nanos.parse::<i64>().ok()? / 1000)
        });
        Self { boot, offset: offset.unwrap_or_default() }
    }

    /// The origin `parked BOOT OFFSET START`. `START` is the wall clock's time at which the uptime was zero. Clients
    /// that don't know this form see no process in it, and trust the expiry time.
    pub(crate) fn origin(&self, now: &ClockReading) -> String {
        format!("parked {} {} {}", self.boot, self.offset, start(now))
    }

    /// Converts the expiry time of a parked lock to this clock. Leaves other holders alone.
    pub(crate) fn convert(&self, holder: &mut Holder, now: &ClockReading) {
        let expires = holder.expires.0.cast_signed();
        let ttl = i64::try_from(holder.entry.ttl().as_micros()).unwrap_or(i64::MAX);
        let converted = match holder.entry.origin.as_deref().map(parse) {
            Some(Some((writer, started))) => {
                let in_this_boot = expires.saturating_sub(writer.offset).saturating_add(self.offset);
                let by_wall = expires.saturating_add(started).saturating_sub(start(now));
                let has_ids = writer.boot != UNKNOWN && self.boot != UNKNOWN;
                if has_ids && writer.boot == self.boot {
                    in_this_boot
                } else if is_finished_job(holder) {
                    by_wall
                } else if !has_ids && in_this_boot <= now.at.0.cast_signed().saturating_add(ttl) {
                    // A ticket must not end early, however the wall clock was set. This one may be from the present
                    // boot.
                    in_this_boot
                } else {
                    // At least the machine's uptime has passed since an earlier boot.
                    by_wall.max(ttl.saturating_add(self.offset))
                }
            }
            // The entry of this job has no origin, so it does not name its clock.
            None if is_finished_job(holder) => {
                holder.entry.since.cast_signed().saturating_add(ttl).saturating_sub(start(now))
            }
            Some(None) | None => return,
        };
        let converted = StoreTime(u64::try_from(converted).unwrap_or_default()).min(now.at + holder.entry.ttl());
        // Two readings of the wall clock differ a little, and an unchanged record needs no write.
        if converted.since(holder.expires).max(holder.expires.since(converted)) > Duration::from_millis(10) {
            holder.expires = converted;
            holder.entry.origin = Some(self.origin(now));
        }
    }
}

fn start(now: &ClockReading) -> i64 {
    now.unix_micros.cast_signed() - now.at.0.cast_signed()
}

fn parse(origin: &str) -> Option<(Uptime, i64)> {
    let [boot, offset, start] = origin.strip_prefix("parked ")?.split(' ').collect::<Vec<_>>()[..] else { return None };
    Some((Uptime { boot: boot.to_owned(), offset: offset.parse().ok()? }, start.parse().ok()?))
}

fn is_finished_job(holder: &Holder) -> bool {
    let mut info = HolderInfo::new(holder.entry.id.clone());
    info.label = Some(holder.entry.label.clone());
    info.is_finished_job()
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_core::backend::record::Entry;
    use dlock_core::{HolderId, Mode, Moment};

    const SECOND: u64 = 1_000_000;

    fn reading(uptime: u64, wall: u64) -> ClockReading {
        let at = StoreTime(uptime * SECOND);
        ClockReading {
            at,
            granularity: Duration::ZERO,
            unix_micros: wall * SECOND,
            sent: Moment::MIN,
            received: Moment::MIN,
        }
    }

    fn uptime(boot: &str, offset: i64) -> Uptime {
        Uptime { boot: boot.to_owned(), offset: offset * SECOND.cast_signed() }
    }

    /// Returns the seconds that a reader sees left of a lock that was parked for 100 s, at an uptime of 50 s and the
    /// wall time 9,000.
    fn left(label: &str, writer: Option<Uptime>, reader: &Uptime, now: ClockReading) -> u64 {
        let origin = writer.map(|writer| writer.origin(&reading(50, 9_000)));
        let id = HolderId::random();
        let entry = Entry {
            id,
            mode: Mode::Exclusive,
            ttl_ms: 100_000,
            label: label.to_owned(),
            since: 9_000 * SECOND,
            tokens: 1,
            origin,
        };
        let mut holder = Holder { entry, token: 1, floor: 1, expires: StoreTime(150 * SECOND) };
        reader.convert(&mut holder, &now);
        let once = holder.expires;
        reader.convert(&mut holder, &now);
        assert_eq!(holder.expires, once, "a converted entry has changed again");
        once.since(now.at).as_secs()
    }

    #[test]
    fn parked_lock_ends_at_its_time_on_every_clock() {
        let first = || Some(uptime("first", 0));
        for (reader, now, job, ticket) in [
            // The same boot, whatever the wall clock says.
            (uptime("first", 0), reading(60, 99_000), 90, 90),
            (uptime("first", 1_000), reading(1_060, 9_010), 90, 90),
            (uptime("first", -40), reading(20, 9_010), 90, 90),
            (uptime(UNKNOWN, 0), reading(60, 9_010), 90, 90),
            // A later boot: soon, at the same uptime much later, and with a wall clock that was set back.
            (uptime("second", 0), reading(20, 9_030), 70, 80),
            (uptime("second", 0), reading(50, 99_000), 0, 50),
            (uptime("second", 0), reading(101, 99_000), 0, 0),
            (uptime("second", 0), reading(20, 1_000), 100, 100),
        ] {
            assert_eq!(left("[finished] a", first(), &reader, now), job, "a job for {reader:?} at {now:?}");
            assert_eq!(left("[ticket] a", first(), &reader, now), ticket, "a ticket for {reader:?} at {now:?}");
        }
    }

    #[test]
    fn job_of_an_older_client_ends_by_the_wall_clock() {
        assert_eq!(left("[finished] a", None, &uptime("second", 0), reading(50, 99_000)), 0);
        assert_eq!(left("[finished] a", None, &uptime("second", 0), reading(500, 9_030)), 70);
        assert_eq!(left("[ticket] a", None, &uptime("first", 0), reading(60, 99_000)), 90);
    }
}

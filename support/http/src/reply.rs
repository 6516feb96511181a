//! [`Reply`]: an HTTP reply.

use dlock_core::Moment;
use dlock_core::backend::record::{ClockReading, StoreTime};
use http::{HeaderMap, StatusCode};
use hyper::body::Bytes;
use std::time::{Duration, UNIX_EPOCH};

/// A complete reply, with any status.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Reply {
    /// The status.
    pub status: StatusCode,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
    /// The local time before the request was sent.
    pub sent: Moment,
    /// The local time at which the headers arrived.
    pub received: Moment,
}

impl Reply {
    /// The value of a header. `None` if the header is missing or is not text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Reads the server's clock from the `Date` header. `difference` is how far the header may be off. For example, the
    /// server may send a cached `Date` header.
    pub fn read_clock(&self, difference: Duration) -> Option<ClockReading> {
        let date = httpdate::parse_http_date(self.header("date")?).ok()?;
        let earliest = date.duration_since(UNIX_EPOCH).ok()?.checked_sub(difference)?;
        let micros = u64::try_from(earliest.as_micros()).ok()?;
        Some(ClockReading {
            at: StoreTime(micros),
            granularity: Duration::from_secs(1) + 2 * difference,
            unix_micros: micros,
            sent: self.sent,
            received: self.received,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(date: &str) -> Reply {
        let headers = HeaderMap::from_iter([(http::header::DATE, date.parse().unwrap())]);
        let status = StatusCode::OK;
        let body = Bytes::new();
        Reply { status, headers, body, sent: Moment::from_nanos(1), received: Moment::from_nanos(2) }
    }

    #[test]
    fn clock_reading_covers_the_second_and_the_difference_on_both_sides() {
        let reading = reply("Thu, 01 Jan 1970 00:00:10 GMT").read_clock(Duration::from_millis(250)).unwrap();
        assert_eq!((reading.at, reading.granularity), (StoreTime(9_750_000), Duration::from_millis(1_500)));
        assert_eq!((reading.sent, reading.received), (Moment::from_nanos(1), Moment::from_nanos(2)));
        assert!(reply("yesterday").read_clock(Duration::ZERO).is_none());
    }
}

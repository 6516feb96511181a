//! [`Pauses`]: follows a service's advice on when to retry.

use dlock_core::backend::{locked, retry_connect};
use dlock_core::{Clock, Effect, Error, Moment, Result};
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

/// The retry delays (*pauses*) that a service has asked for. Each pause applies to one *target*, such as the path of a
/// lock.
#[derive(Debug, Default)]
pub struct Pauses {
    clock: Clock,
    /// When each target's pause ends.
    ends: Mutex<HashMap<String, Moment>>,
}

/// A longer pause is shortened to this time.
const LONGEST: Duration = Duration::from_secs(60);

impl Pauses {
    /// Records the pause that an error reply asks for. `header` returns the value of one of the reply's headers.
    pub fn note_headers<'a>(&self, target: &str, header: impl Fn(&str) -> Option<&'a str>) {
        if let Some(pause) = requested_pause(header) {
            self.note(target, pause);
        }
    }

    /// Records that the service has just asked for a pause.
    pub fn note(&self, target: &str, pause: Duration) {
        let now = self.clock.now();
        let mut ends = locked(&self.ends);
        ends.retain(|_, end| now < *end);
        ends.insert(target.to_owned(), now + pause.min(LONGEST));
    }

    /// Waits until the target's pause has ended, but leaves the request a quarter of its time. Otherwise, one long
    /// pause would cost a holder its lock.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub async fn wait(&self, target: &str, answer_by: Moment) {
        let end = locked(&self.ends).get(target).copied();
        if let Some(end) = end {
            self.clock.sleep_until(end.min(self.last_try(answer_by))).await;
        }
    }

    /// Whether all pauses end early enough for another request that needs its response by `answer_by`.
    pub fn end_in_time(&self, answer_by: Moment) -> bool {
        self.last_end() < self.last_try(answer_by)
    }

    /// Runs the checks of `connect`, and repeats them after a server error or a broken connection, until shortly before
    /// `answer_by`. The checks must be safe to repeat.
    ///
    /// # Cancel safety
    /// As cancel-safe as `check`.
    ///
    /// # Errors
    /// The last error of `check`.
    pub async fn repeat<T, F>(&self, answer_by: Moment, mut check: impl FnMut() -> F + Send) -> Result<T>
    where
        T: Send,
        F: Future<Output = Result<T>> + Send,
    {
        let mut is_first = true;
        let attempt = || {
            let start = if std::mem::take(&mut is_first) { self.clock.now() } else { self.last_end() };
            let checking = check();
            async move {
                self.clock.sleep_until(start).await;
                match checking.await {
                    Err(error) if self.end_in_time(answer_by) => Err(error),
                    result => Ok(result),
                }
            }
        };
        retry_connect(&self.clock, answer_by, |error: &Error| error.effect() == Effect::Unknown, attempt).await?
    }

    fn last_end(&self) -> Moment {
        locked(&self.ends).values().fold(self.clock.now(), |last, end| last.max(*end))
    }

    fn last_try(&self, answer_by: Moment) -> Moment {
        let now = self.clock.now();
        now + answer_by.since(now) / 4 * 3
    }
}

fn requested_pause<'a>(header: impl Fn(&str) -> Option<&'a str>) -> Option<Duration> {
    let seconds = |text: &str, unit: f64| Duration::try_from_secs_f64(text.trim().parse::<f64>().ok()? / unit).ok();
    let millis = ["x-ms-retry-after-ms", "retry-after-ms", "x-amz-retry-after"].into_iter().find_map(&header);
    millis.and_then(|text| seconds(text, 1_000.0)).or_else(|| {
        let text = header("retry-after")?;
        let time = |text| httpdate::parse_http_date(text).ok();
        let now = header("date").and_then(time).unwrap_or_else(SystemTime::now);
        seconds(text, 1.0).or_else(|| time(text)?.duration_since(now).ok())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn each_form_of_advice_is_read() {
        for (name, value, millis) in [
            ("x-ms-retry-after-ms", "2000", Some(2_000)),
            ("x-ms-retry-after-ms", "12.5", Some(12)),
            ("x-amz-retry-after", "1500", Some(1_500)),
            ("retry-after", "3", Some(3_000)),
            ("retry-after", "Thu, 01 Jan 1970 00:00:14 GMT", Some(4_000)),
            ("retry-after", "-1", None),
            ("retry-after", "soon", None),
        ] {
            let headers = HashMap::from([(name, value), ("date", "Thu, 01 Jan 1970 00:00:10 GMT")]);
            assert_eq!(requested_pause(|name| headers.get(name).copied()).map(|pause| pause.as_millis()), millis);
        }
    }

    #[tokio::test]
    async fn long_pause_delays_only_its_target_and_leaves_time_for_the_request() {
        let clock = Clock::manual();
        let pauses = Pauses { clock: clock.clone(), ends: Mutex::default() };
        let answer_by = clock.now() + Duration::from_secs(4);
        pauses.note("a", Duration::from_secs(30));
        assert!(!pauses.end_in_time(answer_by));
        assert!(pauses.wait("b", answer_by).now_or_never().is_some());
        let mut wait = Box::pin(pauses.wait("a", answer_by));
        assert!((&mut wait).now_or_never().is_none());
        clock.advance(Duration::from_secs(3));
        assert!(wait.now_or_never().is_some());
    }
}

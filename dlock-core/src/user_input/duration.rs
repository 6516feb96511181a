//! Durations as people type them.

use crate::{Error, Result};
use std::time::Duration;

/// Parses a duration such as `30s`, `250ms`, `1m 30s`, `1.5h` or `PT30S`. A number without a unit means seconds, as in
/// `sleep`.
///
/// ```
/// use dlock_core::backend::input::parse_duration;
/// assert_eq!(parse_duration("0.5")?.as_millis(), 500);
/// assert!(parse_duration("5M").is_err());
/// # Ok::<(), dlock_core::Error>(())
/// ```
///
/// # Errors
/// [`ErrorKind::InvalidConfig`](crate::ErrorKind::InvalidConfig) if the text is not a duration, or has the unit `M`,
/// which could mean minutes or months. The message does not repeat the text.
pub fn parse_duration(text: &str) -> Result<Duration> {
    let text = text.trim();
    // In ISO 8601, an `M` after `PT` means minutes.
    let iso = text.strip_prefix("PT");
    if iso.is_none() && text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err(Error::invalid_config("the unit M could mean minutes or months; write 5m or 5months"));
    }
    let mut text = iso.unwrap_or(text).to_lowercase();
    if text.starts_with('.') {
        text.insert(0, '0');
    }
    let number = text.strip_prefix('+').unwrap_or(&text);
    if !number.is_empty() && number.chars().all(|c| c.is_ascii_digit() || c == '.') {
        // Scripts that compute a duration print more digits than nanoseconds have.
        let end = number.find('.').map_or(number.len(), |point| number.len().min(point + 10));
        text = format!("{}s", &number[..end]);
    }
    humantime::parse_duration(&text).map_err(|error| {
        let problem = match error {
            humantime::DurationError::NumberOverflow => "the duration is too long or too precise",
            _ if text.starts_with('-') => "a duration can't be negative",
            _ => "this is not a duration",
        };
        Error::invalid_config(format!("{problem}; write a number and a unit, such as 30s, 250ms, 5m or 1.5h"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_people_type_them() {
        for (text, millis) in [
            ("30", 30_000),
            ("+30", 30_000),
            ("0", 0),
            ("0.5", 500),
            (".5", 500),
            ("0.30000000000000004", 300),
            ("1.5m", 90_000),
            ("30S", 30_000),
            ("1H", 3_600_000),
            ("250MS", 250),
            ("5MIN", 300_000),
            ("1m 30s", 90_000),
            (" 2 seconds\r\n", 2_000),
            ("PT1M30S", 90_000),
        ] {
            assert_eq!(parse_duration(text).unwrap().as_millis(), millis, "{text}");
        }
    }

    #[test]
    fn unclear_durations_are_refused() {
        for text in ["5M", "1H30M", "5 M"] {
            assert!(parse_duration(text).unwrap_err().to_string().contains("5m"), "{text}");
        }
        for text in ["", "soon", "-1", "0,5", "1.2.3", "1:30", "inf", "1e3", "99999999999999999999999", "5 hunter"] {
            let message = parse_duration(text).unwrap_err().to_string();
            assert!(message.contains("30s") && !message.contains("hunter"), "{text}: {message}");
        }
    }
}

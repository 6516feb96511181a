//! The default and the range of `op_timeout`, the time limit of one request.

use crate::{Error, Result};
use std::time::Duration;

pub(crate) const OP_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn checked(op_timeout: Duration) -> Result<Duration> {
    if (Duration::from_millis(10)..=Duration::from_secs(600)).contains(&op_timeout) {
        return Ok(op_timeout);
    }
    let given = humantime::format_duration(op_timeout);
    Err(Error::invalid_config(format!("an op_timeout of {given} is out of range; use 10ms to 10m")))
}

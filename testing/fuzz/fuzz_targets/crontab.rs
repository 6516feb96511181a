//! Fuzzes the reader of crontabs. Each file must be accepted, or refused with the number of one of its lines.
#![no_main]
#![allow(dead_code, unused_imports)]

extern crate dlock_core as dlocks;

#[path = "../../../dlock-cli/src/crontab/mod.rs"]
mod crontab;

use crontab::{Crontab, Machine};
use libfuzzer_sys::fuzz_target;
use std::collections::HashSet;

fuzz_target!(|bytes: &[u8]| {
    let remarks = match Crontab::parse(bytes, &Machine::default()) {
        Ok(crontab) => {
            let keys: HashSet<_> = crontab.jobs.iter().map(|job| dlocks::LockKey::new(&job.key).unwrap()).collect();
            assert_eq!(keys.len(), crontab.jobs.len());
            assert!(crontab.jobs.iter().all(|job| !job.command.is_empty()));
            // Unless the file is UTF-16 or escapes a percent sign, each command is a part of its bytes.
            if encoding_rs::Encoding::for_bom(bytes).is_none() && !bytes.contains(&b'%') {
                for command in crontab.jobs.iter().map(|job| job.command.as_encoded_bytes()) {
                    assert!(bytes.windows(command.len()).any(|part| part == command));
                }
            }
            crontab.warnings
        }
        Err(refusals) => {
            assert!(!refusals.is_empty());
            refusals
        }
    };
    let lines = bytes.split(|byte| *byte == b'\n').count();
    assert!(remarks.iter().all(|remark| (1..=lines).contains(&remark.line) && !remark.text.contains('\n')));
});

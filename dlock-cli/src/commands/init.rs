//! `dlock init`: creates the table that a store needs for locks, and checks that locks work.

use super::doctor::examine;
use crate::cli::StoreArgs;
use crate::exit::{CONFIG, Failure, print_message};
use crate::{store, text};
use dlocks::Severity;
use std::process::ExitCode;

pub(crate) async fn init(store: &StoreArgs) -> Result<ExitCode, Failure> {
    let url = store::url(store)?;
    let done = store.context.registry.init(&url).await.map_err(|error| {
        let failure = Failure::from(error);
        // Only the store's URL or configuration can be invalid here, so this is a configuration error.
        if failure.code == crate::exit::USAGE { Failure::new(CONFIG, failure.message) } else { failure }
    })?;
    let examination = examine(store, &url).await;
    if let Some(failure) = examination.failure() {
        if let Some(done) = done {
            text::print(&(done + "\n"))?;
        }
        return Err(failure);
    }
    // The warnings about the URL are already printed.
    let findings = examination.diagnosis.findings.iter().filter(|finding| finding.topic != "url");
    for risk in findings.filter(|finding| finding.severity == Severity::Warning) {
        print_message(&format!("warning: {}", risk.message));
    }
    text::print(&(done.unwrap_or_else(|| format!("{url} needs no set-up")) + "; it is ready\n"))?;
    Ok(ExitCode::SUCCESS)
}

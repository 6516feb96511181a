//! All tests of this crate, in one program: the conformance suite on each kind of deployment, and the tests that are
//! special to MongoDB.
//!
//! `DLOCK_MONGO_TEST_ONLY` selects one part: `own`, `replica-set`, `standalone` or `sharded`.
#![allow(clippy::unwrap_used)]
#![allow(clippy::future_not_send, reason = "a test runs on one thread")]

mod common;
mod failures;
mod harness;
mod names;
mod refusals;
mod requests;
mod urls;

use dlock_conformance::run;
use dlock_fixtures::{MongoOptions, MongoServer, is_full};
use harness::Mongo;
use libtest_mimic::{Arguments, Trial};
use std::process::ExitCode;

const ONLY: &str = "DLOCK_MONGO_TEST_ONLY";

/// Lists async tests. A test with a reason runs only at the full level.
macro_rules! trials {
    ($($module:ident::$test:ident $($reason:literal)?,)*) => {
        vec![$({
            let name = concat!(stringify!($module), "::", stringify!($test));
            Trial::test(name, || {
                tokio::runtime::Runtime::new()?.block_on(Box::pin($module::$test()));
                Ok(())
            })$(.with_ignored_flag(true).with_kind($reason))?
        }),*]
    };
}

fn own_tests() -> ExitCode {
    let trials = trials![
        urls::wrong_url_is_refused_without_showing_the_password,
        urls::url_of_an_application_works_and_gets_safe_concerns,
        urls::own_client_serves_only_urls_without_a_host,
        urls::own_client_shuts_down_after_the_locks_are_closed,
        urls::tls_checks_the_server_and_logs_in_with_a_certificate,
        names::srv_names_and_cloud_logins,
        requests::free_lock_takes_two_round_trips_and_a_waiter_is_woken,
        requests::used_lock_needs_no_query_and_a_client_that_looks_writes_nothing,
        requests::client_that_keeps_losing_conflicts_stops_writing,
        requests::onlookers_soon_stop_writing,
        requests::listing_reads_only_the_locks_in_use_after_init,
        failures::server_may_require_an_api_version,
        failures::feature_that_documentdb_lacks_is_no_outage,
        failures::job_that_ends_during_refusals_runs_once,
        refusals::unsafe_collections_are_refused_or_reported,
        refusals::missing_rights_and_wrong_passwords_are_named,
        refusals::shard_key_must_be_the_id "full: starts a sharded cluster",
        failures::unreachable_server_is_named,
        failures::replica_set_without_a_configuration_is_named,
        failures::hanging_server_does_not_exhaust_the_pool,
        failures::close_ends_the_requests_in_flight_without_a_panic,
        failures::secondary_alone_and_arbiter_are_named "full: starts three servers",
        failures::cut_off_primary_neither_grants_nor_reports_a_free_lock "full: starts three servers",
        failures::standalone_server_keeps_confirmed_locks_through_crashes "full: restarts a server several times",
        failures::standalone_server_keeps_what_a_client_has_read,
    ];
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

fn main() -> ExitCode {
    if let Ok(url) = std::env::var(harness::URL) {
        return run("mongo", || Ok(Mongo::at(url)));
    }
    if let Ok(url) = std::env::var(names::URL) {
        return names::connect_and_report(&url);
    }
    let only = std::env::var(ONLY).ok();
    let is_wanted = |name, is_short| only.as_ref().map_or(is_short || is_full(), |only| only == name);
    let mut status = if is_wanted("own", true) { own_tests() } else { ExitCode::SUCCESS };
    let mut suite = |name, is_short, start: fn() -> Vec<MongoServer>| {
        let make = || MongoServer::program().map(|_| Mongo::on(start()));
        if is_wanted(name, is_short) && run(&format!("mongo ({name})"), make) != ExitCode::SUCCESS {
            status = ExitCode::FAILURE;
        }
    };
    suite("standalone", false, || vec![MongoServer::start_standalone(&MongoOptions::default())]);
    suite("sharded", false, || MongoServer::start_sharded(&MongoOptions::default()).into());
    suite("replica-set", true, || vec![MongoServer::start()]);
    status
}

//! `dlock exporter`: serves the state of all locks of a store to Prometheus.

mod census;
mod fleets;
mod format;
mod groups;
mod jobs;
mod pace;
mod reader;
mod server;

use crate::cli::{ExporterArgs, StoreArgs};
use crate::exit::{CONFIG, Failure, USAGE, print_message};
use crate::store;
use std::process::ExitCode;
use tokio::net::TcpListener;

pub(crate) async fn exporter(store: &StoreArgs, args: ExporterArgs) -> Result<ExitCode, Failure> {
    let address = address(&args.listen)?;
    let url = store::url(store)?;
    let pace = pace::Pace::new(&url, args.interval);
    let mut paced = store.clone();
    paced.context.registry = pace.drivers(paced.context.registry);
    // The exporter must run while the store is down, because that is worth an alert.
    let locks = store::connect_to_watch(&paced).await?;
    let listener = TcpListener::bind(&address).await.map_err(|error| {
        Failure::new(CONFIG, format!("can't listen on {address}: {error}; choose another address with --listen"))
    })?;
    let interval = pace.interval();
    let census = census::Census::new(groups::Groups::new(args.group, args.max_groups.into()), args.name_after);
    let reader = reader::Reader::start(locks.clone(), census, pace);
    print_message(&format!(
        "serving http://{}/metrics, and reading {url} at most every {}",
        listener.local_addr()?,
        crate::text::duration(interval)
    ));
    tokio::select! {
        never = server::serve(listener, reader) => match never {},
        stopped = super::stop_signal() => stopped.map(drop)?,
    }
    // The exporter holds no lock.
    let _ = locks.close().await;
    Ok(ExitCode::SUCCESS)
}

/// A port alone means loopback. `:PORT` means all interfaces, as it does for other exporters.
fn address(text: &str) -> Result<String, Failure> {
    let text = text.trim();
    let (host, port) = text.rsplit_once(':').unwrap_or(("127.0.0.1", text));
    if port.parse::<u16>().is_err() || host.contains('/') {
        return Err(Failure::new(
            USAGE,
            format!("--listen {text:?} is not an address; write PORT, HOST:PORT, or :PORT for all interfaces"),
        ));
    }
    Ok(format!("{}:{port}", if host.is_empty() { "0.0.0.0" } else { host }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_address_leaves_loopback() {
        for (text, expected) in [("9100", "127.0.0.1:9100"), (":9100", "0.0.0.0:9100"), (" [::1]:80\n", "[::1]:80")] {
            assert_eq!(address(text).unwrap(), expected);
        }
        for wrong in ["", "localhost", "70000", "http://localhost:9100"] {
            assert_eq!(address(wrong).unwrap_err().code, USAGE, "{wrong}");
        }
    }

    #[test]
    #[cfg(all(feature = "dynamo", feature = "object"))]
    fn a_move_from_or_to_a_charging_store_is_read_rarely() {
        let of = |url: &str| pace::Pace::new(&dlocks::registry().parse(url).unwrap(), None).interval().as_secs() == 300;
        assert!(of("dynamodb://locks") && of("gcs://bucket") && of("move:redis://a|s3://b?token_offset=1"));
        assert!(!of("redis://a") && !of("move:redis://a|etcd://b?token_offset=1"));
    }
}

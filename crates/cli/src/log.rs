//! The log of the daemon and of its services.

use tracing_subscriber::EnvFilter;

/// Starts the log. `RUST_LOG` filters it by level and module, as in `info,dunlin_network=debug`.
pub fn start() {
    let filter = EnvFilter::try_from_default_env();
    let started = tracing_subscriber::fmt()
        .with_env_filter(filter.unwrap_or_else(|_| EnvFilter::new("info")))
        .with_ansi(false)
        // It would report a full disk by eprintln!, which panics on that disk.
        .log_internal_errors(false)
        .with_writer(std::io::stderr)
        .try_init();
    if let Err(error) = started {
        eprintln!("dunlin: there will be no log: {error}");
    }
    tracing::info!(version = env!("CARGO_PKG_VERSION"), "started");
}

//! The log of the daemon and of its services.

use tracing_subscriber::EnvFilter;

/// Modules of 0.2.0 that are in another crate: the old crate, the new one, and their names.
const MOVED: [(&str, &str, &str); 9] = [
    ("node", "peers", "config events exports failure members untrusted"),
    ("node", "tasks", "calls home processes surrogates"),
    ("node", "runs", "catalog names signals"),
    ("node", "ipc", "custody queues"),
    ("node", "storage", "roots volumes"),
    ("node", "relays", "streams"),
    ("node", "moves", "ends memory relatives"),
    ("process", "checkpoint", "caches capture identities restore verify"),
    ("files", "filesd", "client server service shm volumes"),
];

/// Modules of 0.2.0's crate `node` that have become a crate, or have another name.
const RENAMED: [(&str, &str); 13] = [
    ("admission", "peers::consensus"),
    ("directory", "runs::locator"),
    ("heirs", "moves::failover"),
    ("ipc", "ipc"),
    ("moves", "moves"),
    ("moves::ahead", "moves::precopy"),
    ("moves::examiner", "moves::preflight"),
    ("network", "network"),
    ("network::edge", "network::datapath"),
    ("peers", "peers"),
    ("relays", "relays"),
    ("runs", "runs"),
    ("segments", "shm"),
];

/// Starts the log. `RUST_LOG` filters it by level and module, as in `info,dunlin_network=debug`.
pub fn start() {
    let asked = std::env::var(EnvFilter::DEFAULT_ENV).ok();
    let filter = asked.and_then(|text| EnvFilter::try_new(with_new_paths(&text)).ok());
    let started = tracing_subscriber::fmt()
        .with_env_filter(filter.unwrap_or_else(|| EnvFilter::new("info")))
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

/// Adds directives to a filter, so that the module paths of 0.2.0 select the same code.
fn with_new_paths(filter: &str) -> String {
    let mut paths = Vec::from(RENAMED.map(|(old, new)| (format!("dunlin_node::{old}"), format!("dunlin_{new}"))));
    for (old, new, names) in MOVED {
        paths.extend(
            names
                .split(' ')
                .map(|it| (format!("dunlin_{old}::{it}"), format!("dunlin_{new}::{it}"))),
        );
    }
    let directives = filter
        .split(',')
        .map(|it| it.split_at(it.find(['[', '=']).unwrap_or(it.len())));
    let mut directives = Vec::from_iter(directives);
    // The last directive for a path counts.
    directives.sort_by_key(|(target, _)| target.len());
    let mut added = String::new();
    for (target, level) in directives {
        for (old, new) in paths.iter().filter(|(_, new)| !new.starts_with(target)) {
            if let Some(below) = target.strip_prefix(old).or(old.starts_with(target).then_some("")) {
                added += &format!("{new}{below}{level},");
            }
        }
    }
    added + filter
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    #[test]
    fn a_filter_for_the_last_release_selects_the_same_code() {
        let filter = "warn,dunlin_node::network=debug,dunlin_node::network::edge::holds=off,dunlin_node=info";
        let targets: Targets = with_new_paths(filter).parse().unwrap();
        assert!(targets.would_enable("dunlin_network::datapath::gateway", &Level::DEBUG));
        assert!(!targets.would_enable("dunlin_network::datapath::holds", &Level::ERROR));
        assert!(targets.would_enable("dunlin_storage::volumes", &Level::INFO));
        assert!(!targets.would_enable("dunlin_storage::volumes", &Level::DEBUG));
        assert!(!targets.would_enable("dunlin_checkpoint::capture", &Level::INFO));
        assert_eq!(with_new_paths("info,dunlin_shm=debug"), "info,dunlin_shm=debug");
    }
}

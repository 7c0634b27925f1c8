//! `dunlin web`: the cluster live in a browser, and its figures for Prometheus.
//!
//! It runs as the user who starts it and asks the daemon like every other command, so a page can do what its user can
//! do. The daemon itself parses no HTTP. The server listens on 127.0.0.1 only, and every request for data needs a
//! [`Token`], because other users of the machine can connect to that address, too.

mod api;
mod metrics;
mod server;
mod token;

use crate::Target;
use crate::exit::{self, FAILED, Failed, Outcome, USAGE};
use clap::Args;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use token::Token;

/// How many requests may wait for the daemon at the same time.
const MAX_ASKING: usize = 32;

/// `dunlin web`.
#[derive(Debug, Args)]
pub struct WebArgs {
    /// The port on 127.0.0.1 [default: any free one]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Keep the page's token in this file, so that the address stays the same; it is made if it is missing
    #[arg(long, value_name = "PATH")]
    token_file: Option<PathBuf>,
    /// Also accept the token in this file, but only for /metrics; it is made if it is missing
    #[arg(long, value_name = "PATH")]
    metrics_token_file: Option<PathBuf>,
}

/// Serves the page until it is interrupted. Prints its address first.
pub fn web(args: WebArgs, target: &Target) -> Outcome {
    // If no daemon answers, say so before anybody opens the page.
    drop(target.connect()?);
    let token = match &args.token_file {
        Some(path) => Token::of_file(path),
        None => Token::random(),
    };
    let token = token.map_err(|why| Failed::new(FAILED, why))?;
    let of_metrics = args.metrics_token_file.as_deref().map(Token::of_file).transpose();
    let of_metrics = of_metrics.map_err(|why| Failed::new(FAILED, why))?;
    if of_metrics.as_ref().is_some_and(|other| other.text() == token.text()) {
        let message = "the page and the metrics have one token, which could then move programs\nhint: name two files";
        return Err(Failed::new(USAGE, message));
    }
    let failed = |error: std::io::Error| Failed::new(FAILED, format!("the web server: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(MAX_ASKING)
        .build()
        .map_err(failed)?;
    runtime.block_on(async {
        let address = (Ipv4Addr::LOCALHOST, args.port);
        let listener = tokio::net::TcpListener::bind(address).await.map_err(|error| {
            let port = args.port;
            Failed::new(
                FAILED,
                format!("port {port} of 127.0.0.1: {error}\nhint: without --port, dunlin takes a free one"),
            )
        })?;
        let port = listener.local_addr().map_err(failed)?.port();
        // Browsers do not send what follows the #, so the token appears in no log.
        exit::print(&format!("http://127.0.0.1:{port}/#{}\n", token.text()))?;
        server::serve(listener, api::routes(target.clone(), token, of_metrics)).await;
        Ok(0)
    })
}

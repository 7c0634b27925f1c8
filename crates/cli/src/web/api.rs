//! The routes of `dunlin web`: the page, and the requests that the page makes.
//!
//! Requests have no body. Whatever asks the daemon runs on a thread of its own, because the daemon may take its time.

use super::metrics;
use super::token::Token;
use crate::cluster::{self, Cluster};
use crate::drain::{self, Step};
use crate::events::{self, Story};
use crate::exit::{self, Failed, NOT_THERE, REFUSED, UNREACHABLE, USAGE};
use crate::listing::Program;
use crate::text::plain_lines;
use crate::{Target, moving, nodes, processes, run};
use axum::extract::{Query, Request as HttpRequest, State};
use axum::http::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use dunlin_proto::control::{DrainRequest, MoveMode, MoveRequest, Reply, Request, WaitFor};
use dunlin_proto::events::ClusterEvent;
use dunlin_proto::ids::Pid;
use dunlin_proto::load::Balancing;
use dunlin_sys::mutex::lock;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// Several pages share an answer that is not older than this.
const FRESH: Duration = Duration::from_millis(400);
/// How many of the last events, and of the last lines and bytes of a log, a page gets.
const MOST_EVENTS: usize = 100;
const MOST_LINES: u64 = 200;
const MOST_LOG_BYTES: usize = 64 << 10;
/// The page may load nothing from elsewhere, and no other page may show it in a frame.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      frame-ancestors 'none'; base-uri 'none'; form-action 'none'";
const SCRIPT: &str = "text/javascript; charset=utf-8";
/// The path, the media type and the content of each file of the page.
const FILES: [(&str, &str, &str); 9] = [
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/style.css", "text/css; charset=utf-8", include_str!("page/style.css")),
    ("/app.js", SCRIPT, include_str!("page/app.js")),
    ("/cards.js", SCRIPT, include_str!("page/cards.js")),
    ("/cluster.js", SCRIPT, include_str!("page/cluster.js")),
    ("/drain.js", SCRIPT, include_str!("page/drain.js")),
    ("/move.js", SCRIPT, include_str!("page/move.js")),
    ("/parts.js", SCRIPT, include_str!("page/parts.js")),
    ("/view.js", SCRIPT, include_str!("page/view.js")),
];

/// What the routes share.
struct Shared {
    target: Target,
    /// The latest state of the cluster, and when it was read.
    latest: Mutex<Option<(Instant, Arc<Cluster>)>>,
    /// The last events, and what comes after them.
    events: std::sync::Mutex<(Vec<ClusterEvent>, Story)>,
    /// The latest step of each drain that runs at the request of a page, by its node.
    drain_steps: std::sync::Mutex<BTreeMap<String, String>>,
}

/// A failure of the daemon as an HTTP response.
struct Refusal(Failed);

impl From<Failed> for Refusal {
    fn from(failed: Failed) -> Refusal {
        Refusal(failed)
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let status = match self.0.code {
            USAGE => StatusCode::BAD_REQUEST,
            NOT_THERE => StatusCode::NOT_FOUND,
            REFUSED => StatusCode::CONFLICT,
            UNREACHABLE => StatusCode::BAD_GATEWAY,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (status, shown(json!({ "error": self.0.message }))).into_response()
    }
}

/// An answer for the page. No text in it can turn the page's words around.
fn shown(mut answer: Value) -> Json<Value> {
    let mut rest = vec![&mut answer];
    while let Some(value) = rest.pop() {
        match value {
            Value::String(text) => *text = plain_lines(text),
            Value::Array(items) => rest.extend(items),
            Value::Object(fields) => rest.extend(fields.values_mut()),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
    Json(answer)
}

/// All routes. Those for data need the page's token. The metrics also take their own.
pub fn routes(target: Target, token: Token, of_metrics: Option<Token>) -> Router {
    let shared = Arc::new(Shared {
        target,
        latest: Mutex::default(),
        events: Default::default(),
        drain_steps: Default::default(),
    });
    let readers = Arc::from_iter(of_metrics.into_iter().chain([token.clone()]));
    let metrics = Router::new()
        .route("/metrics", get(scrape))
        .route_layer(from_fn_with_state(readers, authorize));
    let data = Router::new()
        .route("/api/cluster", get(cluster))
        .route("/api/events", get(last_events))
        .route("/api/logs", get(log))
        .route("/api/status", get(status))
        .route("/api/plans", get(plan))
        .route("/api/verdicts", get(verdicts))
        .route("/api/moves", post(start_move))
        .route("/api/drains", post(drain))
        .route_layer(from_fn_with_state(Arc::from([token]), authorize))
        .merge(metrics)
        .with_state(shared);
    let mut page = Router::new();
    for (path, kind, content) in FILES {
        page = page.route(path, get(move || text(kind, content)));
    }
    page.merge(data).layer(from_fn(protect))
}

async fn text(kind: &'static str, text: &'static str) -> impl IntoResponse {
    ([(CONTENT_TYPE, kind)], text)
}

async fn authorize(State(tokens): State<Arc<[Token]>>, request: HttpRequest, next: Next) -> Response {
    let header = request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes);
    if !tokens.iter().any(|token| token.allows(header)) {
        let error = "the token is missing or wrong; open the address that `dunlin web` has printed";
        return (StatusCode::UNAUTHORIZED, Json(json!({ "error": error }))).into_response();
    }
    next.run(request).await
}

async fn protect(request: HttpRequest, next: Next) -> Response {
    let mut response = next.run(request).await;
    let headers: [(HeaderName, &'static str); 3] = [
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CACHE_CONTROL, "no-store"),
    ];
    for (name, value) in headers {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

impl Shared {
    /// Calls `ask` on a thread of its own.
    async fn ask<T: Send + 'static>(
        self: Arc<Self>,
        ask: impl FnOnce(&Target) -> Result<T, Failed> + Send + 'static,
    ) -> Result<T, Refusal> {
        let asked = tokio::task::spawn_blocking(move || ask(&self.target)).await;
        let panicked = |_| Failed::new(exit::FAILED, "dunlin web has failed; please report it");
        Ok(asked.map_err(panicked)??)
    }

    /// Like `ask`, for a request that changes the cluster. The next look shows what it has done.
    async fn change<T: Send + 'static>(
        self: Arc<Self>,
        change: impl FnOnce(&Target) -> Result<T, Failed> + Send + 'static,
    ) -> Result<T, Refusal> {
        let result = self.clone().ask(change).await;
        *self.latest.lock().await = None;
        result
    }

    async fn look(self: Arc<Self>) -> Result<Arc<Cluster>, Refusal> {
        let mut latest = self.latest.lock().await;
        if let Some((seen, cluster)) = &*latest
            && seen.elapsed() < FRESH
        {
            return Ok(cluster.clone());
        }
        let cluster = Arc::new(self.clone().ask(cluster::look).await?);
        *latest = Some((Instant::now(), cluster.clone()));
        Ok(cluster)
    }
}

/// A program, with the PID under which its log is kept.
fn with_first(program: &Program) -> Value {
    let mut value = program.json();
    value["first"] = json!(program.about.first);
    value
}

async fn cluster(State(shared): State<Arc<Shared>>) -> Result<Json<Value>, Refusal> {
    let cluster = shared.clone().look().await?;
    let drain_steps = lock(&shared.drain_steps).clone();
    Ok(shown(json!({
        "drain_steps": drain_steps,
        "nodes": cluster.nodes.iter().map(nodes::json_row).collect::<Vec<_>>(),
        "processes": processes::json_rows(&cluster.processes),
        "programs": cluster.programs.iter().map(with_first).collect::<Vec<_>>(),
        "silent": cluster.silent,
        "volumes": cluster.volumes,
        "absent": cluster.absent.iter().map(nodes::absent_json_row).collect::<Vec<_>>(),
        "balancing": match cluster.balancing {
            Balancing::Off => "off",
            Balancing::Advise => "advise",
            Balancing::On => "on",
        },
    })))
}

async fn scrape(State(shared): State<Arc<Shared>>) -> Result<impl IntoResponse, Refusal> {
    // Each waits for the silent nodes, and Prometheus gives up after 10 s.
    let checking = tokio::spawn(shared.clone().ask(metrics::Checks::ask));
    let cluster = shared.look().await?;
    let checks = checking
        .await
        .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
    Ok(([(CONTENT_TYPE, metrics::CONTENT)], metrics::text(&cluster, &checks)))
}

/// The last events, oldest first.
async fn last_events(State(shared): State<Arc<Shared>>) -> Result<Json<Value>, Refusal> {
    let last = shared.clone().ask(move |target| {
        let (last, story) = &mut *lock(&shared.events);
        last.extend(story.next(target)?);
        last.drain(..last.len().saturating_sub(MOST_EVENTS));
        Ok(json!(last.iter().map(events::json_event).collect::<Vec<_>>()))
    });
    Ok(shown(last.await?))
}

/// The output of `dunlin status --json`.
async fn status(State(shared): State<Arc<Shared>>) -> Result<Json<Value>, Refusal> {
    let checked = shared.ask(|target| Ok(json!(crate::status::json_status(&crate::status::ask(target)?))));
    Ok(shown(checked.await?))
}

#[derive(Debug, Deserialize)]
struct OfProgram {
    /// The PID of a run's first process, or a name.
    #[serde(alias = "pid")]
    program: String,
}

/// The end of a log: `{text}`. That of a terminal loses its escape sequences.
async fn log(State(shared): State<Arc<Shared>>, Query(of): Query<OfProgram>) -> Result<Json<Value>, Refusal> {
    let read = move |target: &Target| {
        run::end_of_log(
            run::logged(&of.program, target)?,
            Some(MOST_LINES),
            MOST_LOG_BYTES,
            target,
        )
    };
    let text = anstream::adapter::strip_str(&shared.ask(read).await?).to_string();
    Ok(shown(json!({ "text": text.replace("\r\n", "\n") })))
}

/// A process to move. `tree` is whether its descendants go with it.
#[derive(Debug, Deserialize)]
struct Lifted {
    pid: i32,
    #[serde(default)]
    tree: bool,
}

/// Tells for each node whether the process would move there: `{node: {movable, obstacles} or {error}}`.
async fn verdicts(State(shared): State<Arc<Shared>>, Query(lifted): Query<Lifted>) -> Result<Json<Value>, Refusal> {
    let cluster = shared.clone().look().await?;
    let pid = Pid(lifted.pid);
    let from = cluster
        .processes
        .iter()
        .find(|row| row.pid == pid)
        .map(|row| row.node.clone());
    let others = cluster.nodes.iter().map(|node| node.name.clone());
    let others: Vec<String> = others.filter(|name| Some(name) != from.as_ref()).collect();
    let verdicts = shared.ask(move |target| {
        let judge = |to: &str| {
            let request = Request::CanMove {
                pid,
                to: Some(to.into()),
                tree: lifted.tree,
                leaves_files: false,
            };
            match target.ask(&request) {
                Ok(Reply::Verdict { obstacles, .. }) => json!(moving::json_verdict(pid, Some(to), &obstacles)),
                Ok(other) => json!({ "error": exit::about(pid, other).message }),
                Err(failed) => json!({ "error": failed.message }),
            }
        };
        // The program is looked at once for each node, so the questions are asked one after another.
        Ok(others
            .iter()
            .map(|to| (to.clone(), judge(to)))
            .collect::<serde_json::Map<_, _>>())
    });
    Ok(shown(Value::Object(verdicts.await?)))
}

#[derive(Debug, Deserialize)]
struct Dropped {
    pid: i32,
    to: String,
    #[serde(default)]
    tree: bool,
}

/// Moves a process and answers when it runs on the other node. Its memory may still follow.
async fn start_move(State(shared): State<Arc<Shared>>, Query(dropped): Query<Dropped>) -> Result<Json<Value>, Refusal> {
    let Dropped { pid, to, tree } = dropped;
    let pid = Pid(pid);
    let request = MoveRequest {
        pid,
        to: to.clone(),
        tree,
        mode: MoveMode::Demand,
        is_auto: true,
        wait: WaitFor::Resumed,
        verify: false,
        leaves_files: false,
        max_pause_ms: None,
    };
    let moved = shared.change(
        move |target| match target.follow(&Request::Move(request), |_| Ok(()))? {
            Reply::Moved(reports) => Ok(json!(reports.iter().map(moving::json_report).collect::<Vec<_>>())),
            Reply::Refused(obstacles) => {
                let what = format!("process {pid} does not move to {to} and runs on where it was");
                Err(moving::refused(&what, &obstacles))
            }
            other => Err(exit::about(pid, other)),
        },
    );
    Ok(shown(moved.await?))
}

#[derive(Debug, Deserialize)]
struct Drained {
    node: String,
    #[serde(default)]
    undo: bool,
}

/// The output of `dunlin drain --dry-run --json`, with `warnings`.
async fn plan(State(shared): State<Arc<Shared>>, Query(drained): Query<Drained>) -> Result<Json<Value>, Refusal> {
    let planned = shared.ask(move |target| {
        let request = DrainRequest {
            node: drained.node,
            is_dry_run: true,
            ..DrainRequest::default()
        };
        let plan = drain::Plan::ask(request, target)?;
        let mut value = json!(plan.json());
        value["warnings"] = json!(plan.warnings);
        Ok(value)
    });
    Ok(shown(planned.await?))
}

/// Sends the programs of a node away, or lets it take programs in again. Answers `{node, warnings}` when that is done.
async fn drain(State(shared): State<Arc<Shared>>, Query(drained): Query<Drained>) -> Result<Json<Value>, Refusal> {
    let Drained { node, undo } = drained;
    let done = shared.clone().change(move |target| {
        let mut warnings = Vec::new();
        let last = drain::follow(&node, undo, target, |step| {
            match step {
                Step::Warning(text) => warnings.push(text),
                Step::Left(text) | Step::Note(text) => {
                    lock(&shared.drain_steps).insert(node.clone(), text);
                }
            }
            Ok(())
        });
        lock(&shared.drain_steps).remove(&node);
        match last? {
            Reply::Done => Ok(json!({ "node": node, "warnings": warnings })),
            Reply::Refused(obstacles) => {
                let what = format!("the drain of {node} is refused, so it must stay on");
                let mut failed = moving::refused(&what, &obstacles);
                failed.message.extend(warnings.iter().map(|text| format!("\n{text}")));
                Err(failed)
            }
            other => Err(exit::unexpected(other)),
        }
    });
    Ok(shown(done.await?))
}

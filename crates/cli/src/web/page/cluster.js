// Asks `dunlin web`, and keeps the latest state of the cluster for the other parts of the page.

import { byId, setText } from './parts.js';

/** An answer about the cluster that takes longer counts as a failure, so that an old state does not pass for the present one. */
const ANSWER_WITHIN_MS = 20_000;
/** A program of no known run that has lasted this long is not taken for a health check. */
const LONGEST_CHECK_MS = 10_000;

/** The answer of api/cluster. */
export let cluster = { nodes: [], processes: [], programs: [], silent: [], absent: [], drain_steps: {}, balancing: 'off' };
/** Whether the last request has failed, so that `cluster` is an old state. */
export let isStale = false;

const watchers = [];
/** Requests are numbered, so that a late answer does not replace a newer one. */
let lastAsked = 0;
let lastAnswered = 0;
/** When each program that may be a health check was first seen, by PID. */
let suspects = new Map();

/** The token comes after the # of the address. It is kept for this tab, and does not stay in the address bar. */
export function takeToken() {
  if (location.hash.length <= 1) return;
  sessionStorage.setItem('token', location.hash.slice(1));
  history.replaceState(null, '', location.pathname);
}

export async function ask(method, path, parameters = {}, signal = null) {
  const query = new URLSearchParams(parameters);
  const headers = { authorization: `Bearer ${sessionStorage.getItem('token')}` };
  let response;
  try {
    response = await fetch(`${path}?${query}`, { method, headers, signal });
  } catch {
    if (signal?.aborted) throw new Error('dunlin web or its daemon takes too long to answer: this page shows an old state');
    throw new Error('dunlin web does not answer: start it again, and open the address that it prints');
  }
  if (response.ok) return response.json();
  const answer = await response.json().catch(() => ({ error: `dunlin web answers with status ${response.status}` }));
  throw Object.assign(new Error(answer.error), { status: response.status });
}

export const watch = (watcher) => watchers.push(watcher);

export const redraw = () => watchers.forEach((watcher) => watcher());

/** Reads the cluster again, and tells whether that has worked. If not, the old state stays, greyed out. */
export async function refresh() {
  lastAsked += 1;
  const number = lastAsked;
  let answer = cluster;
  let trouble = '';
  try {
    answer = await ask('GET', 'api/cluster', {}, AbortSignal.timeout(ANSWER_WITHIN_MS));
  } catch (error) {
    trouble = error.message;
  }
  if (number > lastAnswered) {
    lastAnswered = number;
    cluster = answer;
    setText(byId('trouble'), trouble);
    isStale = trouble !== '';
    document.body.classList.toggle('stale', isStale);
    redraw();
  }
  return trouble === '';
}

export const findProcess = (pid) => cluster.processes.find((process) => process.pid === pid);

export const programOf = (pid) => cluster.programs.find((program) => program.processes.includes(pid));

export function processesOf(program) {
  const byPid = new Map(cluster.processes.map((process) => [process.pid, process]));
  return program.processes.map((pid) => byPid.get(pid)).filter(Boolean);
}

/**
 * The programs without the health checks of containers. A check and the runtime that starts it belong to no run, and the daemon
 * does not mark them. So a young program of no run is left out if its node has a container with a check.
 */
export function withoutChecks() {
  const checking = new Set(cluster.programs.filter((program) => program.health).flatMap((program) => program.nodes));
  const mayBeCheck = (program) => program.first === null && program.nodes.some((node) => checking.has(node));
  const now = performance.now();
  suspects = new Map(cluster.programs.filter(mayBeCheck).map(({ pid }) => [pid, suspects.get(pid) ?? now]));
  return cluster.programs.filter(({ pid }) => !suspects.has(pid) || now - suspects.get(pid) > LONGEST_CHECK_MS);
}

/** Why a node is missing: `silent`, `dead`, `off` or `witness`. Undefined for a node that answers. */
export function absenceOf(name) {
  return cluster.absent.find((row) => row.name === name)?.state ?? (cluster.silent.includes(name) ? 'silent' : undefined);
}

// Asks `dunlin web` for the cluster each second, and moves the program whose card is dropped on another node.
//
// A card is lifted by dragging it, or by a click, a tap or the Enter key. Then each node says whether the program would
// move there.

import { byId, draw, drawEvents, drawOutput, element, title } from './view.js';

const EVERY_MS = 1000;
/** How far the pointer moves before a click becomes a drag, in pixels. */
const DRAG_FROM = 6;
const MOST_LOG = 100;

let cluster = { nodes: [], processes: [], programs: [], silent: [], absent: [], volumes: [], balancing: 'off' };
/** The program that is lifted: {pid, from, tree, verdicts by node}. */
let lifted = null;
const moving = new Map();
/** The PIDs of the programs that show their processes. */
const opened = new Set();

// The token comes after the # of the address. It is kept for this tab, and does not stay in the address bar.
if (location.hash.length > 1) {
  sessionStorage.setItem('token', location.hash.slice(1));
  history.replaceState(null, '', location.pathname);
}

async function ask(method, path, parameters = {}) {
  const query = new URLSearchParams(parameters);
  const headers = { authorization: `Bearer ${sessionStorage.getItem('token')}` };
  let response;
  try {
    response = await fetch(`${path}?${query}`, { method, headers });
  } catch {
    throw new Error('dunlin web does not answer: start it again, and open the address that it prints');
  }
  const answer = await response.json();
  if (!response.ok) throw new Error(answer.error);
  return answer;
}

const render = () => draw(cluster, byId('filter').value, moving, opened);

function say(text, isBad = false) {
  const time = new Date().toLocaleTimeString();
  const entry = element('li', { className: isBad ? 'bad' : '' }, element('time', { textContent: time }), ` ${text}`);
  byId('log').prepend(entry);
  while (byId('log').children.length > MOST_LOG) byId('log').lastChild.remove();
}

async function refresh() {
  try {
    cluster = await ask('GET', 'api/cluster');
    drawEvents(await ask('GET', 'api/events'));
    byId('trouble').hidden = true;
  } catch (error) {
    byId('trouble').textContent = error.message;
    byId('trouble').hidden = false;
  }
  render();
}

/** Only a program of `dunlin run -d` has a log. */
async function showLog() {
  const current = lifted;
  if (!current || byId('lift').hidden) return;
  const log = await ask('GET', 'api/logs', { pid: current.pid }).catch(() => null);
  if (lifted === current) drawOutput(log?.text);
}

async function keepFresh() {
  if (!document.hidden) await Promise.all([refresh(), showLog()]);
  setTimeout(keepFresh, EVERY_MS);
}

const find = (pid) => cluster.processes.find((process) => process.pid === pid);

function descendants(pid) {
  const children = cluster.processes.filter((process) => process.ppid === pid);
  return children.reduce((sum, child) => sum + 1 + descendants(child.pid), 0);
}

/** The words for a verdict. */
function reason(verdict) {
  if (!verdict) return 'asking …';
  if (verdict.error) return verdict.error;
  if (verdict.movable) return 'would move here';
  const [first, ...others] = verdict.obstacles;
  const more = others.length ? ` (and ${others.length} more)` : '';
  return `stays: ${first.object}: ${first.why}${more}. ${first.hint}`;
}

function showVerdicts() {
  const others = cluster.nodes.map((node) => node.name).filter((name) => lifted && name !== lifted.from);
  for (const node of document.querySelectorAll('.node')) {
    const verdict = lifted?.verdicts?.[node.dataset.node];
    const isAsked = others.includes(node.dataset.node);
    node.classList.toggle('yes', isAsked && verdict?.movable === true);
    node.classList.toggle('no', isAsked && verdict !== undefined && !verdict.movable);
    node.querySelector('.verdict').hidden = !isAsked;
    node.querySelector('.verdict').textContent = isAsked ? reason(verdict) : '';
  }
  for (const card of document.querySelectorAll('.card')) {
    card.setAttribute('aria-pressed', String(lifted !== null && card.dataset.pid === `${lifted.pid}`));
  }
  byId('choices').replaceChildren(...others.map((name) => {
    const verdict = lifted.verdicts?.[name];
    const button = element('button', { type: 'button', textContent: `Move to ${name}`, disabled: !verdict?.movable });
    button.dataset.to = name;
    button.addEventListener('click', () => drop(name));
    return element('li', {}, button, verdict?.movable ? '' : ` ${reason(verdict)}`);
  }));
}

async function lift(pid, { tree = false, isDragged = false } = {}) {
  const process = find(pid);
  if (!process) return;
  const current = { pid, from: process.node, tree, verdicts: null };
  lifted = current;
  const family = descendants(pid);
  byId('lifted').textContent = `Where should ${title(process)} (${pid}) run?`;
  byId('family').hidden = family === 0;
  byId('family').querySelector('span').textContent = `with its ${family === 1 ? 'descendant' : `${family} descendants`}`;
  byId('tree').checked = tree;
  byId('lift').hidden = isDragged;
  drawOutput(null);
  showLog();
  showVerdicts();
  try {
    current.verdicts = await ask('GET', 'api/verdicts', { pid, tree });
  } catch (error) {
    if (lifted === current) putBack();
    say(error.message, true);
    return;
  }
  if (lifted !== current) return;
  showVerdicts();
  if (!isDragged) (byId('choices').querySelector('button:enabled') ?? byId('cancel')).focus();
}

/** The card of several processes takes them all along. */
const liftCard = (card, isDragged) => lift(Number(card.dataset.pid), { tree: card.dataset.tree === 'true', isDragged });

function toggle(pid) {
  if (!opened.delete(pid)) opened.add(pid);
  render();
}

function putBack() {
  const pid = lifted?.pid;
  lifted = null;
  byId('lift').hidden = true;
  showVerdicts();
  document.querySelector(`.card[data-pid="${pid}"]`)?.focus({ preventScroll: true });
}

async function drop(to) {
  const { pid, from, tree, verdicts } = lifted;
  const name = `${title(find(pid) ?? { command: 'process' })} (${pid})`;
  putBack();
  if (!to || to === from) return;
  const verdict = verdicts?.[to];
  if (verdict && !verdict.movable) {
    say(`${name} on ${to}: ${reason(verdict)}`, true);
    return;
  }
  moving.set(pid, to);
  render();
  try {
    const reports = await ask('POST', 'api/moves', { pid, to, tree });
    const stopped = Math.max(...reports.map((report) => report.freeze_ms));
    say(`${name} runs on ${to}; it was stopped for ${stopped.toFixed(1)} ms (${reports[0].mode})`);
  } catch (error) {
    say(error.message, true);
  }
  moving.delete(pid);
  await refresh();
}

async function drain(node) {
  const undo = cluster.nodes.find((row) => row.name === node)?.drained === true;
  if (!undo && !confirm(`Send all programs of ${node} to other nodes?`)) return;
  try {
    const { warnings } = await ask('POST', 'api/drains', { node, undo });
    say(undo ? `${node} takes programs in again` : `${node} is empty and takes no programs in`);
    warnings.forEach((warning) => say(warning, true));
  } catch (error) {
    say(error.message, true);
  }
  await refresh();
}

/** A card follows the mouse. A finger scrolls instead; it lifts a card by a tap. */
let drag = null;

function startDrag(event) {
  const card = event.target.closest('.card[data-pid]');
  if (!card || event.button !== 0 || event.pointerType === 'touch') return;
  drag = { card, x: event.clientX, y: event.clientY, copy: null };
}

function continueDrag(event) {
  if (!drag) return;
  const [right, down] = [event.clientX - drag.x, event.clientY - drag.y];
  if (!drag.copy) {
    if (Math.hypot(right, down) < DRAG_FROM) return;
    const { left, top, width } = drag.card.getBoundingClientRect();
    drag.copy = drag.card.cloneNode(true);
    drag.copy.classList.add('dragged');
    Object.assign(drag.copy.style, { left: `${left}px`, top: `${top}px`, width: `${width}px` });
    document.body.append(drag.copy);
    liftCard(drag.card, true);
  }
  drag.copy.style.translate = `${right}px ${down}px`;
  event.preventDefault();
}

function endDrag(event) {
  const ended = drag;
  drag = null;
  if (!ended?.copy) return;
  ended.copy.remove();
  // The click that follows a drag lifts no card.
  const ignore = (click) => click.stopPropagation();
  document.addEventListener('click', ignore, { capture: true, once: true });
  setTimeout(() => document.removeEventListener('click', ignore, { capture: true }));
  if (!lifted) return;
  const under = event.type === 'pointerup' && document.elementFromPoint(event.clientX, event.clientY);
  drop(under ? under.closest('.node')?.dataset.node : null);
}

document.addEventListener('pointerdown', startDrag);
document.addEventListener('pointermove', continueDrag);
document.addEventListener('pointerup', endDrag);
document.addEventListener('pointercancel', endDrag);
document.addEventListener('keydown', (event) => {
  if (event.key !== 'Escape' || !lifted) return;
  drag?.copy?.remove();
  drag = null;
  putBack();
});
byId('nodes').addEventListener('click', (event) => {
  const card = event.target.closest('.card[data-pid]');
  const node = event.target.closest('.drain')?.closest('.node');
  const opener = event.target.closest('.open');
  if (card) liftCard(card, false);
  if (opener) toggle(Number(opener.dataset.program));
  if (node) drain(node.dataset.node);
});
byId('cancel').addEventListener('click', putBack);
byId('tree').addEventListener('change', () => lift(lifted.pid, { tree: byId('tree').checked }));
byId('filter').addEventListener('input', render);
document.addEventListener('visibilitychange', () => document.hidden || refresh());
keepFresh();

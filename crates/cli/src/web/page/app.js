// Keeps the page up to date, and turns the mouse, the keyboard and a finger into its actions.
//
// A card is lifted by dragging it, or by a click, a tap or the Enter key.

import { ask, cluster, isStale, redraw, refresh, takeToken, watch } from './cluster.js';
import { showPlan, toggleDrain } from './drain.js';
import { drawLifted, drop, isLifted, lift, moving, putBack, showLog } from './move.js';
import { byId, closeNotice } from './parts.js';
import { draw, drawEvents, drawStatus } from './view.js';

const EVERY_MS = 1000;
/** The status asks every node about every service, so it is read less often. */
const STATUS_EVERY_MS = 3000;
/** How far the pointer moves before a click becomes a drag, in pixels. */
const DRAG_FROM = 6;

/** The PIDs of the programs that show their processes. */
const opened = new Set();
/** Questions for the status are numbered, so that a late answer does not replace a newer one. */
let lastStatus = 0;
/** The states of the nodes at the last of those questions. */
let nodeStates = null;

/** Each question has its own loop, so that one that waits for a silent node does not hold up the others. */
async function repeat(question, everyMs) {
  try {
    if (!document.hidden) await question();
  } finally {
    setTimeout(() => repeat(question, everyMs), everyMs);
  }
}

async function showStatus() {
  lastStatus += 1;
  const number = lastStatus;
  const status = await ask('GET', 'api/status').catch((error) => ({ error: error.message }));
  if (number === lastStatus) drawStatus(status);
}

/** Asks at once when a node changes its state, so that "All is well" does not stand above a refused drain or a dead node. */
function keepStatus() {
  const nodes = [...cluster.nodes, ...cluster.absent].map((row) => [row.name, row.state, row.drain?.state]);
  const states = JSON.stringify([isStale, nodes]);
  if (states === nodeStates) return;
  nodeStates = states;
  drawStatus({ isPending: true });
  showStatus();
}

/** The events that are shown stay true if no more can be read, and `refresh` reports the trouble. */
const showEvents = () => ask('GET', 'api/events').then(drawEvents, () => {});

function toggle(pid) {
  if (!opened.delete(pid)) opened.add(pid);
  redraw();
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
    lift(drag.card, true);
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
  if (!isLifted()) return;
  const under = event.type === 'pointerup' && document.elementFromPoint(event.clientX, event.clientY);
  drop(under ? under.closest('.node')?.dataset.node : null);
}

document.addEventListener('pointerdown', startDrag);
document.addEventListener('pointermove', continueDrag);
document.addEventListener('pointerup', endDrag);
document.addEventListener('pointercancel', endDrag);
document.addEventListener('keydown', (event) => {
  if (event.key !== 'Escape' || !isLifted()) return;
  drag?.copy?.remove();
  drag = null;
  putBack();
});
document.addEventListener('click', ({ target }) => {
  const card = target.closest('.card:enabled');
  const node = target.closest('.node')?.dataset.node;
  const opener = target.closest('.open');
  if (card) lift(card, false);
  if (opener) toggle(Number(opener.dataset.program));
  if (target.closest('.drain')) toggleDrain(node);
  if (target.closest('.again')) showPlan(node);
  if (target.closest('#notice button')) closeNotice();
});
byId('filter').addEventListener('input', redraw);
document.addEventListener('visibilitychange', () => document.hidden || refresh());
// An address that differs only in its token does not load the page again.
window.addEventListener('hashchange', () => {
  takeToken();
  refresh();
});

takeToken();
watch(() => draw(byId('filter').value, moving, opened));
watch(drawLifted);
watch(keepStatus);
repeat(refresh, EVERY_MS);
repeat(showEvents, EVERY_MS);
repeat(showLog, EVERY_MS);
repeat(showStatus, STATUS_EVERY_MS);

// Shows the plan of a drain, starts and ends drains, and draws their state. The state comes from the cluster, so it outlasts a
// reload, and a drain that was started elsewhere looks the same.

import { ask, cluster, isStale, programOf, refresh } from './cluster.js';
import { brief, byId, closeNotice, count, drawProblems, element, ofObstacle, say, setText, size, title } from './parts.js';

/** The node whose plan is open: {node}. */
let planned = null;
/** The drain that this page waits for on each node: {isUndone}. */
const started = new Map();

export function makeDrain() {
  return element('div', { className: 'drainage', hidden: true },
    element('p', { role: 'status' }), element('progress'), element('small'), element('ul', { className: 'problems' }),
    element('button', { className: 'again', type: 'button', textContent: 'Drain again' }));
}

function inWords({ state, remaining }) {
  if (state === 'unknown') return 'The state of its drain is not known: do not switch it off';
  if (state === 'safe') return 'Drained: safe to switch off';
  if (state === 'refused') return 'Drain refused: do not switch it off';
  const left = remaining ? `${count(remaining, 'process', 'processes')} left` : 'finishing';
  return `Draining, ${left}: do not switch it off yet`;
}

/** The bar counts from the most processes that this page has seen left. Without any, the drain's end is not foreseeable. */
function drawProgress(bar, drain) {
  bar.hidden = drain?.state !== 'draining';
  if (drain?.remaining) {
    bar.max = Math.max(bar.max, drain.remaining);
    bar.value = bar.max - drain.remaining;
  } else {
    bar.max = 1;
    bar.removeAttribute('value');
  }
}

/** Draws the drain in a node's box. A node that does not answer has no `row`. */
export function drawDrain(node, row) {
  // Something may have come to depend on a node since it was last seen to be safe.
  const drain = isStale && row?.drain ? { state: 'unknown', obstacles: [] } : row?.drain;
  const undo = drain?.state === 'draining' ? 'End the drain' : 'Take programs in again';
  setText(node.querySelector('.drain'), !row ? '' : row.drained ? undo : 'Drain');
  const box = node.querySelector('.drainage');
  box.hidden = !drain;
  drawProgress(box.querySelector('progress'), drain);
  if (!drain) return;
  box.dataset.state = drain.state;
  setText(box.querySelector('p'), inWords(drain));
  setText(box.querySelector(':scope > small'), (drain.state === 'draining' && cluster.drain_steps[row.name]) || '');
  box.querySelector('.again').hidden = drain.state !== 'refused';
  drawProblems(box.querySelector('.problems'), drain.obstacles.map((obstacle) => ofObstacle(obstacle, cluster)));
}

function planRow(group) {
  const program = programOf(group.pid);
  const volumes = group.volume_bytes ? ` + ${size(group.volume_bytes)} of volumes` : '';
  const cells = [
    `${brief(program ? title(program) : group.name)} (${group.pid})`,
    group.processes,
    group.to ?? 'stays',
    `${size(group.memory_bytes)}${volumes}`,
    group.pause_ms === null ? '–' : `${Math.ceil(group.pause_ms)} ms`,
  ];
  return element('tr', { className: group.to ? '' : 'bad' }, ...cells.map((text) => element('td', { textContent: text })));
}

function drawPlan(outcome, { groups = [], obstacles = [], warnings = [] } = {}) {
  setText(byId('outcome'), outcome);
  byId('plan').querySelector('table').hidden = groups.length === 0;
  byId('plan').querySelector('tbody').replaceChildren(...groups.map(planRow));
  const problems = obstacles.map((obstacle) => ofObstacle(obstacle, cluster));
  drawProblems(byId('obstacles'), [...problems, ...warnings.map((text) => ({ text, isMild: true }))]);
}

/** Opens the plan. Nothing moves before it has been shown and accepted. */
export async function showPlan(node) {
  const current = { node };
  planned = current;
  closeNotice();
  byId('plan-title').textContent = `The plan for a drain of ${node}`;
  Object.assign(byId('start'), { textContent: `Drain ${node}`, disabled: true });
  drawPlan('asking …');
  byId('plan').showModal();
  const plan = await ask('GET', 'api/plans', { node }).catch((error) => ({ error: error.message }));
  if (planned !== current) return;
  if (plan.error) {
    drawPlan(`There is no plan: ${plan.error}`);
    return;
  }
  const isBlocked = plan.obstacles.length > 0;
  const blocked = `${node} would not be safe to switch off, because of ${count(plan.obstacles.length, 'obstacle')}.`;
  const clear = plan.groups.length ? 'Nothing is known to be in the way.' : `No program runs on ${node}, and nothing depends on it.`;
  drawPlan(isBlocked ? blocked : clear, plan);
  Object.assign(byId('start'), { textContent: isBlocked ? `Drain ${node} anyway` : `Drain ${node}`, disabled: false });
}

async function drain(node) {
  const current = { isUndone: false };
  started.set(node, current);
  try {
    const { warnings } = await ask('POST', 'api/drains', { node });
    if (!current.isUndone) say([`${node} is empty and takes no programs in`, ...warnings].join('\n'), warnings.length > 0);
  } catch (error) {
    // A drain that was ended on purpose fails.
    if (current.isUndone) say(`The drain of ${node} has ended; the programs that have left stay where they are`);
    else say(error.message, true);
  }
  await refresh();
}

async function undo(node) {
  const running = started.get(node) ?? {};
  running.isUndone = true;
  try {
    await ask('POST', 'api/drains', { node, undo: true });
    say(`${node} takes programs in again`);
  } catch (error) {
    running.isUndone = false;
    say(error.message, true);
  }
  await refresh();
}

/** What the button in a node's header does. */
export function toggleDrain(node) {
  const isDrained = cluster.nodes.find((row) => row.name === node)?.drained;
  return isDrained ? undo(node) : showPlan(node);
}

byId('start').addEventListener('click', () => {
  byId('plan').close();
  drain(planned.node);
});
byId('dismiss').addEventListener('click', () => byId('plan').close());

// Draws the state of the cluster. Elements are kept from one second to the next, so that the focus, a selection and a
// card under the mouse stay where they are.

import { about, drawCard, drawHealth, drawLeft, drawProgram, drawWaiting, makeCard, sum } from './cards.js';
import { absenceOf, cluster, programOf, withoutChecks } from './cluster.js';
import { drawDrain, makeDrain } from './drain.js';
import { byId, count, drawProblems, element, reconcile, setText, size } from './parts.js';

const HISTORY = 60;
const MOST_CARDS = 200;
/** The stripe of a card tells its home node. Red is kept for trouble. */
const HUES = [220, 160, 280, 190, 100, 250];

/** What share of its CPUs each node has used, the latest last. */
const history = new Map();

function makeNode(name) {
  const chart = document.createElementNS('http://www.w3.org/2000/svg', 'svg');
  chart.setAttribute('viewBox', `0 0 ${HISTORY - 1} 100`);
  chart.setAttribute('preserveAspectRatio', 'none');
  chart.setAttribute('aria-hidden', 'true');
  chart.append(document.createElementNS('http://www.w3.org/2000/svg', 'polyline'));
  const heading = element('h2', { textContent: name, id: `node-${name}` });
  const node = element('section', { className: 'node' },
    element('header', {}, heading, element('span', { className: 'state' }),
      element('button', { className: 'drain', type: 'button' })),
    makeDrain(),
    chart,
    element('label', { className: 'cpu' }, element('span'), element('meter', { min: 0, optimum: 0 })),
    element('label', { className: 'memory' }, element('span'), element('meter', { min: 0, optimum: 0 })),
    element('div', { className: 'verdict', hidden: true }),
    element('ul', { className: 'cards' }),
    element('p', { className: 'more', hidden: true }));
  node.dataset.node = name;
  node.setAttribute('aria-labelledby', heading.id);
  return node;
}

function setMeter(label, text, value, max) {
  const meter = label.querySelector('meter');
  label.querySelector('span').textContent = text;
  Object.assign(meter, { max, high: max * 0.9, low: max * 0.7, value });
}

const ABSENCES = { silent: 'does not answer', dead: 'dead', off: 'switched off', witness: 'witness: it only votes' };

function drawNode(node, name) {
  const row = cluster.nodes.find((other) => other.name === name);
  node.classList.toggle('silent', !row);
  node.querySelectorAll('.cpu, .memory').forEach((part) => { part.hidden = !row; });
  node.querySelector('.state').textContent = row ? '' : ABSENCES[absenceOf(name)];
  drawDrain(node, row);
  if (!row) return;
  const { used, wanted } = row.cpu;
  const waits = wanted - used > 0.05 ? `, ${wanted.toFixed(1)} wanted` : '';
  setMeter(node.querySelector('.cpu'), `CPU ${used.toFixed(1)} of ${row.cpus}${waits}`, used, row.cpus);
  const taken = row.memory_bytes - row.available_bytes;
  setMeter(node.querySelector('.memory'), `Memory ${size(taken)} of ${size(row.memory_bytes)}`, taken, row.memory_bytes);
  const seen = [...(history.get(row.name) ?? []), Math.min(1, used / row.cpus)].slice(-HISTORY);
  history.set(row.name, seen);
  const points = seen.map((share, at) => `${HISTORY - seen.length + at},${100 - share * 98}`);
  node.querySelector('polyline').setAttribute('points', points.join(' '));
}

/** Draws the events, the latest first. */
export function drawEvents(events) {
  const byKey = new Map(events.map((event) => [`${event.at_ms} ${event.node} ${event.text}`, event]).reverse());
  reconcile(byId('events'), [...byKey.keys()], (key) => {
    const { at_ms: at, node, text } = byKey.get(key);
    return element('li', {}, element('time', { textContent: new Date(at).toLocaleString() }), ` ${node}: ${text}`);
  });
}

/** Draws the answer of api/status, `{error}` or `{isPending}`. The summary keeps to one line, so that the nodes stay in place. */
export function drawStatus({ checks = [], error, isPending }) {
  const faults = error ? [{ text: `the status is unknown: ${error}` }] : checks.filter((check) => !check.ok);
  const texts = faults.map((fault) => fault.text).join(' · ');
  const summary = faults.length ? `${count(faults.length, 'fault')}: ${texts}` : 'All is well';
  setText(byId('status').querySelector('summary'), isPending ? 'asking …' : summary);
  byId('status').classList.toggle('bad', faults.length > 0);
  const passed = checks.filter((check) => check.ok).map(({ topic, text }) => ({ text: `${topic}: ${text}`, isMild: true }));
  drawProblems(byId('checks'), [...faults, ...passed]);
}

/** The programs that have all words of the filter, each with its processes. */
function matching(programs, filter) {
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const byPid = new Map(cluster.processes.map((process) => [process.pid, process]));
  const all = programs.map((program) => [program, program.processes.map((pid) => byPid.get(pid))]);
  return all.filter(([program, processes]) => {
    const each = processes.map((process) => `${process.pid} ${process.user} ${process.command} ${process.node}`);
    const text = [program.name, program.user, program.command, about(program), ...each].join(' ').toLowerCase();
    return words.every((word) => text.includes(word));
  });
}

/** Draws the cards of one node. `drawProcess` draws the figures of a process, or of a sum of processes. */
function drawCards(node, shown, opened, drawProcess) {
  const name = node.dataset.node;
  // How each card is drawn, by its key.
  const cards = new Map();
  const marks = new Map();
  for (const [program, processes] of shown) {
    const here = processes.filter((process) => process.node === name);
    const gone = processes.filter((process) => process.pages_elsewhere[name]);
    const isOpen = opened.has(program.pid) && processes.length > 1;
    if (here.length) {
      cards.set(`${here[0].pid === program.pid ? 'program' : 'part'}-${here[0].pid}`, (item) => {
        drawProcess(item, sum(program, here));
        drawProgram(item, program, here, isOpen);
        drawHealth(item, program, here);
      });
    }
    if (isOpen) here.forEach((process) => cards.set(`member-${process.pid}`, (item) => drawProcess(item, { ...process, name: null })));
    if (gone.length) marks.set(`left-${program.pid}`, (item) => drawLeft(item, sum(program, gone), name));
  }
  const drawn = new Map([cards, marks].flatMap((all) => [...all].slice(0, MOST_CARDS)));
  reconcile(node.querySelector('.cards'), [...drawn.keys()], makeCard).forEach((item) => drawn.get(item.dataset.key)(item));
  setText(node.querySelector('.more'), cards.size > MOST_CARDS ? `and ${cards.size - MOST_CARDS} more; use the filter` : '');
}

function drawServices(shown) {
  const waiting = shown.map(([program]) => program).filter((program) => program.state === 'waiting');
  const byKey = new Map(waiting.map((program) => [`waiting-${program.user}-${program.name ?? program.command}`, program]));
  const items = reconcile(byId('waiting').querySelector('ul'), [...byKey.keys()], makeCard);
  items.forEach((item) => drawWaiting(item, byKey.get(item.dataset.key)));
  byId('waiting').hidden = items.length === 0;
}

/** An element loses the focus when it is moved within its list, and a card is made anew on the node to which it moves. */
function restoreFocus(focused) {
  if (focused === document.activeElement) return;
  const pid = focused.dataset.pid && programOf(Number(focused.dataset.pid))?.pid;
  const same = `[data-key="${CSS.escape(focused.parentElement?.dataset.key ?? '')}"] > .card`;
  const heir = focused.isConnected ? focused : document.querySelector(same) ?? document.querySelector(`.card[data-pid="${pid}"]`);
  heir?.focus({ preventScroll: true });
}

/**
 * Draws the nodes and the programs. `moving` has the destinations of the moves that this page has begun, by PID. `opened` has the
 * PIDs of the programs that show their processes.
 */
export function draw(filter, moving, opened) {
  const names = [...new Set([...cluster.nodes, ...cluster.absent].map((row) => row.name).concat(cluster.silent))].sort();
  const hue = (process) => HUES[Math.max(0, names.indexOf(process.home)) % HUES.length];
  const drawProcess = (item, process) => drawCard(item, process, hue(process), moving.get(process.pid));
  const programs = withoutChecks();
  const shown = matching(programs, filter);
  const focused = document.activeElement;
  for (const node of reconcile(byId('nodes'), names, makeNode)) {
    drawNode(node, node.dataset.node);
    drawCards(node, shown, opened, drawProcess);
  }
  drawServices(shown);
  if (focused) restoreFocus(focused);
  const running = programs.filter((program) => program.state === 'running');
  const balancing = { on: ' · balancing', advise: ' · balancing gives advice', off: '' }[cluster.balancing];
  byId('summary').textContent = `${count(names.length, 'node')} · ${count(running.length, 'program')}${balancing}`;
}

// The card of a program or a process: its figures, and what is wrong with it.

import { absenceOf, cluster } from './cluster.js';
import { count, drawProblems, element, setText, size, title } from './parts.js';

const PAGE_BYTES = 4096;
/** The dependencies without which a program cannot do its work. It outlives the loss of the others. */
const VITAL = ['files', 'volumes', 'memory', 'shared-memory'];

/** The most pages that were seen elsewhere at the same time, by the key of a card. */
const most = new Map();

/**
 * A key begins with the card's kind: a `program` on the node of its first process, a `part` of it on another node, a `member`
 * process, a `waiting` service, or the memory that a program has `left` on a node.
 */
export function makeCard(key) {
  const [kind] = key.split('-');
  const card = element('button', { className: `card ${kind}`, type: 'button', disabled: kind === 'left' },
    element('b'), element('span', { className: 'facts' }), element('span', { className: 'about', hidden: true }),
    element('progress', { hidden: true }), element('span', { className: 'following', hidden: true }),
    element('ul', { className: 'problems', hidden: true }));
  return element('li', {}, card, element('button', { className: 'open', type: 'button', hidden: true }));
}

/** Some processes of a program, in the form of one process. */
export function sum(program, processes) {
  const [first] = processes;
  const total = (part) => processes.reduce((all, process) => all + part(process), 0);
  const nodes = new Set(processes.flatMap((process) => Object.keys(process.pages_elsewhere)));
  const pages = [...nodes].map((node) => [node, total((process) => process.pages_elsewhere[node] ?? 0)]);
  return {
    ...first,
    name: program.name,
    command: program.command,
    rss_bytes: total((process) => process.rss_bytes),
    cpu: { used: total((process) => process.cpu?.used ?? 0) },
    pages_elsewhere: Object.fromEntries(pages),
    lent: processes.some((process) => process.lent) ? { pages: total((process) => process.lent?.pages ?? 0) } : null,
  };
}

export function about(program) {
  const restarts = program.restarts === null ? null : count(program.restarts, 'restart');
  const age = program.state === 'asleep' ? null : program.checkpoint_age_seconds;
  const saved = Number.isInteger(age) && (age < 60 ? 'just saved' : `saved ${count(Math.floor(age / 60), 'minute')} ago`);
  return [program.health, saved, restarts, ...program.ports, program.image, ...program.volumes].filter(Boolean).join(' · ');
}

/** What some processes need of other nodes, or have lost with them. */
function dependencies(processes) {
  const needs = new Map();
  for (const [node, words] of processes.flatMap((process) => Object.entries(process.depends_on))) {
    // Memory that follows a move has its own line on the card, as long as its node answers.
    const vital = words.filter((word) => VITAL.includes(word) && (word !== 'memory' || absenceOf(node)));
    if (vital.length) needs.set(node, new Set([...(needs.get(node) ?? []), ...vital]));
  }
  return [...needs].map(([node, words]) => {
    const what = [...words].join(' and ').replace('-', ' ');
    const absence = absenceOf(node);
    if (!absence) return { text: `needs ${node} for its ${what}`, isMild: true };
    if (absence === 'silent') return { text: `cannot reach its ${what}: ${node} does not answer` };
    return { text: `has lost its ${what}: ${node} is ${absence}` };
  });
}

function problemsOf(program, processes) {
  const problems = dependencies(processes);
  if (program.health === 'unhealthy') problems.unshift({ text: 'fails its health check' });
  const frozen = processes.find((process) => process.state === 'F');
  if (frozen) problems.unshift({ text: `frozen: ${frozen.node} does not hear from the other nodes` });
  if (processes.some((process) => process.state === 'H')) {
    const minutes = Math.floor(program.checkpoint_age_seconds / 60);
    const since = minutes ? `has slept on the disk for ${count(minutes, 'minute')}` : 'has just fallen asleep on the disk';
    problems.unshift({ text: `${since}; \`dunlin wake\` continues it`, isMild: true });
  }
  for (const [port, why] of processes.flatMap((process) => Object.entries(process.lost_ports))) {
    problems.push({ text: `has lost port ${port}: ${why}` });
  }
  if (processes.some((process) => process.replaced_code)) {
    problems.push({ text: 'runs replaced code until its next start', isMild: true });
  }
  return problems;
}

/** Marks a card with what is wrong with its processes. */
export function drawHealth(item, program, processes) {
  const problems = problemsOf(program, processes);
  drawProblems(item.querySelector('.problems'), problems);
  item.firstElementChild.classList.toggle('troubled', problems.some((problem) => !problem.isMild));
}

/** Why a service has no process. A node that does not answer may run it, whatever the daemon that was asked believes. */
export function whyAbsent(program) {
  const silent = cluster.silent.filter((name) => absenceOf(name) === 'silent');
  if (silent.length) {
    return { state: 'not seen', text: `it may run on a node that does not answer: ${silent.join(', ')}`, isMild: true };
  }
  return { state: 'waits', text: program.waits?.why ?? 'it is about to start', hint: program.waits?.hint };
}

export function drawWaiting(item, program) {
  const card = item.firstElementChild;
  const why = whyAbsent(program);
  card.dataset.name = program.name ?? '';
  card.title = program.command;
  card.classList.toggle('troubled', !why.isMild);
  setText(card.querySelector('b'), title(program));
  setText(card.querySelector('.facts'), [why.state, program.user, about(program)].filter(Boolean).join(' · '));
  drawProblems(card.querySelector('.problems'), [why]);
}

/** Adds what only the card of a program has. `here` are its processes on the card's node. */
export function drawProgram(item, program, here, isOpen) {
  const card = item.firstElementChild;
  const others = program.nodes.filter((node) => node !== here[0].node).join(', ');
  const isPart = card.classList.contains('part');
  const words = isPart ? [`part of program ${program.pid}, which also runs on ${others}`] : [about(program), others && `also on ${others}`];
  setText(card.querySelector('.about'), words.filter(Boolean).join(' · '));
  const all = count(program.processes.length, 'process', 'processes');
  const button = item.querySelector('.open');
  button.hidden = program.processes.length === 1;
  button.textContent = here.length === program.processes.length ? all : `${here.length} of ${all}`;
  button.dataset.program = program.pid;
  button.setAttribute('aria-expanded', String(isOpen));
}

/** `to` is the destination of a move that this page has begun. */
export function drawCard(item, process, hue, to) {
  const isMoving = to !== undefined && to !== process.node;
  const card = item.firstElementChild;
  card.querySelector('b').textContent = title(process);
  card.dataset.pid = process.pid;
  card.title = process.command;
  card.style.setProperty('--hue', hue);
  const facts = [`${process.pid}`, process.user, size(process.rss_bytes)];
  if (process.cpu?.used >= 0.01) facts.push(`${process.cpu.used.toFixed(2)} CPU`);
  if (process.moves) facts.push(count(process.moves, 'move'));
  card.querySelector('.facts').textContent = facts.join(' · ');
  const elsewhere = Object.entries(process.pages_elsewhere);
  const left = elsewhere.reduce((sum, [, pages]) => sum + pages, 0);
  const { key } = item.dataset;
  const full = left ? Math.max(left, most.get(key) ?? 0) : 0;
  if (left) most.set(key, full); else most.delete(key);
  Object.assign(card.querySelector('progress'), { hidden: !left || Boolean(process.lent), max: full || 1, value: full - left });
  const following = card.querySelector('.following');
  following.hidden = !left && !isMoving;
  const amount = process.lent ? `borrows ${size(process.lent.pages * PAGE_BYTES)} from` : `${size(left * PAGE_BYTES)} still on`;
  following.textContent = isMoving ? `moving to ${to} …` : `${amount} ${elsewhere.map(([node]) => node).join(', ')}`;
}

export function drawLeft(item, process, node) {
  const pages = process.pages_elsewhere[node];
  const card = item.firstElementChild;
  card.querySelector('b').textContent = title(process);
  card.querySelector('.facts').textContent = `${size(pages * PAGE_BYTES)} ${process.lent ? 'lent to' : 'still go to'} ${process.node}`;
}

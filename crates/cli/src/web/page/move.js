// Lifts a card, asks each node whether it would take the program, and moves it.
//
// One request moves a process with its descendants on the same node. A program can consist of several such trees: the servers
// that a start script has left behind, or a child on a third node. So the page asks for each tree and moves one after another.

import { whyAbsent } from './cards.js';
import { ask, cluster, findProcess, processesOf, programOf, redraw, refresh } from './cluster.js';
import { brief, byId, closeNotice, count, drawProblems, element, ofObstacle, reconcile, say, setText, title } from './parts.js';

const NOT_FOUND = 404;

/** The destinations of the moves that this page has begun, by PID. */
export const moving = new Map();

/**
 * The card that is lifted: {card, pid, name, label, isMember, tree, from, question}. A service that waits has no `pid`. `tree` is
 * the checkbox. `from` is the node from which it is dragged. `question` is {places, verdicts by node}.
 */
let lifted = null;

export const isLifted = () => lifted !== null;

/** A service is found by its name after a restart. A single process is not. */
function liftedProgram({ pid, name, isMember }) {
  return programOf(pid) ?? cluster.programs.find((program) => !isMember && name && program.name === name);
}

function withDescendants(process) {
  const family = new Set([process]);
  for (const parent of family) cluster.processes.filter((other) => other.ppid === parent.pid).forEach((child) => family.add(child));
  return [...family];
}

/** The processes that a lifted card stands for. */
function everyone(subject) {
  const process = findProcess(subject.pid);
  if (subject.isMember) return process ? withDescendants(process) : [];
  const program = liftedProgram(subject);
  return program ? processesOf(program) : [];
}

/** The processes that are to move. */
const party = (subject) => (subject.tree ? everyone(subject) : everyone(subject).slice(0, 1));

/** The processes that no parent takes along. */
function roots(processes) {
  const nodes = new Map(processes.map((process) => [process.pid, process.node]));
  return processes.filter((process) => nodes.get(process.ppid) !== process.node);
}

function destinations(processes) {
  return cluster.nodes.map((node) => node.name).filter((name) => processes.some((process) => process.node !== name));
}

/** Asks for what keeps the processes from each node, as lists of problems. It gives up when the question is outdated. */
async function judge(processes, tree, isOutdated) {
  const verdicts = new Map(destinations(processes).map((name) => [name, []]));
  for (const { pid } of roots(processes)) {
    if (isOutdated()) break;
    const answers = await ask('GET', 'api/verdicts', { pid, tree }).catch((error) => error);
    for (const [name, problems] of verdicts) {
      const answer = answers instanceof Error ? { error: answers.message } : answers[name];
      if (answer?.error) problems.push({ text: answer.error });
      problems.push(...(answer?.obstacles ?? []).map((obstacle) => ofObstacle(obstacle, cluster)));
    }
  }
  return verdicts;
}

/** Asks again whenever the program or the nodes are not where they were at the last question. */
async function keepVerdicts(subject, processes) {
  const nodes = cluster.nodes.map((node) => [node.name, node.drained, processes.some((process) => process.node === node.name)]);
  const places = JSON.stringify([subject.tree, processes[0]?.pid, nodes]);
  if (subject.question?.places === places) return;
  const question = { places, verdicts: null };
  subject.question = question;
  question.verdicts = await judge(processes, subject.tree, () => lifted?.question !== question);
  drawLifted();
}

/** `problems` is undefined until the node has answered. */
function drawVerdict(box, problems) {
  if (!box.firstChild) box.append(element('p'), element('ul', { className: 'problems' }));
  setText(box.firstChild, !problems ? 'asking …' : problems.length ? 'would not move here' : 'would move here');
  drawProblems(box.lastChild, problems ?? []);
}

function makeChoice(name) {
  const button = element('button', { type: 'button', textContent: `Move to ${name}` });
  button.dataset.to = name;
  button.addEventListener('click', () => drop(name));
  return element('li', {}, button, element('div'));
}

function heading(processes) {
  if (processes.length) return `Where should ${lifted.label} run?`;
  const program = liftedProgram(lifted);
  return program ? whyAbsent(program).text : `${lifted.label} has ended, or its node does not answer`;
}

function drawPanel(processes, names) {
  const others = everyone(lifted).length - 1;
  const hadFocus = byId('lift').contains(document.activeElement);
  setText(byId('lifted'), heading(processes));
  byId('family').hidden = others < 1;
  const family = lifted.isMember ? count(others, 'descendant') : count(others, 'other process', 'other processes');
  setText(byId('family').querySelector('span'), `with its ${family}`);
  for (const choice of reconcile(byId('choices'), names, makeChoice)) {
    const problems = lifted.question.verdicts?.get(choice.dataset.key);
    choice.firstChild.disabled = problems?.length !== 0;
    drawVerdict(choice.lastChild, problems);
  }
  if (hadFocus && !byId('lift').querySelector(':focus:not(:disabled)')) byId('lifted').focus({ preventScroll: true });
}

/** Brings the verdicts and the panel up to date with the cluster. */
export function drawLifted() {
  const processes = lifted ? party(lifted) : [];
  if (lifted) keepVerdicts(lifted, processes);
  const names = destinations(processes).filter((name) => name !== lifted.from);
  for (const node of document.querySelectorAll('.node')) {
    const isAsked = names.includes(node.dataset.node);
    const problems = isAsked ? lifted.question.verdicts?.get(node.dataset.node) : undefined;
    node.classList.toggle('yes', problems?.length === 0);
    node.classList.toggle('no', problems?.length > 0);
    // The panel has the verdicts of a card that is not dragged.
    node.querySelector('.verdict').hidden = !isAsked || !lifted.from;
    drawVerdict(node.querySelector('.verdict'), problems);
  }
  for (const card of document.querySelectorAll('.card:enabled')) card.setAttribute('aria-pressed', String(card === lifted?.card));
  if (lifted) drawPanel(processes, names);
}

/** Shows the end of a log, and follows it unless the reader has scrolled back. */
export function drawOutput(text, isError = false) {
  const output = byId('output');
  const isAtEnd = output.scrollHeight - output.scrollTop - output.clientHeight < 2;
  if (output.textContent !== text) output.textContent = text;
  output.classList.toggle('bad', isError);
  if (isAtEnd) output.scrollTop = output.scrollHeight;
}

/** A log belongs to the first process of a run, which may have ended. */
export async function showLog() {
  const current = lifted;
  if (!current || current.from) return;
  const found = liftedProgram(current);
  const program = found?.first ?? found?.name ?? current.first ?? current.pid;
  const log = await ask('GET', 'api/logs', { program }).catch((error) => ({ error: `The log cannot be read: ${error.message}` }));
  if (lifted === current) drawOutput(log.error ?? (log.text || 'no output'), Boolean(log.error));
}

export function lift(card, isDragged) {
  const pid = card.dataset.pid && Number(card.dataset.pid);
  const program = programOf(pid);
  const isMember = card.classList.contains('member');
  const shownPid = isMember ? pid : program?.pid;
  lifted = {
    card,
    pid,
    isMember,
    name: program?.name ?? card.dataset.name,
    first: program?.first,
    label: brief(card.querySelector('b').textContent) + (shownPid ? ` (${shownPid})` : ''),
    tree: !isMember,
    from: isDragged ? card.closest('.node')?.dataset.node : null,
  };
  closeNotice();
  byId('tree').checked = lifted.tree;
  byId('lift').hidden = isDragged;
  drawOutput('');
  showLog();
  drawLifted();
  // The focus goes to no button, so that a key that is pressed twice moves nothing.
  if (!isDragged) byId('lifted').focus({ preventScroll: true });
}

export function putBack() {
  const { card, pid } = lifted;
  lifted = null;
  byId('lift').hidden = true;
  drawLifted();
  (card.isConnected ? card : document.querySelector(`.card[data-pid="${pid}"]`))?.focus({ preventScroll: true });
}

/** Moves one tree after another, and stops at the first failure. Returns {reports, failure}. */
async function moveTrees(processes, to, tree) {
  const reports = [];
  for (const { pid } of roots(processes)) {
    // An earlier tree takes along the orphans of its session, and whatever is tied to it.
    if (reports.some((report) => report.pid === pid)) continue;
    try {
      reports.push(...await ask('POST', 'api/moves', { pid, to, tree }));
    } catch (error) {
      const hasEnded = error.status === NOT_FOUND && processes.length > 1;
      if (!hasEnded) return { reports, failure: error.message };
    }
  }
  return { reports };
}

function tellOutcome(subject, to, { reports, failure }) {
  if (!reports.length) {
    say(failure ?? `${subject.label} has ended`, true);
    return;
  }
  const staying = everyone(subject).filter((process) => process.node !== to);
  const named = staying.map((process) => `${process.pid} on ${process.node}`).join(', ');
  const rest = staying.length ? `These processes stay: ${named}` : null;
  if (failure || (subject.tree && rest)) {
    say([`Only a part of ${subject.label} runs on ${to}`, rest, failure].filter(Boolean).join('\n'), true);
    return;
  }
  const stopped = Math.max(...reports.map((report) => report.pause_ms));
  const moved = `${subject.label} runs on ${to}; it was stopped for ${stopped.toFixed(1)} ms (${reports[0].mode})`;
  say([moved, rest].filter(Boolean).join('\n'));
}

/** Moves the lifted card to a node. Without a node, or on the node from which it was dragged, it is put back. */
export async function drop(to) {
  const subject = lifted;
  const processes = party(subject).filter((process) => process.node !== to);
  putBack();
  if (!to || to === subject.from || !processes.length) return;
  processes.forEach((process) => moving.set(process.pid, to));
  redraw();
  // A card can be dropped before the verdicts are in. No tree may leave if another one cannot follow.
  let verdicts = subject.question.verdicts;
  if (!verdicts && roots(processes).length > 1) verdicts = await judge(processes, subject.tree, () => false);
  const problems = verdicts?.get(to) ?? [];
  if (problems.length) {
    const lines = problems.map(({ text, hint }) => (hint ? `${text}\nhint: ${hint}` : text));
    say([`${subject.label} does not move to ${to}`, ...lines].join('\n'), true);
  } else {
    const outcome = await moveTrees(processes, to, subject.tree);
    // Only a new look shows who has stayed, such as a child that was forked meanwhile.
    if (!await refresh()) outcome.failure ??= 'the cluster does not answer, so the places of the processes are not confirmed';
    tellOutcome(subject, to, outcome);
  }
  processes.forEach((process) => moving.delete(process.pid));
  redraw();
}

byId('cancel').addEventListener('click', putBack);
byId('tree').addEventListener('change', () => {
  lifted.tree = byId('tree').checked;
  drawLifted();
});

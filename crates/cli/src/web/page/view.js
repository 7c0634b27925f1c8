// Draws the state of the cluster. Elements are kept from one second to the next, so that the focus, a selection and a
// card under the mouse stay where they are.

const PAGE_BYTES = 4096;
const HISTORY = 60;
const MOST_CARDS = 200;

/** What share of its CPUs each node has used, the latest last. */
const history = new Map();
/** The most pages that were seen elsewhere at the same time, by the key of a card. */
const most = new Map();

export const byId = (id) => document.getElementById(id);

export function element(tag, properties = {}, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

export function size(bytes) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  let unit = 0;
  while (bytes >= 1024 && unit < units.length - 1) {
    bytes /= 1024;
    unit += 1;
  }
  return `${bytes < 10 && unit > 0 ? bytes.toFixed(1) : Math.round(bytes)} ${units[unit]}`;
}

/** The name that its user gave a program, else its command without folders. */
export function title(process) {
  const [program, ...words] = process.command.split(' ');
  return process.name ?? [program.split('/').pop(), ...words].join(' ');
}

/** Makes the children of `parent` the ones for these keys, in this order. `make` is called for new keys only. */
function reconcile(parent, keys, make) {
  const known = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  let next = parent.firstElementChild;
  const children = keys.map((key) => {
    const child = known.get(key) ?? make(key);
    child.dataset.key = key;
    known.delete(key);
    if (child === next) {
      next = next.nextElementSibling;
    } else {
      parent.insertBefore(child, next);
    }
    return child;
  });
  known.forEach((child) => child.remove());
  return children;
}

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
    chart,
    element('label', { className: 'cpu' }, element('span'), element('meter', { min: 0, optimum: 0 })),
    element('label', { className: 'memory' }, element('span'), element('meter', { min: 0, optimum: 0 })),
    element('p', { className: 'verdict', hidden: true }),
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

function drawNode(node, row, absence = 'silent') {
  node.classList.toggle('silent', !row);
  node.querySelectorAll('.drain, .cpu, .memory').forEach((part) => { part.hidden = !row; });
  node.querySelector('.state').textContent = !row ? ABSENCES[absence] : row.drained ? 'drained' : '';
  if (!row) return;
  node.querySelector('.drain').textContent = row.drained ? 'Take programs in again' : 'Drain';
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

/** The card of a program or of one of its processes, or the mark of a program whose memory is still here. */
function makeCard(key) {
  const [kind, pid] = key.split('-');
  const card = element('button', { className: `card ${kind}`, type: 'button', disabled: kind === 'left' },
    element('b'), element('span', { className: 'facts' }), element('span', { className: 'about', hidden: true }),
    element('progress', { hidden: true }), element('span', { className: 'following', hidden: true }));
  if (kind !== 'left') card.dataset.pid = pid;
  return element('li', {}, card, element('button', { className: 'open', type: 'button', hidden: true }));
}

const count = (number, one, many = `${one}s`) => `${number} ${number === 1 ? one : many}`;

/** Some processes of a program, in the form of one process. */
function sum(program, processes) {
  const [first] = processes;
  const total = (part) => processes.reduce((all, process) => all + part(process), 0);
  const nodes = new Set(processes.flatMap((process) => Object.keys(process.pages_elsewhere)));
  const pages = [...nodes].map((node) => [node, total((process) => process.pages_elsewhere[node] ?? 0)]);
  return {
    ...first,
    name: program.name,
    command: first.pid === program.pid ? program.command : first.command,
    rss_bytes: total((process) => process.rss_bytes),
    cpu: { used: total((process) => process.cpu?.used ?? 0) },
    pages_elsewhere: Object.fromEntries(pages),
    lent: processes.some((process) => process.lent) ? { pages: total((process) => process.lent?.pages ?? 0) } : null,
  };
}

function about(program) {
  const restarts = program.restarts === null ? null : count(program.restarts, 'restart');
  return [program.health, restarts, ...program.ports, program.image, ...program.volumes].filter(Boolean).join(' · ');
}

/** Adds what only the card of a program has. `here` are its processes on the card's node. */
function drawProgram(item, program, here, isOpen) {
  const card = item.firstElementChild;
  const text = about(program);
  Object.assign(card.querySelector('.about'), { textContent: text, hidden: !text });
  card.classList.toggle('unhealthy', program.health === 'unhealthy');
  card.dataset.tree = here.length > 1;
  const all = count(program.processes.length, 'process', 'processes');
  const button = item.querySelector('.open');
  button.hidden = program.processes.length === 1;
  button.textContent = here.length === program.processes.length ? all : `${here.length} of ${all}`;
  button.dataset.program = program.pid;
  button.setAttribute('aria-expanded', String(isOpen));
}

function drawCard(item, process, hue, moving) {
  const card = item.firstElementChild;
  card.querySelector('b').textContent = title(process);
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
  following.hidden = !left && !moving;
  const amount = process.lent ? `borrows ${size(process.lent.pages * PAGE_BYTES)} from` : `${size(left * PAGE_BYTES)} still on`;
  following.textContent = moving ? `moving to ${moving} …` : `${amount} ${elsewhere.map(([node]) => node).join(', ')}`;
}

function drawLeft(item, process, node) {
  const pages = process.pages_elsewhere[node];
  const card = item.firstElementChild;
  card.querySelector('b').textContent = title(process);
  card.querySelector('.facts').textContent = `${size(pages * PAGE_BYTES)} ${process.lent ? 'lent to' : 'still go to'} ${process.node}`;
}

/** Draws the events, the latest first. */
export function drawEvents(events) {
  const byKey = new Map(events.map((event) => [`${event.at_ms} ${event.node} ${event.text}`, event]).reverse());
  reconcile(byId('events'), [...byKey.keys()], (key) => {
    const { at_ms: at, node, text } = byKey.get(key);
    return element('li', {}, element('time', { textContent: new Date(at).toLocaleString() }), ` ${node}: ${text}`);
  });
}

/** Shows the end of a log, and follows it unless the reader has scrolled back. `null` empties it. */
export function drawOutput(text) {
  const output = byId('output');
  const isAtEnd = output.scrollHeight - output.scrollTop - output.clientHeight < 2;
  if (output.textContent !== (text ?? '')) output.textContent = text;
  if (isAtEnd) output.scrollTop = output.scrollHeight;
}

/**
 * Draws everything else. `moving` has the destinations of the moves that this page has begun, by PID. `opened` has the PIDs of
 * the programs that show their processes.
 */
export function draw(cluster, filter, moving, opened) {
  const names = [...new Set([...cluster.nodes, ...cluster.absent].map((row) => row.name).concat(cluster.silent))].sort();
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const byPid = new Map(cluster.processes.map((process) => [process.pid, process]));
  const running = cluster.programs.filter((program) => program.state === 'running');
  const shown = running.map((program) => [program, program.processes.map((pid) => byPid.get(pid))]).filter(([program, processes]) => {
    const each = processes.map((process) => `${process.pid} ${process.user} ${process.command} ${process.node}`);
    const text = [program.name, program.command, about(program), ...each].join(' ').toLowerCase();
    return words.every((word) => text.includes(word));
  });
  const hue = (process) => (Math.max(0, names.indexOf(process.home)) * 137) % 360;
  const drawProcess = (item, process) => drawCard(item, process, hue(process), moving.get(process.pid));
  const lone = cluster.volumes.filter((volume) => volume.wanted > 1 && volume.current < volume.wanted).map((mirror) => mirror.path);
  const warning = lone.length ? `Only one copy is current of ${lone.join(', ')}` : '';
  // A reader announces an alert each time that it is written.
  if (byId('lone').textContent !== warning) byId('lone').textContent = warning;
  byId('lone').hidden = !warning;
  const focused = document.activeElement;
  reconcile(byId('nodes'), names, makeNode).forEach((node) => {
    const name = node.dataset.node;
    drawNode(node, cluster.nodes.find((row) => row.name === name), cluster.absent.find((row) => row.name === name)?.state);
    // How each card is drawn, by its key.
    const cards = new Map();
    const marks = new Map();
    for (const [program, processes] of shown) {
      const here = processes.filter((process) => process.node === name);
      const gone = processes.filter((process) => process.pages_elsewhere[name]);
      const isOpen = opened.has(program.pid) && processes.length > 1;
      if (here.length) {
        cards.set(`program-${here[0].pid}`, (item) => {
          drawProcess(item, sum(program, here));
          drawProgram(item, program, here, isOpen);
        });
      }
      if (isOpen) here.forEach((process) => cards.set(`member-${process.pid}`, (item) => drawProcess(item, { ...process, name: null })));
      if (gone.length) marks.set(`left-${program.pid}`, (item) => drawLeft(item, sum(program, gone), name));
    }
    const drawn = new Map([cards, marks].flatMap((all) => [...all].slice(0, MOST_CARDS)));
    reconcile(node.querySelector('.cards'), [...drawn.keys()], makeCard).forEach((item) => drawn.get(item.dataset.key)(item));
    const more = node.querySelector('.more');
    more.hidden = cards.size <= MOST_CARDS;
    more.textContent = `and ${cards.size - MOST_CARDS} more; use the filter`;
  });
  // An element that was moved within its list loses the focus.
  if (focused?.isConnected && focused !== document.activeElement) focused.focus({ preventScroll: true });
  const waiting = cluster.programs.filter((program) => program.state === 'waiting').map((program) => ` · ${program.name} waits`);
  const balancing = { on: ' · balancing', advise: ' · balancing gives advice', off: '' }[cluster.balancing];
  byId('summary').textContent = `${count(names.length, 'node')} · ${count(running.length, 'program')}${balancing}${waiting.join('')}`;
}

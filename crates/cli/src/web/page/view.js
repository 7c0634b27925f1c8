// Draws the state of the cluster. Elements are kept from one second to the next, so that the focus, a selection and a
// card under the mouse stay where they are.

const PAGE_BYTES = 4096;
const HISTORY = 60;
const MOST_CARDS = 200;

/** What share of its CPUs each node has used, the latest last. */
const history = new Map();
/** The most pages of each process that were seen elsewhere at the same time. */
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

/** The card of a process that runs here, or the mark of one whose memory is still here. */
function makeCard(key) {
  const card = element('button', { className: 'card', type: 'button' },
    element('b'), element('span', { className: 'facts' }), element('progress', { hidden: true }),
    element('span', { className: 'following', hidden: true }));
  const item = element('li', {}, card);
  if (key.startsWith('left-')) {
    card.disabled = true;
    card.classList.add('left');
  } else {
    card.dataset.pid = key;
  }
  return item;
}

function drawCard(item, process, hue, moving) {
  const card = item.firstElementChild;
  card.querySelector('b').textContent = title(process);
  card.title = process.command;
  card.style.setProperty('--hue', hue);
  const facts = [`${process.pid}`, process.user, size(process.rss_bytes)];
  if (process.cpu?.used >= 0.01) facts.push(`${process.cpu.used.toFixed(2)} CPU`);
  if (process.moves) facts.push(process.moves === 1 ? '1 move' : `${process.moves} moves`);
  card.querySelector('.facts').textContent = facts.join(' · ');
  const elsewhere = Object.entries(process.pages_elsewhere);
  const left = elsewhere.reduce((sum, [, pages]) => sum + pages, 0);
  const full = left ? Math.max(left, most.get(process.pid) ?? 0) : 0;
  if (left) most.set(process.pid, full); else most.delete(process.pid);
  Object.assign(card.querySelector('progress'), { hidden: !left, max: full || 1, value: full - left });
  const following = card.querySelector('.following');
  following.hidden = !left && !moving;
  following.textContent = moving ? `moving to ${moving} …`
    : `${size(left * PAGE_BYTES)} still on ${elsewhere.map(([node]) => node).join(', ')}`;
}

function drawLeft(item, process, pages) {
  const card = item.firstElementChild;
  card.querySelector('b').textContent = title(process);
  card.querySelector('.facts').textContent = `${size(pages * PAGE_BYTES)} still go to ${process.node}`;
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

/** Draws everything else. `moving` has the destinations of the moves that this page has begun, by PID. */
export function draw(cluster, filter, moving) {
  const names = [...new Set([...cluster.nodes, ...cluster.absent].map((row) => row.name).concat(cluster.silent))].sort();
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const shown = cluster.processes.filter((process) => {
    const text = `${process.pid} ${process.user} ${process.name ?? ''} ${process.command} ${process.node}`.toLowerCase();
    return words.every((word) => text.includes(word));
  });
  shown.sort((a, b) => a.pid - b.pid);
  const focused = document.activeElement;
  reconcile(byId('nodes'), names, makeNode).forEach((node) => {
    const name = node.dataset.node;
    drawNode(node, cluster.nodes.find((row) => row.name === name), cluster.absent.find((row) => row.name === name)?.state);
    const here = shown.filter((process) => process.node === name);
    const gone = shown.filter((process) => process.pages_elsewhere[name]);
    const cards = new Map(here.slice(0, MOST_CARDS).map((process) => [`${process.pid}`, process]));
    gone.slice(0, MOST_CARDS).forEach((process) => cards.set(`left-${process.pid}`, process));
    reconcile(node.querySelector('.cards'), [...cards.keys()], makeCard).forEach((item) => {
      const process = cards.get(item.dataset.key);
      if (item.dataset.key.startsWith('left-')) {
        drawLeft(item, process, process.pages_elsewhere[name]);
      } else {
        const home = Math.max(0, names.indexOf(process.home));
        drawCard(item, process, (home * 137) % 360, moving.get(process.pid));
      }
    });
    const more = node.querySelector('.more');
    more.hidden = here.length <= MOST_CARDS;
    more.textContent = `and ${here.length - MOST_CARDS} more; use the filter`;
  });
  // An element that was moved within its list loses the focus.
  if (focused?.isConnected && focused !== document.activeElement) focused.focus({ preventScroll: true });
  const count = (number, what) => `${number} ${what}${number === 1 ? '' : 's'}`;
  const balancing = { on: ' · balancing', advise: ' · balancing gives advice', off: '' }[cluster.balancing];
  byId('summary').textContent = `${count(names.length, 'node')} · ${count(cluster.processes.length, 'program')}${balancing}`;
}

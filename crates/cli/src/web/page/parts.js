// The elements and words that all parts of the page use. Text only ever enters the page as text, never as markup.

const MOST_LOG = 100;
const NOTICE_MS = 6000;
/** How much of a command line stands in a sentence or a table, in characters. */
const MOST_TITLE = 40;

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

export const count = (number, one, many = `${one}s`) => `${number} ${number === 1 ? one : many}`;

/** The name that its user gave a program or a process, else its command without folders. */
export function title({ name, command }) {
  const [program, ...words] = command.split(' ');
  return name ?? [program.split('/').pop(), ...words].join(' ');
}

/** A title that is short enough for a sentence. */
export function brief(text) {
  const characters = [...text];
  return characters.length > MOST_TITLE ? `${characters.slice(0, MOST_TITLE - 1).join('')}…` : text;
}

/** Writes only a change, because a write ends a selection and makes a screen reader repeat an alert. Hides an empty element. */
export function setText(target, text) {
  if (target.textContent !== text) target.textContent = text;
  target.hidden = !text;
}

/** Makes the children of `parent` the ones for these keys, in this order. `make` is called for new keys only. */
export function reconcile(parent, keys, make) {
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

/** Fills a list with problems: {text, hint, isMild}. A mild one does no harm yet. */
export function drawProblems(list, problems) {
  const byKey = new Map(problems.map((problem) => [JSON.stringify(problem), problem]));
  reconcile(list, [...byKey.keys()], (key) => {
    const { text, hint, isMild } = byKey.get(key);
    const item = element('li', { className: isMild ? 'mild' : '' }, text);
    if (hint) item.append(element('small', { textContent: `hint: ${hint}` }));
    return item;
  });
  list.hidden = problems.length === 0;
}

/** An obstacle as a problem that names its process. The PID 0 stands for the node itself. */
export function ofObstacle({ pid, kind, object, why, hint }, cluster) {
  const process = cluster.processes.find((row) => row.pid === pid);
  const whose = process ? `${brief(title(process))} (${pid})` : pid && `process ${pid}`;
  return { text: [whose, `${kind} ${object}`, why].filter(Boolean).join(': '), hint };
}

let noticeTimer;

/** Tells how an action has ended. Bad news stays in view until it is closed. */
export function say(text, isBad = false) {
  const className = isBad ? 'bad' : '';
  const time = element('time', { textContent: new Date().toLocaleTimeString() });
  byId('log').prepend(element('li', { className }, time, ` ${text}`));
  while (byId('log').children.length > MOST_LOG) byId('log').lastChild.remove();
  byId('notice').querySelector('p').textContent = text;
  Object.assign(byId('notice'), { className, hidden: false });
  clearTimeout(noticeTimer);
  if (!isBad) noticeTimer = setTimeout(closeNotice, NOTICE_MS);
}

export function closeNotice() {
  byId('notice').hidden = true;
}

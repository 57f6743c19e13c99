'use strict';
// Polls this page and patches the DOM in place, which preserves scroll position, open details, focus and input.
const main = document.querySelector('main');
const pause = document.getElementById('pause');
const silence = document.getElementById('silence');
const INTERVAL = 3000;
let turn = 0, timer, seen = Date.now();

const key = node => node.dataset?.key;
const alike = (a, b) => a?.nodeName === b.nodeName && key(a) === key(b);

// The last 60 values of each rate, drawn as a sparkline.
const histories = new Map();
function draw() {
  for (const svg of main.querySelectorAll('.history')) {
    const name = svg.closest('div').firstChild.textContent;
    const values = [...histories.get(name) ?? [], +(svg.dataset.value ?? 0)].slice(-60);
    histories.set(name, values);
    const most = Math.max(...values, 1);
    const points = values.map((it, index) => `${60 - values.length + index},${19 - 18 * it / most}`);
    svg.firstChild.setAttribute('points', points.join(' '));
  }
}

function renew(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const { name } of [...old.attributes])
    if (name !== 'open' && !fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes)
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  let next = old.firstChild;
  for (const child of [...fresh.childNodes]) {
    const known = alike(next, child) ? next
      : key(child) && [...old.children].find(it => alike(it, child));
    if (!known) {
      old.insertBefore(document.adoptNode(child), next);
      continue;
    }
    if (known !== next) old.insertBefore(known, next);
    renew(known, child);
    next = known.nextSibling;
  }
  while (next) {
    const gone = next;
    next = next.nextSibling;
    gone.remove();
  }
}

async function look() {
  clearTimeout(timer);
  const mine = ++turn;
  try {
    const answer = await fetch(location.href, { cache: 'no-store', signal: AbortSignal.timeout(10000) });
    const text = await answer.text();
    if (mine !== turn) return;
    if (!answer.ok) throw new Error(text);
    const page = new DOMParser().parseFromString(text, 'text/html');
    document.title = page.title;
    renew(main, page.querySelector('main'));
    draw();
    seen = Date.now();
    silence.hidden = true;
  } catch (error) {
    if (mine !== turn) return;
    const age = Math.round((Date.now() - seen) / 1000);
    silence.textContent = `No answer from the agent for ${age} s, so this page is old. On its node, naru status says why. (${error.message.trim()})`;
    silence.hidden = false;
  }
  plan();
}

function plan() {
  clearTimeout(timer);
  if (!document.hidden && pause.ariaPressed !== 'true') timer = setTimeout(look, INTERVAL);
}

pause.hidden = false;
pause.ariaPressed = 'false';
pause.onclick = () => {
  pause.ariaPressed = String(pause.ariaPressed !== 'true');
  if (pause.ariaPressed === 'true') turn++;
  plan();
};
document.onvisibilitychange = () => document.hidden || pause.ariaPressed === 'true' ? plan() : look();
draw();
document.addEventListener('input', event => {
  if (event.target.id !== 'q') return;
  const wanted = new URL(location);
  wanted.searchParams.set('q', event.target.value);
  wanted.searchParams.delete('page');
  history.replaceState(null, '', wanted);
  clearTimeout(timer);
  timer = setTimeout(look, 200);
});
plan();

'use strict';
// Polls this page and patches the DOM in place, which preserves scroll position, open details, focus and input.
const main = document.querySelector('main');
const pause = document.getElementById('pause');
const silence = document.getElementById('silence');
const INTERVAL = 3000;
let requestId = 0, timer, lastUpdate = Date.now();

const key = node => node.dataset?.key;
const isSameNode = (a, b) => a?.nodeName === b.nodeName && key(a) === key(b);

// The last 60 values of each rate, drawn as a sparkline.
const histories = new Map();
function drawSparklines() {
  for (const svg of main.querySelectorAll('.history')) {
    const name = svg.closest('div').firstChild.textContent;
    const values = [...histories.get(name) ?? [], +(svg.dataset.value ?? 0)].slice(-60);
    histories.set(name, values);
    const maximum = Math.max(...values, 1);
    const points = values.map((value, index) => `${60 - values.length + index},${19 - 18 * value / maximum}`);
    svg.firstChild.setAttribute('points', points.join(' '));
  }
}

function patchNode(old, fresh) {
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
    const existing = isSameNode(next, child) ? next
      : key(child) && [...old.children].find(sibling => isSameNode(sibling, child));
    if (!existing) {
      old.insertBefore(document.adoptNode(child), next);
      continue;
    }
    if (existing !== next) old.insertBefore(existing, next);
    patchNode(existing, child);
    next = existing.nextSibling;
  }
  while (next) {
    const removed = next;
    next = next.nextSibling;
    removed.remove();
  }
}

async function refreshPage() {
  clearTimeout(timer);
  const ownRequestId = ++requestId;
  try {
    const response = await fetch(location.href, { cache: 'no-store', signal: AbortSignal.timeout(10000) });
    const text = await response.text();
    if (ownRequestId !== requestId) return;
    if (!response.ok) throw new Error(text);
    const page = new DOMParser().parseFromString(text, 'text/html');
    document.title = page.title;
    patchNode(main, page.querySelector('main'));
    drawSparklines();
    lastUpdate = Date.now();
    silence.hidden = true;
  } catch (error) {
    if (ownRequestId !== requestId) return;
    const age = Math.round((Date.now() - lastUpdate) / 1000);
    silence.textContent = `No answer from the agent for ${age} s, so this page is old. On its node, naru status says why. (${error.message.trim()})`;
    silence.hidden = false;
  }
  scheduleRefresh();
}

function scheduleRefresh() {
  clearTimeout(timer);
  if (!document.hidden && pause.ariaPressed !== 'true') timer = setTimeout(refreshPage, INTERVAL);
}

pause.hidden = false;
pause.ariaPressed = 'false';
pause.onclick = () => {
  pause.ariaPressed = String(pause.ariaPressed !== 'true');
  if (pause.ariaPressed === 'true') requestId++;
  scheduleRefresh();
};
document.onvisibilitychange = () => document.hidden || pause.ariaPressed === 'true' ? scheduleRefresh() : refreshPage();
drawSparklines();
document.addEventListener('input', event => {
  if (event.target.id !== 'q') return;
  const url = new URL(location);
  url.searchParams.set('q', event.target.value);
  url.searchParams.delete('page');
  history.replaceState(null, '', url);
  clearTimeout(timer);
  timer = setTimeout(refreshPage, 200);
});
scheduleRefresh();

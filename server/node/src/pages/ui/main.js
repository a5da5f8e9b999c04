// The entry point: wires up views, routing, watches and sign-in.

import { healthy, userName } from './api.js';
import { Catalog, DOCUMENTS, PREFIX } from './catalog.js';
import { confirmAction, login } from './dialog.js';
import { untrusted } from './dom.js';
import { noServices } from './empty.js';
import { Streams } from './follow.js';
import { ago } from './format.js';
import { Groups } from './groups.js';
import { Hosts } from './hosts.js';
import { help } from './help.js';
import { Keys } from './keys.js';
import { Members } from './members.js';
import { VIEWS, goTo, linkTo, route } from './route.js';
import { Tree, minIndex } from './tree.js';

/** Poll intervals for the health check, and for the members and hosts views. */
const HEALTH_MS = 15_000;
const MEMBERS_MS = 5_000;
/** Refresh interval for relative times such as "5 min". */
const CLOCK_MS = 20_000;
/** Render throttling: wait this multiple of the last render's duration, up to the maximum. */
const RENDER_DELAY_FACTOR = 4;
const MAX_RENDER_DELAY_MS = 1_000;
/** Retry backoff for when the store is unavailable at startup. */
const INITIAL_BACKOFF_MS = 1_000;
const MAX_BACKOFF_MS = 30_000;

const byId = (id) => document.getElementById(id);
const search = byId('search');

const tree = new Tree(draw);
const catalog = new Catalog(draw);
const imageOf = ({ host, image, plain }) =>
  !plain && [host && untrusted(host), host && image && ' · ', image && untrusted(image)];
const views = {
  services: new Groups(catalog, {
    title: 'Services',
    by: (instance) => instance.service,
    extra: imageOf,
    empty: noServices,
  }),
  keys: new Keys(tree, (key, index) => streams.set(new Map([...wanted, [key, index]]))),
  hosts: new Hosts(
    new Groups(catalog, {
      title: 'Services by host',
      by: (instance) => instance.host,
      extra: (instance) => untrusted(instance.service),
      empty: noServices,
    }),
    draw,
  ),
  members: new Members(),
};
const { panel } = views.keys;
const streams = new Streams({ onEvent, lost: relist, changed: updateStatus });

/** The directories that this user may read, with the index to watch each from. */
let wanted = new Map();
/** Incremented by each `start`, so that superseded calls can be ignored. */
let generation = 0;
let isReading = false;
let unhealthy = '';
let drawing = false;
let cost = 0;

/** Schedules a render, coalescing all changes until it runs. */
function draw() {
  if (drawing) return;
  drawing = true;
  setTimeout(() => requestAnimationFrame(render), Math.min(MAX_RENDER_DELAY_MS, cost * RENDER_DELAY_FACTOR));
}

function render() {
  const begin = performance.now();
  drawing = false;
  views[route().view].render?.(search.value);
  cost = performance.now() - begin;
}

function onEvent(event) {
  tree.applyEvent(event);
  catalog.applyEvent(event);
  panel.applyEvent(event);
}

/** Reloads everything after missed events. */
async function relist() {
  const index = await minIndex([tree.reload(), catalog.loadPlain(), catalog.loadDocuments()]);
  panel.reload();
  return index;
}

/** Loads all data and restarts the watches as the current user. */
async function start(directory = '', pause = INITIAL_BACKOFF_MS) {
  const ownGeneration = (generation += 1);
  isReading = true;
  byId('user').textContent = userName() || 'Sign in';
  streams.set(new Map());
  tree.clear();
  catalog.clear();
  const read = new Map();
  let isUnavailable = false;
  const track = (key, reading) =>
    reading.then(
      (index) => read.set(key, index),
      ({ status }) => (isUnavailable ||= !status || status >= 500),
    );
  await Promise.all([
    track(directory, tree.enter(directory)),
    track(PREFIX, catalog.loadPlain()),
    track(DOCUMENTS, catalog.loadDocuments()),
  ]);
  if (ownGeneration !== generation) return;
  if (isUnavailable)
    setTimeout(() => ownGeneration === generation && start(directory, Math.min(2 * pause, MAX_BACKOFF_MS)), pause);
  isReading = isUnavailable;
  // Watch from the lowest index, so that no listing misses an event.
  const index = Math.min(...read.values());
  wanted = new Map([...read.keys()].map((key) => [key, index]));
  streams.set(wanted);
  const { view, key } = route();
  if (view === 'keys' && key) views.keys.open(key);
}

/** Updates the connection status indicator. */
function updateStatus() {
  const labels = { live: 'live', lost: 'reconnecting …', refused: 'not live', '': 'connecting …' };
  const state = byId('state');
  const now = isReading ? '' : streams.state;
  const label = unhealthy || labels[now];
  if (state.textContent !== label) state.textContent = label;
  state.className = `state ${unhealthy ? 'unhealthy' : now}`;
}

/** Checks the member's health. If it does not respond, its streams may be dead too, so reconnect them. */
async function checkHealth() {
  if (document.hidden) return;
  try {
    await healthy();
    unhealthy = '';
  } catch (error) {
    unhealthy = error.status ? 'not healthy' : '';
    if (!error.status) streams.reconnect();
  }
  updateStatus();
}

/** Shows the view in the URL. Asks before discarding unsaved edits to open another key. */
function navigate() {
  const { view, key } = route();
  const { element } = views[view];
  const isShown = element.isConnected;
  const stays = view === 'keys' && panel.isChanged && key !== (panel.key ?? '');
  if (stays) history.replaceState(null, '', linkTo(panel.key ?? ''));
  for (const link of document.querySelectorAll('.top nav a')) {
    if (link.hash === `#/${view}`) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  if (!isShown) {
    byId('view').replaceChildren(element);
    search.value = '';
    search.disabled = view === 'members';
    search.placeholder = `Search ${view}`;
  }
  document.title = `${view[0].toUpperCase()}${view.slice(1)} · Berth`;
  if (view === 'members' || view === 'hosts') views[view].load();
  if (view === 'keys' && !stays) views.keys.open(key);
  // Returning to the keys view keeps unsaved edits without asking.
  if (stays && (isShown || key)) panel.leave(key);
  draw();
}

function onKeyDown(event) {
  const isTyping = event.target.closest('input, textarea, dialog') || event.ctrlKey || event.metaKey || event.altKey;
  if (event.key === 'Escape' && !event.target.closest('dialog')) {
    if (search.value) {
      search.value = '';
      draw();
    } else if (event.target !== search && panel.element.isConnected && !panel.element.hidden) panel.leave('');
    search.blur();
  } else if (isTyping) return;
  else if (event.key === '/') search.focus();
  else if (event.key === '?') help();
  else if (VIEWS[event.key - 1]) goTo(`#/${VIEWS[event.key - 1]}`);
  else return;
  event.preventDefault();
}

search.addEventListener('input', draw);
byId('user').addEventListener('click', () => login((directory) => start(directory).then(() => panel.reload())));
byId('help').addEventListener('click', help);
window.addEventListener('hashchange', navigate);
window.addEventListener('keydown', onKeyDown);
window.addEventListener('beforeunload', (event) => panel.isChanged && event.preventDefault());
setInterval(checkHealth, HEALTH_MS);
setInterval(() => !document.hidden && views[route().view].load?.(), MEMBERS_MS);
setInterval(
  () => document.querySelectorAll('time').forEach((time) => (time.textContent = ago(time.dateTime))),
  CLOCK_MS,
);
navigate();
checkHealth();
start();

// The entry point: wires up views, routing, watches and sign-in.

import { userName } from './api.js';
import { Backups } from './backups.js';
import { Banner } from './banner.js';
import { Catalog, DOCUMENTS, PREFIX } from './catalog.js';
import { startClock } from './clock.js';
import { Containers } from './containers.js';
import { login } from './dialog.js';
import { untrusted } from './dom.js';
import { noServices } from './empty.js';
import { Streams } from './follow.js';
import { FIRST_DIRECTORY, PROJECTS, ROLE } from './grant.js';
import { Groups } from './groups.js';
import { Hosts } from './hosts.js';
import { help } from './help.js';
import { Keys } from './keys.js';
import { Members } from './members.js';
import { Monitor } from './monitor.js';
import { taskOf } from './names.js';
import { Network } from './network.js';
import { Overview } from './overview.js';
import { VIEWS, goTo, linkTo, route } from './route.js';
import { Stacks } from './stacks.js';
import { Timeline } from './timeline.js';
import { Tree, minIndex } from './tree.js';
import { V3Keys } from './v3-keys.js';

/** Poll interval for the banner and for the views that have no watch. */
const POLL_INTERVAL_MS = 3_000;
/** The entry of the top bar for the views that have none of their own. */
const PARENT_VIEWS = { v3: 'keys', containers: 'hosts', network: 'hosts', backups: 'hosts' };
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
const monitor = new Monitor(catalog, draw);
const banner = new Banner(byId('banner'), monitor);
const imageOf = ({ host, image, plain }) =>
  !plain && [host && untrusted(host), host && image && ' · ', image && untrusted(image)];
/** The names that also find a group's instances, such as `web` for `shop_web`. */
const otherNames = (instances) => {
  const others = new Set(instances.filter(taskOf).flatMap(({ names, title }) => names.filter((one) => one !== title)));
  return others.size ? `also registered as ${[...others].join(', ')}` : '';
};
const registrations = {
  title: 'Services',
  by: (instance) => instance.title,
  caption: otherNames,
  extra: imageOf,
  missing: () => monitor.missingServices(),
  empty: noServices,
};
const views = {
  overview: new Overview(monitor, registrations, draw),
  services: new Groups(catalog, registrations),
  keys: new Keys(tree, (key, index) => streams.set(new Map([...wanted, [key, index]]))),
  hosts: new Hosts(
    monitor,
    new Groups(catalog, {
      title: 'Services by host',
      by: (instance) => instance.host,
      extra: (instance) => untrusted(instance.title),
      empty: noServices,
    }),
    draw,
  ),
  members: new Members(monitor, draw),
  containers: new Containers(monitor, draw),
  network: new Network(monitor),
  stacks: new Stacks(monitor, draw),
  backups: new Backups(monitor, draw),
  timeline: new Timeline(draw),
  v3: new V3Keys(draw),
};
const { panel } = views.keys;
const streams = new Streams({ onEvent, lost: relist, changed: updateStatus });

/** The directories that this user may read, with the index to watch each from. */
let wanted = new Map();
/** Incremented by each `start`, so that superseded calls can be ignored. */
let generation = 0;
let isReading = false;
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
  monitor.isWatchLost = streams.state === 'lost';
  monitor.collectProblems();
  banner.render();
  byId('stacks').hidden = !monitor.summary.value?.has_stacks && route().view !== 'stacks';
  updateStatus();
  views[route().view].render(search.value);
  cost = performance.now() - begin;
}

function onEvent(event) {
  tree.applyEvent(event);
  catalog.applyEvent(event);
  panel.applyEvent(event);
}

/** Reloads everything after missed events. */
async function relist() {
  const catalogs = PROJECTS.length ? [] : [catalog.loadPlain(), catalog.loadDocuments()];
  const index = await minIndex([tree.reload(), ...catalogs]);
  panel.reload();
  return index;
}

/** Loads all data and restarts the watches as the current user. */
async function start(directory = FIRST_DIRECTORY, pause = INITIAL_BACKOFF_MS) {
  const ownGeneration = (generation += 1);
  isReading = true;
  // With a grant, the certificate alone decides.
  Object.assign(byId('user'), { textContent: ROLE || userName() || 'Sign in', disabled: Boolean(ROLE) });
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
    ...(PROJECTS.length ? [] : [track(PREFIX, catalog.loadPlain()), track(DOCUMENTS, catalog.loadDocuments())]),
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
  if (catalog.error?.status === 404 && !window.location.hash) window.location.replace('#/v3');
  if (view === 'keys' && key) views.keys.open(key);
}

/** Updates the connection status indicator. */
function updateStatus() {
  const labels = { live: 'live', lost: 'reconnecting …', refused: 'not live', '': 'connecting …' };
  const state = byId('state');
  const { value, error } = monitor.store;
  const now = error ? 'lost' : isReading ? '' : streams.state;
  const unhealthy = !error && value?.isHealthy === false && 'unhealthy';
  byId('view').classList.toggle('stale', monitor.isStale || now === 'lost');
  const label = monitor.isRevoked ? 'no access' : unhealthy || labels[now];
  if (state.textContent !== label) state.textContent = label;
  state.className = `state ${unhealthy ? 'unhealthy' : now}`;
}

/** Polls for the banner and the view. A member that does not respond may have dead streams, so reconnect them. */
async function refresh() {
  if (!document.hidden) views[route().view].load?.();
  await monitor.load();
  if (monitor.store.error?.status === 0 && !monitor.store.request) streams.reconnect();
  draw();
}

/** Reads everything again after a sign-in or sign-out. @param {string} directory */
function changeUser(directory) {
  for (const holder of [monitor, ...Object.values(views)]) holder.clear?.();
  start(directory).then(() => panel.reload());
  refresh();
  draw();
}

/** Shows the view in the URL. Asks before discarding unsaved edits to open another key. */
function navigate() {
  const { view, key, id } = route();
  const name = view === 'v3' ? 'keys' : view;
  const { element } = views[view];
  const isShown = element.isConnected;
  const stays = view === 'keys' && panel.isChanged && key !== (panel.key ?? '');
  if (stays) history.replaceState(null, '', linkTo(panel.key ?? ''));
  for (const link of document.querySelectorAll('.top nav a')) {
    if (link.hash === `#/${PARENT_VIEWS[view] ?? view}`) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  if (!isShown) {
    for (const other of Object.values(views)) other.clear?.();
    byId('view').replaceChildren(element);
  }
  if (!isShown || name !== 'keys') {
    search.value = '';
    search.disabled = view === 'members' || (view === 'containers' && id !== '');
    search.placeholder = `Search ${(id && { hosts: 'containers', stacks: 'tasks' }[view]) || name}`;
    window.scrollTo(0, 0);
  }
  document.title = `${name[0].toUpperCase()}${name.slice(1)} · Berth`;
  if (view === 'v3') views.v3.open(id, !isShown);
  views[view].load?.();
  if (view === 'keys' && !stays) views.keys.open(key);
  // Returning to the keys view keeps unsaved edits without asking.
  if (stays && (isShown || key)) panel.leave(key);
  render();
}

function onKeyDown(event) {
  // A dialog owns the keyboard, even while nothing in it has the focus.
  if (document.querySelector('dialog[open]')) return;
  const isTyping = event.target.closest('input, textarea') || event.ctrlKey || event.metaKey || event.altKey;
  if (event.key === 'Escape') {
    if (search.value) {
      search.value = '';
      draw();
    } else if (event.target !== search && panel.element.isConnected && !panel.element.hidden) panel.leave('');
    else if (event.target !== search && route().view === 'v3') views.v3.leave('');
    search.blur();
  } else if (isTyping) return;
  else if (event.key === '/') search.focus();
  else if (event.key === '?') help();
  else if (/^\d$/.test(event.key)) goTo(`#/${VIEWS[event.key]}`);
  else return;
  event.preventDefault();
}

for (const link of document.querySelectorAll('.top nav a')) {
  if (PROJECTS.length && ['#/services', '#/members'].includes(link.hash)) link.hidden = true;
}
search.addEventListener('input', draw);
byId('user').addEventListener('click', () => login(changeUser));
byId('help').addEventListener('click', help);
window.addEventListener('hashchange', navigate);
window.addEventListener('keydown', onKeyDown);
window.addEventListener(
  'beforeunload',
  (event) => (panel.isChanged || views.v3.editor?.isChanged) && event.preventDefault(),
);
document.addEventListener('visibilitychange', refresh);
setInterval(refresh, POLL_INTERVAL_MS);
startClock();
navigate();
refresh();
start();

// Puts the page together: which view is shown, what is followed, who looks.

import { healthy, userName } from './api.js';
import { Catalog, DOCUMENTS, PREFIX } from './catalog.js';
import { ask, login } from './dialog.js';
import { foreign } from './dom.js';
import { noServices } from './empty.js';
import { Streams } from './follow.js';
import { ago } from './format.js';
import { Groups } from './groups.js';
import { Hosts } from './hosts.js';
import { help } from './help.js';
import { Keys } from './keys.js';
import { Members } from './members.js';
import { VIEWS, goTo, linkTo, route } from './route.js';
import { Tree, least } from './tree.js';

/** How often the member is asked whether it is healthy, and the members how they are. */
const HEALTH_MS = 15_000;
const MEMBERS_MS = 5_000;
/** Times such as "5 min" are counted anew this often. */
const CLOCK_MS = 20_000;
/** A page with much to draw draws seldom: it waits so many times what the last drawing took, and at most this long. */
const REST = 4;
const LONGEST_REST_MS = 1_000;
/** Pauses between two attempts to begin, when the store is away at once. */
const FIRST_PAUSE_MS = 1_000;
const LONGEST_PAUSE_MS = 30_000;

const at = (id) => document.getElementById(id);
const search = at('search');

const tree = new Tree(draw);
const catalog = new Catalog(draw);
const imageOf = ({ host, image, plain }) =>
  !plain && [host && foreign(host), host && image && ' · ', image && foreign(image)];
const views = {
  services: new Groups(catalog, { title: 'Services', by: (one) => one.service, beside: imageOf, empty: noServices }),
  keys: new Keys(tree, (key, index) => streams.set(new Map([...wanted, [key, index]]))),
  hosts: new Hosts(
    new Groups(catalog, {
      title: 'Hosts of services',
      by: (one) => one.host,
      beside: (one) => foreign(one.service),
      empty: noServices,
    }),
    draw,
  ),
  members: new Members(),
};
const { panel } = views.keys;
const streams = new Streams({ heard, lost: relist, changed: tell });

/** The directories that this user may read, with the index of their lists. */
let wanted = new Map();
/** Counts the beginnings; only the last one counts. */
let beginnings = 0;
let isReading = false;
let unhealthy = '';
let drawing = false;
let cost = 0;

/** Draws what is shown, once for all that changes until then. */
function draw() {
  if (drawing) return;
  drawing = true;
  setTimeout(() => requestAnimationFrame(render), Math.min(LONGEST_REST_MS, cost * REST));
}

function render() {
  const begin = performance.now();
  drawing = false;
  views[route().view].render?.(search.value);
  cost = performance.now() - begin;
}

function heard(event) {
  tree.hear(event);
  catalog.hear(event);
  panel.hear(event);
}

/** Reads everything anew, after events were missed. */
async function relist() {
  const index = await least([tree.reload(), catalog.loadPlain(), catalog.loadDocuments()]);
  panel.again();
  return index;
}

/** Begins anew, as whoever looks now. */
async function start(directory = '', pause = FIRST_PAUSE_MS) {
  const own = (beginnings += 1);
  isReading = true;
  at('user').textContent = userName() || 'Sign in';
  streams.set(new Map());
  tree.clear();
  catalog.clear();
  const read = new Map();
  let isAway = false;
  const note = (key, reading) =>
    reading.then(
      (index) => read.set(key, index),
      ({ status }) => (isAway ||= !status || status >= 500),
    );
  await Promise.all([
    note(directory, tree.enter(directory)),
    note(PREFIX, catalog.loadPlain()),
    note(DOCUMENTS, catalog.loadDocuments()),
  ]);
  if (own !== beginnings) return;
  if (isAway) setTimeout(() => own === beginnings && start(directory, Math.min(2 * pause, LONGEST_PAUSE_MS)), pause);
  isReading = isAway;
  // What one list has missed by then, its stream has to tell.
  const index = Math.min(...read.values());
  wanted = new Map([...read.keys()].map((key) => [key, index]));
  streams.set(wanted);
  const { view, key } = route();
  if (view === 'keys' && key) views.keys.open(key);
}

/** Says in the corner whether what is shown is what there is. */
function tell() {
  const words = { live: 'live', lost: 'reconnecting …', refused: 'not live', '': 'connecting …' };
  const state = at('state');
  const now = isReading ? '' : streams.state;
  const said = unhealthy || words[now];
  if (state.textContent !== said) state.textContent = said;
  state.className = `state ${unhealthy ? 'unhealthy' : now}`;
}

/** Looks after the member. One that does not answer may have left its streams open without a word. */
async function look() {
  if (document.hidden) return;
  try {
    await healthy();
    unhealthy = '';
  } catch (error) {
    unhealthy = error.status ? 'not healthy' : '';
    if (!error.status) streams.again();
  }
  tell();
}

/** Shows what the URL says. Another key is opened only once it is sure that what was typed may go. */
function turn() {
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
    at('view').replaceChildren(element);
    search.value = '';
    search.disabled = view === 'members';
    search.placeholder = `Search ${view}`;
  }
  document.title = `${view[0].toUpperCase()}${view.slice(1)} · Berth`;
  if (view === 'members' || view === 'hosts') views[view].load();
  if (view === 'keys' && !stays) views.keys.open(key);
  // Whoever merely comes back to the keys finds what was typed.
  if (stays && (isShown || key)) panel.leave(key);
  draw();
}

function press(event) {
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
at('user').addEventListener('click', () => login((directory) => start(directory).then(() => panel.again())));
at('help').addEventListener('click', help);
window.addEventListener('hashchange', turn);
window.addEventListener('keydown', press);
window.addEventListener('beforeunload', (event) => panel.isChanged && event.preventDefault());
setInterval(look, HEALTH_MS);
setInterval(() => !document.hidden && views[route().view].load?.(), MEMBERS_MS);
setInterval(
  () => document.querySelectorAll('time').forEach((time) => (time.textContent = ago(time.dateTime))),
  CLOCK_MS,
);
turn();
look();
start();

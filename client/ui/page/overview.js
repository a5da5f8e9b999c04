// The first page: each stack with its release, replicas and backups, then the hosts and the other registrations.

import { STATES as BACKUP_STATES } from './backups.js';
import { age } from './containers.js';
import { el, showOnly, sync, untrusted, update } from './dom.js';
import { count, pluralize } from './format.js';
import { Groups } from './groups.js';
import { HOST_COLUMNS, hostRows } from './hosts.js';
import { routesOf, withRoutes } from './https.js';
import { advice } from './message.js';
import { Polled, readCluster } from './monitor.js';
import { taskOf } from './names.js';
import { ageOf, commitOf } from './releases.js';
import { serviceLink } from './route.js';
import { STATES, portsOf, problemOf, readServices, replicasOf, serviceRow, stateOf } from './stacks.js';
import { Table, badge, detail } from './table.js';
import { errorNotice } from './trouble.js';

/**
 * @typedef {{name: string, services: import('./stacks.js').Service[], releases?: import('./releases.js').ReleaseList,
 *   volumes?: string[], backups?: object[], binds?: number}} Stack The services without a stack have an empty name.
 */

/** The most urgent ones are shown. A link leads to the others. */
const MAX_STACKS = 50;
const MAX_SERVICES = 20;
const MAX_VOLUMES = 6;

const RANKS = Object.keys(STATES);

/** @type {(items: any[], rank: (item: any) => number) => any[]} Keeps the order of those that are equally urgent. */
const urgentFirst = (items, rank) => items.toSorted((one, other) => rank(other) - rank(one));

/** @type {(state: string) => number} All states that are well rank the same, so that those rows stay in place. */
const urgency = (state) => Math.max(RANKS.indexOf(state), RANKS.indexOf('deploying'));

/** @type {(stack: Stack) => boolean} Whether what is deployed is a failed release. */
const runsFailedRelease = ({ releases }) =>
  Boolean(releases?.releases.at(-1)?.is_current) && releases.releases.at(-1).outcome === 'failed';

/** @param {Stack} stack @returns {string} The state of its most urgent service, unless its release has failed. */
function worstState(stack) {
  const states = stack.services.map(({ state }) => state);
  if (runsFailedRelease(stack) && !states.every((state) => state.startsWith('stop'))) states.push('failed');
  return RANKS.findLast((state) => states.includes(state));
}

/** @type {(release: import('./releases.js').Release) => any[]} */
const describe = (release) =>
  [commitOf(release), ageOf(release), release.who && untrusted(release.who)].filter(Boolean).map((one) => [' · ', one]);

/** @param {Stack} stack @returns {any[]} */
function releaseFacts(stack) {
  const { releases = [], changed = [], rollback_target: target } = stack.releases ?? {};
  const [current, last] = [releases.find((release) => release.is_current), releases.at(-1)];
  const tone = { failed: 'bad', partial: 'mild', unfinished: 'mild' }[last?.outcome];
  const line = (release) => {
    const verdict = release === last && tone;
    const suffix = release === last ? tone && release.outcome : '(current)';
    const title = el('strong', { class: verdict }, `${release.number}`, suffix && ` ${suffix}`);
    return el('p', {}, title, el('span', { class: 'dim' }, describe(release)));
  };
  const isDrifted = !current && !tone && changed.length > 0;
  const lines = [
    last && line(last),
    current && current !== last && line(current),
    isDrifted && el('p', { class: 'dim' }, `${pluralize(changed.length, 'service')} changed since`),
    runsFailedRelease(stack) && target && [`Go back to release ${target}:`, advice(`compose rollback ${target}`, stack.name)],
  ];
  return last && detail('Release', lines);
}

/** @param {Stack} stack @returns {any[]} */
function backupFacts({ volumes, backups, binds }) {
  if (!volumes) return null;
  const ranks = Object.keys(BACKUP_STATES);
  const worstCopy = (name) =>
    urgentFirst(
      backups.filter((row) => row.name === name),
      ({ state }) => ranks.indexOf(state),
    )[0] ?? { name, state: 'off', isExcluded: true };
  const rows = urgentFirst(volumes.map(worstCopy), ({ state }) => ranks.indexOf(state));
  const line = ({ name, state, isExcluded, last_success: saved }) =>
    el(
      'p',
      {},
      el('a', { href: '#/backups' }, untrusted(name)),
      ' ',
      badge(state === 'off' ? 'mild' : (BACKUP_STATES[state] ?? 'dim'), isExcluded ? 'not backed up' : state),
      saved && el('span', { class: 'dim' }, ' · saved ', age(saved)),
    );
  return detail(
    'Backups',
    rows.slice(0, MAX_VOLUMES).map(line),
    rows.length > MAX_VOLUMES && el('a', { href: '#/backups' }, `and ${count(rows.length - MAX_VOLUMES)} more`),
    binds > 0 && line({ name: pluralize(binds, 'bind'), state: 'off', isExcluded: true }),
    !rows.length && !binds && el('span', { class: 'dim' }, 'no data to back up'),
  );
}

/** @param {import('./stacks.js').Service} service @returns {HTMLElement} */
function serviceLine(service) {
  const { name, stack } = service;
  const label = stack && name.startsWith(`${stack}_`) ? name.slice(stack.length + 1) : name;
  return el(
    'li',
    {},
    el('a', { href: serviceLink(name) }, untrusted(label)),
    stateOf(service),
    el('span', { class: 'replicas' }, replicasOf(service)),
    untrusted(portsOf(service), 'ports mono dim'),
    problemOf(service),
    routesOf(service),
  );
}

/** @param {Stack} stack @returns {HTMLElement} */
function stackCard(stack) {
  const { name, services, state } = stack;
  const shown = urgentFirst(services, (service) => urgency(service.state)).slice(0, MAX_SERVICES);
  const rest = services.length - shown.length;
  const more = rest > 0 && el('li', {}, el('a', { href: '#/stacks' }, `and ${count(rest)} more`));
  const facts = [releaseFacts(stack), backupFacts(stack)].filter(Boolean);
  // A deploy whose tasks crash has not failed before its deadline.
  const tone = state === 'deploying' && services.some((service) => service.message) ? 'mild' : STATES[state];
  return el(
    'article',
    { class: `stack is-${tone}` },
    el('header', {}, el('h3', {}, name ? untrusted(name) : 'Without a stack'), badge(tone, state)),
    el('ul', {}, shown.map(serviceLine), more),
    facts.length > 0 && el('dl', { class: 'facts' }, facts),
  );
}

/** @type {(title: string) => HTMLElement} */
const heading = (title) => el('h2', { class: 'section' }, title);

export class Overview {
  /**
   * @param {import('./monitor.js').Monitor} monitor
   * @param {object} registrations The options of the services view.
   * @param {() => void} changed
   */
  constructor(monitor, registrations, changed) {
    Object.assign(this, { monitor, note: el('div', {}), cards: el('div', {}), rest: el('div', {}) });
    this.services = new Polled(readServices, changed);
    this.stacks = new Polled(() => readCluster('overview'), changed);
    this.hosts = new Table('hosts', HOST_COLUMNS);
    const isListed = (name) => this.listed.has(name);
    this.others = new Groups(monitor.catalog, {
      ...registrations,
      only: (instance) => !isListed(taskOf(instance)?.service),
      missing: () => [...registrations.missing()].filter(([title]) => !isListed(title)),
    });
    this.headings = ['Stacks', 'Hosts', 'Other registrations'].map(heading);
    this.element = el('section', { class: 'page overview', 'aria-label': 'Overview' });
  }

  /** Discards what was read, so that it is never shown later or to another user. */
  clear() {
    this.services.clear();
    this.stacks.clear();
  }

  load() {
    this.services.load();
    this.stacks.load();
  }

  /** @param {string} search @returns {Stack[]} Those with a matching service. */
  matchingStacks(search) {
    const words = search.toLowerCase().split(/\s+/);
    const isMatch = (service) => words.every((word) => serviceRow(service).text.toLowerCase().includes(word));
    const all = this.services.value?.map((service) => withRoutes(this.monitor, service)) ?? [];
    const stacks = [...Map.groupBy(all, ({ stack }) => stack)].map(([name, services]) => {
      const stack = { ...this.stacks.value?.find((one) => one.name === name), name, services };
      return { ...stack, state: worstState(stack), services: services.filter(isMatch) };
    });
    const found = stacks.filter(({ services }) => services.length);
    return urgentFirst(found, ({ name, state }) => 2 * urgency(state) + Boolean(name));
  }

  /** @param {string} search */
  render(search) {
    const { value, error } = this.services;
    const isReading = !value && !error;
    this.listed = new Set(value?.map(({ name }) => name));
    const stacks = this.matchingStacks(search);
    const visible = stacks.slice(0, MAX_STACKS);
    // A member without a cluster, or an older one, has no such data.
    const fault = [error, this.stacks.error].find((one) => one && one.status !== 404);
    update(this.note, [isReading, fault?.message], () =>
      fault ? errorNotice('The stacks cannot be read', fault) : isReading && el('p', { class: 'notice' }, 'reading …'),
    );
    sync(this.cards, visible, { key: ({ name }) => name, fingerprint: JSON.stringify, make: stackCard });
    const left = stacks.length - visible.length;
    update(this.rest, left, () => left > 0 && el('a', { href: '#/stacks' }, `and ${pluralize(left, 'more stack')}`));
    const hasHosts = Boolean(this.monitor.summary.value);
    if (hasHosts) this.hosts.show(hostRows(this.monitor), search);
    this.others.render(search);
    // The advice for an empty store does not fit one that has stacks.
    const hasOthers = !isReading && (!this.listed.size || this.others.total > 0);
    const [ofStacks, ofHosts, ofOthers] = this.headings;
    this.cards.classList.toggle('stale', Boolean(fault));
    showOnly(
      this.element,
      this.note,
      ...(stacks.length ? [ofStacks, this.cards, this.rest] : []),
      ...(hasHosts && this.hosts.rows.length ? [ofHosts, this.hosts.element] : []),
      ...(hasOthers ? [hasHosts && this.others.total > 0 && ofOthers, this.others.element] : []),
    );
  }
}

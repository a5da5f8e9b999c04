// The timeline view: what has happened, newest first, and which parts of it are unknown.

import { el, sync, untrusted, update } from './dom.js';
import { count, duration } from './format.js';
import { Polled, readCluster } from './monitor.js';
import { nameOf, subjectLink, toneOf } from './problems.js';
import { route } from './route.js';
import { badge, tabs } from './table.js';
import { errorNotice } from './trouble.js';

/**
 * @typedef {{id: string, time: number, kind: string, subject: import('./problems.js').Subject, text: string,
 *   problem?: string, severity?: string, details?: string[]}} Entry
 * @typedef {{host: string, from: number, until: number, cause: string}} Gap
 * @typedef {{entries: Entry[], is_truncated?: boolean, gaps?: Gap[], missing_hosts?: string[]}} History
 * @typedef {{key: string, time: number, entry?: Entry, gap?: Gap}} Line
 */

/** Each request makes every host open its history, so this view polls less often than the others. */
const POLL_INTERVAL_MS = 15_000;
/** The lines that are shown at first, and that "Show more" adds. */
const PAGE_SIZE = 200;
const SECONDS_PER_DAY = 86_400;

/** The days and the title of each period, by its name in the URL. The first is the default. */
const PERIODS = new Map([
  ['24h', [1, '24 hours']],
  ['7d', [7, '7 days']],
  ['30d', [30, '30 days']],
]);

/** What a badge says for each kind of entry. */
const LABELS = new Map([
  ['problem_ended', 'ended'],
  ['deploy', 'deploy'],
  ['rollback', 'rollback'],
  ['job_run', 'job run'],
  ['host_joined', 'joined'],
  ['host_left', 'left'],
  ['availability', 'availability'],
  ['move', 'move'],
  ['restore', 'restore'],
  ['out_of_memory', 'out of memory'],
  ['proxy_errors', 'proxy errors'],
]);

/** @type {() => string} */
const selectedPeriod = () => (PERIODS.has(route().id) ? route().id : '24h');

/** @type {(unixSeconds: number) => string} In the browser's time zone. */
const dayOf = (unixSeconds) =>
  new Date(1000 * unixSeconds).toLocaleDateString('en', { weekday: 'long', month: 'long', day: 'numeric' });

/** @type {(unixSeconds: number) => string} */
const clockOf = (unixSeconds) => new Date(1000 * unixSeconds).toTimeString().slice(0, 8);

/** @param {Entry} entry @returns {any[]} */
function entryCells(entry) {
  const { kind, subject, text, problem, severity, details = [] } = entry;
  // An end is not green, since a problem may end because a worse one begins.
  const tone = toneOf(severity && kind !== 'problem_ended' ? [entry] : []);
  const label = (kind === 'problem_began' ? severity : LABELS.get(kind)) ?? 'event';
  const quoted = details.map((line) => el('p', { class: 'detail mono' }, untrusted(line)));
  return [badge(tone, label), el('div', {}, subjectLink(subject, problem), ' ', untrusted(text, 'cause'), quoted)];
}

/** @param {Gap} gap @returns {any[]} */
function gapCells({ host, from, until, cause }) {
  const period = `${duration(until - from)} since ${dayOf(from)}, ${clockOf(from)}`;
  return [badge('dim', 'gap'), untrusted(`host ${host} remembers nothing of the ${period}: ${cause}`)];
}

/** @param {Line} line @returns {HTMLElement} */
function lineItem({ time, entry, gap }) {
  const clock = el('span', { class: 'dim mono', title: new Date(1000 * time).toJSON() }, clockOf(time));
  return el('li', { class: gap ? 'gap' : 'entry' }, clock, gap ? gapCells(gap) : entryCells(entry));
}

/** @param {History} history @param {string} search @returns {Line[]} A gap may hide a match, so it always stays. */
function linesOf({ entries, gaps = [] }, search) {
  const words = search.toLowerCase().split(/\s+/);
  const isMatch = ({ kind, subject, text, severity, details = [] }) => {
    const all = [LABELS.get(kind), nameOf(subject), text, severity, ...details].join(' ').toLowerCase();
    return words.every((word) => all.includes(word));
  };
  const ofEntries = entries.filter(isMatch).map((entry) => ({ key: entry.id, time: entry.time, entry }));
  const ofGaps = gaps.map((gap, at) => ({ key: `gap ${at}`, time: Math.min(gap.until, Date.now() / 1000), gap }));
  return [...ofEntries, ...ofGaps].sort((one, other) => one.time - other.time).reverse();
}

/** @param {History} history @returns {any[]} What the lines leave out. */
function omissions({ missing_hosts: missing = [], gaps = [], is_truncated: isTruncated }) {
  const names = (hosts) => untrusted([...new Set(hosts)].map((name) => `host ${name}`).join(', '));
  const texts = [
    missing.length > 0 && ['No history from ', names(missing), ': no response.'],
    gaps.length > 0 && ['The history of ', names(gaps.map(({ host }) => host)), ' has gaps, which are marked below.'],
    isTruncated && 'The oldest entries of this period are left out.',
  ];
  return texts.filter(Boolean).map((text) => el('p', { class: 'omission' }, text));
}

export class Timeline {
  /** @param {() => void} changed */
  constructor(changed) {
    Object.assign(this, { changed, head: el('div', {}), days: el('div', {}), foot: el('div', {}) });
    this.history = new Polled(() => this.read(), changed);
    this.element = el('section', { class: 'page timeline', 'aria-label': 'Timeline' }, this.head, this.days, this.foot);
    this.clear();
  }

  /** Discards what was read, so that it is never shown later or to another user. */
  clear() {
    this.history.clear();
    Object.assign(this, { period: selectedPeriod(), readAt: -Infinity, limit: PAGE_SIZE });
  }

  load() {
    if (this.period !== selectedPeriod()) this.clear();
    if (this.history.error || Math.abs(Date.now() - this.readAt) >= POLL_INTERVAL_MS) this.history.load();
  }

  /** @returns {Promise<History>} */
  read() {
    this.readAt = Date.now();
    const [days] = PERIODS.get(this.period);
    return readCluster(`history/${Math.floor(this.readAt / 1000) - days * SECONDS_PER_DAY}`);
  }

  /** @param {string} search */
  render(search) {
    const { value, error } = this.history;
    const lines = value ? linesOf(value, search) : [];
    const periods = Object.fromEntries([...PERIODS].map(([name, [, title]]) => [`timeline/${name}`, title]));
    update(this.head, [this.period, value && { ...value, entries: null }, error?.message], () => [
      el('header', { class: 'title' }, tabs(`timeline/${this.period}`, periods), el('small', {}, 'in your local time')),
      this.notice(),
      value && omissions(value),
    ]);

    const days = [...Map.groupBy(lines.slice(0, this.limit), ({ time }) => dayOf(time))];
    const make = ([day]) => el('div', {}, el('h2', { class: 'section' }, day), el('ul', { class: 'group' }));
    sync(this.days, days, { key: ([day]) => day, fingerprint: () => '', make }).forEach((frame, at) => {
      sync(frame.lastChild, days[at][1], { key: ({ key }) => key, fingerprint: JSON.stringify, make: lineItem });
    });

    const left = lines.length - this.limit;
    const emptyText = value && !lines.length && (search ? 'No matches.' : 'Nothing is recorded for this period.');
    const showMore = () => this.changed((this.limit += PAGE_SIZE));
    update(this.foot, [left, emptyText], () => [
      emptyText && el('p', { class: 'notice' }, emptyText),
      left > 0 && el('button', { type: 'button', class: 'more', onclick: showMore }, `Show more: ${count(left)} left`),
    ]);
    this.element.classList.toggle('stale', Boolean(error));
  }

  /** @returns {any} */
  notice() {
    const { value, error } = this.history;
    if (error?.status === 404) return el('p', { class: 'notice' }, 'This store has no history.');
    if (error) return errorNotice(value ? 'The latest entries cannot be read' : 'The history cannot be read', error);
    return !value && el('p', { class: 'notice' }, 'reading …');
  }
}

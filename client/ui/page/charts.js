// What a service or a host has used over time, with the deploys and problems that may explain it.

import { Chart, momentOf } from './chart.js';
import { el, showOnly, untrusted, update } from './dom.js';
import { binaryBytes, count, duration } from './format.js';
import { Polled, readCluster } from './monitor.js';
import { nameOf } from './problems.js';
import { errorNotice } from './trouble.js';

/**
 * @typedef {{kind: 'service' | 'host', name: string, stack?: string}} Subject
 * @typedef {import('./timeline.js').Entry & {release?: number}} Entry
 */

/** Hosts measure this often. */
const POLL_INTERVAL_MS = 15_000;
/** The marks make every host open each day of its history, so they are read less often. */
const MARKS_INTERVAL_MS = 60_000;
/** The list below the charts has the latest marks, and the timeline all. */
const MAX_LISTED_MARKS = 8;
/** Further gaps are only counted. */
const MAX_OMISSIONS = 5;
/** The seconds of each period, by its title. */
const PERIODS = new Map([
  ['1 hour', 3_600],
  ['24 hours', 86_400],
  ['7 days', 7 * 86_400],
  ['30 days', 30 * 86_400],
]);

/** @type {(value: number) => string} Three digits. */
const number = (value) => count(Number(value.toPrecision(3)));

/** @type {(row: object) => boolean} A row may have only requests, if the service's host does not respond. */
const isMeasured = (row) => row.peak.used > 0 || row.cpu_percent > 0;

/** @type {(value: (row: object) => ?number) => (row: object) => ?number} */
const measured = (value) => (row) => (isMeasured(row) ? value(row) : null);

/** @type {Array<import('./chart.js').ChartKind & {matters: (row: object) => any}>} */
const CHARTS = [
  {
    title: 'CPU, of one core',
    matters: isMeasured,
    format: (percent) => `${number(percent)} %`,
    minTop: 5,
    curves: [
      { label: 'used', color: 'accent', value: measured((row) => row.cpu_percent) },
      { label: 'throttled', color: 'mild', value: measured((row) => row.throttled_percent) },
      { label: 'all cores', color: 'soft', isLimit: true, value: (row) => (row.cpus ? 100 * row.cpus : null) },
    ],
  },
  {
    title: 'Memory',
    matters: isMeasured,
    format: binaryBytes,
    isBytes: true,
    minTop: 2 ** 20,
    curves: [
      { label: 'in all', color: 'accent', value: measured((row) => row.memory) },
      { label: 'peak of one', color: 'mild', value: measured((row) => (row.cpus ? null : row.peak.used)) },
      { label: 'limit', color: 'soft', isLimit: true, value: (row) => row.peak.limit },
    ],
  },
  {
    title: 'Disk',
    matters: (row) => row.disk,
    format: binaryBytes,
    isBytes: true,
    minTop: 2 ** 20,
    curves: [
      { label: 'used', color: 'accent', value: (row) => row.disk?.used },
      { label: 'size', color: 'soft', isLimit: true, value: (row) => row.disk?.limit },
    ],
  },
  {
    title: 'Requests per second',
    matters: (row) => row.requests,
    format: number,
    minTop: 0.1,
    curves: [
      { label: 'all', color: 'accent', value: (row) => row.requests_per_second },
      { label: 'failed', color: 'bad', value: (row) => (row.requests_per_second * row.failures) / (row.requests || 1) },
    ],
  },
  {
    title: 'Response time',
    matters: (row) => row.requests,
    format: (millis) => (millis < 1000 ? `${number(millis)} ms` : `${number(millis / 1000)} s`),
    minTop: 10,
    curves: [
      { label: 'median', color: 'accent', value: (row) => row.p50_millis },
      { label: '95 %', color: 'mild', value: (row) => row.p95_millis },
    ],
  },
  {
    title: 'Restarts',
    matters: (row) => row.restarts || row.memory_kills,
    format: count,
    hasBars: true,
    minTop: 2,
    curves: [
      { label: 'restarts', color: 'mild', value: (row) => row.restarts },
      { label: 'kills for memory', color: 'bad', value: (row) => row.memory_kills },
    ],
  },
];

/** @param {object} report @returns {import('./chart.js').Course} It has no row for a step that was not measured. */
function courseOf({ since, until, step, series }) {
  const byTime = new Map(series.flatMap(({ rows = [] }) => rows).map((row) => [row.time, row]));
  const times = Array.from({ length: Math.floor((until - since) / step) + 1 }, (_, at) => since + at * step);
  return { since, until, step, times, rows: times.map((time) => byTime.get(time) ?? null) };
}

/** Any deploy may load a host, and a release may slow a service that it leaves alone. @param {Subject} shown */
const concerns =
  (shown) =>
  (/** @type {Entry} */ { kind, subject }) => {
    if (kind === 'problem_ended') return false;
    if (subject.kind === shown.kind) return subject.name === shown.name;
    if (shown.kind === 'host') return kind === 'deploy' || kind === 'rollback';
    return ['stack', 'route'].includes(subject.kind) && subject.stack === shown.stack;
  };

/** @param {Entry} entry @returns {import('./chart.js').Mark} */
const markOf = ({ time, release, severity }) => ({
  time,
  label: release ? `#${release}` : severity ? '!' : '•',
  color: { serious: 'bad', warning: 'mild' }[severity] ?? 'new',
});

/** @param {Entry} entry @returns {HTMLElement} */
function markItem(entry) {
  const { label, color } = markOf(entry);
  const text = untrusted(`${nameOf(entry.subject)}: ${entry.text}`);
  return el('li', {}, el('b', { class: color }, label), el('span', { class: 'dim' }, momentOf(entry.time)), text);
}

/** @param {object} report @returns {any} */
function omissions({ missing_hosts: missing = [], gaps = [] }) {
  const texts = [
    ...missing.map((host) => `No usage from host ${host}: it does not respond, or its release records none.`),
    ...gaps.map(
      ({ host, from, until, cause }) =>
        `Host ${host} has nothing of the ${duration(until - from)} since ${momentOf(from)}: ${cause}.`,
    ),
  ];
  const lines = texts.slice(0, MAX_OMISSIONS).map((text) => el('p', {}, untrusted(text)));
  const further = texts.length > MAX_OMISSIONS && el('p', {}, `And ${texts.length - MAX_OMISSIONS} more gaps.`);
  return lines.length > 0 && el('div', { class: 'omission' }, lines, further);
}

export class Charts {
  /** @param {() => void} changed */
  constructor(changed) {
    Object.assign(this, { changed, subject: null, period: '24 hours', shown: [] });
    this.report = new Polled(() => this.readReport(), changed);
    this.timeline = new Polled(() => this.readMarks(), changed);
    this.charts = CHARTS.map((kind) => new Chart(kind));
    Object.assign(this, { head: el('div', {}), grid: el('div', { class: 'plots' }), foot: el('div', {}) });
    this.element = el('article', { class: 'card charts', 'aria-label': 'Usage' }, this.head, this.grid, this.foot);
  }

  /** @param {?Subject} subject Null discards what was read, so that it is never shown later or to another user. */
  select(subject, period = this.period) {
    if (JSON.stringify([subject, period]) === JSON.stringify([this.subject, this.period])) return;
    Object.assign(this, { subject, period, reportReadAt: -Infinity, marksReadAt: -Infinity });
    [this.report, this.timeline, ...this.charts].forEach((part) => part.clear());
    this.load();
  }

  load() {
    if (!this.subject) return;
    if (this.report.error || Math.abs(Date.now() - this.reportReadAt) >= POLL_INTERVAL_MS) this.report.load();
  }

  /** The marks follow the usage, so that they do not delay the charts. @returns {Promise<object>} */
  async readReport() {
    this.reportReadAt = Date.now();
    const { kind, name } = this.subject;
    const report = await readCluster(`usage/${kind}/${encodeURIComponent(name)}/${PERIODS.get(this.period)}`);
    if (this.subject && Math.abs(Date.now() - this.marksReadAt) >= MARKS_INTERVAL_MS) this.timeline.load();
    return report;
  }

  /** @returns {Promise<import('./timeline.js').History>} */
  readMarks() {
    this.marksReadAt = Date.now();
    return readCluster(`marks/${Math.floor(Date.now() / 1000) - PERIODS.get(this.period)}`);
  }

  render() {
    const { value: report, error } = this.report;
    const entries = this.timeline.value?.entries.filter(concerns(this.subject)) ?? [];
    update(this.head, this.period, () => this.header());
    this.element.classList.toggle('stale', Boolean(error));

    // Polling the rest of the page must not redraw the charts.
    if (report !== this.shown[0] || this.timeline.value !== this.shown[1]) {
      this.shown = [report, this.timeline.value];
      const course = report && courseOf(report);
      const charts = this.charts.filter(({ kind }) => course?.rows.some((row) => row && kind.matters(row)));
      showOnly(this.grid, ...charts.map(({ element }) => element));
      const releasesFirst = entries.toSorted((one, other) => !one.release - !other.release);
      charts.forEach((chart) => chart.show(course, releasesFirst.map(markOf)));
    }

    const isEmpty = !this.grid.childElementCount;
    const { is_truncated: isTruncated, gaps } = this.timeline.value ?? {};
    const lacksMarks = Boolean(this.timeline.error || isTruncated || gaps);
    const state = [report && { ...report, series: null }, entries, isEmpty, lacksMarks, error?.message];
    update(this.foot, state, () => [
      error && errorNotice('The usage cannot be read', error),
      isEmpty && !error && el('p', { class: 'notice' }, report ? 'Nothing is recorded for this period.' : 'reading …'),
      report && omissions(report),
      lacksMarks && el('p', { class: 'omission' }, 'Some marks are missing, since the timeline is incomplete.'),
      !isEmpty && el('ul', { class: 'marks' }, entries.slice(-MAX_LISTED_MARKS).reverse().map(markItem)),
    ]);
  }

  /** @returns {HTMLElement} */
  header() {
    const choice = (title) => {
      const onclick = () => this.changed(this.select(this.subject, title));
      return el('button', { type: 'button', 'aria-pressed': String(title === this.period), onclick }, title);
    };
    return el('header', {}, el('h2', {}, 'Usage'), el('div', { class: 'tabs' }, [...PERIODS.keys()].map(choice)));
  }
}

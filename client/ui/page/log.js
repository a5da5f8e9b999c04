// Follows a container's log by polling for the lines since the newest timestamp.

import { poll } from './api.js';
import { el, escapeInvisible } from './dom.js';
import { count } from './format.js';

const POLL_INTERVAL_MS = 1_000;
/** The server returns at most this many lines, the newest. */
const MAX_RESPONSE_LINES = 500;
/** Bounds the page's memory: older lines are dropped, and longer ones are cut. */
const MAX_LINES = 2_000;
const MAX_LINE_LENGTH = 2_000;
/** The log scrolls along while the user is this close to its end. */
const FOLLOW_DISTANCE_PX = 24;

/**
 * Splits a response into lines. `time` is `SECONDS.NANOS`, which sorts as text.
 * @param {string} body @returns {{time: string, text: string}[]}
 */
function parse(body) {
  let time = '';
  return (body.match(/[^\n]+/g) ?? []).map((line) => {
    const [stamp = '', date, nanos = '', zone] = /^(\d{4}-[\d-]+T[\d:]+)(?:\.(\d+))?(Z|[+-][\d:]+) /.exec(line) ?? [];
    const seconds = Date.parse(`${date}${zone}`) / 1000;
    if (seconds) time = `${seconds}.${nanos.padEnd(9, '0')}`;
    return { time, text: line.slice(stamp.length) };
  });
}

/** @param {{time: string, text: string}} line @returns {HTMLElement} The line without terminal colors. */
function logLine({ time, text }) {
  const plain = text.slice(0, MAX_LINE_LENGTH).replace(/\x1b\[[\d;]*[mK]|\r$/g, '');
  const date = new Date(1000 * Number(time));
  return el(
    'div',
    {},
    el('span', { class: 'dim', title: date.toJSON() }, `${date.toTimeString().slice(0, 8)} `),
    el('bdi', {}, plain.split('\t').map(escapeInvisible).join('\t'), text.length > MAX_LINE_LENGTH && ' …'),
  );
}

/** @param {string} path `HOST/logs/CONTAINER` @param {number} length @returns {Promise<HTMLElement[]>} */
export async function readLogTail(path, length) {
  const body = await (await poll(`../berth/hosts/${path}`)).text();
  return parse(body).slice(-length).map(logLine);
}

export class Log {
  /** @param {string} path `HOST/logs/CONTAINER` */
  constructor(path) {
    Object.assign(this, { path, newest: '', seenAtNewest: 0, isPaused: false, isReading: false });
    this.lines = el('div', { class: 'log mono', tabindex: '0', role: 'log', 'aria-label': 'Log', 'aria-live': 'off' });
    this.status = el('span', { class: 'dim', role: 'status' }, 'reading …');
    const toggle = el('button', { type: 'button', class: 'last pause' }, 'Pause');
    toggle.addEventListener('click', () => {
      this.isPaused = !this.isPaused;
      toggle.textContent = this.isPaused ? 'Follow' : 'Pause';
      this.report(this.isPaused ? 'paused' : 'reading …');
    });
    const header = el('header', {}, el('h2', {}, 'Log'), this.status, toggle);
    this.element = el('article', { class: 'card' }, header, this.lines);
    this.timer = setInterval(() => this.load(), POLL_INTERVAL_MS);
    this.load();
  }

  end() {
    clearInterval(this.timer);
  }

  /** @param {string} text @param {string} [tone] */
  report(text, tone = 'dim') {
    if (this.status.textContent !== text) Object.assign(this.status, { textContent: text, className: tone });
  }

  async load() {
    if (this.isReading || this.isPaused || document.hidden) return;
    this.isReading = true;
    try {
      const body = await (await poll(`../berth/hosts/${this.path}${this.newest && `/${this.newest}`}`)).text();
      if (!this.isPaused) this.append(parse(body));
    } catch (error) {
      this.report(`cannot be read: ${error.status === 404 ? 'its host does not provide it' : error.message}`, 'bad');
    }
    this.isReading = false;
  }

  /** @param {{time: string, text: string}[]} received Repeats the lines of the newest timestamp. */
  append(received) {
    const { lines, newest } = this;
    const isAtEnd = lines.scrollHeight - lines.scrollTop - lines.clientHeight < FOLLOW_DISTANCE_PX;
    let repeats = this.seenAtNewest;
    const fresh = received.filter(({ time }) => time > newest || (time === newest && (repeats -= 1) < 0));
    if (received.length >= MAX_RESPONSE_LINES && fresh.length) {
      const text = newest ? 'lines may have been skipped here: berth logs shows all' : 'earlier lines are not shown';
      lines.append(el('p', { class: 'mild' }, `… ${text}`));
    }
    lines.append(...fresh.map(logLine));
    while (lines.childElementCount > MAX_LINES) lines.firstChild.remove();
    if (isAtEnd) lines.scrollTop = lines.scrollHeight;
    for (const { time } of fresh) {
      if (time > this.newest) Object.assign(this, { newest: time, seenAtNewest: 0 });
      if (time === this.newest) this.seenAtNewest += 1;
    }
    const notes = { 0: ': no output yet', [MAX_LINES]: `: the last ${count(MAX_LINES)} lines` };
    this.report(`following${notes[lines.childElementCount] ?? ''}`);
  }
}

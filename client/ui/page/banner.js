// The banner above every view: the list of problems, or why the page cannot say that there are none.

import { el, icon, sync, untrusted, update } from './dom.js';
import { count, pluralize } from './format.js';
import { advice, firstClause, message } from './message.js';
import { labelOf, nameOf, problemItem, toneOf } from './problems.js';
import { badge } from './table.js';

/** Further problems are counted, and `berth status` lists them. */
const MAX_PROBLEMS = 100;
/** The problems that the closed banner names. */
const MAX_NAMED = 2;
/** The last lines of a problem's details. Its subject's page has all. */
const MAX_DETAILS = 1;

/** @typedef {{tone: string, title: string, detail: string}} Headline */

/** @param {import('./problems.js').Problem[]} problems @param {boolean} isOpen @returns {Headline} */
function withProblems(problems, isOpen) {
  const serious = problems.filter(({ severity }) => severity === 'serious').length;
  const warnings = problems.length - serious;
  const counts = [serious && pluralize(serious, 'serious problem'), warnings && pluralize(warnings, 'warning')];
  const names = problems.slice(0, MAX_NAMED).map((problem) => `${nameOf(problem.subject)}: ${labelOf(problem)}`);
  if (problems.length > MAX_NAMED) names.push('…');
  return { tone: toneOf(problems), title: counts.filter(Boolean).join(', '), detail: isOpen ? '' : names.join(' · ') };
}

/** @param {import('./monitor.js').Monitor} monitor @returns {string} */
function sizeOf({ store, summary }) {
  const hosts = summary.value?.hosts;
  const running = hosts?.reduce((sum, row) => sum + row.running, 0);
  const parts = hosts ? [pluralize(hosts.length, 'host'), `${pluralize(running, 'container')} running`] : [];
  const { members } = store.value;
  const copies = members.filter(({ isLearner }) => isLearner).length;
  const voters = pluralize(members.length - copies, 'member');
  const roles = copies ? `${voters} and ${count(copies)} ${copies === 1 ? 'copy' : 'copies'}` : voters;
  return [...parts, roles].join(' · ');
}

/** @param {import('./monitor.js').Monitor} monitor @returns {Headline} */
function withoutProblems(monitor) {
  const { isChecking, list, listError } = monitor;
  if (isChecking) return { tone: 'dim', title: 'Checking …', detail: '' };
  if (!list) {
    const remedy = listError?.needsSudo ? 'run "sudo berth ui"' : 'sign in as root';
    const refusal = listError?.isUnauthorized && `hosts and services are not checked: ${remedy} to see them`;
    const detail = refusal || `${sizeOf(monitor)} · nothing else is checked`;
    return { tone: 'dim', title: 'The store is healthy', detail };
  }
  const notes = (list.notes ?? []).map((note) => firstClause(note.message)).join(', and ');
  if (!list.is_complete) return { tone: 'dim', title: 'Not everything is checked', detail: notes };
  if (!notes) {
    // Without a cluster, the list knows nothing of the other hosts that use this store.
    const title = monitor.listSource === monitor.summary ? 'No problems' : 'This host is healthy';
    return { tone: 'good', title, detail: sizeOf(monitor) };
  }
  return { tone: 'noted', title: `Nothing is failing, but ${notes}`, detail: sizeOf(monitor) };
}

/** @type {(label: string, ...content: any[]) => HTMLElement} A line of the list that is no problem. */
const remark = (label, ...content) => el('li', { class: 'remark' }, badge('dim', label), el('div', {}, content));

/** @param {{problem?: object, note?: string, rest?: number}} line @returns {HTMLElement} */
function bannerLine({ problem, note, rest }) {
  if (problem) return problemItem(problem);
  return note ? remark('note', message(note)) : remark('more', `and ${count(rest)} more:`, advice('berth status'));
}

export class Banner {
  /** @param {HTMLDetailsElement} element @param {import('./monitor.js').Monitor} monitor */
  constructor(element, monitor) {
    const list = el('ul', { class: 'problems' });
    Object.assign(this, { element, monitor, headline: el('span', { role: 'status' }), list, hasProblems: false });
    element.append(el('summary', {}, this.headline, icon('chevron')), list);
    element.addEventListener('toggle', () => this.render());
  }

  /** Opens for a first problem, and closes after the last, so that a note does not take the space for good. */
  followProblems() {
    const hasProblems = this.monitor.problems.all.length > 0;
    if (this.monitor.isChecking || hasProblems === this.hasProblems) return;
    this.hasProblems = hasProblems;
    // On a phone the details would fill the screen.
    this.element.open = hasProblems && window.matchMedia('(min-width: 761px)').matches;
  }

  render() {
    this.followProblems();
    const { monitor, element } = this;
    const problems = monitor.problems.all;
    const { tone, title, detail } = problems.length ? withProblems(problems, element.open) : withoutProblems(monitor);
    const isPartial = monitor.list?.is_complete === false;
    const caption = [detail, isPartial && problems.length > 0 && 'there may be more'].filter(Boolean).join(' · ');
    element.className = `banner is-${tone}`;
    update(this.headline, [tone, title, caption], () => [
      icon({ good: 'done', dim: 'info', noted: 'info' }[tone] ?? 'warning'),
      el('span', {}, el('strong', {}, untrusted(title)), ' ', untrusted(caption, 'dim')),
    ]);

    const shortened = (problem) => ({ problem: { ...problem, details: problem.details?.slice(-MAX_DETAILS) } });
    // Beside a problem, a note matters only if it says why the list is partial.
    const notes = problems.length && !isPartial ? [] : (monitor.list?.notes ?? []);
    const lines = [
      ...problems.slice(0, MAX_PROBLEMS).map(shortened),
      ...(problems.length > MAX_PROBLEMS ? [{ rest: problems.length - MAX_PROBLEMS }] : []),
      ...notes.map((note) => ({ note: note.message })),
    ];
    const keyed = lines.map((line, position) => ({ ...line, position }));
    sync(this.list, keyed, { key: ({ position }) => position, fingerprint: JSON.stringify, make: bannerLine });
  }
}

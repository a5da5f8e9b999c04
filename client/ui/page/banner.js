// The banner above every view: whether anything is wrong, and what.

import { el, icon, sync, untrusted, update } from './dom.js';
import { count, pluralize } from './format.js';
import { message } from './message.js';
import { containerLink, hostLink, serviceLink } from './route.js';

/** The problems of one kind that are spelled out. A link leads to the view with the others. */
const MAX_EXAMPLES = 2;

/** @type {Record<string, [string, string, (total: number) => string]>} Tone, view and title, most severe first. */
const KINDS = {
  no_response: ['bad', 'members', () => 'The store does not respond'],
  no_majority: ['bad', 'members', () => 'No quorum'],
  store_full: ['bad', 'members', () => 'The store is full'],
  host_lost: ['bad', 'hosts', (total) => `${pluralize(total, 'host')} silent`],
  network: ['bad', 'network', (total) => pluralize(total, 'network problem')],
  service_down: ['bad', 'stacks', (total) => `${pluralize(total, 'service')} down`],
  route_down: ['bad', 'overview', (total) => pluralize(total, 'HTTPS problem')],
  service_missing: ['bad', 'services', (total) => `${pluralize(total, 'service')} without instances`],
  service_unhealthy: ['bad', 'services', (total) => `${pluralize(total, 'service')} unhealthy`],
  deploy_failed: ['bad', 'overview', (total) => `${pluralize(total, 'deploy')} failed`],
  backup_failing: ['bad', 'backups', (total) => pluralize(total, 'backup problem')],
  disk_full: ['bad', 'members', () => 'Disk full'],
  member_dead: ['bad', 'members', (total) => `${pluralize(total, 'member')} unreachable`],
  member_unhealthy: ['bad', 'members', () => 'Unhealthy member'],
  hosts_unknown: ['mild', 'hosts', () => 'State of the hosts unknown'],
  host_behind: ['mild', 'hosts', (total) => `${pluralize(total, 'host')} behind`],
  host_stopped: ['mild', 'hosts', (total) => `${pluralize(total, 'host')} silent (Berth stopped)`],
  service_degraded: ['mild', 'stacks', (total) => `${pluralize(total, 'service')} degraded`],
  container_failing: ['mild', 'containers', (total) => `${pluralize(total, 'container')} failing`],
  container_waiting: ['mild', 'containers', (total) => `${pluralize(total, 'container')} waiting`],
  https_warning: ['mild', 'overview', (total) => pluralize(total, 'HTTPS warning')],
  backup_warning: ['mild', 'backups', (total) => pluralize(total, 'backup warning')],
  certificate: ['mild', 'hosts', (total) => pluralize(total, 'certificate problem')],
  other: ['mild', 'hosts', (total) => pluralize(total, 'other problem')],
};

/** @param {import('./store-status.js').Problem[]} problems @returns {object[]} One entry per kind. */
function grouped(problems) {
  const kindOf = ({ kind, is_down: isDown }) => (isDown ? 'service_down' : Object.hasOwn(KINDS, kind) ? kind : 'other');
  const byKind = Map.groupBy(problems, kindOf);
  return Object.entries(KINDS).flatMap(([kind, [tone, view, title]]) => {
    const all = byKind.get(kind);
    if (!all) return [];
    const href = view === 'members' && all[0].host ? '#/hosts' : `#/${view}`;
    return { kind, tone, href, title: title(all.length), examples: all.slice(0, MAX_EXAMPLES), total: all.length };
  });
}

/** @param {object} group @returns {HTMLElement} */
function groupLine({ tone, href, title, examples, total }) {
  const link = ({ host, container, service }) =>
    (service && serviceLink(service)) || (container && containerLink(container)) || (host && hostLink(host)) || href;
  const example = (problem) =>
    problem.isMessage
      ? message(problem.text, { href: link(problem), stack: problem.stack })
      : el('a', { href: link(problem) }, untrusted(problem.text));
  const more = total > MAX_EXAMPLES && el('a', { href, class: 'rest' }, `and ${count(total - MAX_EXAMPLES)} more`);
  return el('li', {}, el('a', { href, class: `badge ${tone}` }, title), el('p', {}, examples.map(example), more));
}

/** @param {import('./monitor.js').Monitor} monitor @returns {string[]} Tone, title and detail without a problem. */
function allClear({ isChecking, isWatchLost, store, summary, catalog }) {
  if (isChecking) return ['dim', 'Checking …', ''];
  const errors = { hosts: summary.error, services: catalog.error ?? isWatchLost };
  const unchecked = Object.keys(errors).filter((name) => errors[name] && errors[name].status !== 404);
  if (unchecked.length) {
    const advice = errors[unchecked[0]].isUnauthorized ? ': sign in as root to see them' : '';
    return ['dim', 'The store is healthy', `${unchecked.join(' and ')} are not checked${advice}`];
  }
  const hosts = summary.value?.hosts;
  const running = hosts?.reduce((sum, row) => sum + row.running, 0);
  const parts = hosts ? [pluralize(hosts.length, 'host'), `${pluralize(running, 'container')} running`] : [];
  const { members } = store.value;
  const copies = members.filter(({ isLearner }) => isLearner).length;
  const voters = pluralize(members.length - copies, 'member');
  const roles = copies ? `${voters} and ${count(copies)} ${copies === 1 ? 'copy' : 'copies'}` : voters;
  return ['good', 'No problems', [...parts, roles].join(' · ')];
}

export class Banner {
  /** @param {HTMLDetailsElement} element @param {import('./monitor.js').Monitor} monitor */
  constructor(element, monitor) {
    Object.assign(this, { element, monitor, headline: el('span', { role: 'status' }), list: el('ul', {}) });
    element.append(el('summary', {}, this.headline, icon('chevron')), this.list);
    // On a phone the details would fill the screen.
    element.open = window.matchMedia('(min-width: 761px)').matches;
    element.addEventListener('toggle', () => this.render());
  }

  render() {
    const problems = this.monitor.problems();
    const groups = grouped(problems);
    const titles = this.element.open ? [pluralize(problems.length, 'problem')] : groups.map((group) => group.title);
    const [tone, title, detail] = groups.length ? [groups[0].tone, titles.join('\xa0· '), ''] : allClear(this.monitor);
    this.element.className = `banner is-${tone}`;
    update(this.headline, [tone, title, detail], () => [
      icon({ good: 'done', dim: 'info' }[tone] ?? 'warning'),
      el('span', {}, el('strong', {}, title), ' ', el('span', { class: 'dim' }, detail)),
    ]);
    sync(this.list, groups, { key: ({ kind }) => kind, fingerprint: JSON.stringify, make: groupLine });
  }
}

// The hosts view: a table of the cluster's hosts, or one host. Without a cluster, the hosts named in registrations.

import { Charts } from './charts.js';
import { ContainerList, clusterTabs } from './containers.js';
import { el, showOnly, untrusted, update } from './dom.js';
import { binaryBytes, count, duration, pluralize } from './format.js';
import { labelOf, problemList, toneOf, urgencyOf } from './problems.js';
import { hostLink, route } from './route.js';
import { Table, badge, card, detail, meter } from './table.js';
import { errorNotice } from './trouble.js';

/**
 * @typedef {{host: object, state: string, liveness: string, disk: ?{free: number, total: number}} &
 *   Record<string, any>} HostRow `state` is the word of `berth hosts`, and `liveness` is the API's `state`.
 */

/** The note for what the API knows beyond a host's state. */
const LIVENESS_NOTES = { reachable: 'no quorum', stopped: 'Berth stopped' };

/** @type {(free?: number, total?: number) => ?[number, string]} */
const space = (free, total) =>
  total ? [Math.max(0, 1 - free / total), `${binaryBytes(free)} free of ${binaryBytes(total)}`] : null;

/** @type {Record<string, (row: HostRow) => ?[number, string]>} The used share of each resource, and its caption. */
const RESOURCES = {
  Processor: ({ load, host }) => [load / (host.cpus || 1), `load ${load.toFixed(2)} on ${pluralize(host.cpus, 'CPU')}`],
  Memory: ({ memory_free: free, host }) => space(free, free && host.memory),
  Disk: ({ disk }) => space(disk?.free, disk?.total),
};

/** @type {(row: HostRow) => boolean} */
const isSilent = ({ liveness }) => liveness === 'lost' || liveness === 'stopped';

/** @param {string} title @param {HostRow} row @returns {HTMLElement} */
function resourceOf(title, row) {
  const usage = !isSilent(row) && RESOURCES[title](row);
  if (!usage) return el('span', { class: 'dim', title: 'not reported' }, '–');
  const [share, caption] = usage;
  const problems = title === 'Disk' ? row.problems.filter(({ kind }) => kind === 'disk_full') : [];
  return meter(title, share, `${Math.round(100 * share)}%`, caption, toneOf(problems, ''));
}

/** @param {HostRow} row @returns {any[]} */
function stateOf({ state, liveness, silent, tone, problems }) {
  const labels = problems.map(labelOf);
  const notes = new Set([silent && `for ${duration(silent)}`, LIVENESS_NOTES[liveness], ...labels].filter(Boolean));
  return [badge(tone, state), notes.size > 0 && el('small', {}, [...notes].join(' · '))];
}

/** @type {(row: {silent: ?number, settings: object}) => string} */
const shownState = ({ silent, settings }) =>
  Number.isInteger(silent) ? 'silent' : ({ pause: 'paused', drain: 'drained' }[settings.availability] ?? 'ready');

/** @type {(row: HostRow, members?: import('./store-status.js').Member[]) => HostRow} Adds its role in the store. */
function withRole(row, members = []) {
  const isLearner = members.some((member) => member.isLearner && member.name === row.host.name);
  return { ...row, role: isLearner ? 'copy' : row.host.is_member ? 'member' : 'gateway' };
}

/** @type {(row: HostRow) => string[]} */
const labelsOf = ({ host, settings }) =>
  Object.entries({ ...host.labels, ...settings.labels }).map((pair) => pair.join('='));

/** @type {import('./table.js').Column[]} */
export const HOST_COLUMNS = [
  {
    title: 'Host',
    order: ({ host }) => host.name,
    cell: (row) => [
      el('a', { href: hostLink(row.host.id) }, untrusted(row.host.name)),
      el('small', {}, untrusted(row.host.address), ` · ${row.role}`),
    ],
  },
  { title: 'State', order: (row) => 2 * urgencyOf(row.problems) + (row.state !== 'ready'), cell: stateOf },
  ...Object.entries(RESOURCES).map(([title, usage]) => ({
    title,
    order: (row) => (isSilent(row) ? -1 : (usage(row)?.[0] ?? -1)),
    cell: (row) => resourceOf(title, row),
  })),
  {
    title: 'Containers',
    order: ({ containers }) => containers,
    cell: (row) => [
      count(row.containers),
      el('small', {}, isSilent(row) ? 'unknown' : `${count(row.running)} running`),
    ],
  },
];

/** @param {HostRow} row @returns {HTMLElement[]} */
function hostDetails(row) {
  const { name, address, version, facts, since } = row.host;
  const system = [facts.operatingsystem, facts.kernelversion, facts.architecture].filter(Boolean).join(' · ');
  const build = [version, facts['berth.commit']].filter(Boolean).join('+');
  const labels = labelsOf(row).map((label) => untrusted(label, 'tag'));
  const description = [
    detail('Address', untrusted(address, 'mono')),
    detail('Berth', untrusted(build), ` · ${row.role} of the store`),
    system && detail('System', untrusted(system)),
    detail('Joined', new Date(1000 * since).toLocaleString()),
    labels.length > 0 && detail('Labels', labels),
  ];
  const meters = Object.keys(RESOURCES).map((title) => detail(title, resourceOf(title, row)));
  const list = (entries) => el('dl', { class: 'facts' }, entries);
  const title = [el('a', { href: '#/hosts' }, 'Hosts'), '›', el('h1', {}, untrusted(name)), stateOf(row)];
  return [
    el('header', { class: 'title' }, title),
    row.problems.length > 0 && card(null, problemList(row.problems)),
    el('div', { class: 'cards' }, card('Details', list(description)), card('Resources', list(meters))),
  ];
}

/** @param {import('./monitor.js').Monitor} monitor @returns {HostRow[]} The rows of the table. */
export function hostRows({ summary, store, problems: all }) {
  return summary.value.hosts.map((listed) => {
    const row = { ...withRole(listed, store.value?.members), state: shownState(listed), liveness: listed.state };
    const { id: key, name, address } = row.host;
    const text = [name, address, row.state, row.role, ...labelsOf(row)].join(' ');
    const problems = [...new Set([...all.about('host', key), ...all.about('host', name)])];
    const tone = toneOf(problems, row.state === 'ready' && row.liveness === 'ready' ? 'good' : 'dim');
    return { ...row, key, text, problems, tone };
  });
}

export class Hosts {
  /**
   * @param {import('./monitor.js').Monitor} monitor
   * @param {import('./groups.js').Groups} services The fallback for a store without cluster hosts.
   * @param {() => void} changed
   */
  constructor(monitor, services, changed) {
    Object.assign(this, { monitor, services, head: el('div', {}), table: new Table('hosts', HOST_COLUMNS) });
    this.containers = new ContainerList(monitor, changed);
    this.charts = new Charts(changed);
    this.element = el('section', { class: 'page', 'aria-label': 'Hosts' });
  }

  /** Discards what was read, so that it is never shown later or to another user. */
  clear() {
    this.containers.list.clear();
    this.charts.select(null);
  }

  load() {
    if (route().id) this.containers.list.load();
    else this.clear();
    this.charts.load();
  }

  /** @param {string} search */
  render(search) {
    const { value, error } = this.monitor.summary;
    const { id } = route();
    const hosts = value && hostRows(this.monitor);
    if (!value) {
      update(
        this.head,
        [error?.message],
        () => error?.isUnauthorized && errorNotice('The hosts cannot be read', error),
      );
      if (error) this.services.render(search);
      showOnly(this.element, this.head, error && this.services.element);
    } else if (id) {
      const row = hosts.find(({ host }) => host.id === id);
      update(this.head, row ?? id, () => (row ? hostDetails(row) : errorNotice('There is no such host.')));
      this.containers.render(search, id);
      this.charts.select(row ? { kind: 'host', name: row.host.name } : null);
      if (row) this.charts.render();
      showOnly(this.element, this.head, row && this.charts.element, row && this.containers.element);
    } else {
      clusterTabs(this.head, 'hosts', hosts, this.monitor.isStale);
      this.table.show(hosts, search);
      showOnly(this.element, this.head, this.table.element);
    }
  }
}

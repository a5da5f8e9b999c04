// The network view: each host's part in the cluster network, and the paths that are broken.

import { clusterTabs } from './containers.js';
import { el, showOnly, untrusted, update } from './dom.js';
import { message } from './message.js';
import { hostLink } from './route.js';
import { Table, badge, card, detail } from './table.js';
import { errorNotice } from './trouble.js';

/**
 * @typedef {{id: string, name: string, block: ?string, port: number, mtu: number, backend: string,
 *   unreachable: string[], problem: ?string}} HostReport
 * @typedef {{mode: string, range: string, hosts: HostReport[], problems: string[]}} NetworkReport
 */

/** The CSS class for each state, healthiest first. */
const STATES = { ok: 'good', 'not checked': 'dim', 'with unreachable hosts': 'mild', 'not connected': 'bad' };
const BACKENDS = { kernel: 'kernel WireGuard', userspace: 'WireGuard in user space (slow)' };

/**
 * @param {HostReport} host @param {HostReport[]} all @param {boolean} isChecked
 * @returns {{state: string, label: string, tone: string}} The label is that of `berth network check`.
 */
function stateOf({ block, problem, unreachable }, all, isChecked) {
  const plain = (state) => ({ state, label: state, tone: STATES[state] });
  if (problem || !block) return plain('not connected');
  if (!isChecked) return plain('not checked');
  if (!unreachable.length) return plain('ok');
  const reachesSome = unreachable.length < all.filter((other) => other.block && !other.problem).length - 1;
  const label = `${unreachable.length} unreachable`;
  return { state: 'with unreachable hosts', label, tone: reachesSome ? 'mild' : 'bad' };
}

/** @param {HostReport} host @returns {any} */
function brokenPaths({ problem, unreachable }) {
  if (problem) return message(problem);
  if (!unreachable.length) return el('span', { class: 'dim' }, '–');
  return ['no response from ', unreachable.map((name) => untrusted(name, 'tag'))];
}

/** @type {import('./table.js').Column[]} */
const COLUMNS = [
  {
    title: 'Host',
    order: ({ name }) => name,
    cell: ({ id, name, block, port }) => [
      el('a', { href: hostLink(id) }, untrusted(name)),
      block && el('small', {}, `${block} · ${port}/udp`),
    ],
  },
  {
    title: 'State',
    order: ({ tone }) => Object.values(STATES).indexOf(tone),
    cell: ({ label, tone, backend }) => [badge(tone, label), el('small', {}, BACKENDS[backend])],
  },
  { title: 'Broken paths', order: ({ unreachable }) => unreachable.length, cell: brokenPaths },
  { title: 'MTU', order: ({ mtu }) => mtu, cell: ({ mtu }) => mtu || '–' },
];

/** @param {NetworkReport} report @returns {HTMLElement} */
function overview({ mode, range, problems }) {
  const entries = [
    detail('Mode', mode),
    detail('Range', untrusted(range, 'mono')),
    problems.length > 0 && detail('To probe again', el('code', {}, 'berth network check')),
  ];
  return card(null, el('dl', { class: 'facts' }, entries));
}

export class Network {
  /** @param {import('./monitor.js').Monitor} monitor */
  constructor(monitor) {
    Object.assign(this, { monitor, head: el('div', {}), note: el('div', {}), table: new Table('paths', COLUMNS) });
    this.element = el('section', { class: 'page', 'aria-label': 'Network' });
  }

  /** @param {string} search */
  render(search) {
    const { value, error } = this.monitor.summary;
    const report = value?.network;
    // What a silent host last reported says nothing about its paths now.
    const ready = new Set(value?.hosts.filter(({ state }) => state === 'ready').map(({ host }) => host.id));
    const rows = (report?.hosts ?? []).map((host) => {
      const shown = stateOf(host, report.hosts, ready.has(host.id));
      return { ...host, ...shown, key: host.id, text: [host.name, host.block, host.port, shown.label].join(' ') };
    });
    clusterTabs(this.head, 'network', rows, STATES, this.monitor.isStale);
    update(this.note, [report, Boolean(value), error?.message], () => {
      if (report) return overview(report);
      if (!value && error?.status !== 404) return error && errorNotice('The network cannot be read', error);
      const command = el('code', {}, 'berth cluster set --network encrypted');
      return el('p', { class: 'notice' }, 'The cluster network is off. To switch it on: ', command);
    });
    this.table.show(rows, search);
    showOnly(this.element, this.head, this.note, report && this.table.element);
  }
}

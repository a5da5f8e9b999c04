// The hosts view: cluster hosts with their containers or, without a cluster, the hosts named in registrations.

import { json, send } from './api.js';
import { command } from './copy.js';
import { el, untrusted, sync } from './dom.js';
import { bytes, count, duration } from './format.js';

/** The number of containers initially shown per host. */
const CONTAINERS = 20;

/** The CSS class for each container state. */
const STATES = { running: 'good', paused: 'mild', restarting: 'new', created: 'dim', exited: 'dim', dead: 'bad' };

const portOf = ({ IP, PublicPort, PrivatePort, Type }) =>
  PublicPort ? `${IP ? `${IP}:` : ''}${PublicPort}→${PrivatePort}/${Type}` : `${PrivatePort}/${Type}`;

const nameOf = ({ names, id }) => (names?.[0] ?? id.slice(0, 12)).replace(/^\//, '');

export class Hosts {
  /** `services` is the fallback view for a store without cluster hosts. */
  constructor(services, changed) {
    Object.assign(this, { services, changed, hosts: [], opened: new Set() });
    this.list = el('div', { class: 'groups' });
    this.element = el('section', { class: 'page', 'aria-label': 'Hosts' }, this.list, services.element);
  }

  async load() {
    try {
      const { hosts, logs } = await json('../berth/hosts');
      Object.assign(this, { hosts, logs });
    } catch {
      // The store may have no hosts, or the user may lack permission.
      this.hosts = [];
    }
    this.changed();
  }

  render(search) {
    const text = search.trim().toLowerCase();
    const matches = ({ row, list }) =>
      [row.host.name, row.host.address, ...list.flatMap((item) => [nameOf(item), item.image])].some((field) =>
        field.toLowerCase().includes(text),
      );
    this.services.element.hidden = this.hosts.length > 0;
    sync(this.list, this.hosts.filter(matches), {
      key: ({ row }) => row.host.id,
      fingerprint: (item) => JSON.stringify([item, this.opened.has(item.row.host.id), this.logs]),
      make: (item) => this.host(item),
    });
    if (!this.hosts.length) this.services.render(search);
  }

  host({ row, list }) {
    const { host, silent, running, load, memory_free: free } = row;
    const isReady = silent === null;
    const state = isReady ? 'ready' : `silent for ${duration(silent)}`;
    const summary = [
      `${count(running)} of ${count(list.length)} containers running`,
      `load ${load.toFixed(2)} on ${count(host.cpus)} CPUs`,
      `${bytes(free)} of ${bytes(host.memory)} free`,
      `berth ${host.version}`,
    ];
    const byName = (item, other) => (nameOf(item) < nameOf(other) ? -1 : 1);
    const limit = this.opened.has(host.id) ? list.length : CONTAINERS;
    const left = list.length - limit;
    const more = () => {
      this.opened.add(host.id);
      this.changed();
    };
    return el(
      'article',
      { class: 'group' },
      el(
        'header',
        {},
        el('h2', {}, untrusted(host.name)),
        el('span', { class: `count ${isReady ? 'good' : 'bad'}` }, state),
      ),
      el('p', { class: 'dim' }, untrusted(host.address), ` · ${summary.join(' · ')}`),
      el(
        'div',
        {},
        list
          .toSorted(byName)
          .slice(0, limit)
          .map((item) => this.container(host, item, isReady)),
        left > 0 && el('button', { type: 'button', class: 'more', onclick: more }, `Show ${count(left)} more`),
      ),
    );
  }

  container(host, item, isReady) {
    // Without store authentication anyone can open this page, so show a command that needs engine access instead.
    const logCommand = () =>
      el('div', { hidden: true }, command(`berth -H cluster logs --tail 100 ${item.id.slice(0, 12)}`));
    const log = this.logs ? el('pre', { class: 'log', hidden: true }) : logCommand();
    const show = async () => {
      log.hidden = !log.hidden;
      if (log.hidden || !this.logs) return;
      log.textContent = 'reading …';
      try {
        const response = await send(`../berth/hosts/${host.id}/logs/${item.id}`);
        log.textContent = (await response.text()) || 'No log output.';
      } catch (error) {
        log.textContent = error.message;
      }
    };
    return el(
      'div',
      { class: 'container' },
      el(
        'span',
        { class: `badge ${isReady ? (STATES[item.state] ?? 'dim') : 'dim'}` },
        isReady ? item.state : 'unknown',
      ),
      untrusted(nameOf(item)),
      el('span', { class: 'dim' }, untrusted(item.image)),
      el('span', { class: 'dim mono' }, untrusted((item.ports ?? []).map(portOf).join(' '))),
      el('button', { type: 'button', class: 'quiet', onclick: show }, 'Log'),
      log,
    );
  }
}

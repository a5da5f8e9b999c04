// The view of the hosts: those of a cluster with all of their containers, else the hosts that services name.

import { json, send } from './api.js';
import { command } from './copy.js';
import { el, foreign, sync } from './dom.js';
import { bytes, count, span } from './format.js';

/** Containers of a host that are shown at first. */
const CONTAINERS = 20;

/** The states of a container, and how each is shown. */
const STATES = { running: 'good', paused: 'mild', restarting: 'new', created: 'dim', exited: 'dim', dead: 'bad' };

const portOf = ({ IP, PublicPort, PrivatePort, Type }) =>
  PublicPort ? `${IP ? `${IP}:` : ''}${PublicPort}→${PrivatePort}/${Type}` : `${PrivatePort}/${Type}`;

const nameOf = ({ names, id }) => (names?.[0] ?? id.slice(0, 12)).replace(/^\//, '');

export class Hosts {
  /** `services` is the view of a store that no cluster of hosts shares. */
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
      // Not every store has hosts, and not everybody may see them.
      this.hosts = [];
    }
    this.changed();
  }

  render(search) {
    const text = search.trim().toLowerCase();
    const has = ({ row, list }) =>
      [row.host.name, row.host.address, ...list.flatMap((one) => [nameOf(one), one.image])].some((said) =>
        said.toLowerCase().includes(text),
      );
    this.services.element.hidden = this.hosts.length > 0;
    sync(this.list, this.hosts.filter(has), {
      key: ({ row }) => row.host.id,
      mark: (one) => JSON.stringify([one, this.opened.has(one.row.host.id), this.logs]),
      make: (one) => this.host(one),
    });
    if (!this.hosts.length) this.services.render(search);
  }

  host({ row, list }) {
    const { host, silent, running, load, memory_free: free } = row;
    const isThere = silent === null;
    const state = isThere ? 'ready' : `silent for ${span(silent)}`;
    const facts = [
      `${count(running)} of ${count(list.length)} containers run`,
      `load ${load.toFixed(2)} on ${count(host.cpus)} processors`,
      `${bytes(free)} of ${bytes(host.memory)} free`,
      `berth ${host.version}`,
    ];
    const byName = (one, other) => (nameOf(one) < nameOf(other) ? -1 : 1);
    const most = this.opened.has(host.id) ? list.length : CONTAINERS;
    const left = list.length - most;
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
        el('h2', {}, foreign(host.name)),
        el('span', { class: `count ${isThere ? 'good' : 'bad'}` }, state),
      ),
      el('p', { class: 'dim' }, foreign(host.address), ` · ${facts.join(' · ')}`),
      el(
        'div',
        {},
        list
          .toSorted(byName)
          .slice(0, most)
          .map((one) => this.container(host, one, isThere)),
        left > 0 && el('button', { type: 'button', class: 'more', onclick: more }, `Show ${count(left)} more`),
      ),
    );
  }

  container(host, one, isThere) {
    // Without users of the store anybody may open this page: logs are for those who may ask the engine.
    const type = () => el('div', { hidden: true }, command(`berth -H cluster logs --tail 100 ${one.id.slice(0, 12)}`));
    const log = this.logs ? el('pre', { class: 'log', hidden: true }) : type();
    const show = async () => {
      log.hidden = !log.hidden;
      if (log.hidden || !this.logs) return;
      log.textContent = 'reading …';
      try {
        const answer = await send(`../berth/hosts/${host.id}/logs/${one.id}`);
        log.textContent = (await answer.text()) || 'It has said nothing.';
      } catch (error) {
        log.textContent = error.message;
      }
    };
    return el(
      'div',
      { class: 'container' },
      el('span', { class: `badge ${isThere ? (STATES[one.state] ?? 'dim') : 'dim'}` }, isThere ? one.state : 'unknown'),
      foreign(nameOf(one)),
      el('span', { class: 'dim' }, foreign(one.image)),
      el('span', { class: 'dim mono' }, foreign((one.ports ?? []).map(portOf).join(' '))),
      el('button', { type: 'button', class: 'quiet', onclick: show }, 'Log'),
      log,
    );
  }
}

// The live CPU and memory of a service's replicas.

import { binaryBytes } from './format.js';
import { Polled, readCluster } from './monitor.js';
import { meter } from './table.js';

/** @typedef {{id: string, time: string, cpu_nanoseconds: number, memory: number, memory_limit: number}} Sample */

/** A share of the CPU needs two samples, and the second one does not wait for the next poll. */
const SECOND_SAMPLE_DELAY_MS = 700;

export class Usage {
  /** @param {() => void} changed */
  constructor(changed) {
    this.service = '';
    this.samples = new Polled(() => this.read(), changed);
  }

  /** @param {string} service Empty for none. */
  select(service) {
    if (service === this.service) return;
    this.service = service;
    this.samples.clear();
    this.load().then(() => setTimeout(() => this.load(), SECOND_SAMPLE_DELAY_MS));
  }

  async load() {
    if (this.service) await this.samples.load();
  }

  /** @returns {Promise<Map<string, Sample & {cpu: ?number}>>} `cpu` is 1 for one busy CPU. */
  async read() {
    const earlier = this.samples.value;
    const withShare = (sample) => {
      const before = earlier?.get(sample.id);
      const elapsed = 1e6 * (Date.parse(sample.time) - Date.parse(before?.time));
      const cpu = elapsed > 0 ? Math.max(0, sample.cpu_nanoseconds - before.cpu_nanoseconds) / elapsed : null;
      return [sample.id, { ...sample, cpu }];
    };
    return new Map((await readCluster(`services/${encodeURIComponent(this.service)}/usage`)).map(withShare));
  }

  /** @param {string} id @returns {?object} Nothing after an error, since an old value would pass for a live one. */
  of(id) {
    return this.samples.error ? null : this.samples.value?.get(id);
  }
}

/** @type {import('./table.js').Column[]} For rows with a `usage`. */
export const USAGE_COLUMNS = [
  {
    title: 'CPU',
    order: ({ usage }) => usage?.cpu ?? -1,
    cell: ({ usage }) =>
      usage && (usage.cpu === null ? '…' : meter('CPU', usage.cpu, `${(100 * usage.cpu).toFixed(1)}%`, 'of one CPU')),
  },
  {
    title: 'Memory',
    order: ({ usage }) => usage?.memory ?? -1,
    cell: ({ usage }) => {
      const { memory, memory_limit: limit } = usage ?? {};
      return usage && meter('Memory', memory / limit, binaryBytes(memory), `of ${binaryBytes(limit)}`);
    },
  },
];

// The members and the health of the store, from the public `/health` and `/metrics` of the member that serves the page.
// The failed checks stand in for the list of problems where the page gets none, as from a store without an engine.

import { call, poll } from './api.js';
import { PROJECTS } from './grant.js';

/**
 * @typedef {import('./problems.js').Problem} Problem
 * @typedef {{id: string, name: string, clientURLs?: string[], peerURLs?: string[], isOwn: boolean, isDead: boolean,
 *   isLearner: boolean, roundTrip?: number}} Member
 * @typedef {{members: Member[], problems: Problem[], metrics: Map<string, number>, isHealthy: boolean}} StoreStatus
 */

/** The problem kind and text for each reason of `berth_health_failures_total`. */
const FAILURES = {
  no_leader: ['no_quorum', 'has no leader: nothing can be written until a majority of the members is available'],
  no_quorum: ['no_quorum', 'gets no timely response from a majority of the members'],
  disk_full: ['disk_full', 'has no disk space left and rejects writes'],
  no_space: ['store_full', 'has reached its quota or memory budget: delete keys and compact'],
  disk_hangs: ['member_failing', 'waits for a disk that does not respond'],
  no_image: ['member_failing', 'cannot save a snapshot'],
  other_cluster: ['member_failing', 'is also listed by another cluster'],
};

/** @returns {Promise<Map<string, number>>} The samples by name and labels. */
async function readMetrics() {
  // They describe all projects, so a grant for some has none.
  if (PROJECTS.length) return new Map();
  const text = await (await poll('../metrics')).text();
  return new Map([...text.matchAll(/^([^#\n].*) (\S+)$/gm)].map(([, name, value]) => [name, Number(value)]));
}

/** @returns {Promise<boolean>} Rejects if there is no response. */
const readHealth = () =>
  poll('../health').then(
    () => true,
    (error) => (error.status ? false : Promise.reject(error)),
  );

/** @returns {Promise<object[]>} From the v3 API if the member runs with `--enable-v2=false`. */
async function readMembers() {
  try {
    return (await (await poll('members')).json()).members ?? [];
  } catch (error) {
    if (error.status !== 404) throw error;
    const { members } = await call('cluster/member/list', {});
    return members.map((member) => ({ ...member, id: BigInt(member.ID).toString(16) }));
  }
}

/** @returns {Promise<StoreStatus>} Rejects if the store does not respond. */
export async function readStoreStatus() {
  const metrics = await readMetrics();
  const [isHealthy, list] = await Promise.all([readHealth(), readMembers()]);
  const members = list.map((member) => ({
    ...member,
    isOwn: metrics.has(`etcd_server_id{server_id="${member.id}"}`),
    isDead: metrics.get(`berth_peer_reached{to="${member.id}"}`) === 0,
    isLearner: metrics.get(`berth_raft_member_votes{member="${member.id}"}`) === 0,
    roundTrip: metrics.get(`berth_peer_round_trip_seconds{to="${member.id}"}`),
  }));
  const own = members.find(({ isOwn }) => isOwn)?.name ?? '';
  const failure = (kind, name, severity, cause) => ({ kind, subject: { kind: 'member', name }, severity, cause });
  const problems = members
    .filter(({ isDead }) => isDead)
    .map(({ id, name }) => failure('member_failing', name || id, 'warning', `does not respond to ${own}`));
  if (!isHealthy) {
    // The failed check has incremented the counter of its reason.
    const after = await readMetrics();
    const hasRisen = (name) => after.get(name) > metrics.get(name);
    const reason = Object.keys(FAILURES).find((name) => hasRisen(`berth_health_failures_total{reason="${name}"}`));
    const [kind, text] = FAILURES[reason] ?? ['member_failing', 'is unhealthy: its log says why'];
    problems.unshift(failure(kind, own, 'serious', text));
  }
  return { members, problems, metrics, isHealthy };
}

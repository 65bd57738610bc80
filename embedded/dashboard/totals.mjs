// The CPU and memory cards of the overview: usage, requests and allocatable capacity. A total that could not be read,
// or that lacks some nodes or pods, is marked as such.

import { isHidden } from './access.mjs';
import { place } from './api.mjs';
import { h } from './dom.mjs';
import { formatResource } from './resources.mjs';
import { quantity } from './text.mjs';
import { pollMetrics } from './usage.mjs';

/**
 * @typedef {'cpu' | 'memory'} Resource
 * @typedef {Record<string, string | undefined>} Quantities
 * @typedef {{ resources?: { requests?: Quantities }, restartPolicy?: string }} Container
 * @typedef {{ containers?: Container[], initContainers?: Container[], overhead?: Quantities, nodeName?: string }} PodSpec
 * @typedef {{ spec?: PodSpec & Container, status?: { phase?: string } }} Pod
 * @typedef {{ status?: { allocatable?: Quantities } }} NodeObject
 * @typedef {{ usage?: Quantities, containers?: { usage?: Quantities }[] }} Metrics
 * @typedef {Error & { code?: number }} RequestError
 */
/**
 * The result of a list request. It has neither field while the list is loading.
 * @template T
 * @typedef {{ items?: T[], error?: RequestError | null }} Listed
 */

/**
 * @template T
 * @param {T[]} items
 * @param {(item: T) => number} value
 */
const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);

/**
 * What the scheduler reserves for a pod, in cores, bytes or devices. This follows `objects::resources::pod_requests`.
 * @param {Pod} pod
 * @param {string} resource
 */
export function podRequest({ spec = {}, status }, resource) {
  if (!spec.nodeName || status?.phase === 'Succeeded' || status?.phase === 'Failed') return 0;
  /** @param {Container} container */
  const request = (container) => quantity(container.resources?.requests?.[resource]);
  let [sidecars, duringInit] = [0, 0];
  for (const container of spec.initContainers ?? []) {
    duringInit = Math.max(duringInit, sidecars + request(container));
    if (container.restartPolicy === 'Always') sidecars += request(container);
  }
  const containers = Math.max(duringInit, sidecars + sum(spec.containers ?? [], request));
  return (spec.resources?.requests?.[resource] ? request(spec) : containers) + quantity(spec.overhead?.[resource]);
}

/**
 * @param {Listed<unknown>} listed A list without items.
 * @param {string} what
 */
function missing({ error }, what) {
  if (!error) return 'Loading…';
  return error.code === 403 ? `No permission to list ${what}` : `Unknown: ${error.message}`;
}

/**
 * The lines of one card. `share` is the fraction of the allocatable capacity.
 * @param {Resource} resource
 * @param {{ nodes: Listed<NodeObject>, pods: Listed<Pod>, metrics: Listed<Metrics> }} lists
 * @param {string} namespace If it is set, the metrics are those of its pods. Otherwise they are those of the nodes.
 * @returns {{ name: string, text: string, share?: number, note?: string }[]}
 */
export function totalLines(resource, { nodes, pods, metrics }, namespace) {
  const capacity = nodes.items && sum(nodes.items, ({ status }) => quantity(status?.allocatable?.[resource]));
  /** @param {number} value */
  const part = (value) => (capacity
    ? { text: `${formatResource(resource, value)} (${Math.round((100 * value) / capacity)} %)`, share: value / capacity }
    : { text: formatResource(resource, value) });
  const usage = () => {
    if (!metrics.items) return { text: missing(metrics, 'metrics') };
    const expected = namespace ? pods.items?.filter(({ status }) => status?.phase === 'Running').length : nodes.items?.length;
    const reported = metrics.items.length;
    if (!reported && expected !== 0) return { text: 'No metrics are available' };
    const used = sum(metrics.items, (item) => sum([item, ...(item.containers ?? [])], (one) => quantity(one.usage?.[resource])));
    const isPartial = expected !== undefined && reported < expected;
    return { ...part(used), ...(isPartial && { note: `Only ${reported} of ${expected} ${namespace ? 'running pods' : 'nodes'} reported metrics.` }) };
  };
  return [
    { name: 'Usage', ...usage() },
    { name: 'Requests', ...(pods.items ? part(sum(pods.items, (pod) => podRequest(pod, resource))) : { text: missing(pods, 'pods') }) },
    { name: 'Capacity', text: capacity === undefined ? missing(nodes, 'nodes') : formatResource(resource, capacity) },
  ];
}

/** @param {number} share */
export function meter(share) {
  const bar = h('i', { class: share >= 0.9 ? 'wait' : '' });
  bar.style.width = `${Math.min(100, 100 * share)}%`;
  return h('div', { class: 'meter' }, bar);
}

/**
 * The two cards. The caller passes the nodes and pods to `update`, because the overview already watches them.
 * @param {string} namespace
 */
export function totals(namespace) {
  const showsCapacity = !isHidden({ group: '', plural: 'nodes' });
  /** @type {Parameters<typeof totalLines>[1]} */
  const lists = { nodes: {}, pods: {}, metrics: {} };
  /** @type {[Resource, string][]} */
  const titles = [['cpu', 'CPU'], ['memory', 'Memory']];
  const cards = titles.map(([resource, title]) => {
    const body = h('div', {});
    return { resource, body, element: h('section', { class: 'card' }, h('h2', {}, title, ' ', namespace && h('small', {}, `in ${namespace}`)), body) };
  });
  /** @param {Partial<typeof lists>} changes */
  const update = (changes) => {
    Object.assign(lists, changes);
    for (const { resource, body } of cards) {
      const lines = totalLines(resource, lists, namespace).filter(({ name }) => showsCapacity || name !== 'Capacity');
      body.replaceChildren(...lines.map(({ name, text, share, note }) =>
        h('div', { class: 'total' }, h('span', {}, name), h('span', {}, text), share !== undefined && meter(share), note && h('small', { class: 'state wait' }, note))));
    }
  };
  update({});
  const path = place({ group: 'metrics.k8s.io', version: 'v1beta1', plural: namespace ? 'pods' : 'nodes', namespaced: true }, namespace);
  const stop = pollMetrics(path, (/** @type {Listed<Metrics>} */ metrics) => update({ metrics }));
  return { elements: cards.map(({ element }) => element), update, stop };
}

// Cards that compare requests with a limit: a node's allocatable resources, or a ResourceQuota.

import { dataTable } from './data-table.mjs';
import { h } from './dom.mjs';
import { formatResource, sum, UNFINISHED_PODS } from './resources.mjs';
import { quantity } from './text.mjs';
import { meter, podRequest } from './totals.mjs';
import { watchList } from './watch-list.mjs';

/** @import { Listed, Metadata, Pod, Quantities, ResourceQuota } from './types.mjs' */
/** @typedef {{ metadata: Metadata, status?: { allocatable?: Quantities } }} NodeObject */

/**
 * @param {string} resource
 * @param {number} used
 * @param {number} limit
 */
function allocationRow(resource, used, limit) {
  const share = limit > 0 && [` (${Math.round((100 * used) / limit)} %)`, meter(used / limit)];
  return [resource, [formatResource(resource, used), share], formatResource(resource, limit)];
}

/** @param {ResourceQuota} quota */
export function quotaCard({ spec = {}, status }) {
  const rows = Object.entries(spec.hard ?? {}).map(([resource, limit]) =>
    allocationRow(resource, quantity(status?.used?.[resource]), quantity(limit)));

  const selectors = (spec.scopeSelector?.matchExpressions ?? []).map(({ scopeName, operator, values = [] }) =>
    [scopeName, operator, ...values].join(' '));
  const scopes = [...(spec.scopes ?? []), ...selectors];

  return h('section', { class: 'card table-card' },
    h('h2', {}, 'Quota'),
    scopes.length > 0 && h('p', {}, `Scopes: ${scopes.join(', ')}`),
    dataTable(['Resource', 'Used', 'Limit'], rows));
}

/** @param {{ spec?: { limits?: ({ type: string } & Record<string, Quantities | undefined>)[] } }} limitRange */
export function limitRangeCard({ spec }) {
  const rows = (spec?.limits ?? []).flatMap((limit) => {
    const columns = [limit.min, limit.max, limit.defaultRequest, limit.default];
    const resources = new Set(columns.flatMap((values) => Object.keys(values ?? {})));

    return [...resources].map((resource) => [`${limit.type} ${resource}`, ...columns.map((values) => values?.[resource] ?? '–')]);
  });

  return h('section', { class: 'card table-card' },
    h('h2', {}, 'Limits'),
    dataTable(['Resource', 'Minimum', 'Maximum', 'Default request', 'Default limit'], rows));
}

/**
 * @param {NodeObject} node
 * @param {Pod[]} pods
 */
function nodeTable({ status }, pods) {
  const allocatable = Object.entries(status?.allocatable ?? {}).filter(([, limit]) => quantity(limit) > 0);
  const rows = allocatable.map(([resource, limit]) => {
    const requested = resource === 'pods' ? pods.length : sum(pods.map((pod) => podRequest(pod, resource)));
    return allocationRow(resource, requested, quantity(limit));
  });

  return dataTable(['Resource', 'Requests', 'Allocatable'], rows);
}

/** @param {NodeObject} node */
export function nodeAllocationCard(node) {
  const body = h('div', {});
  /** @type {Listed<Pod>} */
  let pods = {};

  /** @param {NodeObject} current */
  const update = (current) => {
    node = current;
    body.replaceChildren(pods.items ? nodeTable(node, pods.items) : pods.error?.message ?? 'Loading…');
  };

  const fieldSelector = `spec.nodeName=${node.metadata.name},${UNFINISHED_PODS}`;
  const stop = watchList({ plural: 'pods', fieldSelector }, (/** @type {Listed<Pod>} */ list) => {
    pods = list;
    update(node);
  });

  return { element: h('section', { class: 'card table-card' }, h('h2', {}, 'Allocated resources'), body), update, stop };
}

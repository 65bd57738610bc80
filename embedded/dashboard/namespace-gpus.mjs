// The GPU page for a user who is limited to namespaces. It needs no access to nodes.

import { dataTable } from './data-table.mjs';
import { h } from './dom.mjs';
import { isDevice } from './gpus.mjs';
import { showPage } from './kinds.mjs';
import { requestedResources, UNFINISHED_PODS } from './resources.mjs';
import { podRequest } from './totals.mjs';
import { usageReport } from './usage-page.mjs';
import { watchList } from './watch-list.mjs';

/** @import { Listed, Pod } from './types.mjs' */

/** @param {Pod[]} pods */
function deviceTable(pods) {
  const rows = pods.flatMap((pod) => requestedResources(pod).filter(isDevice).map((resource) => [
    h('a', { href: showPage({ group: '', plural: 'pods' }, pod.metadata) }, pod.metadata.name),
    pod.spec?.nodeName ?? 'not scheduled',
    resource,
    podRequest(pod, resource),
  ]));

  return rows.length > 0 ? dataTable(['Pod', 'Node', 'Device', 'Allocated'], rows) : 'No pod in this namespace requests a GPU or another device.';
}

/** @param {string} namespace */
export function namespaceGpus(namespace) {
  const title = h('h1', {}, 'GPUs and devices ', h('span', { class: 'count' }, namespace));
  const card = h('section', { class: 'card table-card' }, 'Loading…');
  const usage = usageReport(namespace);

  const stopPods = watchList({ plural: 'pods', namespace, fieldSelector: UNFINISHED_PODS }, (/** @type {Listed<Pod>} */ { items, error }) => {
    card.replaceChildren(items ? deviceTable(items) : error?.message);
  });

  const stop = () => {
    stopPods();
    usage.stop();
  };

  return { element: h('section', { class: 'page' }, h('header', {}, title), card, usage.element), stop };
}

// Drains a node as `kubectl drain` does: cordons it, then evicts its pods as PodDisruptionBudgets allow.

import { json, place, query, send } from './api.mjs';
import { ask, h, show } from './dom.mjs';
import { find } from './kinds.mjs';
import { pause, rest, Watch } from './watch.mjs';

/** The pods to evict, and those to warn about. DaemonSet pods and static pods are skipped. */
export function leaving(pods) {
  const owner = ({ metadata }) => metadata.ownerReferences?.find(({ controller }) => controller);
  const go = pods.filter((pod) => owner(pod)?.kind !== 'DaemonSet' && !pod.metadata.annotations?.['kubernetes.io/config.mirror']
    && !['Succeeded', 'Failed'].includes(pod.status?.phase));
  return {
    go, alone: go.filter((pod) => !owner(pod)),
    local: go.filter(({ spec }) => spec.volumes?.some(({ emptyDir }) => emptyDir)),
  };
}

const name = ({ metadata }) => `${metadata.namespace}/${metadata.name}`;
const some = (pods) => [...pods.slice(0, 5).map(name), ...(pods.length > 5 ? [`${pods.length - 5} more`] : [])].join(', ');

export async function drain(node, cordon) {
  const kind = find('', 'pods');
  const parameters = { fieldSelector: `spec.nodeName=${node}` };
  const { go, alone, local } = leaving((await json(place(kind) + query(parameters))).items);
  const warnings = [
    alone.length > 0 && `These pods have no controller and will not be recreated: ${some(alone)}.`,
    local.length > 0 && `These pods lose their emptyDir data: ${some(local)}.`,
  ].filter(Boolean);
  const text = go.length ? `${node} will be cordoned, and ${go.length === 1 ? 'one pod' : `${go.length} pods`} will be evicted.` : `${node} will be cordoned. It has no pods to evict.`;
  if (!await ask(`Drain ${node}?`, text, 'Drain', { danger: true, fields: warnings.map((warning) => h('p', {}, warning)) })) return;
  await cordon();
  if (go.length) follow(node, kind, parameters, go);
}

/** Shows the progress. Closing the dialog stops further evictions. */
function follow(node, kind, parameters, go) {
  const abort = new AbortController();
  const says = h('p', { role: 'status' });
  const bar = h('progress', { max: go.length, value: 0, 'aria-label': 'Evicted pods' });
  const lines = new Map(go.map((pod) => [pod.metadata.uid, h('li', {}, name(pod), ' ', h('small', {}, 'is being evicted'))]));
  const dialog = show(`Draining ${node}`, says, bar, h('ul', { class: 'results' }, [...lines.values()]));
  const watch = new Watch(place(kind), ({ rows }, error) => {
    if (error) return;
    const left = go.filter(({ metadata }) => rows.has(metadata.uid));
    for (const [uid, line] of lines) line.hidden = !rows.has(uid);
    bar.value = go.length - left.length;
    says.textContent = left.length ? `${go.length - left.length} of ${go.length} pods evicted. Closing this dialog stops the drain; the node stays cordoned.` : `All pods are evicted. ${node} can be shut down.`;
  }, { table: false, parameters });
  dialog.addEventListener('close', () => { abort.abort(); watch.stop(); });
  for (const pod of go) evict(kind, pod, (text) => lines.get(pod.metadata.uid).lastChild.replaceChildren(text), abort.signal);
}

/** A budget that allows no eviction now may allow one later. */
async function evict(kind, { metadata: { namespace, name: pod, uid } }, tell, signal) {
  const body = { apiVersion: 'policy/v1', kind: 'Eviction', metadata: { namespace, name: pod }, deleteOptions: { preconditions: { uid } } };
  for (let failures = 0; !signal.aborted; failures += 1) {
    try {
      await send(place(kind, namespace, pod, 'eviction'), { method: 'POST', body, signal });
      return tell('is terminating');
    } catch (error) {
      if (signal.aborted || error.code === 404 || error.code === 409) return undefined;
      tell(error.message);
      if (error.code && error.code < 500 && error.code !== 429) return undefined;
      await rest(pause(failures + 2, Math.random()), signal);
    }
  }
  return undefined;
}

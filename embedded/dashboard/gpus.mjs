// GPUs and other devices that nodes offer, and which pods have them.

import { place } from './api.mjs';
import { h } from './dom.mjs';
import { find, showPage } from './kinds.mjs';
import { Grid } from './grid.mjs';
import { Watch } from './watch.mjs';

/** Pods that currently hold their requested devices. */
const PLACED = 'spec.nodeName!=,status.phase!=Succeeded,status.phase!=Failed';

export const isDevice = (name) => name.includes('/') && !name.startsWith('hugepages-') && !name.startsWith('kubernetes.io/');
const amounts = (all = {}) => Object.entries(all).filter(([name]) => isDevice(name)).map(([name, count]) => [name, Number(count)]);

/** One row per node and device resource: the allocatable count, the used count and the pods. */
export function devices(nodes, pods) {
  const holders = new Map();
  for (const { metadata, spec, status } of pods) {
    if (!spec.nodeName || ['Succeeded', 'Failed'].includes(status?.phase)) continue;
    for (const { resources } of spec.containers) {
      for (const [name, count] of amounts(resources?.limits)) {
        const key = `${spec.nodeName} ${name}`;
        holders.set(key, [...(holders.get(key) ?? []), { count, name: `${metadata.namespace}/${metadata.name}` }]);
      }
    }
  }
  return nodes.flatMap(({ metadata, status }) => amounts(status?.allocatable).map(([name, count]) => {
    const held = holders.get(`${metadata.name} ${name}`) ?? [];
    const product = metadata.labels?.['nvidia.com/gpu.product'] ?? '';
    const used = held.reduce((sum, one) => sum + one.count, 0);
    return {
      cells: [metadata.name, name, product, count, used, held.map((one) => one.name).join(', ')],
      object: { metadata: { name: metadata.name, uid: `${metadata.uid} ${name}` } }, at: 0,
    };
  }));
}

const COLUMNS = ['Node', 'Device', 'Product', 'Allocatable', 'Used', 'Pods'].map((name) => ({ name, priority: 0 }));

export function gpus() {
  const kinds = [find('', 'nodes'), find('', 'pods')];
  const found = [[], []];
  const errors = [null, null];
  const trouble = h('p', { class: 'trouble', hidden: true });
  const none = h('p', {}, 'No node has devices. GPUs appear here once the NVIDIA driver is installed. If a GPU is missing, run ', h('code', {}, 'rk gpu ls'), ' on its node.');
  const grid = new Grid({ link: ({ metadata }) => showPage(kinds[0], metadata) });
  const draw = () => {
    const rows = devices(...found);
    none.hidden = rows.length > 0 || Boolean(errors[0]);
    grid.element.hidden = !rows.length;
    grid.show(COLUMNS, rows);
  };
  const watches = kinds.map((kind, index) => new Watch(place(kind), ({ rows }, error) => {
    errors[index] = error;
    trouble.hidden = !errors.some(Boolean);
    trouble.textContent = errors.find(Boolean)?.message ?? '';
    found[index] = [...rows.values()].map(({ object }) => object);
    draw();
  }, { table: false, parameters: index ? { fieldSelector: PLACED } : {} }));
  const element = h('section', { class: 'page' }, h('header', {}, h('h1', {}, 'GPUs and devices')), trouble, none, grid.element);
  return { element, stop: () => { grid.stop(); watches.forEach((watch) => watch.stop()); } };
}

// CPU and memory columns for the pod and node tables. Metrics cannot be watched, so they are polled while the page is
// visible.

import { json, place } from './api.mjs';
import { quantity } from './text.mjs';

/** How long the API server caches node metrics, in milliseconds. */
const PERIOD = 15_000;
const COLUMNS = ['CPU', 'Memory'].map((name) => ({ name, priority: 0 }));
const key = ({ namespace = '', name }) => `${namespace}/${name}`;

/** Usage by object name, in one unit per column so that it sorts correctly. */
export function figures(items) {
  return new Map(items.map(({ metadata, usage, containers = [] }) => {
    const sum = (what) => [usage, ...containers.map((one) => one.usage)].reduce((all, one) => all + quantity(one?.[what] ?? '0'), 0);
    return [key(metadata), [`${Math.ceil(sum('cpu') * 1000)}m`, `${Math.round(sum('memory') / 2 ** 20)}Mi`]];
  }));
}

/**
 * Calls `changed({ items })` or `changed({ error })` after each request. `field` names the response's array.
 * Returns a function that stops the polling.
 */
export function pollMetrics(path, changed, { field = 'items', interval = PERIOD } = {}) {
  let [timer, isOver] = [0, false];
  const poll = async () => {
    const result = document.hidden ? null : await json(path).then((response) => ({ items: response[field] ?? [] }), (error) => ({ error }));
    if (isOver) return;
    if (result) changed(result);
    // Repeating a refused request does not help.
    const code = result?.error?.code;
    if (!(code < 500) || code === 429) timer = setTimeout(poll, result?.items ? interval : PERIOD);
  };
  poll();
  return () => {
    isOver = true;
    clearTimeout(timer);
  };
}

/** Adds the columns once metrics are available. `changed()` is called for new values. */
export class Usage {
  #known = null;

  constructor(kind, namespace, changed) {
    this.stop = pollMetrics(place({ ...kind, group: 'metrics.k8s.io', version: 'v1beta1' }, namespace), ({ items }) => {
      // Without permission to read metrics, the table has no usage columns.
      if (!items) return;
      this.#known = figures(items);
      changed();
    });
  }

  columns(all) {
    return this.#known?.size ? [...all, ...COLUMNS] : all;
  }

  rows(all) {
    if (!this.#known?.size) return all;
    return all.map((row) => ({ ...row, cells: [...row.cells, ...(this.#known.get(key(row.object.metadata)) ?? ['', ''])] }));
  }
}

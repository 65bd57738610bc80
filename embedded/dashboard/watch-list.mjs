// Watches a resource of the core API group as a list of whole objects.

import { place } from './api.mjs';
import { Watch } from './watch.mjs';

/** @import { Listed, RequestError } from './types.mjs' */

/**
 * Reports only complete lists. Returns a function that stops the watch.
 * @template T
 * @param {{ plural: string, namespace?: string, fieldSelector?: string }} selection
 * @param {(list: Listed<T>) => void} onChange
 */
export function watchList({ plural, namespace, fieldSelector }, onChange) {
  /**
   * @param {{ rows: Map<string, { object: T }>, more: boolean }} state
   * @param {RequestError | null} error
   */
  const report = ({ rows, more }, error) => {
    if (error) onChange({ error });
    else if (!more) onChange({ items: [...rows.values()].map(({ object }) => object) });
  };

  const path = place({ group: '', version: 'v1', plural, namespaced: true }, namespace);
  const watch = new Watch(path, report, { table: false, parameters: { fieldSelector } });

  return () => watch.stop();
}

// Names, sums and formats of compute and storage resources. No I/O.

import { amount } from './history.mjs';
import { bytes } from './text.mjs';

/** @import { Pod } from './types.mjs' */

const GPU_RESOURCES = ['nvidia.com/gpu', 'nvidia.com/gpu.shared', 'amd.com/gpu', 'gpu.intel.com/i915', 'gpu.intel.com/xe'];

/** The field selector for pods that have not finished. */
export const UNFINISHED_PODS = 'status.phase!=Succeeded,status.phase!=Failed';

/** @param {string} resource */
export const isGpu = (resource) => GPU_RESOURCES.includes(resource) || resource.startsWith('nvidia.com/mig-');

/** @param {(number | null)[]} values */
export const sum = (values) => values.map(Number).reduce((total, value) => total + value, 0);

/** @param {Pod} pod */
export function requestedResources({ spec }) {
  const containers = [...(spec?.containers ?? []), ...(spec?.initContainers ?? [])];
  return [...new Set(containers.flatMap(({ resources }) => Object.keys(resources?.requests ?? {})))];
}

/**
 * @param {string} resource A resource name, or a key of a ResourceQuota.
 * @param {number} value Cores, bytes or a count.
 */
export function formatResource(resource, value) {
  const name = resource.replace(/^(.*\/)?(requests|limits)\./, '');

  if (name === 'cpu') return amount('cpuNanoCores', Math.round(value * 1e9));
  return /^(memory|storage|ephemeral-storage|hugepages-.*)$/.test(name) ? bytes(value) : String(value);
}

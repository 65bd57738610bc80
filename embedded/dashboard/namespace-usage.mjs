// Computes usage, requests, quotas, GPU hours and idle GPUs by namespace. A value whose source could not be read is
// undefined, and never zero. No I/O.

import { isGpu, requestedResources, sum } from './resources.mjs';
import { quantity } from './text.mjs';
import { podRequest } from './totals.mjs';

/** @import { Listed, Metadata, PersistentVolumeClaim, Pod, Quantities, ResourceQuota } from './types.mjs' */
/**
 * @typedef {{ namespace: string, name: string, figures: Record<string, (number | null)[] | undefined> }} PodHistory
 * @typedef {{ node: string, error?: string, history?: { cut?: boolean, damaged?: string[], pods?: PodHistory[] } }} NodeHistory
 * @typedef {{ used?: number, requested?: number, quota?: number }} Amounts The quota is infinite if there is none.
 *
 * @typedef {object} UsageSources
 * @property {Listed<Pod>} pods
 * @property {Listed<PersistentVolumeClaim>} pvcs
 * @property {Listed<ResourceQuota>} quotas
 * @property {Listed<{ metadata: Metadata, containers?: { usage?: Quantities }[] }>} metrics
 * @property {Listed<NodeHistory>} recentHistory The last `IDLE_MINUTES`.
 * @property {Listed<NodeHistory>} periodHistory The period for GPU hours.
 */

export const IDLE_MINUTES = 15;
/** A GPU that was busy for at most this share of the time still counts as idle. */
const IDLE_TOLERANCE = 0.05;

/** @param {Pod} pod */
const requestedGpus = (pod) => sum(requestedResources(pod).filter(isGpu).map((resource) => podRequest(pod, resource)));

/**
 * The GPU seconds of each pod that had GPUs.
 * @param {NodeHistory[]} nodes
 */
function gpuTimes(nodes) {
  const times = nodes.flatMap(({ node, history }) => (history?.pods ?? []).map(({ namespace, name, figures }) => ({
    node,
    metadata: { namespace, name },
    allocated: sum(figures.gpuAllocatedSeconds ?? []),
    idle: sum(figures.gpuIdleSeconds ?? []),
  })));

  return times.filter(({ allocated }) => allocated > 0);
}

/**
 * The running pods with GPUs. `idle` is undefined if the node has recorded nothing for the pod.
 * @param {UsageSources} sources
 */
export function gpuPods({ pods, recentHistory }) {
  const times = new Map(gpuTimes(recentHistory.items ?? []).map((time) =>
    [`${time.node}/${time.metadata.namespace}/${time.metadata.name}`, time]));

  return (pods.items ?? []).flatMap((pod) => {
    const { metadata, spec, status } = pod;
    const requested = requestedGpus(pod);
    if (status?.phase !== 'Running' || requested === 0) return [];

    const time = times.get(`${spec?.nodeName}/${metadata.namespace}/${metadata.name}`);
    const idle = time && Math.floor((requested * time.idle) / time.allocated + IDLE_TOLERANCE);

    return [{ metadata, node: spec?.nodeName, requested, idle }];
  });
}

/**
 * The smallest limit on the requests of each resource. Quotas with scopes apply only to some pods, and are ignored.
 * @param {ResourceQuota[]} quotas
 */
function quotaLimits(quotas) {
  /** @type {Map<string, number>} */
  const limits = new Map();

  for (const { spec = {} } of quotas) {
    if (spec.scopes?.length || spec.scopeSelector) continue;

    for (const [key, value] of Object.entries(spec.hard ?? {})) {
      // A quota on limits also bounds the requests.
      const resource = key.replace(/^requests\.|^limits\.(?=(cpu|memory)$)/, '');
      limits.set(resource, Math.min(limits.get(resource) ?? Infinity, quantity(value)));
    }
  }

  const gpuLimits = [...limits].filter(([resource]) => isGpu(resource)).map(([, limit]) => limit);

  return {
    cpu: limits.get('cpu') ?? Infinity,
    memory: limits.get('memory') ?? Infinity,
    gpu: gpuLimits.length > 0 ? sum(gpuLimits) : Infinity,
    storage: limits.get('storage') ?? Infinity,
  };
}

/**
 * @template {{ metadata: { namespace: string } }} T
 * @param {T[] | undefined} items
 */
function indexByNamespace(items) {
  /** @type {Map<string, T[]>} */
  const groups = new Map();

  for (const item of items ?? []) {
    const group = groups.get(item.metadata.namespace) ?? [];
    group.push(item);
    groups.set(item.metadata.namespace, group);
  }

  return {
    namespaces: [...groups.keys()],
    get: (/** @type {string} */ namespace) => items && (groups.get(namespace) ?? []),
  };
}

/**
 * @template T
 * @param {T[] | undefined} items
 * @param {(item: T) => number} value
 */
const total = (items, value) => items && sum(items.map(value));

/**
 * @param {UsageSources} sources
 * @param {string} only If it is set, the result has exactly this namespace.
 */
export function usageByNamespace(sources, only) {
  const pods = indexByNamespace(sources.pods.items);
  const pvcs = indexByNamespace(sources.pvcs.items);
  const quotas = indexByNamespace(sources.quotas.items);
  const metrics = indexByNamespace(sources.metrics.items);
  const times = indexByNamespace(sources.periodHistory.items && gpuTimes(sources.periodHistory.items));
  const running = indexByNamespace(sources.pods.items && gpuPods(sources));

  const namespaces = only ? [only] : [pods, pvcs, quotas, times].flatMap((index) => index.namespaces);

  return [...new Set(namespaces)].sort().map((namespace) => {
    const ownQuotas = quotas.get(namespace);
    const limits = ownQuotas && quotaLimits(ownQuotas);
    const containers = metrics.get(namespace)?.flatMap((pod) => pod.containers ?? []);

    const withGpus = running.get(namespace);
    const hasNoGpuHistory = withGpus?.length && withGpus.every(({ idle }) => idle === undefined);
    const measured = hasNoGpuHistory ? undefined : withGpus;

    /** @param {'cpu' | 'memory'} resource */
    const amounts = (resource) => ({
      used: total(containers, ({ usage }) => quantity(usage?.[resource])),
      requested: total(pods.get(namespace), (pod) => podRequest(pod, resource)),
      quota: limits?.[resource],
    });

    return {
      namespace,
      cpu: amounts('cpu'),
      memory: amounts('memory'),
      gpu: {
        used: total(measured, ({ requested, idle = 0 }) => requested - idle),
        requested: total(pods.get(namespace), requestedGpus),
        quota: limits?.gpu,
      },
      storage: {
        requested: total(pvcs.get(namespace), ({ spec }) => quantity(spec?.resources?.requests?.storage)),
        quota: limits?.storage,
      },
      idleGpus: total(measured, ({ idle = 0 }) => idle),
      gpuHours: total(times.get(namespace), ({ allocated }) => allocated / 3600),
      idleGpuHours: total(times.get(namespace), ({ idle }) => idle / 3600),
    };
  });
}

/** @param {NodeHistory} response */
function historyWarning({ node, error, history }) {
  // The response for a namespace does not name a node that failed.
  const subject = node ? `Node ${node}` : 'A node';

  if (error) return `${subject} did not report its history (${error}). Totals may be too low.`;
  if (history?.cut) return `${subject} omitted some pods from its history. GPU totals may be too low.`;
  if (history?.damaged?.length) return `${subject} has damaged history files. GPU totals may be too low.`;
  return '';
}

/**
 * The reasons why the totals are incomplete.
 * @param {UsageSources} sources
 */
export function usageWarnings(sources) {
  const errors = Object.values(sources).map(({ error }) => error && `Some values are unknown: ${error.message}`);
  const nodes = [sources.recentHistory, sources.periodHistory].flatMap(({ items }) => items ?? []);

  return [...new Set([...errors, ...nodes.map(historyWarning)])].filter(Boolean);
}

// The Usage page, and the same report on the page of a Namespace.

import { place, query } from './api.mjs';
import { dataTable } from './data-table.mjs';
import { h } from './dom.mjs';
import { asked, keep, showPage } from './kinds.mjs';
import { gpuPods, IDLE_MINUTES, usageByNamespace, usageWarnings } from './namespace-usage.mjs';
import { formatResource, UNFINISHED_PODS } from './resources.mjs';
import { meter } from './totals.mjs';
import { pollMetrics } from './usage.mjs';
import { watchList } from './watch-list.mjs';

/** @import { Amounts, UsageSources } from './namespace-usage.mjs' */
/** @typedef {ReturnType<typeof usageByNamespace>[number]} NamespaceUsage */

const POD_METRICS = { group: 'metrics.k8s.io', version: 'v1beta1', plural: 'pods', namespaced: true };
const PERIODS = [['1h', 'hour'], ['24h', '24 hours'], ['72h', '3 days'], ['168h', '7 days']];
const DEFAULT_PERIOD = '24h';
const AMOUNT_COLUMNS = ['Usage', 'Requests', 'Quota'];
const UNKNOWN = '–';
const MAX_WARNINGS = 5;

/** Nodes take a sample once a minute. */
const RECENT_HISTORY_POLLING = { field: 'nodes', interval: 60_000 };
/** This request makes every node read up to a week of history from disk. */
const PERIOD_HISTORY_POLLING = { field: 'nodes', interval: 300_000 };

/** @param {number | undefined} hours */
const formatHours = (hours) => hours?.toFixed(1) ?? UNKNOWN;

/**
 * The cells for `AMOUNT_COLUMNS`.
 * @param {string} resource
 * @param {Amounts} amounts
 */
function amountCells(resource, { used, requested, quota }) {
  /** @param {number | undefined} value */
  const format = (value) => (value === undefined ? UNKNOWN : formatResource(resource, value));

  if (quota === Infinity) return [format(used), format(requested), 'none'];

  const share = quota && requested !== undefined ? meter(requested / quota) : null;
  return [format(used), [format(requested), share], format(quota)];
}

/** @param {NamespaceUsage[]} namespaces */
function clusterTable(namespaces) {
  const columns = ['Namespace', AMOUNT_COLUMNS, AMOUNT_COLUMNS, 'Idle', 'Requests', 'Quota', 'Total', 'Idle', 'Requests', 'Quota'];
  const rows = namespaces.map((usage) => [
    h('a', { href: showPage({ group: '', plural: 'namespaces' }, { name: usage.namespace }) }, usage.namespace),
    ...amountCells('cpu', usage.cpu),
    ...amountCells('memory', usage.memory),
    h('span', { class: usage.idleGpus ? 'state wait' : null }, usage.idleGpus ?? UNKNOWN),
    ...amountCells('gpu', usage.gpu).slice(1),
    formatHours(usage.gpuHours),
    formatHours(usage.idleGpuHours),
    ...amountCells('storage', usage.storage).slice(1),
  ]);

  return dataTable(columns.flat(), rows, [['', 1], ['CPU', 3], ['Memory', 3], ['GPUs', 3], ['GPU hours', 2], ['Storage', 2]]);
}

/** @param {NamespaceUsage} usage */
function namespaceTable(usage) {
  const table = dataTable(['Resource', ...AMOUNT_COLUMNS], [
    ['CPU', ...amountCells('cpu', usage.cpu)],
    ['Memory', ...amountCells('memory', usage.memory)],
    ['GPUs', ...amountCells('gpu', usage.gpu)],
    ['Storage', ...amountCells('storage', usage.storage)],
  ]);

  return h('div', {}, table, h('p', {}, `GPU hours: ${formatHours(usage.gpuHours)} (${formatHours(usage.idleGpuHours)} idle)`));
}

/** @param {UsageSources} sources */
function idleGpuCard(sources) {
  const pods = gpuPods(sources);
  if (pods.length === 0 || !sources.recentHistory.items) return null;

  const unmeasured = pods.filter(({ idle }) => idle === undefined).length;
  const rows = pods.filter(({ idle }) => idle).map(({ metadata, node, requested, idle }) => [
    h('a', { href: showPage({ group: '', plural: 'pods' }, metadata) }, metadata.name),
    metadata.namespace,
    node,
    `${idle} of ${requested}`,
  ]);

  return h('section', { class: 'card table-card' },
    h('h2', {}, `GPUs that were allocated but idle in the last ${IDLE_MINUTES} minutes`),
    rows.length > 0 ? dataTable(['Pod', 'Namespace', 'Node', 'Idle GPUs'], rows) : h('p', {}, 'No idle GPUs were recorded.'),
    unmeasured > 0 && h('small', {}, `Pods without recorded GPU time: ${unmeasured}. Their GPUs may be idle, and GPU hours may be too low.`));
}

/** @param {UsageSources} sources */
function warningBanners(sources) {
  const warnings = usageWarnings(sources);
  const omitted = warnings.splice(MAX_WARNINGS);
  if (omitted.length > 0) warnings.push(`More warnings: ${omitted.length}.`);

  return warnings.map((text) => h('p', { class: 'trouble' }, text));
}

/** @param {string} namespace Empty for all namespaces. */
export function usageReport(namespace) {
  const [initialPeriod] = PERIODS.find(([value]) => value === asked().get('period')) ?? [DEFAULT_PERIOD];
  const period = h('select', {}, PERIODS.map(([value, text]) => h('option', { value, selected: value === initialPeriod }, text)));
  const header = h('header', {}, h('h2', {}, 'Usage and quota'), h('label', {}, 'GPU hours in the last', period));
  const totals = h('div', {}, 'Loading…');
  const idleGpus = h('div', {});
  const element = h('div', { class: 'usage-report' }, h('section', { class: 'card table-card' }, header, totals), idleGpus);

  /** @type {UsageSources} */
  const sources = { pods: {}, pvcs: {}, quotas: {}, metrics: {}, recentHistory: {}, periodHistory: {} };

  /** @param {keyof UsageSources} source */
  const updater = (source) => (/** @type {object} */ list) => {
    sources[source] = list;

    const usage = usageByNamespace(sources, namespace);
    totals.replaceChildren(...warningBanners(sources), namespace ? namespaceTable(usage[0]) : clusterTable(usage));
    idleGpus.replaceChildren(idleGpuCard(sources) ?? '');
  };

  const metricsPath = place(POD_METRICS, namespace);
  const historyPath = (/** @type {string} */ history) => metricsPath + query({ history, points: 1 });
  const pollPeriod = () => pollMetrics(historyPath(period.value), updater('periodHistory'), PERIOD_HISTORY_POLLING);
  let stopPeriod = pollPeriod();

  period.addEventListener('change', () => {
    keep({ period: period.value });
    updater('periodHistory')({});
    stopPeriod();
    stopPeriod = pollPeriod();
  });

  const stops = [
    watchList({ plural: 'pods', namespace, fieldSelector: UNFINISHED_PODS }, updater('pods')),
    watchList({ plural: 'persistentvolumeclaims', namespace }, updater('pvcs')),
    watchList({ plural: 'resourcequotas', namespace }, updater('quotas')),
    pollMetrics(metricsPath, updater('metrics')),
    pollMetrics(historyPath(`${IDLE_MINUTES}m`), updater('recentHistory'), RECENT_HISTORY_POLLING),
    () => stopPeriod(),
  ];

  return { element, stop: () => stops.forEach((stop) => stop()) };
}

/** @param {string} namespace Empty for all namespaces. */
export function usagePage(namespace) {
  const { element, stop } = usageReport(namespace);
  const title = h('h1', {}, 'Usage ', h('span', { class: 'count' }, namespace || 'all namespaces'));

  return { element: h('section', { class: 'page' }, h('header', {}, title), element), stop };
}

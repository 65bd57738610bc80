// The upgrade, backup and replication cards of the overview. They show the UpgradePlan, the ConfigMap that is described
// in `objects::backup_status`, and the annotation that `objects::replicated_volumes` describes.

import { clock } from './api.mjs';
import { h } from './dom.mjs';
import { listPage, showPage } from './kinds.mjs';
import { age } from './text.mjs';
import { Watch } from './watch.mjs';

/**
 * @typedef {{ state: string, tone: string, lines: string[], volumes?: string[] }} Report
 * @typedef {{ name?: string, namespace?: string, claim?: string, lastBackupID?: string, lastBackupTime?: string, error?: string, unsupported?: string }} VolumeBackup
 * @typedef {{ phase?: string, message?: string, upgraded?: number, total?: number, observedGeneration?: number }} PlanStatus
 * @typedef {{ metadata: { generation?: number }, spec?: { version?: string }, status?: PlanStatus }} UpgradePlan
 * @typedef {{ metadata: { name: string, annotations?: Record<string, string | undefined> }, spec?: { claimRef?: { namespace: string, name: string } } }} ReplicatedVolume
 * @typedef {Error & { code?: number }} RequestError
 */

/** How long after its due time a backup is overdue, in milliseconds. `rk status` uses the same period. */
const BACKUP_GRACE = 3_600_000;
/** How often ages and the overdue state are recomputed, in milliseconds. This sends no request. */
const REDRAW_PERIOD = 30_000;

/** @type {Record<string, string | undefined>} */
const PHASES = { Distributing: 'Distributing the executable', UpgradingServers: 'Upgrading servers', UpgradingAgents: 'Upgrading agents' };

/**
 * @param {UpgradePlan | undefined} plan
 * @returns {Report}
 */
export function upgradeReport(plan) {
  if (!plan) return { state: 'No upgrade is requested', tone: '', lines: [] };
  const { metadata, spec, status } = plan;
  const target = `Target version: ${spec?.version}`;
  // The status of an earlier generation describes an earlier upgrade.
  if (!status?.phase || status.observedGeneration !== metadata.generation) return { state: 'Pending', tone: 'wait', lines: [target] };
  const { phase, message = '', upgraded = 0, total = 0 } = status;
  const lines = [target, total ? `${upgraded} of ${total} machines are upgraded.` : '', message].filter(Boolean);
  if (phase === 'Failed') return { state: phase, tone: 'bad', lines };
  if (phase !== 'Succeeded') return { state: PHASES[phase] ?? phase, tone: 'wait', lines };
  return upgraded < total ? { state: 'Incomplete', tone: 'wait', lines } : { state: phase, tone: 'good', lines };
}

/**
 * @param {string | undefined} text
 * @returns {VolumeBackup[] | undefined} Undefined if the text is invalid.
 */
function parseVolumes(text = '[]') {
  try {
    /** @type {unknown} */
    const parsed = JSON.parse(text);
    return Array.isArray(parsed) && parsed.every(Boolean) ? /** @type {VolumeBackup[]} */ (parsed) : undefined;
  } catch {
    return undefined;
  }
}

/**
 * @param {Record<string, string | undefined>} data The data of the ConfigMap.
 * @param {number} now
 * @returns {Report}
 */
export function backupReport(data, now) {
  const { repository, lastSuccessTime, lastSuccessID, lastFailureTime, lastFailureMessage, schedule, nextDueTime } = data;
  const { lastVerifyTime, lastVerifyFailureTime, lastVerifyFailureMessage, volumesOmitted } = data;
  /** @param {string} time */
  const relative = (time) => {
    const seconds = (now - Date.parse(time)) / 1000;
    if (Number.isNaN(seconds)) return `invalid time "${time}"`;
    return seconds < 0 ? `in ${age(-seconds)}` : `${age(seconds)} ago`;
  };
  const recorded = parseVolumes(data.volumes);
  const volumes = (recorded ?? []).map(({ name, namespace, claim, lastBackupID, lastBackupTime, error, unsupported }) => {
    const copy = lastBackupTime ? `last good backup ${relative(lastBackupTime)} (${lastBackupID})` : 'no backup';
    const state = unsupported ? `not saved, because ${unsupported}` : copy;
    return `${claim ? `${namespace}/${claim}` : name}: ${state}${error ? `. Failed: ${error}` : ''}`;
  });
  if (volumesOmitted) volumes.push(`${volumesOmitted} more are not recorded.`);
  const unsaved = recorded?.filter(({ error, unsupported }) => error ?? unsupported).length;
  const lines = [
    lastSuccessTime && `Last success: ${relative(lastSuccessTime)}${lastSuccessID ? ` (${lastSuccessID.slice(0, 8)})` : ''}`,
    lastFailureTime && `Failed ${relative(lastFailureTime)}: ${lastFailureMessage ?? 'no reason was recorded'}`,
    unsaved ? `Volumes that were not saved: ${unsaved}` : '',
    recorded ? '' : 'The list of volumes is invalid.',
    lastVerifyTime && `Verified: ${relative(lastVerifyTime)}`,
    lastVerifyFailureTime && `Verification failed ${relative(lastVerifyFailureTime)}: ${lastVerifyFailureMessage ?? 'no reason was recorded'}`,
    nextDueTime && `Next backup due: ${relative(nextDueTime)}`,
    `Schedule: ${schedule ?? 'none'}`,
    repository && `Repository: ${repository}`,
  ].flatMap((line) => line || []);
  /** @type {(state: string, tone: string) => Report} */
  const report = (state, tone) => ({ state, tone, lines, volumes });
  if (lastFailureTime) return report('The last backup failed', 'bad');
  if (lastVerifyFailureTime) return report('The verification failed', 'bad');
  if (nextDueTime && now > Date.parse(nextDueTime) + BACKUP_GRACE) return report('Overdue', 'bad');
  if (!recorded || [lastSuccessTime, nextDueTime].some((time) => time && Number.isNaN(Date.parse(time)))) return report('Unknown', 'wait');
  if (!lastSuccessTime) return report('No backup is recorded', 'wait');
  // Without a due time, nothing says whether the last backup is recent enough.
  return nextDueTime ? report('On schedule', 'good') : report('The last backup succeeded', '');
}

/**
 * A card that watches one object.
 * @template T
 * @param {object} options
 * @param {string} options.title
 * @param {string} options.path The collection that contains the object.
 * @param {string} options.name
 * @param {string} options.resource What the user needs permission to list.
 * @param {(object: T | undefined) => Report} options.report
 * @param {[string, string][]} [options.links] The URL and text of links that are shown if the object exists.
 */
function card({ title, path, name, resource, report, links = [] }) {
  const body = h('div', { class: 'report' }, 'Loading…');
  const more = h('span', { class: 'links', hidden: true }, links.map(([href, text]) => h('a', { href }, text)));
  const list = h('div', { class: 'report' });
  const details = h('details', { hidden: true }, h('summary', {}, 'Volumes'), list);
  let draw = () => {};
  const watch = new Watch(path, (/** @type {{ rows: Map<string, { object: T }> }} */ { rows }, /** @type {RequestError | null} */ error) => {
    // HTTP 404 means that the server does not have the kind, so the object does not exist.
    const failure = error?.code === 404 ? null : error;
    const object = error ? undefined : [...rows.values()][0]?.object;
    more.hidden = !object;
    draw = () => {
      const { state, tone, lines, volumes = [] } = failure
        ? { state: 'Unknown', tone: '', lines: [failure.code === 403 ? `You do not have permission to list ${resource}.` : failure.message] }
        : report(object);
      body.replaceChildren(h('strong', { class: `state ${tone}` }, state), ...lines.map((line) => h('small', {}, line)));
      list.replaceChildren(...volumes.map((line) => h('small', {}, line)));
      details.hidden = volumes.length === 0;
    };
    draw();
  }, { table: false, parameters: { fieldSelector: `metadata.name=${name}` } });
  const timer = setInterval(() => draw(), REDRAW_PERIOD);
  const stop = () => {
    watch.stop();
    clearInterval(timer);
  };
  return { element: h('section', { class: 'card' }, h('h2', {}, title), body, details, more), stop };
}

export const upgradeCard = () => card({
  title: 'Upgrade', path: '/apis/rk.io/v1/upgradeplans', name: 'cluster', resource: 'UpgradePlans', report: upgradeReport,
  links: [[showPage({ group: 'rk.io', plural: 'upgradeplans' }, { name: 'cluster' }), 'Plan'], [listPage({ group: 'rk.io', plural: 'machineupgrades' }), 'Machines']],
});

export const backupCard = () => card({
  title: 'Backups', path: '/api/v1/namespaces/kube-system/configmaps', name: 'rk-backup-status', resource: 'ConfigMaps in kube-system',
  report: (/** @type {{ data?: Record<string, string> } | undefined} */ configMap) => backupReport(configMap?.data ?? {}, clock()),
});

/** A card for the replicated volumes. It is hidden if there are none, or if the user may not list them. */
export function replicationCard() {
  const body = h('div', { class: 'report' });
  const element = h('section', { class: 'card', hidden: true }, h('h2', {}, 'Replicated volumes'), body);
  const watch = new Watch('/api/v1/persistentvolumes', (/** @type {{ rows: Map<string, { object: ReplicatedVolume }> }} */ { rows }, /** @type {RequestError | null} */ error) => {
    element.hidden = rows.size === 0;
    const { state, tone, lines } = error ? { state: 'Unknown', tone: '', lines: [error.message] } : replicationReport([...rows.values()].map(({ object }) => object));
    body.replaceChildren(h('strong', { class: `state ${tone}` }, state), ...lines.map((line) => h('small', {}, line)));
  }, { table: false, parameters: { labelSelector: 'rk.io/replica-0' } });
  return { element, stop: () => watch.stop() };
}

/**
 * @param {ReplicatedVolume[]} volumes
 * @returns {Report}
 */
export function replicationReport(volumes) {
  const lines = volumes.flatMap(({ metadata, spec }) => {
    const [reason, claim] = [metadata.annotations?.['rk.io/degraded'], spec?.claimRef];
    return reason ? [`${claim ? `${claim.namespace}/${claim.name}` : metadata.name}: ${reason}`] : [];
  });
  return { state: `${lines.length} of ${volumes.length} degraded`, tone: lines.length ? 'bad' : 'good', lines };
}

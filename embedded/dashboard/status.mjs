// Interprets the status and conditions of objects. A custom resource can have any JSON in its status, so no field is
// assumed to have its usual type. No I/O.

import { tone } from './text.mjs';

/**
 * @typedef {{ metadata: { generation?: number, deletionTimestamp?: string }, status?: unknown }} ApiObject
 * @typedef {object} Condition
 * @property {string} scope The list entry that has the condition, such as `listeners[https]`; empty for the object itself.
 * @property {string} type
 * @property {string} status
 * @property {string} reason
 * @property {string} message
 * @property {number} since The time of the last transition, or NaN.
 * @property {boolean} isOutdated Whether it describes an earlier generation of the object.
 * @property {string} tone
 */

export const MAX_CONDITIONS = 50;
export const MAX_FIELDS = 50;
const MAX_DEPTH = 5;
const MAX_TEXT_LENGTH = 1000;

/** Discovery does not say which kinds are custom resources. A CRD's group always has a dot, and some end in `.k8s.io`. */
const BUILT_IN_GROUPS = new Set([
  'admissionregistration', 'apiextensions', 'apiregistration', 'authentication', 'authorization', 'certificates', 'coordination', 'discovery', 'events',
  'flowcontrol.apiserver', 'internal.apiserver', 'metrics', 'networking', 'node', 'rbac.authorization', 'resource', 'scheduling', 'storage', 'storagemigration',
].map((name) => `${name}.k8s.io`));

/** @param {{ group: string }} kind */
export const isCustom = ({ group }) => group.includes('.') && !BUILT_IN_GROUPS.has(group);

/** Condition types that report a problem when they are true. */
const NEGATIVE = /(Pressure|Unavailable|Unhealthy|NotReady|Failure|Failed|Error|Degraded|Stalled|Conflicted|Invalid)$/;
/** Condition types that report a problem when they are false. */
const POSITIVE = /(Ready|Available|Healthy|Programmed|Accepted|ResolvedRefs|Synced|Established|Reconciled|Succeeded)$/;
/** Condition types that summarize an object, in order of preference. */
const SUMMARIES = ['Ready', 'Available', 'Healthy', 'Programmed', 'Accepted', 'Succeeded', 'Synced', 'Reconciled'];

/**
 * @param {unknown} value
 * @returns {Record<string, unknown>}
 */
const record = (value) => (value && typeof value === 'object' && !Array.isArray(value) ? /** @type {Record<string, unknown>} */ (value) : {});

/**
 * A scalar as text of limited length; empty for anything else.
 * @param {unknown} value
 */
function scalar(value) {
  const text = value === undefined || typeof value === 'object' ? '' : String(value);
  return text.length > MAX_TEXT_LENGTH ? `${text.slice(0, MAX_TEXT_LENGTH)}…` : text;
}

/**
 * @param {{ group: string }} kind
 * @param {string} type
 * @param {string} status
 */
function conditionTone(kind, type, status) {
  if (status !== 'True' && status !== 'False') return 'wait';
  if (NEGATIVE.test(type)) return status === 'True' ? 'bad' : 'good';
  if (!isCustom(kind) || POSITIVE.test(type)) return status === 'True' ? 'good' : 'bad';
  // The meaning of other types is unknown, so they are neither healthy nor failing.
  return type === 'Reconciling' && status === 'True' ? 'wait' : '';
}

/**
 * @param {ApiObject} object
 * @param {unknown} observed
 */
const isOlder = ({ metadata: { generation = 0 } }, observed) => typeof observed === 'number' && observed < generation;

/**
 * The conditions of an object, followed by those in its lists, such as a Gateway's listeners or a route's parents.
 * @param {{ group: string }} kind
 * @param {ApiObject} object
 * @returns {Condition[]}
 */
export function conditionsOf(kind, object) {
  const top = record(object.status);
  const entries = Object.entries(isCustom(kind) ? top : {}).flatMap(([key, list]) => (Array.isArray(list) ? list : []).map((item, index) => {
    const entry = record(item);
    return { scope: `${key}[${scalar(entry.name ?? record(entry.parentRef ?? entry.ancestorRef).name) || index}]`, list: entry.conditions };
  }));
  return [{ scope: '', list: top.conditions }, ...entries].flatMap(({ scope, list }) =>
    (Array.isArray(list) ? list : []).map(record).filter(({ type }) => scalar(type)).map((condition) => {
      const [type, status, reason, message] = [condition.type, condition.status, condition.reason, condition.message].map(scalar);
      const isOutdated = isCustom(kind) && isOlder(object, condition.observedGeneration ?? top.observedGeneration);
      const current = conditionTone(kind, type, status);
      const since = Date.parse(scalar(condition.lastTransitionTime));
      return { scope, type, status, reason, message, since, isOutdated, tone: isOutdated && current === 'good' ? 'wait' : current };
    }));
}

/**
 * The state of a custom resource in a few words; null if its status does not say.
 * @param {{ group: string }} kind
 * @param {ApiObject} object
 * @returns {{ text: string, tone: string } | null}
 */
export function summary(kind, object) {
  if (object.metadata.deletionTimestamp) return { text: 'Terminating', tone: 'wait' };
  const status = record(object.status);
  const conditions = conditionsOf(kind, object);
  const main = SUMMARIES.flatMap((name) => conditions.filter(({ type }) => type === name));
  if (isOlder(object, status.observedGeneration) || main[0]?.isOutdated) return { text: 'Outdated status', tone: 'wait' };
  const failing = conditions.filter((condition) => condition.tone === 'bad');
  const negative = failing.find(({ type }) => NEGATIVE.test(type));
  const problem = negative ?? main.find((condition) => condition.tone !== 'good') ?? failing[0];
  if (problem) {
    const word = problem === negative ? problem.type : `${problem.status === 'False' ? 'Not' : 'Unknown if'} ${problem.type}`;
    const isReconciling = !negative && conditions.some(({ type, tone: colour }) => type === 'Reconciling' && colour === 'wait');
    return { text: problem.reason ? `${word}: ${problem.reason}` : word, tone: isReconciling ? 'wait' : problem.tone };
  }
  if (main.length) return { text: main[0].type, tone: 'good' };
  const phase = scalar(status.phase) || scalar(status.state);
  return phase ? { text: phase, tone: tone(phase) } : null;
}

/**
 * The fields of a status other than its conditions, as paths and values. One field more than `MAX_FIELDS` is returned
 * if there are more.
 * @param {unknown} status
 */
export function statusFields(status) {
  /** @type {[string, string][]} */
  const fields = [];
  /**
   * @param {string} path
   * @param {unknown} value
   * @param {number} depth
   */
  const visit = (path, value, depth) => {
    if (fields.length > MAX_FIELDS || value === null || value === undefined || value === '') return;
    const name = scalar(path) || 'status';
    if (typeof value !== 'object') fields.push([name, scalar(value)]);
    else if (depth === MAX_DEPTH) fields.push([name, '…']);
    else if (!Array.isArray(value)) {
      for (const [key, inner] of Object.entries(value)) {
        // `conditionsOf` reads the lists at these two depths.
        const isShown = key === 'conditions' && Array.isArray(inner) && (depth === 0 || (depth === 2 && path.endsWith(']')));
        if (!isShown) visit(path ? `${path}.${key}` : key, inner, depth + 1);
      }
    } else if (value.some((item) => typeof item === 'object')) value.forEach((item, index) => visit(`${path}[${index}]`, item, depth + 1));
    else visit(path, value.join(', '), depth);
  };
  visit('', status, 0);
  return fields;
}

/**
 * Adds a Status column to the table of a custom kind, unless its CRD defines one or no object reports a state.
 * @template {{ cells: unknown[], object: ApiObject }} Row
 * @param {{ group: string }} kind
 * @param {{ name: string, priority?: number }[]} columns
 * @param {Row[]} rows Rows with whole objects.
 */
export function withStatusColumn(kind, columns, rows) {
  if (columns.some(({ name, priority }) => !priority && /^(Status|State|Phase)$/i.test(name))) return { columns, rows };
  const states = rows.map(({ object }) => summary(kind, object));
  if (!states.some(Boolean)) return { columns, rows };
  return {
    columns: [columns[0], { name: 'Status', priority: 0 }, ...columns.slice(1)],
    rows: rows.map((row, index) => ({
      ...row, cells: [row.cells[0], states[index]?.text ?? '<none>', ...row.cells.slice(1)], tones: { Status: states[index]?.tone ?? '' },
    })),
  };
}

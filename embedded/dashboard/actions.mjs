// Actions on an object other than editing, each implemented as in kubectl. A button that RBAC forbids shows the reason.

import { json, place, query, refusal, send } from './api.mjs';
import { dataLossWarning } from './data-loss.mjs';
import { action, ask, forbid, h, toast } from './dom.mjs';
import { drain } from './drain.mjs';
import { edited } from './edit.mjs';
import { find, listPage } from './kinds.mjs';
import { template } from './text.mjs';

const MERGE = 'application/merge-patch+json';
const STRATEGIC = 'application/strategic-merge-patch+json';
const REVISION = 'deployment.kubernetes.io/revision';
const is = (kind, ...plurals) => ['apps', 'batch', ''].includes(kind.group) && plurals.includes(kind.plural);

const RESTARTED = ['deployments', 'statefulsets', 'daemonsets'];
const restarted = () => ({ spec: { template: { metadata: { annotations: { 'kubectl.kubernetes.io/restartedAt': new Date().toISOString() } } } } });

/** Buttons for the objects that `chosen()` returns. `done()` is called after the action. */
export function together(kind, namespace, chosen, done) {
  const found = [];
  const add = (verb, label, run, className = '') => {
    const button = action(label, async () => {
      const all = chosen();
      if (!all.length) throw new Error('Nothing is selected.');
      if (await run(all)) done();
    }, { class: className });
    refusal(verb, kind, namespace).then((why) => forbid(button, why));
    found.push(button);
  };
  if (is(kind, ...RESTARTED)) {
    add('patch', 'Restart', async (all) => await agreed(all, 'Restart', 'Their pods are replaced in a rolling update.') && each(all, 'Restarting', ({ metadata }) =>
      send(place(kind, metadata.namespace, metadata.name) + query({ fieldManager: 'dashboard' }), { method: 'PATCH', type: STRATEGIC, body: restarted() })));
  }
  if (kind.verbs.includes('delete')) {
    add('delete', 'Delete', async (all) => await agreed(all, 'Delete', 'Their dependent objects are deleted too.', true, dataLossWarning(kind))
      && each(all, 'Deleting', ({ metadata }) => remove(kind, metadata)), 'danger');
  }
  return found;
}

/** Lists the selected objects and asks for confirmation. */
function agreed(all, verb, effect, danger = false, warning = null) {
  const names = all.map(({ metadata }) => [metadata.namespace, metadata.name].filter(Boolean).join('/'));
  const fields = h('ul', { class: 'results many' }, names.map((name) => h('li', {}, name)));
  return ask(`${verb} ${all.length === 1 ? names[0] : `${all.length} objects`}?`, effect, verb, { danger, fields: [fields, warning] });
}

/** Sends a few requests at a time, and reports each distinct error once. */
async function each(all, done, act) {
  const waiting = [...all];
  const failures = new Map();
  await Promise.all(Array.from({ length: 6 }, async () => {
    for (let next = waiting.shift(); next; next = waiting.shift()) {
      await act(next).catch((error) => failures.set(error.message, (failures.get(error.message) ?? 0) + 1));
    }
  }));
  const failed = [...failures.values()].reduce((sum, count) => sum + count, 0);
  if (failed < all.length) toast(`${done}: ${all.length - failed}`);
  for (const [message, count] of [...failures].slice(0, 3)) toast(count > 1 ? `${message} (${count} times)` : message, true);
  return true;
}

const remove = (kind, { namespace, name, uid }) => send(place(kind, namespace, name), {
  method: 'DELETE', body: { apiVersion: 'v1', kind: 'DeleteOptions', propagationPolicy: 'Background', preconditions: { uid } },
});

/** Buttons for an object. `current()` returns its latest state. */
export function actions(kind, current) {
  const { namespace = '', name } = current().metadata;
  const at = place(kind, namespace, name);
  const patch = (body, type = MERGE, path = at) => send(path + query({ fieldManager: 'dashboard' }), { method: 'PATCH', type, body });
  const found = [];
  const add = (verb, label, run, { part = '', target = kind, className = '' } = {}) => {
    const button = action(label, run, { class: className });
    refusal(verb, target, namespace, target === kind ? name : '', part).then((why) => forbid(button, why));
    found.push(button);
  };
  if (kind.parts.includes('scale')) add('patch', 'Scale', () => scale(current(), patch, `${at}/scale`), { part: 'scale' });
  if (is(kind, ...RESTARTED)) {
    add('patch', 'Edit', async () => {
      const changed = await edited(name, 'Its pods are replaced in a rolling update.', current().spec.template);
      if (changed) await patch({ spec: { template: changed } }, STRATEGIC);
    });
    add('patch', 'Restart', async () => {
      await patch(restarted(), STRATEGIC);
      toast(`${name} is restarting`);
    });
    add('patch', 'Roll back', () => rollBack(kind, current(), patch));
  }
  if (is(kind, 'cronjobs')) {
    const isOff = () => Boolean(current().spec.suspend);
    add('patch', 'Edit', async () => {
      const changed = await edited(name, 'The change applies to future Jobs.', current().spec.jobTemplate.spec.template);
      if (changed) await patch({ spec: { jobTemplate: { spec: { template: changed } } } }, STRATEGIC);
    });
    add('create', 'Run now', () => runNow(current()), { target: find('batch', 'jobs') });
    add('patch', isOff() ? 'Resume' : 'Suspend', () => patch({ spec: { suspend: !isOff() } }));
  }
  if (is(kind, 'nodes')) {
    const isOff = () => Boolean(current().spec.unschedulable);
    add('patch', isOff() ? 'Uncordon' : 'Cordon', () => patch({ spec: { unschedulable: isOff() ? null : true } }));
    add('create', 'Drain', () => drain(name, () => patch({ spec: { unschedulable: true } })), { target: find('', 'pods'), part: 'eviction' });
  }
  if (kind.verbs.includes('delete')) {
    add('delete', 'Delete', async () => {
      const what = `${kind.kind} ${name}${namespace ? ` in ${namespace}` : ''} and its dependent objects will be deleted.`;
      if (!await ask(`Delete ${name}?`, what, 'Delete', { danger: true, fields: [dataLossWarning(kind)] })) return;
      await remove(kind, current().metadata);
      toast(`${name} is being deleted`);
      location.hash = listPage(kind);
    }, { className: 'danger' });
  }
  return found;
}

async function scale({ metadata, spec }, patch, path) {
  const input = h('input', { type: 'number', name: 'replicas', min: 0, required: true, value: spec.replicas ?? 1 });
  const data = await ask(`Scale ${metadata.name}`, '', 'Scale', { fields: [h('label', {}, 'Replicas', input)] });
  if (!data) return;
  const replicas = Number(data.get('replicas'));
  await patch({ spec: { replicas } }, MERGE, path);
  toast(`${metadata.name} scaled to ${replicas}`);
}

async function runNow({ apiVersion, kind, metadata, spec }) {
  const { metadata: { labels, annotations } = {}, spec: job } = spec.jobTemplate;
  const body = {
    apiVersion: 'batch/v1', kind: 'Job', spec: job,
    metadata: {
      generateName: `${metadata.name.slice(0, 40)}-manual-`, labels, annotations: { ...annotations, 'cronjob.kubernetes.io/instantiate': 'manual' },
      ownerReferences: [{ apiVersion, kind, name: metadata.name, uid: metadata.uid, controller: true }],
    },
  };
  const made = await json(place(find('batch', 'jobs'), metadata.namespace), { method: 'POST', body });
  toast(`${made.metadata.name} created`);
}

/** Previous pod templates: from ReplicaSets for a Deployment, otherwise from ControllerRevisions. */
async function revisions(kind, { metadata, spec }) {
  const isDeployment = kind.plural === 'deployments';
  const holder = find('apps', isDeployment ? 'replicasets' : 'controllerrevisions');
  const labels = Object.entries(spec.selector.matchLabels ?? {}).map(([key, value]) => `${key}=${value}`).join();
  const { items } = await json(place(holder, metadata.namespace) + query({ labelSelector: labels }));
  const own = items.filter(({ metadata: { ownerReferences = [] } }) => ownerReferences.some(({ uid }) => uid === metadata.uid));
  const images = (pod) => (pod?.spec?.containers ?? []).map(({ image }) => image).join(', ');
  const all = own.map((item) => (isDeployment
    ? { number: Number(item.metadata.annotations?.[REVISION]), images: images(item.spec.template), type: 'application/json-patch+json', body: [{ op: 'replace', path: '/spec/template', value: template(item) }] }
    : { number: item.revision, images: images(item.data?.spec?.template), type: STRATEGIC, body: item.data }));
  return all.sort((a, b) => b.number - a.number);
}

async function rollBack(kind, object, patch) {
  const [, ...former] = await revisions(kind, object);
  if (!former.length) throw new Error(`${object.metadata.name} has no previous revision.`);
  const choice = h('select', { name: 'revision' }, former.map(({ number, images }, index) => h('option', { value: index }, `${number}: ${images}`)));
  const data = await ask(`Roll back ${object.metadata.name}`, '', 'Roll back', { fields: [h('label', {}, 'To revision', choice)] });
  if (!data) return;
  const { number, type, body } = former[Number(data.get('revision'))];
  await patch(body, type);
  toast(`${object.metadata.name} is rolling back to revision ${number}`);
}

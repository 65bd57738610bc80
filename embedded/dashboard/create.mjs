// The Create page: applies each document of a manifest, as `kubectl apply --server-side` does.

import { place, query, send, session } from './api.mjs';
import { action, h } from './dom.mjs';
import { discover, ofManifest, showPage } from './kinds.mjs';
import { documents } from './manifest.mjs';

const MANAGER = 'dashboard';
const PAGE = '#/create';
const APPLY = 'application/apply-patch+yaml';
const EXAMPLE = `apiVersion: apps/v1
kind: Deployment
metadata:
  name: hello
spec:
  replicas: 2
  selector:
    matchLabels: {app: hello}
  template:
    metadata:
      labels: {app: hello}
    spec:
      containers:
      - name: hello
        image: nginx
`;

export function creation(namespace) {
  const draft = session.draft?.path === PAGE ? session.draft.text : '';
  const text = h('textarea', { class: 'code', spellcheck: 'false', 'aria-label': 'Manifest', placeholder: EXAMPLE, value: draft });
  let applied = '';
  const force = h('input', { type: 'checkbox' });
  const results = h('ul', { class: 'results', role: 'status' });
  const file = h('input', { type: 'file', accept: '.yaml,.yml,.json', hidden: true, onchange: async () => {
    text.value = await file.files[0].text();
  } });
  const run = async (dryRun) => {
    results.replaceChildren();
    const { value } = text;
    let found;
    try {
      found = documents(value);
    } catch (error) {
      return results.append(h('li', { class: 'bad' }, `Invalid manifest: ${error.message}`));
    }
    if (!found.length) results.append(h('li', { class: 'bad' }, 'There is nothing to create: paste a manifest.'));
    let isDone = !dryRun;
    for (const [index, document] of found.entries()) {
      const named = `${document.kind || `document ${index + 1}`} ${document.name || document.generateName}`;
      try {
        const { kind, object, created } = await apply(document, namespace, { dryRun, force: force.checked });
        const done = dryRun ? 'is valid' : created ? 'created' : 'configured';
        results.append(h('li', { class: 'good' }, h('a', { href: dryRun ? null : showPage(kind, object.metadata) }, named), ` ${done}`));
      } catch (error) {
        isDone = false;
        results.append(h('li', { class: 'bad' }, `${named}: ${error.message}`));
      }
    }
    if (isDone) applied = value;
    return undefined;
  };
  const element = h('section', { class: 'page form' },
    h('header', {}, h('h1', {}, 'Create'), h('button', { onclick: () => file.click() }, 'Open a file')),
    h('p', {}, `YAML or JSON; separate documents with ---. Objects without a namespace are created in ${namespace || 'default'}.`),
    text, file,
    h('div', { class: 'actions' }, h('label', {}, force, 'Force conflicts with other field managers'),
      action('Dry run', () => run(true)), action('Apply', () => run(false), { class: 'primary' })),
    results);
  const stop = () => {
    if (text.value !== applied) session.draft = { path: PAGE, text: text.value };
    else if (session.draft?.path === PAGE) session.draft = null;
  };
  return { element, stop, ready: () => text.focus() };
}

async function apply(document, home, { dryRun, force }) {
  if (!document.apiVersion || !document.kind) throw new Error('apiVersion and kind must be set');
  // The previous document may have been the CRD for this kind.
  if (!ofManifest(document)) await discover();
  const known = ofManifest(document);
  if (!known) throw new Error(`no matches for kind "${document.kind}" in version "${document.apiVersion}"`);
  const kind = { ...known, version: document.version };
  const namespace = kind.namespaced ? document.namespace || home || 'default' : '';
  const options = { dryRun: dryRun && 'All', fieldManager: MANAGER };
  const request = document.name
    ? send(place(kind, namespace, document.name) + query({ ...options, force }), { method: 'PATCH', type: APPLY, body: document.body })
    : send(place(kind, namespace) + query(options), { method: 'POST', type: 'application/yaml', body: document.body });
  const response = await request;
  return { kind, created: response.status === 201, object: await response.json() };
}

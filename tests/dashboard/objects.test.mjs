// The causes of failures, the details of objects, and their creation and deletion.

import assert from 'node:assert/strict';
import { beforeEach, test } from 'node:test';
import { go, open, until } from './browser.mjs';
import { page, press, shows, signedInServer } from './fixtures.mjs';
import { documents } from '../../embedded/dashboard/manifest.mjs';

const POD = { kind: 'Pod', uid: 'pods/ada/train' };
const VOLUMES = [{ name: 'v', persistentVolumeClaim: { claimName: 'data' } }];

let server = signedInServer();

/**
 * @param {object} involvedObject
 * @param {string} reason
 * @param {string} message
 */
function emit(involvedObject, reason, message) {
  const type = reason.includes('Failed') ? 'Warning' : 'Normal';
  server.put('events', `event-${btoa(message)}`, '', 'ada', { involvedObject, type, reason, message, lastTimestamp: '2026-01-02T03:04:05Z' });
}

beforeEach(() => {
  server = signedInServer();
  server.put('pods', 'train', 'Pending', 'ada', { spec: { containers: [], volumes: VOLUMES }, status: { phase: 'Pending' } });
  server.put('persistentvolumeclaims', 'data', 'Pending', 'ada', { status: { phase: 'Pending' } });
});

test('the overview explains an OOM-killed Job, whose retries do not hide a failed mount', async () => {
  const status = { phase: 'Failed', containerStatuses: [{ name: 'main', state: { terminated: { exitCode: 137, reason: 'OOMKilled' } } }] };
  for (let retry = 0; retry < 10; retry += 1) {
    server.put('pods', `job-${retry}`, 'OOMKilled', 'ada', { metadata: { ownerReferences: [{ uid: 'job' }] }, status });
  }

  await open();
  await shows('Container main failed: it exceeded its memory limit (OOMKilled).');

  emit(POD, 'FailedMount', 'secret "key" not found');
  await shows('train ada Cannot mount a volume: secret "key" not found');
});

test('the overview explains a PVC that cannot be provisioned, until it is bound', async () => {
  const pvc = { kind: 'PersistentVolumeClaim', uid: 'persistentvolumeclaims/ada/data' };
  emit(pvc, 'ProvisioningFailed', 'no such class');
  emit(pvc, 'ExternalProvisioning', 'waiting');

  await open();
  await shows('train ada PVC data is not bound: no such class');
  await shows('PVCs that are not bound data ada no such class');

  server.put('persistentvolumeclaims', 'data', 'Bound', 'ada', { status: { phase: 'Bound' } });
  await until('no cause', () => !page().includes('not bound'));
});

test('the newest pull progress is shown until the pull ends', async () => {
  emit(POD, 'FailedMount', 'fixed since');
  emit(POD, 'PullProgress', 'Pulling image "x": 1.2 GB of 4.0 GB (30%)');
  await open();
  await shows('train ada Pulling image "x": 1.2 GB');

  go('#/show/-/pods/ada/train');
  emit(POD, 'PullProgress', '(combined from similar events): Pulling image "x": 2.0 GB of 4.0 GB (50%)');
  await shows('Events Pulling image "x": 2.0 GB');

  emit(POD, 'Pulled', 'done');
  await until('no cause', () => !/Pulling|Cannot mount/.test(page()));
});

test('the page of a pod shows its command, environment and mounts', async () => {
  const container = {
    name: 'main',
    command: ['sh', '-c', 'echo hi'],
    env: [{ name: 'A', value: '1' }, { name: 'B', valueFrom: { secretKeyRef: { name: 'hub', key: 'token' } } }],
    volumeMounts: [{ name: 'v', mountPath: '/data', readOnly: true }],
  };
  server.put('pods', 'train', 'Running', 'ada', { spec: { containers: [container], volumes: VOLUMES } });

  await open('#/show/-/pods/ada/train');
  await shows("Command sh -c 'echo hi' Environment A=1 B from Secret hub, key token Mounts /data from PVC data, read-only");
});

test('a name can contain the operators of a field selector', async () => {
  const name = 'cn=ada,ou=a\\b';
  server.put('rolebindings', name, '', 'ada', { subjects: [{ kind: 'User', name: 'ada' }] });

  await open(`#/show/rbac.authorization.k8s.io/rolebindings/ada/${encodeURIComponent(name)}`);
  await shows('Subjects User ada');
});

test('single and bulk deletions warn about data loss', async () => {
  await open('#/show/-/persistentvolumeclaims/ada/data');
  await shows('Details');
  press('Delete');
  await shows('Deleting a PVC permanently erases its data');

  server.put('namespaces', 'ada', 'Active');
  await open('#/list/-/namespaces');
  await shows('ada Active');
  for (const label of ['Select', 'All', 'Delete']) press(label);
  await shows('permanently erases the data of each PVC');
});

test('Lists and flow-style YAML are split into unchanged objects', () => {
  const flow = `{kind: Secret, metadata: {labels: {name: no}, name: "a,}"}, # it's }\n    stringData: {b: it's}}`;
  const block = 'kind: ConfigMap\n  data:\n    a: |\n      - kind: x\n\n      # text\n  metadata:\n    name: b\n';

  const objects = documents(`items:\n- ${block}- ${flow}\nkind: List\n--- {kind: List, items: [${flow},]}\n---\n# comment\n${flow}`);

  assert.deepEqual(objects.map(({ kind, name }) => `${kind} ${name}`), ['ConfigMap b', 'Secret a,}', 'Secret a,}', 'Secret a,}']);
  assert.equal(objects[0].body, `  ${block}`);
  assert.equal(objects[2].body, flow);
  assert.throws(() => documents('{kind: Pod'), /not closed/);
  assert.throws(() => documents('{kind: Pod} {kind: Pod}'), /separate documents/);
});

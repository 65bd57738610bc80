// Resource totals, upgrades, backups, Helm releases and the status of custom resources. Run by
// tests/tests/it/dashboard.rs, or by `node --test tests/dashboard`.

import assert from 'node:assert/strict';
import { beforeEach, test } from 'node:test';
import { gzipSync } from 'node:zlib';
import { go, open, pass, seen, until } from './browser.mjs';
import { Server } from './server.mjs';
import { chartCells, MAX_RELEASE_BYTES } from '../../embedded/dashboard/helm.mjs';
import { backupReport, replicationReport, upgradeReport } from '../../embedded/dashboard/maintenance.mjs';
import { conditionsOf, isCustom, MAX_FIELDS, statusFields, summary } from '../../embedded/dashboard/status.mjs';
import { podRequest, totalLines } from '../../embedded/dashboard/totals.mjs';

const HOUR = 3_600_000;
const CUSTOM = { group: 'example.com' };
const CREATED = '2026-01-02T03:04:05Z';
const PASSWORD = 'top-secret';

const page = () => seen().replace(/\s+/g, ' ');
/** @param {string} text */
const shows = (text) => until(text, () => page().includes(text));
/** @param {string} cpu */
const requesting = (cpu) => ({ resources: { requests: { cpu } } });

let server = new Server();

beforeEach(() => {
  server = new Server();
  sessionStorage.removeItem('namespace');
  sessionStorage.setItem('rk-token', server.token);
});

test('requests follow the rules of the scheduler', () => {
  /** @param {object} spec */
  const cpu = (spec, phase = 'Running') => podRequest({ spec: { nodeName: 'a', containers: [requesting('1'), requesting('2'), {}], ...spec }, status: { phase } }, 'cpu');
  const sidecar = { ...requesting('1'), restartPolicy: 'Always' };
  assert.equal(cpu({}), 3);
  assert.equal(cpu({ initContainers: [requesting('2')] }), 3);
  assert.equal(cpu({ initContainers: [sidecar] }), 4);
  assert.equal(cpu({ initContainers: [sidecar, requesting('5')] }), 6);
  assert.equal(cpu({ initContainers: [requesting('5'), sidecar] }), 5);
  assert.equal(cpu({ ...requesting('8'), overhead: { cpu: '500m' } }), 8.5);
  assert.deepEqual([cpu({ nodeName: '' }), cpu({}, 'Succeeded'), cpu({}, 'Failed')], [0, 0, 0]);
  assert.equal(podRequest({ spec: { nodeName: 'a', containers: [{ resources: { requests: { memory: '129e6' } } }] } }, 'memory'), 129e6);
});

test('missing metrics are not shown as zero usage', () => {
  const nodes = { items: [{ status: { allocatable: { cpu: '2' } } }] };
  assert.deepEqual(totalLines('cpu', { nodes, pods: {}, metrics: { items: [] } }, '').map(({ text }) => text), ['No metrics are available', 'Loading…', '2 cores']);
  assert.equal(totalLines('cpu', { nodes, pods: { items: [] }, metrics: { items: [] } }, 'empty')[0].text, '0 cores (0 %)');
});

test('the overview shows totals of the cluster or of a namespace, and pod lists show the node', async () => {
  for (const name of ['edge-1', 'edge-2']) server.put('nodes', name, 'Ready', '', { status: { allocatable: { cpu: '2', memory: '4Gi' } } });
  const pod = { spec: { nodeName: 'edge-2', containers: [{ resources: { requests: { cpu: '500m', memory: '1Gi' } } }] }, status: { phase: 'Running' } };
  server.put('pods', 'web', 'Running', 'shop', pod);
  server.metrics = { nodes: [{ usage: { cpu: '1', memory: '2Gi' } }], pods: [] };
  await open();
  await shows('CPU Usage 1 core (25 %) Only 1 of 2 nodes reported metrics. Requests 0.5 cores (13 %) Capacity 4 cores');
  server.metrics.nodes.push({ usage: { cpu: '1', memory: '2Gi' } });
  server.put('pods', 'db', 'Running', 'data', pod);
  await shows('Memory Usage 4 GiB (50 %) Requests 2 GiB (25 %) Capacity 8 GiB');
  server.metrics.pods = [{ metadata: { name: 'web', namespace: 'shop' }, containers: [{ usage: { cpu: '100m' } }, { usage: { cpu: '300m' } }] }];
  go('#/?namespace=shop');
  await shows('CPU in shop Usage 0.4 cores (10 %) Requests 0.5 cores (13 %)');
  go('#/list/-/pods');
  await until('the node', () => /web Running \w+ edge-2/.test(page()));
});

test('what the user may not read is not shown as healthy or empty', async () => {
  server.may = (_, plural) => ['namespaces', 'pods'].includes(plural);
  await open();
  await shows('Usage No permission to list metrics Requests 0 cores Capacity No permission to list nodes');
  await shows('Upgrade Unknown You do not have permission to list UpgradePlans.');
  await shows('Backups Unknown You do not have permission to list ConfigMaps in kube-system.');
  server.put('pods', 'web', 'Running', 'shop', { metadata: { creationTimestamp: CREATED }, spec: { containers: [] } });
  go('#/show/-/pods/shop/web');
  await shows('Warnings You do not have permission to list events.');
  go('#/show/-/pods/shop/web/events');
  await shows('events is forbidden');
  go('#/gpus');
  await shows('nodes is forbidden');
  assert.doesNotMatch(page(), /No node has devices/);
  // The role `view` can read ConfigMaps, but not Secrets.
  server.may = (_, plural) => plural !== 'secrets';
  go('#/helm');
  await shows('Releases may be missing from this list: secrets is forbidden');
  await pass(1000);
  assert.doesNotMatch(page(), /nothing here|Helm releases 0/);
});

test('an upgrade is successful only if its current generation has upgraded every machine', () => {
  /** @param {object} status */
  const state = (status) => {
    const report = upgradeReport({ metadata: { generation: 2 }, spec: { version: '0.3.0' }, status: { observedGeneration: 2, upgraded: 3, total: 3, ...status } });
    return [report.state, report.tone];
  };
  assert.deepEqual(state({ phase: 'Succeeded' }), ['Succeeded', 'good']);
  assert.deepEqual(state({ phase: 'Succeeded', upgraded: 2 }), ['Incomplete', 'wait']);
  assert.deepEqual(state({ phase: 'Succeeded', observedGeneration: 1 }), ['Pending', 'wait']);
  assert.deepEqual(state({ phase: 'Failed' }), ['Failed', 'bad']);
  assert.deepEqual(state({ phase: 'SomethingNew' }), ['SomethingNew', 'wait']);
});

test('backups are healthy only if one has succeeded and none is overdue', () => {
  const now = Date.parse(CREATED);
  /** @param {Record<string, string>} data */
  const state = (data, later = 0) => {
    const report = backupReport(data, now + later);
    return [report.state, report.tone];
  };
  const scheduled = { lastSuccessTime: CREATED, schedule: '6h', nextDueTime: CREATED };
  assert.deepEqual(state(scheduled, HOUR), ['On schedule', 'good']);
  assert.deepEqual(state(scheduled, HOUR + 1), ['Overdue', 'bad']);
  assert.deepEqual(state({ ...scheduled, lastFailureTime: CREATED }), ['The last backup failed', 'bad']);
  assert.deepEqual(state({ ...scheduled, lastVerifyFailureTime: CREATED }), ['The verification failed', 'bad']);
  for (const volumes of ['[', '{}', '[null]']) assert.deepEqual(state({ ...scheduled, volumes }), ['Unknown', 'wait']);
  assert.deepEqual(state({ ...scheduled, nextDueTime: 'soon' }), ['Unknown', 'wait']);
  assert.deepEqual(state({ schedule: '6h', nextDueTime: CREATED }), ['No backup is recorded', 'wait']);
  assert.deepEqual(state({ lastSuccessTime: CREATED }), ['The last backup succeeded', '']);
});

test('the replication card names the PVC of each degraded volume', () => {
  const healthy = { metadata: { name: 'a' } };
  const annotations = { 'rk.io/degraded': 'the replica on node n2 is outdated' };
  const bound = { metadata: { name: 'b', annotations }, spec: { claimRef: { namespace: 'shop', name: 'db' } } };
  assert.deepEqual(replicationReport([healthy]), { state: '0 of 1 degraded', tone: 'good', lines: [] });
  assert.deepEqual(replicationReport([healthy, bound, { metadata: { name: 'c', annotations } }]), {
    state: '2 of 3 degraded',
    tone: 'bad',
    lines: ['shop/db: the replica on node n2 is outdated', 'c: the replica on node n2 is outdated'],
  });
});

test('the overview follows upgrades and backups', async () => {
  await open();
  await shows('Upgrade No upgrade is requested Backups No backup is recorded');
  server.serve(['rk.io', 'upgradeplans', 'UpgradePlan', false]);
  await open();
  const status = { phase: 'UpgradingAgents', upgraded: 3, total: 5, observedGeneration: 1, message: '<b>edge-4</b>' };
  server.put('upgradeplans', 'cluster', '', '', { metadata: { generation: 1 }, spec: { version: '0.3.0' }, status });
  await shows('Upgrading agents Target version: 0.3.0 3 of 5 machines are upgraded. <b>edge-4</b> Plan Machines');
  const nextDueTime = new Date(Date.now() - HOUR + 60_000).toISOString();
  const volumes = JSON.stringify([
    { name: 'pvc-1', namespace: 'shop', claim: 'db', lastBackupID: '3f2a9c1e', lastBackupTime: nextDueTime, error: 'offline' },
    { name: 'media', unsupported: 'it is an NFS volume' },
  ]);
  server.put('configmaps', 'rk-backup-status', '', 'kube-system', { data: { lastSuccessTime: nextDueTime, schedule: '6h', nextDueTime, volumes } });
  await shows('Backups On schedule');
  assert.match(page(), /not saved: 2 .* shop\/db: last good backup \w+ ago \(3f2a9c1e\)\. Failed: offline media: not saved, because it is an NFS/);
  await shows('Backups Overdue');
  server.stop();
  await shows('Backups Unknown');
});

/** @param {string} version */
const release = (version) => JSON.stringify({
  chart: { metadata: { name: 'shop', version, appVersion: '7.1' } }, config: { password: PASSWORD }, manifest: PASSWORD, info: { description: PASSWORD, notes: PASSWORD },
});
/** @param {Buffer} bytes */
const secret = (bytes) => ({ data: { release: btoa(bytes.toString('base64')) } });

test('invalid and oversized Helm releases are reported without their content', async () => {
  const packed = gzipSync(release('1.0.0'));
  assert.deepEqual(await chartCells('secrets', secret(packed)), ['shop-1.0.0', '7.1']);
  assert.deepEqual(await chartCells('secrets', secret(Buffer.from(release('1.0.0')))), ['shop-1.0.0', '7.1']);
  assert.deepEqual(await chartCells('configmaps', { data: { release: packed.toString('base64') } }), ['shop-1.0.0', '7.1']);
  for (const object of [{}, { data: { release: '%' } }, secret(packed.subarray(0, 30)), secret(gzipSync(PASSWORD)), secret(gzipSync('null'))]) {
    assert.deepEqual(await chartCells('secrets', object), ['(release is invalid)', '']);
  }
  const padded = (/** @type {number} */ length) => chartCells('secrets', secret(gzipSync(release('1.0.0').padEnd(length))));
  assert.deepEqual(await padded(MAX_RELEASE_BYTES), ['shop-1.0.0', '7.1']);
  assert.deepEqual(await padded(MAX_RELEASE_BYTES + 1), ['(release is too large)', '']);
});

test('the newest revision of each Helm release is listed without its values', async () => {
  /**
   * @param {string} name
   * @param {number} version
   * @param {string} status
   */
  const put = (name, version, status) => server.put('secrets', `sh.helm.release.v1.${name}.v${version}`, '', 'shop', {
    type: 'helm.sh/release.v1',
    // The data is not compressed, because decompression takes real time, which the page's clock does not wait for.
    metadata: { labels: { owner: 'helm', name, version: String(version), status } }, ...secret(Buffer.from(release(`1.0.${version}`))),
  });
  put('web', 10, 'failed');
  put('web', 9, 'deployed');
  for (const name of ['a', 'b', 'c', 'd', 'e']) put(name, 1, 'deployed');
  await open('#/helm');
  await shows('web shop failed 10 shop-1.0.10 7.1');
  await shows('e shop deployed 1 shop-1.0.1 7.1');
  assert.match(page(), /Helm releases 6/);
  assert.doesNotMatch(page(), new RegExp(`1\\.0\\.9|${PASSWORD}`));
  server.may = (verb) => verb !== 'get';
  put('web', 11, 'pending-upgrade');
  await shows('web shop pending-upgrade 11 (no permission)');
});

test('the state of a custom resource is derived from its conditions', () => {
  /** @param {unknown} status */
  const state = (status) => Object.values(summary(CUSTOM, { metadata: { generation: 2 }, status }) ?? {});
  const ready = { type: 'Ready', status: 'True' };
  const waiting = { type: 'Ready', status: 'False', reason: 'NoDisk' };
  assert.deepEqual(state({ conditions: [ready, { type: 'Stalled', status: 'False' }, { type: 'Paused', status: 'False' }] }), ['Ready', 'good']);
  assert.deepEqual(state({ conditions: [waiting] }), ['Not Ready: NoDisk', 'bad']);
  assert.deepEqual(state({ conditions: [waiting, { type: 'Reconciling', status: 'True' }] }), ['Not Ready: NoDisk', 'wait']);
  assert.deepEqual(state({ conditions: [ready, { type: 'Degraded', status: 'True' }] }), ['Degraded', 'bad']);
  assert.deepEqual(state({ conditions: [{ ...ready, status: 'Unknown' }] }), ['Unknown if Ready', 'wait']);
  assert.deepEqual(state({ conditions: [{ ...ready, observedGeneration: 1 }] }), ['Outdated status', 'wait']);
  assert.deepEqual(state({ observedGeneration: 1, phase: 'Running' }), ['Outdated status', 'wait']);
  assert.deepEqual(state({ phase: 'Running' }), ['Running', 'good']);
  const parents = [{ parentRef: { name: 'edge' }, conditions: [{ type: 'Accepted', status: 'True' }, { type: 'ResolvedRefs', status: 'False' }] }];
  assert.deepEqual(state({ parents }), ['Not ResolvedRefs', 'bad']);
  assert.equal(conditionsOf(CUSTOM, { metadata: {}, status: { parents } })[0].scope, 'parents[edge]');
  for (const status of [undefined, null, 'text', [1], { conditions: 'text' }, { conditions: [null, 1, { type: {} }], phase: {} }]) assert.deepEqual(state(status), []);
  assert.deepEqual(['', 'apps', 'networking.k8s.io', 'gateway.networking.k8s.io'].map((group) => isCustom({ group })), [false, false, false, true]);
});

test('status fields are flattened and limited', () => {
  const status = { conditions: [{ type: 'Ready' }], replicas: 0, tls: { enabled: false }, hosts: ['a', 'b'], members: [{ name: 'a', conditions: [{ type: 'Ready' }] }] };
  assert.deepEqual(statusFields(status), [['replicas', '0'], ['tls.enabled', 'false'], ['hosts', 'a, b'], ['members[0].name', 'a']]);
  assert.equal(statusFields({ members: Array(10_000).fill({ name: 'a' }) }).length, MAX_FIELDS + 1);
  assert.deepEqual(statusFields({ a: { b: { c: { d: { e: { f: 1 } } } } } }), [['a.b.c.d.e', '…']]);
  assert.ok(statusFields({ text: 'x'.repeat(100_000) })[0][1].length < 2000);
});

test('the list and the page of a custom resource show its status', async () => {
  server.serve([CUSTOM.group, 'databases', 'Database', true]);
  /** @param {unknown} status */
  const put = (status) => server.put('databases', 'orders', '', 'shop', { metadata: { creationTimestamp: CREATED }, spec: null, status });
  put({ primary: 'orders-1', conditions: [{ type: 'Ready', status: 'False', reason: 'NoDisk', message: 'The disk is full.' }] });
  await open('#/list/example.com/databases');
  await shows('orders shop Not Ready: NoDisk');
  go('#/show/example.com/databases/shop/orders');
  await shows('Conditions Ready False NoDisk: The disk is full. Status primary orders-1');
  put({ phase: 'Running', conditions: 'none' });
  await shows('Status phase Running conditions none');
  put(null);
  await until('the status is removed', () => !page().includes('Running'));
});

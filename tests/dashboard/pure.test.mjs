// The dashboard's parts that need no browser. Run by tests/tests/it/dashboard.rs, or by `node --test tests/dashboard`.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { addresses, forwarded } from '../../embedded/dashboard/about.mjs';
import { bearerProtocol, place, query } from '../../embedded/dashboard/api.mjs';
import { certificate } from '../../embedded/dashboard/certificate.mjs';
import { leaving } from '../../embedded/dashboard/drain.mjs';
import { changes, written } from '../../embedded/dashboard/edit.mjs';
import { devices } from '../../embedded/dashboard/gpus.mjs';
import { amount, busiest, merged, times, top } from '../../embedded/dashboard/history.mjs';
import { parts, showPage } from '../../embedded/dashboard/kinds.mjs';
import { concerns, mentions } from '../../embedded/dashboard/links.mjs';
import { split } from '../../embedded/dashboard/log-decoder.mjs';
import { merge } from '../../embedded/dashboard/log-view.mjs';
import { documents } from '../../embedded/dashboard/manifest.mjs';
import { Screen, styled, typed } from '../../embedded/dashboard/screen.mjs';
import { ending } from '../../embedded/dashboard/shell.mjs';
import { age, arrange, cellText, essence, seconds, size, template, tone, withoutManagedFields } from '../../embedded/dashboard/text.mjs';
import { figures } from '../../embedded/dashboard/usage.mjs';
import { Lines, pause, Rows } from '../../embedded/dashboard/watch.mjs';
import { unscheduled, why } from '../../embedded/dashboard/why.mjs';

const shown = (screen) => screen.lines.map((line) => line.map(({ text }) => text).join('').trimEnd());

test('ages are formatted as in kubectl and advance', () => {
  const ages = [[5, '5s'], [119, '119s'], [125, '2m5s'], [600, '10m'], [10_800, '3h'], [11_000, '3h3m'], [172_800, '2d'], [700_000, '8d'], [70_000_000, '2y80d']];
  for (const [total, text] of ages) assert.equal(age(total), text);
  assert.equal(seconds('2m5s'), 125);
  assert.ok(Number.isNaN(seconds('<unknown>')));
  const row = { object: { metadata: {} }, at: 1000 };
  assert.equal(cellText({ name: 'Last Seen' }, '5s', row, 4000), '8s');
  assert.equal(cellText({ name: 'Last Seen' }, '<unknown>', row, 4000), '<unknown>');
});

test('rows are found by every word, in a natural order', () => {
  const row = (name, cells, labels) => ({ cells: [name, ...cells], at: 0, object: { metadata: { name, namespace: 'a', labels } } });
  const rows = [row('web-10', ['Running'], { app: 'web' }), row('web-9', ['Failed'], { app: 'web' }), row('db', ['Running'])];
  const columns = [{ name: 'Name' }, { name: 'Status' }];
  const names = (view) => arrange(rows, columns, view, 0).map(({ cells }) => cells[0]);
  assert.deepEqual(names({}), ['db', 'web-9', 'web-10']);
  assert.deepEqual(names({ filter: 'APP=web running' }), ['web-10']);
  assert.deepEqual(names({ by: 0, down: true }), ['web-10', 'web-9', 'db']);
});

test('statuses have colour classes', () => {
  assert.deepEqual(['Running', 'CrashLoopBackOff', 'ErrImageNeverPull', 'Pending', 'NotReady', 'Ready,SchedulingDisabled', 'Running, not ready'].map(tone), ['good', 'bad', 'bad', 'wait', 'bad', 'wait', 'wait']);
});

test('each document of a manifest yields its kind, namespace and name', () => {
  const found = documents('\uFEFF# first\r\napiVersion: apps/v1\r\nkind: Deployment # really\r\nmetadata:\r\n  labels:\r\n    name: no\r\n  name: "web"\r\n  namespace: shop\r\n---\n\n---\n'
    + 'metadata: {name: b, namespace: c}\nkind: ConfigMap\napiVersion: v1\n--- # last\n{"apiVersion":"v1","kind":"List","items":[{"apiVersion":"v1","kind":"Secret","metadata":{"name":"s"}}]}');
  assert.deepEqual(found.map(({ group, version, kind, namespace, name }) => [group, version, kind, namespace, name]),
    [['apps', 'v1', 'Deployment', 'shop', 'web'], ['', 'v1', 'ConfigMap', 'c', 'b'], ['', 'v1', 'Secret', '', 's']]);
  assert.deepEqual(documents('# nothing\n---\n'), []);
});

test('status updates are not edit conflicts', () => {
  const yaml = (version, replicas, ready) => `kind: D\nmetadata:\n  generation: 1\n  managedFields:\n  - apiVersion: v1\n    fieldsV1:\n      f:a: {}\n  name: x\n  resourceVersion: '${version}'\nspec:\n  replicas: ${replicas}\nstatus:\n  conditions:\n  - type: A\n  ready: ${ready}\n`;
  assert.ok(!withoutManagedFields(yaml(1, 1, 1)).includes('f:a') && withoutManagedFields(yaml(1, 1, 1)).includes('  name: x'));
  assert.equal(essence(yaml(1, 1, 1)), essence(yaml(2, 1, 0)));
  assert.notEqual(essence(yaml(1, 1, 1)), essence(yaml(2, 3, 1)));
});

test('a rollback restores the pod template of the Deployment', () => {
  const pod = { metadata: { labels: { app: 'a', 'pod-template-hash': '1' } }, spec: {} };
  assert.deepEqual(template({ spec: { template: pod } }), { metadata: { labels: { app: 'a' } }, spec: {} });
});

test('events change the rows, and the resourceVersion', () => {
  const rows = new Rows();
  const table = (name, cell, resourceVersion) => ({ kind: 'Table', rows: [{ cells: [cell], object: { metadata: { uid: name, name, resourceVersion } } }] });
  rows.page({ ...table('a', 1, '5'), metadata: { resourceVersion: '7', continue: 'x' }, columnDefinitions: [{ name: 'N' }] }, 0);
  assert.deepEqual([rows.version, rows.more, rows.columns.length], ['7', true, 1]);
  assert.ok(rows.event({ type: 'MODIFIED', object: table('a', 2, '8') }, 1));
  assert.ok(rows.event({ type: 'ADDED', object: table('b', 3, '9') }, 1));
  assert.ok(!rows.event({ type: 'BOOKMARK', object: table('', 0, '12') }, 1));
  assert.deepEqual([...rows.rows.values()].map(({ cells }) => cells[0]), [2, 3]);
  rows.event({ type: 'DELETED', object: table('a', 2, '13') }, 1);
  assert.deepEqual([rows.rows.size, rows.version], [1, '13']);
  assert.throws(() => rows.event({ type: 'ERROR', object: { code: 410, message: 'too old' } }, 1), { code: 410, message: 'too old' });
});

test('a stream is split into lines, and retries back off', () => {
  const lines = new Lines();
  assert.deepEqual([lines.push('a\nb'), lines.push('c\n\n'), lines.end()], [['a'], ['bc', ''], '']);
  assert.ok(pause(0, 0) < 500 && pause(3, 0.5) === 4000 && pause(99, 1) === 10_000);
});

test('names are escaped in URLs', () => {
  const pods = { group: '', version: 'v1', plural: 'pods', namespaced: true };
  assert.equal(place(pods, 'a/b', '../x', 'log'), '/api/v1/namespaces/a%2Fb/pods/..%2Fx/log');
  assert.equal(query({ a: ['x', 'y z'], b: '', c: false, d: true }), '?a=x&a=y+z&d=true');
  assert.deepEqual(parts(showPage(pods, { namespace: 'a', name: 'b/c' }, 'logs')), ['show', '', 'pods', 'a', 'b/c', 'logs']);
  assert.deepEqual(parts('#/list/-/%'), ['list', '', '%'], 'typed by hand');
  assert.equal(bearerProtocol('secret?>'), 'base64url.bearer.authorization.k8s.io.c2VjcmV0Pz4');
});

test('devices are counted with the pods that have them', () => {
  const node = { metadata: { name: 'n', uid: 'u' }, status: { allocatable: { cpu: '4', 'nvidia.com/gpu': '2' } } };
  const pod = (name, phase) => ({ metadata: { namespace: 'a', name }, status: { phase }, spec: { nodeName: 'n', containers: [{ resources: { limits: { 'nvidia.com/gpu': '1' } } }] } });
  assert.deepEqual(devices([node], [pod('x', 'Running'), pod('y', 'Succeeded')])[0].cells, ['n', 'nvidia.com/gpu', '', 2, 1, 'a/x']);
});

test('a pod that moved has one history', () => {
  const node = (values) => ({ history: { from: '2026-01-02T03:04:05Z', stepSeconds: 60, pods: [{ figures: { cpuNanoCores: values } }] } });
  const { step, figures } = merged({ nodes: [node([1, null, null]), { error: 'it does not answer' }, node([null, null, 3])] });
  assert.deepEqual([step, figures], [60_000, { cpuNanoCores: [1, null, 3] }]);
  assert.deepEqual(merged({ nodes: [] }).figures, {});
  const shown = [['cpuNanoCores', 2.5e8], ['cpuNanoCores', 2.5e9], ['memoryBytes', 3 * 2 ** 30], ['diskBytesPerSecond', 0]];
  assert.deepEqual(shown.map((pair) => amount(...pair)), ['0.25 cores', '2.5 cores', '3 GiB', '0 B/s']);
  assert.deepEqual([size('23493Mi'), size('257025515316'), size('1500m')], ['22 GiB', '239 GiB', '1500m']);
});

test('an axis ends a little above the highest value, and its days are named', () => {
  const ends = [['cpuNanoCores', 3.2e9], ['cpuNanoCores', 0], ['memoryBytes', 8.1 * 2 ** 30], ['memoryBytes', 1010 * 2 ** 20], ['gpuPercent', 3]];
  assert.deepEqual(ends.map(([name, highest]) => amount(name, top(name, highest))), ['4 cores', '0.01 cores', '10 GiB', '1 GiB', '100 %']);
  const from = new Date(2026, 11, 20, 8, 20).getTime();
  const found = times(from, from + 86_400_000, 360);
  assert.deepEqual(found.map(({ at }) => new Date(at).getHours()), [12, 18, 0, 6]);
  assert.deepEqual(found.map(({ text }) => text.includes(':')), [true, true, false, true]);
});

test('the pods that used most at a time are named, of those that used something', () => {
  const pod = (name, values) => ({ namespace: 'shop', name, figures: { cpuNanoCores: values } });
  const told = { nodes: [{ error: 'it does not answer' }, { history: { pods: [pod('web', [2, 1]), pod('idle', [0, null]), pod('report', [1, 9])] } }] };
  assert.deepEqual(busiest(told, 'cpuNanoCores', 1).map((one) => one.pod), ['shop/report', 'shop/web']);
});

test('timestamps are split from log lines', () => {
  assert.deepEqual(split('2026-01-02T03:04:05.6Z a b'), { time: '2026-01-02T03:04:05.6Z', text: 'a b' });
  assert.deepEqual(split('unable to retrieve'), { time: '', text: 'unable to retrieve' });
});

test('the exit status of a shell is explained', () => {
  const status = (code) => JSON.stringify({ status: 'Failure', details: { causes: [{ reason: 'ExitCode', message: code }] } });
  assert.equal(ending(status('3')), 'The shell exited with code 3.');
  assert.equal(ending(status('127')), 'The image has no shell that can be started.');
});

test('a screen wraps, scrolls and keeps what has left it', () => {
  const screen = new Screen(5, 2);
  screen.write('abcdefg\r\nx\r\ny');
  assert.deepEqual(shown(screen), ['x', 'y']);
  assert.equal(screen.history.length, 2);
  screen.resize(8, 3);
  assert.deepEqual([shown(screen), screen.columns], [['x', 'y', ''], 8]);
});

test('an editor has a screen of its own, and sequences may come in pieces', () => {
  const replies = [];
  const screen = new Screen(10, 3, (text) => replies.push(text));
  screen.write('$ vi');
  screen.write('\x1b[?10');
  screen.write('49h\x1b[2;3Hhi\x1b[6n\x1b[1;31');
  screen.write('mred\x1b]0;title\x07\x1b(B\x1b[m!');
  assert.deepEqual(shown(screen), ['', '  hired!', '']);
  assert.deepEqual(screen.lines[1][4].style, { bold: true, colour: 'c1' });
  assert.deepEqual(replies, ['\x1b[2;5R']);
  screen.write('\x1b[?1049l');
  assert.deepEqual([shown(screen)[0], screen.x], ['$ vi', 4]);
});

test('lines are put in, taken out and erased within their region', () => {
  const screen = new Screen(3, 4);
  screen.write('a\r\nb\r\nc\r\nd\x1b[2;3r\x1b[2;1H\x1b[L');
  assert.deepEqual(shown(screen), ['a', '', 'b', 'd']);
  screen.write('\x1b[M\x1b[1;1H\x1b[K');
  assert.deepEqual(shown(screen), ['', 'b', '', 'd']);
  assert.equal(screen.history.length, 0);
});

test('no output crashes the terminal emulator', () => {
  const screen = new Screen(4, 2);
  for (let code = 0; code < 256; code += 1) screen.write(`\x1b[99999;99999${String.fromCharCode(code)}x\x1b${String.fromCharCode(code)}界e\u0301`);
  assert.ok(screen.lines.length === 2 && screen.lines.every((line) => line.length === 4));
});

test('keys are sent as terminals send them', () => {
  const key = (name, more = {}) => typed({ key: name, ...more }, false);
  assert.deepEqual([key('a'), key('c', { ctrlKey: true }), key('ArrowUp'), key('Enter'), key('x', { altKey: true })], ['a', '\x03', '\x1b[A', '\r', '\x1bx']);
  assert.equal(typed({ key: 'ArrowUp' }, true), '\x1bOA');
  assert.deepEqual([key('C', { ctrlKey: true, shiftKey: true }), key('v', { metaKey: true }), key('Shift')], [null, null, null]);
  assert.deepEqual(styled({}, [38, 5, 196, 48, 2, 1, 2, 3]), { colour: 'rgb(255 0 0)', background: 'rgb(1 2 3)' });
});

test('lines of several containers are merged by timestamp', () => {
  const line = (time, text) => ({ time, text });
  const found = merge([line('2026-01-02T03:04:05Z', 'a'), line('', 'of a'), line('2026-01-02T03:04:04Z', 'b'), line('2026-01-02T03:04:06Z', 'c')]);
  assert.deepEqual(found.map(({ text }) => text), ['b', 'a', 'of a', 'c']);
});

test('scheduler messages are shortened', () => {
  assert.equal(unscheduled('0/3 nodes are available: 1 Insufficient cpu, 2 node(s) had untolerated taint {a: b, c}. no new claims to deallocate, preemption: 0/3 nodes are available: 3 no.'),
    '1 node has insufficient CPU, 2 nodes have an untolerated taint (a: b, c)');
  assert.equal(unscheduled('0/1 nodes are available: 1 node(s) had untolerated taint(s), 1 something new.'), '1 node has an untolerated taint, 1 something new');
});

test('a pod that does not run has a reason and a next step', () => {
  const told = (status, metadata = {}) => why({ metadata, status });
  const waits = (reason, message, more) => ({ phase: 'Pending', containerStatuses: [{ name: 'a b', image: 'x:1', restartCount: 4, state: { waiting: { reason, message } }, ...more }] });
  const crash = told(waits('CrashLoopBackOff', 'back-off', { lastState: { terminated: { exitCode: 137, reason: 'OOMKilled' } } }));
  assert.deepEqual([crash.text, crash.tab], ['Container a b keeps crashing (CrashLoopBackOff, 4 restarts): it exceeded its memory limit (OOMKilled).', 'logs?container=a%20b&previous=']);
  assert.equal(told(waits('ErrImagePull', 'no such tag')).text, 'Cannot pull image x:1: no such tag');
  assert.equal(told({ phase: 'Pending', conditions: [{ type: 'PodScheduled', status: 'False', message: '0/1 nodes are available: 1 Too many pods.' }] }).text, 'Cannot schedule the pod: 1 node has reached the pod limit.');
  assert.deepEqual([told({ phase: 'Running' }), told(waits('ContainerCreating')), told(waits('ErrImagePull'), { deletionTimestamp: 'x' })], [null, null, null]);
});

test('names and expiry are parsed from a certificate', () => {
  const body = 'MIIBlTCCATygAwIBAgIUM7oyJC12rpLJH0utXUX4xKW86SAwCgYIKoZIzj0EAwIwDzENMAsGA1UEAwwEc2hvcDAeFw0yNjEyMjExNTAwMDhaFw0yNzAzMjExNTAwMDhaMA8xDTALBgNVBAMMBHNob3AwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAASdukJXykNX4TWLF5JdE+s3iTyNYNP2piZ5HO2V44fAdywp1UTVNS76XcA+/B08RUAhAvB0CuOVdOK0utUhAIeOo3YwdDAdBgNVHQ4EFgQUUeS4GSWrFAg+KeSCLcaAkSdvlJMwHwYDVR0jBBgwFoAUUeS4GSWrFAg+KeSCLcaAkSdvlJMwDwYDVR0TAQH/BAUwAwEB/zAhBgNVHREEGjAYghBzaG9wLmV4YW1wbGUuY29thwQKAAAHMAoGCCqGSM49BAMCA0cAMEQCIF+nI3MAIr7tIhutOc9GZWz9DdB070KWb7mRubJpnMJSAiBeWuq3KdrF3kaRp2roKZAQkJzb8dlWvHsH7eimviFs6g==';
  const text = `-----BEGIN CERTIFICATE-----\n${body.replace(/.{64}/g, '$&\n')}\n-----END CERTIFICATE-----\n`;
  assert.deepEqual(certificate(`${text}${text}`), { until: Date.parse('2027-03-21T15:00:08Z'), names: ['shop.example.com', '10.0.0.7'] });
  assert.deepEqual([certificate('password'), certificate(text.replace(body.slice(0, 40), ''))], [null, null]);
  for (let length = 0; length < body.length; length += 4) certificate(`-----BEGIN CERTIFICATE-----${body.slice(0, length)}-----END CERTIFICATE-----`);
});

test('references are found in both directions', () => {
  const metadata = { name: 'web', namespace: 'shop', labels: { app: 'web', tier: 'a' } };
  const spec = {
    volumes: [{ name: 'kube-api-access-x', projected: { sources: [{ configMap: { name: 'kube-root-ca.crt' } }] } }, { name: 'v', persistentVolumeClaim: { claimName: 'data' } }, { name: 'c', configMap: { name: 'conf' } }],
    containers: [{ name: 'a', envFrom: [{ secretRef: { name: 'key' } }], env: [{ name: 'A', value: 'b' }, { name: 'B', valueFrom: { configMapKeyRef: { name: 'conf', key: 'b' } } }] }],
  };
  const pod = { kind: 'Pod', metadata: { ...metadata, ownerReferences: [{ controller: true }] }, spec };
  const deployment = { kind: 'Deployment', metadata, spec: { template: { metadata, spec } } };
  assert.deepEqual(mentions(deployment).map(({ kind, name }) => `${kind} ${name}`), ['PersistentVolumeClaim data', 'ConfigMap conf', 'Secret key']);
  const named = (kind, name, namespace = 'shop') => ({ kind, metadata: { name, namespace } });
  assert.deepEqual([concerns(deployment, named('Secret', 'key')), concerns(deployment, named('ConfigMap', 'key')), concerns(deployment, named('Secret', 'key', 'other'))], [true, false, false]);
  assert.deepEqual([concerns(pod, named('Secret', 'key')), concerns(pod, named('PersistentVolumeClaim', 'data'))], [false, true], 'the workload stands for its pods');
  const service = (selector) => ({ kind: 'Service', metadata, spec: { selector } });
  assert.deepEqual([{ app: 'web' }, { app: 'web', tier: 'b' }, undefined].map((selector) => concerns(service(selector), deployment)), [true, false, false]);
});

test('Ingress URLs and port-forward commands are generated', () => {
  const rule = (host, ...paths) => ({ host, http: { paths: paths.map((path) => ({ path })) } });
  const ingress = { spec: { tls: [{ hosts: ['a.b'] }], rules: [rule('a.b', '/x', '/(.*)'), rule(undefined, '/'), rule('*.b', '/')] }, status: { loadBalancer: { ingress: [{ ip: '10.0.0.1' }] } } };
  assert.deepEqual(addresses(ingress), ['https://a.b/x', 'http://10.0.0.1/']);
  const service = { kind: 'Service', metadata: { name: 'web', namespace: 'shop' }, spec: { ports: [{ port: 80 }, { port: 5432 }, { port: 53, protocol: 'UDP' }, { port: '80; id' }] } };
  assert.deepEqual(forwarded(service), ['kubectl -n shop port-forward svc/web 8080:80', 'kubectl -n shop port-forward svc/web 5432:5432']);
});

test('a form changes what was changed in it, and nothing else', () => {
  const container = { name: 'a', image: 'x:1', env: [{ name: 'A', value: '1' }, { name: 'B', value: '2' }, { name: 'C', valueFrom: {} }, { name: 'D', value: 'two\nlines' }, { name: 'E', value: 'x\ry' }] };
  assert.equal(written(container), 'A=1\nB=2');
  const form = (variables, image = 'x:1') => changes(container, { image, variables });
  assert.equal(form('A=1\r\nB=2\n'), null);
  assert.deepEqual(form('A=x=y\nF=', 'x:2'), { name: 'a', image: 'x:2', env: [{ name: 'A', value: 'x=y' }, { name: 'F', value: '' }, { name: 'B', $patch: 'delete' }] });
  assert.throws(() => form('A'), /use NAME=value/);
  assert.throws(() => form('A=1\nC=3'), /change it as YAML/);
});

test('pods of daemon sets, static and finished ones stay on a node that is drained', () => {
  const pod = (name, kind, more = {}) => ({ metadata: { name, ownerReferences: kind && [{ kind, controller: true }], ...more.metadata }, spec: { volumes: more.volumes }, status: { phase: more.phase ?? 'Running' } });
  const { go, alone, local } = leaving([pod('web', 'ReplicaSet', { volumes: [{ emptyDir: {} }] }), pod('agent', 'DaemonSet'), pod('once'), pod('done', 'Job', { phase: 'Succeeded' }),
    pod('static', 'Node', { metadata: { annotations: { 'kubernetes.io/config.mirror': 'x' } } })]);
  assert.deepEqual([go, alone, local].map((pods) => pods.map(({ metadata }) => metadata.name)), [['web', 'once'], ['once'], ['web']]);
});

test('usage columns have one unit', () => {
  const pod = { metadata: { name: 'web', namespace: 'shop' }, containers: [{ usage: { cpu: '2345678n', memory: '1536Ki' } }, { usage: { cpu: '1', memory: '1Gi' } }] };
  const node = { metadata: { name: 'n1' }, usage: { cpu: '250m', memory: '2147483648' } };
  assert.deepEqual([...figures([pod, node])], [['shop/web', ['1003m', '1026Mi']], ['/n1', ['250m', '2048Mi']]]);
});

// The dashboard while servers and networks come and go, and for people who may see little. Run as `pure.test.mjs` is.

import assert from 'node:assert/strict';
import { beforeEach, test } from 'node:test';
import { go, open, pass, seen, until } from './browser.mjs';
import { Server } from './server.mjs';
import { about } from '../../embedded/dashboard/about.mjs';
import { session } from '../../embedded/dashboard/api.mjs';
import { drain } from '../../embedded/dashboard/drain.mjs';
import { discover } from '../../embedded/dashboard/kinds.mjs';
import { users } from '../../embedded/dashboard/links.mjs';
import { used } from '../../embedded/dashboard/history.mjs';
import { Logs } from '../../embedded/dashboard/logs.mjs';

const AWAY = 'cannot be reached. Trying again';
const says = (text) => () => seen().includes(text);
let server;

beforeEach(() => {
  server = new Server();
  server.put('pods', 'web', 'Running', 'shop');
  sessionStorage.removeItem('namespace');
  sessionStorage.setItem('rk-token', server.token);
});

test('the user stays signed in while the server starts', async () => {
  server.stop();
  await open('#/list/-/pods');
  await until('a word about the server', says(AWAY));
  assert.ok(!seen().includes('Sign in'));
  server.isUp = true;
  await until('the list', says('web'));
});

test('a list stays visible during a server restart and then resumes', async () => {
  await open('#/list/-/pods');
  await until('the list', says('web'));
  await pass(60_000);
  server.stop();
  await until('a word about the server', says(AWAY));
  assert.ok(seen().includes('web') && !seen().includes('terminated'));
  server.put('pods', 'db', 'Running', 'shop');
  server.isUp = true;
  await until('what has changed meanwhile', says('db'));
  assert.ok(!seen().includes(AWAY));
});

test('going offline is shown at once, and watches resume when back online', async () => {
  await open('#/list/-/pods');
  await until('the list', says('web'));
  // Nobody ends the connections.
  server.isUp = false;
  dispatchEvent(new Event('offline'));
  await pass(2000);
  assert.ok(seen().includes(AWAY) && seen().includes('web'), seen());
  await pass(60_000);
  server.put('pods', 'db', 'Running', 'shop');
  server.isUp = true;
  dispatchEvent(new Event('online'));
  await pass(200);
  assert.ok(seen().includes('db') && !seen().includes(AWAY), seen());
});

test('a user limited to one namespace gets a hint and the reason', async () => {
  server.may = (verb, plural, namespace) => verb === 'list' && plural === 'pods' && namespace === 'shop';
  await open();
  await until('the prompt on the overview', says('Select a namespace'));
  go('#/list/-/pods');
  await until('the way', says('Type the name of a namespace at the top'));
  assert.ok(!seen().includes('web'));
  const home = document.getElementById('namespace');
  home.value = 'shop';
  home.fire('change');
  await until('the pods of the namespace', says('web'));
  const create = document.body.all(({ textContent, name }) => name === 'a' && textContent === 'Create').at(-1);
  await until('the reason at the button', () => create.title === 'You do not have permission to create pods in shop.');
});

test('a revoked token leads to the login form', async () => {
  await open('#/list/-/pods');
  await until('the list', says('web'));
  server.token = 'another';
  server.stop();
  server.isUp = true;
  await until('the form', says('the token has expired or was revoked'));
  assert.equal(sessionStorage.getItem('rk-token'), null);
});

test('charts keep updating after a touch and keep the selected time', async () => {
  const begun = Date.parse('2026-01-02T03:00:00Z');
  const remembered = (from, cpuNanoCores) => ({ nodes: [{ history: { from: new Date(from).toISOString(), stepSeconds: 60, machine: { cpuNanoCores } } }] });
  server.history = remembered(begun, [1e9, 2e9, 3e9, 4e9]);
  await open();
  document.body.append(used({ group: '', plural: 'nodes' }, { metadata: { name: 'n1' } }));
  await until('the charts', says('peak 4 cores'));
  const [plot] = document.body.all(({ className }) => className === 'plot');
  plot.fire('pointerdown', { pointerType: 'touch', clientX: 60 });
  plot.parent.parent.fire('pointerleave', { pointerType: 'touch' });
  assert.ok(seen().includes('3 cores'), seen());
  server.history = remembered(begun + 60_000, [2e9, 3.5e9, 4e9, 5e9]);
  await until('new figures for the same time', says('3.5 cores'));
  server.isUp = false;
  await pass(120_000);
  assert.ok(seen().includes('3.5 cores'), 'charts outlast a server that restarts');
});

const press = (label) => document.body.all(({ textContent, name }) => name === 'button' && textContent === label).at(-1).fire('click');
const running = (name, names = ['app', 'proxy']) => ({
  metadata: { ownerReferences: [{ controller: true, kind: 'ReplicaSet' }] },
  spec: { containers: names.map((one) => ({ name: one })) }, status: { phase: 'Running', containerStatuses: names.map((one) => ({ name: one, containerID: `${name}/${one}`, state: { terminated: {} } })) },
});

test('the URL carries the namespace and the filter', async () => {
  server.put('pods', 'web', 'Running', 'test');
  server.put('pods', 'db', 'Running', 'shop');
  await open('#/list/-/pods?namespace=shop&filter=w');
  await until('the filtered list', says('1 of 2'));
  assert.equal(document.getElementById('namespace').value, 'shop');
  const filter = document.getElementById('filter');
  filter.value = 'db';
  filter.fire('change');
  assert.equal(location.hash, '#/list/-/pods?namespace=shop&filter=db');
  go('#/list/-/nodes');
  await pass(100);
  assert.equal(location.hash, '#/list/-/nodes?namespace=shop', 'the next list has the same namespace');
});

test('several pods are selected and deleted at once', async () => {
  for (const name of ['x1', 'x2', 'b']) server.put('pods', name, 'Failed', 'shop');
  await open('#/list/-/pods?filter=x');
  await until('the list', says('x2'));
  press('Select');
  press('All');
  assert.ok(seen().includes('2 selected'), seen());
  press('Delete');
  await until('the question', says('Delete 2 objects?'));
  document.body.all(({ name }) => name === 'dialog')[0].close('yes');
  await until('the end of both', () => !seen().includes('x1') && !seen().includes('x2'));
  go('#/list/-/pods?filter=');
  await until('the others', () => seen().includes('web') && seen().includes('b'));
});

test('rows that the filter hides are deselected', async () => {
  for (const name of ['x1', 'b']) server.put('pods', name, 'Failed', 'shop');
  await open('#/list/-/pods');
  await until('the list', says('x1'));
  press('Select');
  press('All');
  assert.ok(seen().includes('3 selected'), seen());
  const filter = document.getElementById('filter');
  filter.value = 'x';
  filter.fire('input');
  assert.ok(seen().includes('1 selected'), seen());
});

test('logs of all pods of a workload are merged', async () => {
  await open();
  await until('the kinds', says('Pods'));
  await discover();
  for (const name of ['web-aaaaa', 'web-bbbbb']) server.put('pods', name, 'Running', 'shop', running(name));
  server.take('pods', 'web', 'shop');
  server.logs = { 'web-aaaaa/app': '2026-01-02T03:04:05Z first\n2026-01-02T03:04:07Z third\n', 'web-bbbbb/app': '2026-01-02T03:04:06Z second\n', 'web-bbbbb/proxy': '2026-01-02T03:04:08Z other\n' };
  const logs = new Logs({ metadata: { name: 'web', namespace: 'shop' } }, { labelSelector: 'app=web' });
  document.body.append(logs.element);
  logs.start();
  await until('all lines', () => /aaaaa\s+first\s+bbbbb\s+second\s+aaaaa\s+third/.test(seen(logs.text)));
  assert.ok(!seen(logs.text).includes('other') && seen(logs.says).includes('The log has ended.'), seen(logs.element));
  logs.stop();
});

test('a node is drained as fast as budgets allow', async () => {
  await open();
  await until('the kinds', says('Pods'));
  await discover();
  server.put('pods', 'web', 'Running', 'shop', { ...running('web'), spec: { nodeName: 'n1' } });
  server.budget = 2;
  let isCordoned = false;
  const draining = drain('n1', async () => { isCordoned = true; });
  await until('the question', says('one pod will be evicted'));
  assert.ok(!isCordoned);
  document.body.all(({ name }) => name === 'dialog')[0].close('yes');
  await draining;
  await until('the reason to wait', says('disruption budget'));
  await until('the end', says('All pods are evicted. n1 can be shut down.'));
  assert.ok(isCordoned);
});

test('the overview shows why pods are not running', async () => {
  const waiting = { reason: 'CreateContainerConfigError', message: 'configmap "absent" not found' };
  server.put('pods', 'shop-1', 'CreateContainerConfigError', 'shop', { spec: {}, status: { phase: 'Pending', containerStatuses: [{ name: 'app', state: { waiting } }] } });
  await open();
  await until('the reason', says('Container app cannot start: configmap "absent" not found'));
  server.put('pods', 'shop-1', 'Running', 'shop');
  await until('its end', () => !seen().includes('absent'));
});

test('a kind that was defined meanwhile has its page', async () => {
  await open('#/list/-/pods');
  await until('the list', says('web'));
  server.serve(['', 'widgets', 'Widget', true]);
  server.put('widgets', 'round', 'Ready', 'shop');
  go('#/list/-/widgets');
  await until('its list', says('round'));
});

test('users of a PVC are found, and an incomplete search is reported', async () => {
  await open();
  await until('the kinds', says('Pods'));
  await discover();
  const volumes = [{ name: 'data', persistentVolumeClaim: { claimName: 'data' } }];
  server.put('pods', 'db-0', 'Running', 'shop', { spec: { volumes, containers: [] } });
  const claim = { kind: 'PersistentVolumeClaim', metadata: { name: 'data', namespace: 'shop' } };
  const { found, isWhole } = await users(claim);
  assert.deepEqual([found.map(({ kind, name }) => `${kind} ${name}`), isWhole], [['Pod db-0'], true]);
  server.may = () => false;
  assert.deepEqual(await users(claim), { found: [], isWhole: false });
});

test('an object is found by a part of its name, whatever its kind', async () => {
  server.put('nodes', 'web-host', 'Ready');
  await open('#/find/web');
  await until('both', () => seen().includes('web-host') && /web\s+shop\s+Pod/.test(seen()));
  const { destination } = await import('../../embedded/dashboard/keys.mjs');
  await discover();
  assert.deepEqual(['pods', 'Pod web a', 'we/b'].map(destination), ['#/list/-/pods', '#/list/-/pods?filter=web+a', '#/find/we%2Fb']);
});

test('ages are right where the clock of the server is off by years', async () => {
  server.time = Date.parse('1999-05-06T07:00:00Z');
  server.put('pods', 'web', 'Running', 'shop', { metadata: { creationTimestamp: '1999-05-06T02:00:00Z' } });
  await open('#/list/-/pods');
  await until('the age', says('5h'));
});

test('an interrupted paginated list is completed', async () => {
  server.put('pods', 'db', 'Running', 'shop');
  Object.assign(server, { page: 1, breaks: 1 });
  await open('#/list/-/pods');
  await until('both pages', () => seen().includes('web') && seen().includes('db') && !seen().includes(AWAY));
});

test('an object is shown to a user who can get but not watch it', async () => {
  server.put('pods', 'web', 'Running', 'shop', { ...running('web'), metadata: { creationTimestamp: '2026-01-02T03:04:05Z' } });
  server.may = (verb, plural) => verb === 'list' && plural !== 'pods';
  await open('#/show/-/pods/shop/web');
  await until('the object', () => seen().includes('you do not have permission to watch this object') && seen().includes('Containers'));
  const [shell] = document.body.all(({ textContent, name }) => name === 'a' && textContent === 'Shell');
  await until('the reason', () => shell.title);
  shell.fire('click');
  assert.ok(seen(document.getElementById('toasts')).includes('You do not have permission to create pods/exec in shop.'));
  go('#/show/-/pods/shop/none');
  await until('the refusal', says('cannot list resource "pods"'));
});

test('a draft survives an expired session', async () => {
  await open('#/create');
  const field = () => document.body.all(({ name }) => name === 'textarea')[0];
  await until('the page', field);
  field().value = 'kind: Pod';
  server.token = 'another';
  server.stop();
  server.isUp = true;
  await until('the form', says('the token has expired or was revoked'));
  const [token] = document.body.all(({ name }) => name === 'input');
  token.value = 'another';
  document.body.all(({ name }) => name === 'form')[0].fire('submit');
  await until('what was written', () => field()?.value === 'kind: Pod');
  document.body.all(({ textContent, name }) => name === 'button' && textContent === 'Sign out')[0].fire('click');
  assert.equal(session.draft, null, 'who signs out leaves nothing');
});

test('a custom kind may have any fields', async () => {
  await open();
  await until('the kinds', says('Pods'));
  const kind = { group: 'x.example', version: 'v1', plural: 'secrets', kind: 'Secret' };
  const status = { phase: 5, addresses: {}, loadBalancer: { ingress: 'none' } };
  const page = about(kind, { kind: 'Secret', metadata: { name: 'a', uid: 'u', creationTimestamp: '2026-01-02T03:04:05Z' }, spec: { containers: {} }, data: { a: '%' }, status });
  assert.ok(seen(page.element).includes('Details'));
  page.stop();
});

// Colors, progress bars and memory bounds of logs.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { open, until } from './browser.mjs';
import { elements, shows, signedInServer } from './fixtures.mjs';
import { LogDecoder, MAX_LINE_LENGTH } from '../../embedded/dashboard/log-decoder.mjs';
import { LogView, MAX_SIZE } from '../../embedded/dashboard/log-view.mjs';

const FIRST = '2026-01-02T03:04:05.000000000Z';
const SECOND = '2026-01-02T03:04:06.000000000Z';

/** @param {import('../../embedded/dashboard/log-decoder.mjs').LogLine[]} lines */
const texts = (lines) => [...new Set(lines)].map(({ runs }) => runs.map(({ text }) => text).join(''));

test('an open log shows colors, markup as text, and a progress bar without a newline', async () => {
  const server = signedInServer();
  const log = new TransformStream();
  const writer = log.writable.getWriter();
  server.logs = { 'train/main': log.readable };
  server.put('pods', 'train', 'Running', 'ada', { spec: { containers: [{ name: 'main' }] } });

  await open('#/show/-/pods/ada/train/logs');
  writer.write(Buffer.from(`${FIRST} \x1b[31m<b>red</b>\x1b[0m\n${SECOND} 10%`));
  await shows('<b>red</b> 10%');
  assert.equal(elements('span').find(({ textContent }) => textContent === '<b>red</b>')?.style.color, 'var(--c1)');

  writer.write(Buffer.from('\r20%'));
  await shows('<b>red</b> 20%');
});

test('control sequences have the same effect wherever a chunk ends', () => {
  const lines = ['long text\rok\x1b[K\r', '10%\b\b\b20%', '\x1b]8;;javascript:x\x1b\\link\x1b]8;;\x07\x1b[?25l\x1b(B', ''];
  const log = lines.map((line) => `${FIRST} ${line}\n`).join('');

  for (let end = 0; end < log.length; end += 1) {
    const decoder = new LogDecoder();
    const decoded = [...decoder.push(log.slice(0, end)), ...decoder.push(log.slice(end))];
    assert.deepEqual(texts(decoded), ['ok', '20%', 'link', '']);
  }
});

test('a new connection continues an unfinished line without repeating lines', () => {
  const decoder = new LogDecoder();
  const before = decoder.push(`${FIRST} one\n${SECOND} tw`);

  decoder.reconnect();
  const after = decoder.push(`${FIRST} one\n${SECOND} two\n`);

  assert.deepEqual(texts([...before, ...after]), ['one', 'two']);
});

test('the sizes of a line and of the whole log are bounded', async () => {
  const lines = new LogDecoder().push(`${FIRST} ${'x'.repeat(MAX_LINE_LENGTH + 1)}\n`.repeat(100));
  assert.equal(texts(lines)[0].length, MAX_LINE_LENGTH);

  const view = new LogView();
  view.add(lines);
  await until('the lines', () => view.element.textContent.includes('download the log'));
  assert.ok(view.element.textContent.length <= MAX_SIZE);
});

test('a line that is too costly to redraw keeps its remaining text without control characters', () => {
  const [text] = texts(new LogDecoder().push(`${FIRST} ${'a\x01'.repeat(499)}${'\rb'.repeat(20_000)}end\n`));

  assert.match(text, /^b{1000,}end$/);
});

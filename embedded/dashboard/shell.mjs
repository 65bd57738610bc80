// A shell in a container: a WebSocket with the streams of `exec` (v5.channel.k8s.io), drawn by `screen.mjs`.

import { place, query, socket } from './api.mjs';
import { h } from './dom.mjs';
import { Screen, typed } from './screen.mjs';

const PROTOCOL = 'v5.channel.k8s.io';
const [INPUT, OUTPUT, ERRORS, END, SIZE] = [0, 1, 2, 3, 4];
/** The best shell that the image has. */
const SHELL = ['/bin/sh', '-c', 'export TERM=xterm-256color; exec "$(command -v bash || command -v ash || echo sh)"'];

export class Shell {
  #frame = 0;
  #drawn = [];
  #decoder = new TextDecoder();

  constructor(kind, { namespace, name }, container) {
    this.path = place(kind, namespace, name, 'exec') + query({ container, stdin: true, stdout: true, stderr: false, tty: true, command: SHELL });
    this.past = h('div', { class: 'past' });
    this.view = h('div', { class: 'screen' });
    // Phones only open the keyboard for an input field, and composed characters also arrive there.
    this.input = h('textarea', { 'aria-label': 'Terminal', autocapitalize: 'off', autocomplete: 'off', spellcheck: 'false', rows: 1 });
    this.probe = h('span', { class: 'probe', 'aria-hidden': 'true' }, 'MMMMMMMMMM');
    this.again = h('button', { hidden: true, onclick: () => this.#open() }, 'Reconnect');
    this.says = h('p', { class: 'says', role: 'status' }, 'Connecting…');
    this.pane = h('div', { class: 'terminal', onmouseup: () => getSelection().isCollapsed && this.input.focus({ preventScroll: true }) },
      this.past, this.view, this.input, this.probe);
    this.element = h('div', { class: 'shell' }, this.pane, h('div', { class: 'bar' }, this.says, this.again));
    this.input.addEventListener('keydown', (event) => this.#key(event));
    this.input.addEventListener('input', (event) => {
      if (event.isComposing) return;
      this.#send(this.input.value.replaceAll('\n', '\r'));
      this.input.value = '';
    });
    this.input.addEventListener('compositionend', () => { this.#send(this.input.value); this.input.value = ''; });
    this.input.addEventListener('paste', (event) => {
      event.preventDefault();
      const text = event.clipboardData.getData('text').replace(/\r?\n/g, '\r');
      this.#send(this.screen.bracketedPaste ? `\x1b[200~${text.replaceAll('\x1b', '')}\x1b[201~` : text);
    });
    this.observer = new ResizeObserver(() => this.#fit());
  }

  start() {
    this.screen = new Screen(80, 24, (text) => this.#send(text));
    this.observer.observe(this.pane);
    this.#open();
  }

  stop() {
    this.observer.disconnect();
    cancelAnimationFrame(this.#frame);
    this.socket?.close();
  }

  #open() {
    this.again.hidden = true;
    this.says.textContent = 'Connecting…';
    this.screen.reset();
    const opened = socket(this.path, PROTOCOL);
    this.socket = opened;
    let end = '';
    opened.onopen = () => {
      this.says.textContent = 'Connected. Ctrl+Shift+C copies, Ctrl+Shift+V pastes.';
      this.size = '';
      this.#fit();
      this.input.focus({ preventScroll: true });
    };
    opened.onmessage = ({ data }) => {
      const bytes = new Uint8Array(data);
      if (bytes[0] === OUTPUT || bytes[0] === ERRORS) this.screen.write(this.#decoder.decode(bytes.subarray(1), { stream: true }));
      if (bytes[0] === END) end = ending(new TextDecoder().decode(bytes.subarray(1)));
      this.#draw();
    };
    opened.onclose = ({ reason, wasClean }) => {
      this.says.textContent = end || reason || (wasClean ? 'The shell exited.' : 'Cannot connect: the container is not running, or you do not have permission to create pods/exec.');
      this.again.hidden = false;
    };
  }

  #message(channel, text) {
    const bytes = new TextEncoder().encode(text);
    const message = new Uint8Array(bytes.length + 1);
    message[0] = channel;
    message.set(bytes, 1);
    if (this.socket?.readyState === WebSocket.OPEN) this.socket.send(message);
  }

  #send(text) {
    if (text) this.#message(INPUT, text);
  }

  #key(event) {
    if (event.isComposing) return;
    const text = typed(event, this.screen.applicationKeys);
    if (text === null) return;
    event.preventDefault();
    this.#send(text);
    this.pane.scrollTop = this.pane.scrollHeight;
  }

  /** Fits the terminal to its container and sends the new size. */
  #fit() {
    const { width, height } = this.probe.getBoundingClientRect();
    if (!width) return;
    const columns = Math.max(20, Math.floor((this.pane.clientWidth - 24) / (width / 10)));
    const rows = Math.max(5, Math.floor((this.pane.clientHeight - 16) / height));
    const size = JSON.stringify({ Width: columns, Height: rows });
    if (size === this.size) return;
    this.size = size;
    this.screen.resize(columns, rows);
    this.#message(SIZE, size);
    this.#draw();
  }

  #draw() {
    this.#frame ||= requestAnimationFrame(() => {
      this.#frame = 0;
      const { screen } = this;
      const atEnd = this.pane.scrollTop + this.pane.clientHeight > this.pane.scrollHeight - 40;
      const past = screen.other ? [] : screen.history;
      if (past[0] !== this.first || past.length < this.past.childElementCount) this.past.replaceChildren();
      [this.first] = past;
      this.past.append(...past.slice(this.past.childElementCount).map((line) => drawn(line, -1)));
      while (this.view.childElementCount > screen.rows) this.view.lastChild.remove();
      screen.lines.forEach((line, y) => {
        const cursor = screen.cursor && y === screen.y ? Math.min(screen.x, screen.columns - 1) : -1;
        const fresh = drawn(line, cursor);
        const old = this.view.children[y];
        if (!old) this.view.append(fresh);
        else if (!old.isEqualNode(fresh)) old.replaceWith(fresh);
      });
      if (atEnd) this.pane.scrollTop = this.pane.scrollHeight;
    });
  }
}

/** Renders a line. Adjacent cells with the same style share one element. */
function drawn(line, cursor) {
  const element = h('div', {});
  let run = null;
  line.forEach(({ text, style }, x) => {
    if (!run || run.style !== style || x === cursor || x === cursor + 1) {
      run = { style, span: styledSpan(style) };
      if (x === cursor) run.span.classList.add('cursor');
      element.append(run.span);
    }
    run.span.append(text);
  });
  element.normalize();
  return element;
}

/** An element with a terminal style. */
export function styledSpan(style, ...text) {
  const flags = Object.keys(style).filter((flag) => style[flag] === true);
  const span = h('span', { class: flags.join(' ') || null }, text);

  colour(span, style);
  return span;
}

function colour(span, { colour: front, background, inverse }) {
  const css = (value) => (value?.startsWith('c') ? `var(--${value})` : value);
  const [text, back] = inverse ? [background ?? 'c-back', front ?? 'c-text'] : [front, background];
  if (text) span.style.color = css(text);
  if (back) span.style.backgroundColor = css(back);
}

/** A readable message for the exec status. */
export function ending(message) {
  try {
    const status = JSON.parse(message);
    if (status.status === 'Success') return 'The shell exited.';
    const code = status.details?.causes?.find(({ reason }) => reason === 'ExitCode')?.message;
    if (code === '127' || code === '126') return 'The image has no shell that can be started.';
    return code ? `The shell exited with code ${code}.` : status.message;
  } catch {
    return message;
  }
}
